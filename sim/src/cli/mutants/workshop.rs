//! A copy of the source tree, in which mutants are built and hunted.

use core::time::Duration;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use indicatif::ProgressBar;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::sorted_map::SortedMap;
use rivven_sim::kit::faults::FaultKind;
use rivven_sim::scenario::kind::FIRST_SHORT;

use super::joined::{Change, VARIABLE, join};
use super::list::{Mutant, Stage, find};
use crate::cli::hunt::HuntResult;
use crate::cli::{read, save, write_if_new};

/// Parts of the source tree that are copied.
const COPIED: &[&str] = &[
    "Cargo.toml",
    "Cargo.lock",
    "README.md",
    "clippy.toml",
    "docs",
    "src",
    "examples",
    "tests",
    "sim/Cargo.toml",
    "sim/src",
    "sim/examples",
    "sim/tests",
    "fuzz",
];

/// Number of seeds that the code must pass without a mutant, before the hunts begin.
const CONTROL_SEEDS: u64 = 100;
/// Maximum number of seeds for a hunt without one kind of fault.
const ABLATION_SEEDS: u64 = 100;
/// Number of seeds of `replicas` that count as one. They are short, and their violations can be rare.
const REPLICAS_SEEDS: u64 = 200;
/// The same for `stores`, `groups` and `load`.
const STORE_SEEDS: u64 = 20;
/// Longest time of one hunt. A mutant that hangs is stopped then.
const HUNT_MAX: Duration = Duration::from_secs(15 * 60);
/// Maximum number of runs, of all mutants together, for which the simulator is not optimized. Without optimization the
/// build takes a third of the time, and each run several times as long.
const UNOPTIMIZED_RUNS: u64 = 100;
/// Number of runs that a regression test counts as. Its scenario is longer than most.
const REGRESSION_RUNS: u64 = 20;

/// The arguments of `mutants`.
#[derive(clap::Args)]
pub struct Arguments {
    /// File that lists the mutants. The default is sim/mutants.toml in the source tree.
    #[arg(long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// Test only the mutant with this ID; may be repeated.
    #[arg(long, value_name = "ID")]
    pub(super) only: Vec<String>,
    /// Check only that each regression seed fails with its mutant, and search for no mutant.
    #[arg(long)]
    pub(super) regressions: bool,
    /// Maximum number of seeds for each mutant.
    #[arg(long, default_value_t = 1000)]
    pub(super) seeds: u64,
    /// Maximum number of runs to spend on shrinking; 0 disables shrinking, which is much faster.
    #[arg(long, default_value_t = 300)]
    pub(super) runs: u64,
    /// Source tree to copy. The default is the tree from which this binary was built.
    #[arg(long, value_name = "DIR")]
    pub(super) tree: Option<PathBuf>,
    /// Show which mutants escape detection if one kind of fault in their shrunk plan is left out.
    #[arg(long)]
    pub(super) ablate: bool,
    /// Skip the control run without mutants. Use this if the tree has just passed its tests.
    #[arg(long)]
    pub(super) without_control: bool,
    /// Use a release build, which takes longer to compile but pays off for many mutants.
    #[arg(long)]
    pub(super) release: bool,
    /// Show the CPU time needed to detect each mutant, and its distribution. Runs each search on one thread.
    #[arg(long)]
    pub(super) cost: bool,
    /// Write each shrunk scenario to this directory.
    #[arg(long, value_name = "DIR")]
    pub(super) plans: Option<PathBuf>,
}

/// Result for one mutant.
pub(super) struct Verdict {
    pub(super) catch: HuntResult,
    /// Whether it was still found without each kind of fault.
    pub(super) ablated: SortedMap<FaultKind, bool>,
    /// Whether it has a regression test that does not detect it.
    pub(super) passes_its_regression_test: bool,
}

/// The Cargo profile of the simulator in the copy. The tests of the library always use `dev`.
#[derive(Clone, Copy)]
enum Profile {
    Dev,
    Full,
    Release,
}

impl Profile {
    /// Chooses the profile that takes the least time for the build and the runs together.
    fn choose(arguments: &Arguments, mutants: &[Mutant]) -> Profile {
        let control = if arguments.without_control { 0 } else { CONTROL_SEEDS };
        let per_hunt = arguments.seeds.saturating_add(arguments.runs).saturating_add(control);
        let hunts = mutants.iter().filter(|mutant| mutant.world.is_hunted()).count();
        let tests = mutants.iter().filter(|mutant| mutant.regression.is_some()).count();
        let runs = to_u64(hunts).saturating_mul(per_hunt).saturating_add(to_u64(tests) * REGRESSION_RUNS);
        if arguments.release {
            Profile::Release
        } else if runs > UNOPTIMIZED_RUNS {
            Profile::Full
        } else {
            Profile::Dev
        }
    }

    fn name(self) -> &'static str {
        match self {
            Profile::Dev => "dev",
            Profile::Full => "full",
            Profile::Release => "release",
        }
    }

    /// Returns its subdirectory of the target directory.
    fn directory(self) -> &'static str {
        match self {
            Profile::Dev => "debug",
            Profile::Full | Profile::Release => self.name(),
        }
    }
}

impl Stage {
    /// Returns how many seeds of this world count as one, since they are short.
    fn seeds_in_one(&self) -> u64 {
        match self {
            Stage::Replicas => REPLICAS_SEEDS,
            Stage::Store | Stage::Group | Stage::Load => STORE_SEEDS,
            Stage::Pure
            | Stage::Turmoil
            | Stage::Links
            | Stage::Component(_)
            | Stage::SmallMembers
            | Stage::SmallReplicas
            | Stage::Test
            | Stage::Regression => 1,
        }
    }

    fn control_seeds(&self) -> u64 {
        match self {
            Stage::Turmoil => 10,
            Stage::Links => rivven_sim::components::links::CORNERS,
            Stage::Pure
            | Stage::Component(_)
            | Stage::Replicas
            | Stage::Store
            | Stage::Group
            | Stage::Load
            | Stage::SmallMembers
            | Stage::SmallReplicas
            | Stage::Test
            | Stage::Regression => CONTROL_SEEDS,
        }
    }
}

/// A copy of the source tree.
pub struct SourceCopy {
    root: PathBuf,
    tree: PathBuf,
    target: PathBuf,
    profile: Profile,
    /// Whether the processor time of each hunt is measured, which then has one thread.
    measures_cost: bool,
}

impl SourceCopy {
    /// Copies the tree at `root`.
    pub fn open(root: &Path, arguments: &Arguments, mutants: &[Mutant]) -> Result<SourceCopy, String> {
        let folder = root.join("target/mutants");
        let workshop = SourceCopy {
            root: root.to_owned(),
            tree: folder.join("tree"),
            target: folder.join("build"),
            profile: Profile::choose(arguments, mutants),
            measures_cost: arguments.cost,
        };
        workshop.copy_tree()?;
        Ok(workshop)
    }

    /// Copies only files that have changed, because cargo rebuilds everything that looks new.
    fn copy_tree(&self) -> Result<(), String> {
        for name in COPIED {
            copy(&self.root.join(name), &self.tree.join(name))?;
        }
        for manifest in ["Cargo.toml", "sim/Cargo.toml"] {
            let manifest = self.tree.join(manifest);
            let text = std::fs::read_to_string(&manifest).map_err(|error| error.to_string())?;
            // Benches are not copied.
            let text = text.split("[[bench]]").next().unwrap_or_default().to_owned();
            write_if_new(&manifest, text.as_bytes())?;
        }
        Ok(())
    }

    /// Adds all mutants to the copy that can be selected at runtime, and gives them their numbers.
    pub fn join(&self, mutants: &mut [Mutant]) -> Result<(), String> {
        let mut files: SortedMap<PathBuf, Vec<usize>> = SortedMap::new();
        for (place, mutant) in mutants.iter().enumerate() {
            files.entry(mutant.file.clone()).or_default().push(place);
        }
        for (file, places) in files {
            let text = read(&self.root.join(&file))?;
            let change = |place: &usize| {
                let mutant = &mutants[*place];
                let range = find(&text, mutant)?;
                Ok(Change {
                    number: place + 1,
                    range,
                    replace: &mutant.replace,
                    is_expression: mutant.expression,
                })
            };
            let changes: Vec<Change<'_>> = places.iter().map(change).collect::<Result<_, String>>()?;
            let joined = join(&text, &changes);
            let (text, left_out) = joined.map_err(|error| format!("{}: {error}", file.display()))?;
            write_if_new(&self.tree.join(&file), text.as_bytes())?;
            for place in places {
                let is_selectable = !left_out.contains(&(place + 1));
                mutants[place].number = is_selectable.then_some(place + 1);
            }
        }
        Ok(())
    }

    /// Builds what these mutants need, with those in it that were joined.
    pub fn build_together(&self, mutants: &[Mutant]) -> Result<(), String> {
        let bar = spinner(format!("building {} mutants", mutants.len()));
        let built = self.build(mutants);
        bar.finish_and_clear();
        built.map_err(|error| format!("the mutants do not compile together:\n{error}"))
    }

    /// Tests the program without a mutant. If it fails, failures with mutants prove nothing.
    pub fn control(&self, mutants: &[Mutant]) -> Result<(), String> {
        for test in mutants.iter().filter_map(|mutant| mutant.regression.as_deref()) {
            let sound = Mutant { id: "(none)".to_owned(), ..Mutant::default() };
            if self.replay(&sound, test)?.seed.is_some() {
                return Err(format!("the test {test} fails without any mutant; fix that first"));
            }
        }
        let others = mutants.iter().filter(|mutant| mutant.world != Stage::Regression);
        let hunts: BTreeSet<(&Stage, &[String], &str)> =
            others.map(|mutant| (&mutant.world, &mutant.ignore[..], mutant.test.as_str())).collect();
        for (world, ignore, test) in hunts {
            let sound = Mutant {
                id: "(none)".to_owned(),
                world: world.clone(),
                ignore: ignore.to_vec(),
                test: test.to_owned(),
                ..Mutant::default()
            };
            let catch = self.hunt(&sound, world.control_seeds(), 0, None)?;
            if let (Some(seed), Some(rule)) = (catch.seed, catch.rule) {
                return Err(format!("seed {seed} violates {rule} without any mutant; fix that first"));
            }
        }
        Ok(())
    }

    /// Hunts a mutant. One that cannot be selected at runtime is built first.
    pub fn judge(&self, mutant: &Mutant, arguments: &Arguments) -> Result<Verdict, String> {
        let bar = spinner(format!("{}: hunting", mutant.id));
        let verdict = if mutant.number.is_some() {
            self.hunt_all(mutant, arguments)
        } else {
            self.judge_alone(mutant, arguments)
        };
        bar.finish_and_clear();
        verdict
    }

    fn judge_alone(&self, mutant: &Mutant, arguments: &Arguments) -> Result<Verdict, String> {
        // Removes the mutants that were built together.
        self.copy_tree()?;
        let text = read(&self.root.join(&mutant.file))?;
        let range = find(&text, mutant)?;
        let text = [&text[..range.start], &mutant.replace, &text[range.end..]].concat();
        write_if_new(&self.tree.join(&mutant.file), text.as_bytes())?;
        let built = self.build(core::slice::from_ref(mutant));
        built.map_err(|error| format!("mutant {} does not compile:\n{error}", mutant.id))?;
        self.hunt_all(mutant, arguments)
    }

    /// Returns a cargo command for the copy.
    fn cargo(&self, command: &str) -> Command {
        let mut cargo = Command::new("cargo");
        cargo.current_dir(&self.tree).args([command, "--quiet", "--target-dir"]).arg(&self.target);
        if std::env::var_os("CARGO_INCREMENTAL").is_none() {
            // Most of the tree is the same as for the previous mutant.
            cargo.env("CARGO_INCREMENTAL", "1");
        }
        cargo
    }

    /// Builds what the mutants need: the simulator, the tests, or both.
    fn build(&self, mutants: &[Mutant]) -> Result<(), String> {
        let tests: BTreeSet<&str> = mutants
            .iter()
            .filter(|mutant| mutant.world == Stage::Test)
            .map(|mutant| mutant.program())
            .collect();
        if !tests.is_empty() {
            let mut cargo = self.cargo("test");
            cargo.args(["-p", "rivven-cluster", "--no-run", "--lib"]);
            for program in tests.into_iter().filter(|program| !program.is_empty()) {
                cargo.args(["--test", program]);
            }
            succeed(&mut cargo)?;
        }
        if mutants.iter().any(|mutant| mutant.world.is_hunted()) {
            let mut cargo = self.cargo("build");
            succeed(cargo.args(["--workspace", "--bin", "rivven-sim", "--profile", self.profile.name()]))?;
        }
        if mutants.iter().any(|mutant| mutant.regression.is_some()) {
            succeed(self.simulator_tests().arg("--no-run"))?;
        }
        Ok(())
    }

    /// Returns the command that builds and runs the program with the regression tests.
    fn simulator_tests(&self) -> Command {
        let mut cargo = self.cargo("test");
        cargo.args(["--workspace", "--test", "simulator", "--profile", self.profile.name()]);
        cargo
    }

    fn hunt_all(&self, mutant: &Mutant, arguments: &Arguments) -> Result<Verdict, String> {
        let catch = self.hunt(mutant, arguments.seeds, arguments.runs, None)?;
        if let (Some(folder), Some(scenario)) = (&arguments.plans, &catch.scenario) {
            std::fs::create_dir_all(folder).map_err(|error| error.to_string())?;
            save(&folder.join(format!("{}.json", mutant.id)), &scenario.to_text())?;
        }
        let mut ablated = SortedMap::new();
        if let Some(shrunk) = catch.scenario.as_ref().filter(|_| arguments.ablate) {
            // Kinds that are not in the shrunk plan are not needed: the bug was found without them.
            let kinds: BTreeSet<FaultKind> = shrunk.faults.iter().map(|window| window.fault.kind()).collect();
            for kind in kinds {
                let without = self.hunt(mutant, arguments.seeds.min(ABLATION_SEEDS), 0, Some(kind))?;
                ablated.insert(kind, without.seed.is_some());
            }
        }
        let passes_its_regression_test = match &mutant.regression {
            Some(_) if mutant.world == Stage::Regression => catch.seed.is_none(),
            Some(test) => self.replay(mutant, test)?.seed.is_none(),
            None => false,
        };
        Ok(Verdict { catch, ablated, passes_its_regression_test })
    }

    /// Runs the program with the mutant, until it finds a failing seed.
    fn hunt(
        &self,
        mutant: &Mutant,
        seeds: u64,
        runs: u64,
        without: Option<FaultKind>,
    ) -> Result<HuntResult, String> {
        if mutant.world == Stage::Test {
            return self.test(mutant);
        }
        if let Some(test) = mutant.regression.as_ref().filter(|_| mutant.world == Stage::Regression) {
            return self.replay(mutant, test);
        }
        let mut hunt = Command::new(self.target.join(self.profile.directory()).join("rivven-sim"));
        select(&mut hunt, mutant);
        let seeds = seeds * mutant.world.seeds_in_one();
        let seeds = seeds.to_string();
        match &mutant.world {
            Stage::Pure => hunt.args(["hunt", "--seeds", &seeds, "--world", "pure"]),
            Stage::Turmoil => hunt.args(["hunt", "--seeds", &seeds, "--world", "turmoil"]),
            Stage::Component(command) => hunt.args([command, "--hunt", "--seeds", &seeds]),
            Stage::Replicas => hunt.args(["replicas", "--hunt", "--seeds", &seeds]),
            Stage::Group => hunt.args(["groups", "--hunt", "--seeds", &seeds]),
            Stage::Links => hunt.args(["links", "--hunt", "--seeds", &seeds]),
            Stage::Load => hunt.args(["load", "--hunt", "--seeds", &seeds]),
            Stage::Store => hunt.args(["stores", "--hunt", "--seeds", &seeds]),
            Stage::SmallMembers => hunt.args(["explore", "--hunt", "--world", "members"]),
            Stage::SmallReplicas => hunt.args(["explore", "--hunt", "--world", "replicas"]),
            Stage::Test | Stage::Regression => unreachable!("a test is not hunted"),
        };
        for rule in &mutant.ignore {
            hunt.args(["--ignore", rule]);
        }
        if matches!(mutant.world, Stage::Pure | Stage::Turmoil) {
            // Short runs find most bugs soonest.
            hunt.args(["--from", &FIRST_SHORT.to_string()]);
            hunt.args(["--runs", &runs.to_string()]).args(self.measures_cost.then_some("--jobs=1"));
        }
        hunt.args(mutant.on_disk.then_some("--on-disk"));
        if let Some(kind) = mutant.fault.filter(|_| without.is_none()) {
            hunt.args(["--only", kind.name()]);
        }
        if let Some(kind) = without {
            hunt.args(["--without", kind.name()]);
        }
        let output =
            run_within(&mut hunt, HUNT_MAX).map_err(|error| format!("mutant {}: {error}", mutant.id))?;
        let text = String::from_utf8_lossy(&output.stdout);
        serde_json::from_str(&text).map_err(|error| {
            let said = String::from_utf8_lossy(&output.stderr);
            format!("mutant {}: the hunt ended with {}: {error}\n{said}", mutant.id, output.status)
        })
    }

    /// Runs the test of the library that must fail.
    fn test(&self, mutant: &Mutant) -> Result<HuntResult, String> {
        let (program, test) = (mutant.program(), mutant.test.rsplit('/').next().unwrap_or_default());
        let mut cargo = self.cargo("test");
        cargo.args(["-p", "rivven-cluster"]);
        if program.is_empty() {
            cargo.arg("--lib")
        } else {
            cargo.args(["--test", program])
        };
        run_test(cargo, mutant, test)
    }

    /// Runs a regression test of the simulator with the mutant.
    fn replay(&self, mutant: &Mutant, test: &str) -> Result<HuntResult, String> {
        let path = if test.contains("::") { test.to_owned() } else { format!("seeds::{test}") };
        run_test(self.simulator_tests(), mutant, &path)
    }
}

/// Runs one test with the mutant. `cargo` selects its program.
fn run_test(mut cargo: Command, mutant: &Mutant, test: &str) -> Result<HuntResult, String> {
    let began = Instant::now();
    select(&mut cargo, mutant);
    cargo.args(["--", "--exact", test]);
    let output =
        run_within(&mut cargo, HUNT_MAX).map_err(|error| format!("mutant {}: {error}", mutant.id))?;
    if !String::from_utf8_lossy(&output.stdout).contains("running 1 test") {
        return Err(format!("mutant {}: there is no test {test:?}", mutant.id));
    }
    let is_caught = !output.status.success();
    Ok(HuntResult {
        seeds: 1,
        seed: is_caught.then_some(1),
        rule: is_caught.then(|| "its test".to_owned()),
        seconds: began.elapsed().as_secs_f64(),
        ..HuntResult::default()
    })
}

/// Selects the mutant in a program that has several.
fn select(command: &mut Command, mutant: &Mutant) {
    match mutant.number {
        Some(number) => command.env(VARIABLE, number.to_string()),
        None => command.env_remove(VARIABLE),
    };
}

/// Runs cargo. Returns what it printed if it fails.
fn succeed(cargo: &mut Command) -> Result<(), String> {
    let output = cargo.output().map_err(|error| format!("cannot start cargo: {error}"))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

fn spinner(text: String) -> ProgressBar {
    let bar = ProgressBar::new_spinner().with_message(text);
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

/// Runs a command, and stops it after a time limit.
fn run_within(command: &mut Command, limit: Duration) -> Result<Output, String> {
    let spawned = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| format!("cannot start the hunt: {error}"))?;
    let started = Instant::now();
    loop {
        // The output of a hunt fits into the pipe, so the child never waits for a reader.
        match child.try_wait() {
            Ok(Some(_)) => return child.wait_with_output().map_err(|error| error.to_string()),
            Ok(None) if started.elapsed() > limit => {
                let _ = child.kill();
                return Err(format!("the hunt took longer than {limit:?} and was stopped"));
            }
            Ok(None) => std::thread::sleep(Duration::from_millis(10)),
            Err(error) => return Err(error.to_string()),
        }
    }
}

/// Removes what an earlier copy of a folder contains and the folder no longer has.
fn remove_missing(from: &Path, to: &Path) -> std::io::Result<()> {
    if !to.is_dir() {
        return Ok(());
    }
    for entry in std::fs::read_dir(to)? {
        let entry = entry?;
        if from.join(entry.file_name()).exists() {
            continue;
        }
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        } else {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Copies a file or a folder. Does not touch files that are the same.
fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let in_words = |error: std::io::Error| format!("cannot copy {}: {error}", from.display());
    if from.is_dir() {
        remove_missing(from, to).map_err(in_words)?;
        for entry in std::fs::read_dir(from).map_err(in_words)? {
            let name = entry.map_err(in_words)?.file_name();
            if name != "target" && name != "corpus" {
                copy(&from.join(&name), &to.join(&name))?;
            }
        }
        return Ok(());
    }
    if from.ends_with("sim/Cargo.toml") && to.exists() {
        // `copy_tree` has changed the last copy of this file, so it is always replaced.
        std::fs::remove_file(to).map_err(in_words)?;
    }
    write_if_new(to, &std::fs::read(from).map_err(in_words)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recopying_removes_files_deleted_from_the_source_tree() {
        let folder = tempfile::tempdir().unwrap();
        let (from, to) = (folder.path().join("from"), folder.path().join("to"));
        std::fs::create_dir_all(from.join("old")).unwrap();
        std::fs::write(from.join("old/mod.rs"), "mod a;").unwrap();
        std::fs::write(from.join("kept.rs"), "one").unwrap();
        std::fs::create_dir(&to).unwrap();
        copy(&from, &to).unwrap();
        std::fs::remove_dir_all(from.join("old")).unwrap();
        std::fs::write(from.join("kept.rs"), "two").unwrap();
        copy(&from, &to).unwrap();
        assert!(!to.join("old").exists());
        assert_eq!(std::fs::read_to_string(to.join("kept.rs")).unwrap(), "two");
    }
}
