//! `--config` and `--timeout`, which every command accepts in any position.
//!
//! A command that uses one of them declares it again, with the same name and type, and with its own help and default.
//! Clap then gives it the value from whichever position has one.

use std::path::PathBuf;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

#[derive(clap::Args)]
pub struct GlobalOptions {
    /// Configuration file of a node, or a file from `access issue` [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Time to wait for the cluster, such as `5s`. Commands that do not wait for it ignore this.
    #[arg(long, global = true, value_name = "TIME", value_parser = crate::values::duration)]
    timeout: Option<Duration>,
}

/// Rejects `--config` beside an option that replaces it. Clap does so only if both follow the last subcommand.
pub fn check_conflicts(root: &mut Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    let Some((_, matches)) = matches.subcommand() else { return Ok(()) };
    let is_given = |argument_id: &str| {
        matches.ids().any(|id| id == argument_id)
            && matches.value_source(argument_id) == Some(ValueSource::CommandLine)
    };
    for (argument_id, flag) in [("folder", "--folder"), ("data_dir", "--data-dir")] {
        if is_given("config") && is_given(argument_id) {
            let message = format!("the argument '--config <FILE>' cannot be used with '{flag} <DIR>'");
            return Err(root.error(ErrorKind::ArgumentConflict, message));
        }
    }
    Ok(())
}
