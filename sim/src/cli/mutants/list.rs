//! Reads the list of mutants, `sim/mutants.toml`.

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
    /// The name is singular, because each mutant is a TOML table `[[mutant]]`.
    mutant: Vec<Mutant>,
}

/// A known bug, which a text replacement injects into a source file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Mutant {
    pub(super) id: String,
    /// Describes, for a reader, the rule that the mutant breaks.
    pub(super) rule: String,
    /// The source file, relative to the root of the source tree.
    pub(super) file: PathBuf,
    /// Text to replace. The file must contain it exactly once.
    pub(super) find: String,
    /// The text that replaces `find`.
    pub(super) replace: String,
    /// Whether `find` and `replace` are expressions of the same type. Such a mutant also works in a function that returns an
    /// `impl Trait`.
    #[serde(default)]
    pub(super) expression: bool,
    /// The simulation that detects it: a cluster world (`pure` or `turmoil`), or a subcommand of `component` with its flags.
    pub(super) world: String,
    /// Whether the bug shows only if the state machine keeps its state on disk. Other seeds are then skipped.
    #[serde(default)]
    pub(super) on_disk: bool,
    /// Kind of fault that shows the bug. Seeds without such a fault are skipped.
    #[serde(default)]
    pub(super) fault: Option<FaultKind>,
    /// Invariants that are not checked, so that the mutant tests a checker that would otherwise come too late.
    #[serde(default)]
    pub(super) ignore: Vec<String>,
    /// An obsolete key, which is accepted and ignored.
    #[serde(default, rename = "regression")]
    pub(super) _regression: IgnoredAny,
}

impl Mutant {
    /// Returns whether its world simulates a whole cluster, and not a single component.
    pub(super) fn has_cluster_world(&self) -> bool {
        [WorldKind::Pure, WorldKind::Turmoil].iter().any(|world| world.to_string() == self.world)
    }

    /// Returns the byte range of `find` in the source of the mutant's file. Fails unless it occurs exactly once.
    pub(super) fn replaced_range_in(&self, source: &str) -> Result<Range<usize>, String> {
        let match_starts: Vec<usize> = source.match_indices(&self.find).map(|(start, _)| start).collect();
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
