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

const LIMIT: &str = "Allow an event to happen up to COUNT times; may be repeated. WHAT is requests, timers, \
losses, copies (duplicated messages), kills or power-losses";

pub(super) fn commands() -> Command {
    let number = |flag: Arg| flag.value_parser(value_parser!(u64));
    let file = |flag: Arg| flag.value_parser(value_parser!(PathBuf));
    let seed = number(arg!(--seed <SEED> "Seed of the run"));
    let trace = file(arg!(--trace <FILE> "Write all events of the run to this file, one per line"));
    let scenario = [
        seed.clone().required_unless_present("file"),
        file(arg!(--file <FILE> "Scenario file, instead of a seed")).conflicts_with("seed"),
    ];
    Command::new("rivven-sim").about(ABOUT).subcommands([
        Command::new("run").about("Run one seed, and print its faults, its result and its trace hash").args([
            seed.required(true),
            file(arg!(--save <FILE> "Write the scenario to this file, so that you can edit and `replay` it")),
            trace.clone(),
        ]),
        Command::new("replay").about("Run a saved scenario file")
            .args([file(arg!(file: <FILE> "Scenario file written by `run --save` or `shrink --save`")), trace]),
        Command::new("sweep").about("Run many seeds, and print a replay command for each one that fails").args([
            arg!(--seeds <SEEDS> "Number of seeds").default_value("100").value_parser(value_parser!(u64).range(1..)),
            number(arg!(--from <FROM> "First seed")).default_value("1"),
            arg!(--shard <"I/N"> "Run only shard I of N (counted from 1), to divide a sweep among hosts").default_value("1/1").value_parser(parse_shard),
            jobs_flag(),
        ]),
        Command::new("shrink").about("Reduce a failing seed or scenario to a minimal one that violates the same invariant")
            .args(&scenario).arg(file(arg!(--save <FILE> "Write the shrunk scenario to this file")))
            .arg(number(arg!(--runs <RUNS> "Maximum number of runs for shrinking")).default_value("1000")),
        Command::new("report").about("Draw a run as an HTML timeline").args(&scenario).args([
            file(arg!(--out <FILE> "Write the HTML to this file")).default_value("report.html"),
            number(arg!(--events <N> "Draw only the last N events")).default_value("100000"),
        ]),
        Question::augment_args(Command::new("inevitable").args(&scenario)).visible_alias("point-of-no-return").about("Find the moment at which a violation became inevitable"),
        Command::new("explore").about("Try every order of a few requests and faults").args([
            number(arg!(--states <STATES> "Maximum number of states to visit")).default_value("1000000"),
            number(arg!(--nodes <NODES> "Number of nodes. The default is the protocol's minimum")),
            arg!(--limit <"WHAT=COUNT">).help(LIMIT).action(ArgAction::Append),
        ]),
    ])
}

/// Returns the value of an optional argument that names a file.
pub(super) fn path<'a>(given: &'a ArgMatches, name: &str) -> Option<&'a Path> {
    given.get_one(name).map(PathBuf::as_path)
}

pub(super) fn save(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}
