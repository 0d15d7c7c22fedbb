//! (Ours) The reference state of the built-in application: a ledger of accounts that no fault reaches, and its timers (*alarms*).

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

/// The model runs the code of the latest release of the ledger, which supports all versions.
const LATEST_RELEASE: u16 = 2;

/// The ledger after a committed entry, and its alarms.
#[derive(Clone)]
pub(crate) struct Accounts {
    /// First version of the application that has the ledger.
    ledger_version_min: u16,
    pub(crate) ledger: Ledger<LATEST_RELEASE>,
    /// The log index of the last command, that command, and its result.
    pub(crate) last_command: Option<(LogIndex, Command, u64)>,
    /// Deadlines of the alarms, in cluster time. Those that have passed may have fired, and the others must be pending.
    pub(crate) alarm_deadlines: BTreeSet<Duration>,
}

impl Accounts {
    pub(super) fn new(program: Program) -> Accounts {
        // `MapUpgrade` has only the key-value store at version 1, and its upgrade adds the ledger.
        let ledger_version_min = if program == Program::MapUpgrade { 2 } else { 1 };
        Accounts {
            ledger_version_min,
            ledger: Ledger::default(),
            last_command: None,
            alarm_deadlines: BTreeSet::new(),
        }
    }

    /// Decodes a command. Returns `None` if it is not for the ledger, or needs a later version than the cluster had.
    pub(super) fn decode_command(&self, executed: &Executed) -> Option<Command> {
        // The simulator's clients put a ticket before each command, and the production client does not.
        let payload = match Ticket::unwrap(&executed.command) {
            Some((_ticket, payload)) => payload,
            None => &executed.command[..],
        };
        // `own_command` adds the prefix that routes a command to the application instead of the key-value store.
        let application_prefix = own_command(b"");
        let typed_command = payload.strip_prefix(&application_prefix[..])?;
        let (_type_tag, required_version, command): (u8, u16, Command) = codec::decode(typed_command).ok()?;
        let is_supported =
            executed.version >= required_version && executed.version >= self.ledger_version_min;
        is_supported.then_some(command)
    }

    /// Applies a command. `cluster_time` is `None` if the model lacks the state at the index of the command.
    pub(super) fn apply(&mut self, executed: &Executed, command: Command, cluster_time: Option<Duration>) {
        if let Command::Alarm(delay_ms) = &command
            && let Some(cluster_time) = cluster_time
        {
            self.alarm_deadlines.retain(|deadline| *deadline >= cluster_time);
            self.alarm_deadlines.insert(cluster_time + Duration::from_millis(*delay_ms));
        }
        let mut context = Context::new(executed.index, FEATURE_LEVEL);
        context.version = executed.version;
        let result = self.ledger.apply(&context, command.clone());
        self.last_command = Some((executed.index, command, result));
    }
}
