//! Asks the operator before a command destroys something.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;

use crate::output::Failure;

/// The `--yes` option of a command that asks for confirmation only on a terminal.
#[derive(clap::Args)]
pub struct Confirmation {
    /// Do not ask for confirmation. Without a terminal, the command never asks.
    #[arg(long)]
    yes: bool,
}

impl Confirmation {
    /// Returns whether [`ask`](Self::ask) will ask. Only then does a command need to find out what it would destroy.
    pub fn will_ask(&self) -> bool {
        // A background job would be stopped when it reads from its terminal.
        let is_in_background =
            tcgetpgrp(io::stdin()).is_ok_and(|foreground_group| foreground_group != getpgrp());
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal() && !is_in_background
    }

    /// On a terminal, says what will be lost, and fails unless the operator agrees.
    pub fn ask(&self, loss_description: &str) -> Result<(), Failure> {
        if !self.will_ask() {
            return Ok(());
        }
        crate::output::print_error(format_args!("{loss_description}\nContinue? [y/N] "));
        match read_answer()?.to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Failure("cancelled; nothing has changed".to_owned())),
        }
    }
}

/// Asks the operator to type `name`, even without a terminal. Returns whether the answer matches.
///
/// `kind` says what has that name: `cluster` or `topic`.
pub fn confirm_by_name(kind: &str, name: &str) -> Result<bool, Failure> {
    print!("Type the name of the {kind} to continue: ");
    io::stdout().flush()?;
    Ok(read_answer()? == name)
}

fn read_answer() -> io::Result<String> {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    Ok(line.trim().to_owned())
}
