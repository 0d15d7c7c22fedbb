//! The list of mutants, as `sim/mutants.toml` has it.

use core::ops::Range;
use std::path::{Path, PathBuf};

use rivven_sim::kit::faults::FaultKind;
use serde::Deserialize;

use crate::cli::read;

/// The file with all mutants.
#[derive(Deserialize)]
pub(super) struct List {
    mutant: Vec<Mutant>,
}

/// The test that finds a mutant.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Stage {
    #[default]
    Pure,
    Turmoil,
    /// The replicas of one partition, with random faults. A seed takes half a millisecond.
    Replicas,
    /// The threads of one store, with random faults. A seed takes a few milliseconds.
    Store,
    /// One consumer group, with random faults. A seed takes a few milliseconds.
    Group,
    /// Three nodes under load, with latency bounds.
    Load,
    /// Records on a slow or long link. A seed takes up to a few seconds.
    Links,
    /// Three members, with every order of events.
    SmallMembers,
    /// Three replicas, with every order of events.
    SmallReplicas,
    /// A single test.
    Test,
    /// Only its [regression test](Mutant::regression), because few seeds reach the bug.
    Regression,
    /// Any other component world, by its command.
    #[serde(untagged)]
    Component(String),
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
    /// The test that finds it.
    pub(super) world: Stage,
    /// Whether only a state on disk shows the bug. Other seeds are skipped.
    #[serde(default)]
    pub(super) on_disk: bool,
    /// Kind of fault that shows the bug. Seeds without one are skipped.
    #[serde(default)]
    pub(super) fault: Option<FaultKind>,
    /// Rules that are not checked, so that later checkers can show what they find.
    #[serde(default)]
    pub(super) ignore: Vec<String>,
    /// Name of the test that must fail, for [`Stage::Test`]: a test of the library, or `PROGRAM/TEST` for a program in
    /// `tests/`.
    #[serde(default)]
    pub(super) test: String,
    /// Name of the test in `sim/tests/simulator/seeds.rs` that replays this bug, or the path of another test of that program.
    /// It must fail, too.
    #[serde(default)]
    pub(super) regression: Option<String>,
    /// Whether the bug must be found within ten seeds. If it is not, the simulator is broken.
    #[serde(default)]
    pub(super) canary: bool,
    /// Number that selects it at runtime. `None` if it needs a build of its own.
    #[serde(skip)]
    pub(super) number: Option<usize>,
}

impl Stage {
    /// Returns whether the simulator searches for the mutant, instead of a test.
    pub(super) fn is_hunted(&self) -> bool {
        !matches!(self, Stage::Test | Stage::Regression)
    }
}

impl Mutant {
    /// Returns the name of the program in `tests/` with its test. Empty for a test of the library.
    pub(super) fn program(&self) -> &str {
        self.test.split_once('/').map_or("", |(program, _)| program)
    }
}

pub(super) fn load(file: &Path, only: &[String]) -> Result<Vec<Mutant>, String> {
    let place = file.display();
    let list: List = toml::from_str(&read(file)?).map_err(|error| format!("{place}: {error}"))?;
    if let Some(unknown) = only.iter().find(|id| list.mutant.iter().all(|mutant| mutant.id != **id)) {
        return Err(format!("{place} has no mutant called {unknown}"));
    }
    let lacks_test = |mutant: &&Mutant| mutant.world == Stage::Regression && mutant.regression.is_none();
    if let Some(mutant) = list.mutant.iter().find(lacks_test) {
        return Err(format!("{place}: mutant {} needs the name of its test in `regression`", mutant.id));
    }
    Ok(list.mutant.into_iter().filter(|mutant| only.is_empty() || only.contains(&mutant.id)).collect())
}

/// Returns the position of the text that the mutant replaces. A mutant that no longer fits the code is an error.
pub(super) fn find(text: &str, mutant: &Mutant) -> Result<Range<usize>, String> {
    let mut places = text.match_indices(&mutant.find);
    match (places.next(), places.count()) {
        (Some((start, _)), 0) => Ok(start..start + mutant.find.len()),
        (first, more) => Err(format!(
            "mutant {} no longer applies: its `find` text occurs {} times in {}, but must occur once",
            mutant.id,
            usize::from(first.is_some()) + more,
            mutant.file.display()
        )),
    }
}
