//! The list of mutants, as `sim/mutants.toml` has it.

use core::ops::Range;
use std::path::{Path, PathBuf};

use rivven_sim::kit::faults::FaultKind;
use rivven_sim::scenario::WorldKind;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::cli::read_text;

/// The file with all mutants.
#[derive(Deserialize)]
struct List {
    mutant: Vec<Mutant>,
}

/// A mutant: a known bug.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Mutant {
    pub(super) id: String,
    /// The rule that it breaks.
    pub(super) rule: String,
    pub(super) file: PathBuf,
    /// Text to replace. The file must contain it exactly once.
    pub(super) find: String,
    pub(super) replace: String,
    /// Whether both texts are expressions of the same type.
    #[serde(default)]
    pub(super) expression: bool,
    /// The world that detects it: a cluster world, or the arguments of `component`.
    pub(super) world: String,
    /// Whether only a state on disk shows the bug. Other seeds are skipped.
    #[serde(default)]
    pub(super) on_disk: bool,
    /// Kind of fault that shows the bug. Seeds without one are skipped.
    #[serde(default)]
    pub(super) fault: Option<FaultKind>,
    /// Rules that are not checked, so that later checkers can show what they find.
    #[serde(default)]
    pub(super) ignore: Vec<String>,
    /// Has no effect: the witness is the regression test.
    #[serde(default, rename = "regression")]
    pub(super) _regression: IgnoredAny,
}

impl Mutant {
    /// Returns whether the runs of its world are scenarios.
    pub(super) fn has_cluster_world(&self) -> bool {
        [WorldKind::Pure, WorldKind::Turmoil].iter().any(|world| world.to_string() == self.world)
    }

    /// Returns the position of the text that it replaces. A mutant that no longer fits the code is an error.
    pub(super) fn replaced_range_in(&self, text: &str) -> Result<Range<usize>, String> {
        let match_starts: Vec<usize> = text.match_indices(&self.find).map(|(start, _)| start).collect();
        let [start] = match_starts[..] else {
            return Err(format!(
                "mutant {} no longer applies: its `find` text occurs {} times in {}, but must occur once",
                self.id,
                match_starts.len(),
                self.file.display()
            ));
        };
        Ok(start..start + self.find.len())
    }
}

pub(super) fn load(file: &Path) -> Result<Vec<Mutant>, String> {
    let list: List =
        toml::from_str(&read_text(file)?).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(list.mutant)
}

/// Returns the mutants with these IDs, or all if there are no IDs.
pub(super) fn select<'a>(all_mutants: &'a [Mutant], ids: &[String]) -> Result<Vec<&'a Mutant>, String> {
    if ids.is_empty() {
        return Ok(all_mutants.iter().collect());
    }
    let find_mutant = |id: &String| {
        all_mutants
            .iter()
            .find(|mutant| mutant.id == *id)
            .ok_or(format!("the list has no mutant called {id}"))
    };
    ids.iter().map(find_mutant).collect()
}
