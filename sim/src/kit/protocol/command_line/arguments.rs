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

/// Returns the definition of the whole command line.
pub(super) fn root_command() -> Command {
    Command::new("rivven-sim").about(ABOUT).subcommands([
        run_command(),
        replay_command(),
        sweep_command(),
        shrink_command(),
        report_command(),
        inevitable_command(),
        explore_command(),
    ])
}

fn run_command() -> Command {
    Command::new("run")
        .about("Run one seed, and print its faults, its result and its trace hash")
        .arg(seed_flag().required(true))
        .arg(save_flag())
        .arg(trace_flag())
}

fn replay_command() -> Command {
    Command::new("replay")
        .about("Run a saved scenario file")
        .arg(parsed_as_path(arg!(file: <FILE> "Scenario file written by `run --save` or `shrink --save`")))
        .arg(trace_flag())
}

fn sweep_command() -> Command {
    let seeds_flag = arg!(--seeds <SEEDS> "Number of seeds").value_parser(value_parser!(u64).range(1..));
    let shard_flag =
        arg!(--shard <"I/N"> "Run only shard I of N (counted from 1), to divide a sweep among hosts");
    Command::new("sweep")
        .about("Run many seeds, and print a replay command for each one that fails")
        .arg(seeds_flag.default_value("100"))
        .arg(parsed_as_u64(arg!(--from <FROM> "First seed")).default_value("1"))
        .arg(shard_flag.default_value("1/1").value_parser(parse_shard))
        .arg(jobs_flag())
}

fn shrink_command() -> Command {
    Command::new("shrink")
        .about("Reduce a failing seed or scenario to a minimal one that violates the same invariant")
        .args(seed_or_file_flags())
        .arg(save_flag())
        .arg(parsed_as_u64(arg!(--runs <RUNS> "Maximum number of runs for shrinking")).default_value("1000"))
}

fn report_command() -> Command {
    Command::new("report")
        .about("Draw a run as an HTML timeline")
        .args(seed_or_file_flags())
        .arg(parsed_as_path(arg!(--out <FILE> "Write the HTML to this file")).default_value("report.html"))
        .arg(parsed_as_u64(arg!(--events <N> "Draw only the last N events")).default_value("100000"))
}

fn inevitable_command() -> Command {
    let command = Command::new("inevitable").args(seed_or_file_flags()).visible_alias("point-of-no-return");
    // `Question` holds the parameters of the search, and adds a flag for each.
    Question::augment_args(command).about("Find the moment at which a violation became inevitable")
}

fn explore_command() -> Command {
    Command::new("explore")
        .about("Try every order of a few requests and faults")
        .arg(
            parsed_as_u64(arg!(--states <STATES> "Maximum number of states to visit"))
                .default_value("1000000"),
        )
        .arg(parsed_as_u64(arg!(--nodes <NODES> "Number of nodes. The default is the protocol's minimum")))
        .arg(arg!(--limit <"WHAT=COUNT">).help(LIMIT_HELP).action(ArgAction::Append))
}

/// Returns the two flags that select a scenario. Exactly one of them must be given.
fn seed_or_file_flags() -> [Arg; 2] {
    [
        seed_flag().required_unless_present("file"),
        parsed_as_path(arg!(--file <FILE> "Scenario file, instead of a seed")).conflicts_with("seed"),
    ]
}

fn seed_flag() -> Arg {
    parsed_as_u64(arg!(--seed <SEED> "Seed of the run"))
}

fn save_flag() -> Arg {
    parsed_as_path(arg!(--save <FILE> "Write the resulting scenario to this file, for `replay`"))
}

fn trace_flag() -> Arg {
    parsed_as_path(arg!(--trace <FILE> "Write all events of the run to this file, one per line"))
}

fn parsed_as_u64(argument: Arg) -> Arg {
    argument.value_parser(value_parser!(u64))
}

fn parsed_as_path(argument: Arg) -> Arg {
    argument.value_parser(value_parser!(PathBuf))
}

/// Returns the value of an optional argument that names a file.
pub(super) fn path_argument<'a>(matches: &'a ArgMatches, name: &str) -> Option<&'a Path> {
    matches.get_one(name).map(PathBuf::as_path)
}

/// Writes the output file that an argument names. The error is a message for the user.
pub(super) fn write_file(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}
