//! The commands and their arguments. They use clap's builder, so that the kit does not need its derive macro.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches, Args as _, Command, arg, value_parser};

use crate::kit::search::inevitable::Question;
use crate::kit::search::{jobs_flag, parse_shard};

const ABOUT: &str = "Simulates a protocol under random faults, and checks its invariants.

Without a command, it runs seeds 1 to 100.

Exit codes: 0 no violation, 1 a violation or a coverage gap, 2 an invalid command line or file. `report` and \
`inevitable` exit with 0 even if the run has a violation.";

const LIMIT_HELP: &str = "Allow an event to happen up to COUNT times; may be repeated. WHAT is requests, timers, \
losses, copies (duplicated messages), kills or power-losses";

pub(super) fn root_command() -> Command {
    let with_number = |flag: Arg| flag.value_parser(value_parser!(u64));
    let with_path = |flag: Arg| flag.value_parser(value_parser!(PathBuf));
    let seed = with_number(arg!(--seed <SEED> "Seed of the run"));
    let trace = with_path(arg!(--trace <FILE> "Write all events of the run to this file, one per line"));
    let scenario_source = [
        seed.clone().required_unless_present("file"),
        with_path(arg!(--file <FILE> "Scenario file, instead of a seed")).conflicts_with("seed"),
    ];
    let save = with_path(arg!(--save <FILE> "Write the resulting scenario to this file, for `replay`"));
    let run = Command::new("run").args([&seed.required(true), &save, &trace]);
    let scenario_file =
        with_path(arg!(file: <FILE> "Scenario file written by `run --save` or `shrink --save`"));
    let seeds = arg!(--seeds <SEEDS> "Number of seeds").value_parser(value_parser!(u64).range(1..));
    let first_seed = with_number(arg!(--from <FROM> "First seed")).default_value("1");
    let shard = arg!(--shard <"I/N"> "Run only shard I of N (counted from 1), to divide a sweep among hosts");
    let shard = shard.default_value("1/1").value_parser(parse_shard);
    let sweep = Command::new("sweep").args([seeds.default_value("100"), first_seed, shard, jobs_flag()]);
    let runs = with_number(arg!(--runs <RUNS> "Maximum number of runs for shrinking")).default_value("1000");
    let shrink = Command::new("shrink").args(&scenario_source).args([save, runs]);
    let report = Command::new("report").args(&scenario_source).args([
        with_path(arg!(--out <FILE> "Write the HTML to this file")).default_value("report.html"),
        with_number(arg!(--events <N> "Draw only the last N events")).default_value("100000"),
    ]);
    let inevitable = Command::new("inevitable").args(&scenario_source).visible_alias("point-of-no-return");
    let explore = Command::new("explore").args([
        with_number(arg!(--states <STATES> "Maximum number of states to visit")).default_value("1000000"),
        with_number(arg!(--nodes <NODES> "Number of nodes. The default is the protocol's minimum")),
        arg!(--limit <"WHAT=COUNT">).help(LIMIT_HELP).action(ArgAction::Append),
    ]);
    Command::new("rivven-sim").about(ABOUT).subcommands([
        run.about("Run one seed, and print its faults, its result and its trace hash"),
        Command::new("replay").args([scenario_file, trace]).about("Run a saved scenario file"),
        sweep.about("Run many seeds, and print a replay command for each one that fails"),
        shrink.about("Reduce a failing seed or scenario to a minimal one that violates the same invariant"),
        report.about("Draw a run as an HTML timeline"),
        Question::augment_args(inevitable).about("Find the moment at which a violation became inevitable"),
        explore.about("Try every order of a few requests and faults"),
    ])
}

/// Returns the value of an optional argument that names a file.
pub(super) fn path_argument<'a>(matches: &'a ArgMatches, name: &str) -> Option<&'a Path> {
    matches.get_one(name).map(PathBuf::as_path)
}

pub(super) fn write_file(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}
