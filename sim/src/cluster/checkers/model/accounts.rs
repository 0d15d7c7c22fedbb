//! (Ours) The state of the built-in application: one ledger that no fault reaches, and the timers that were set.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::Replicated as _;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::own_command;
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::state_machine::Context;
use rivven_cluster::wire::codec;

use crate::cluster::app::ledger::{Command, Ledger};
use crate::cluster::app::{Executed, Ticket};
use crate::cluster::scenario::conditions::Program;

/// The ledger after a committed entry, and its alarms.
#[derive(Clone)]
pub(crate) struct Accounts {
    /// First version of the application that has the ledger.
    ledger_version_min: u16,
    pub(crate) ledger: Ledger<2>,
    /// The last command, with its index and its result.
    pub(crate) last: Option<(LogIndex, Command, u64)>,
    /// Deadlines of the alarms. Those that have passed may have rung, and the others must be pending.
    pub(crate) deadlines: BTreeSet<Duration>,
}

impl Accounts {
    pub(super) fn new(program: Program) -> Accounts {
        let ledger_version_min = if program == Program::MapUpgrade { 2 } else { 1 };
        Accounts { ledger_version_min, ledger: Ledger::default(), last: None, deadlines: BTreeSet::new() }
    }

    /// Decodes a command, if it is for the ledger and the version in force has it.
    pub(super) fn decode_command(&self, executed: &Executed) -> Option<Command> {
        let command_bytes = Ticket::unwrap(&executed.command)
            .map_or(&executed.command[..], |(_, command_bytes)| command_bytes);
        let (_, required_version, command): (u8, u16, Command) =
            codec::decode(command_bytes.strip_prefix(&own_command(&[])[..])?).ok()?;
        (required_version.max(self.ledger_version_min) <= executed.version).then_some(command)
    }

    /// Applies a command. Its cluster time is unknown if the model lacks its state.
    pub(super) fn apply(&mut self, executed: &Executed, command: Command, cluster_time: Option<Duration>) {
        if let Command::Alarm(delay_ms) = &command
            && let Some(cluster_time) = cluster_time
        {
            self.deadlines = self.deadlines.split_off(&cluster_time);
            self.deadlines.insert(cluster_time + Duration::from_millis(*delay_ms));
        }
        let mut context = Context::new(executed.index, FEATURE_LEVEL);
        context.version = executed.version;
        let result = self.ledger.apply(&context, command.clone());
        self.last = Some((executed.index, command, result));
    }
}
