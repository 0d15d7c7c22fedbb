//! A state machine that remembers its commands, under any name and versions.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::state_machine::{RestoreError, Rules, StateMachine};

#[derive(Clone, Debug)]
pub(super) struct Journal {
    pub(super) rules: Rules,
    /// One byte for each command. No command is proposed twice.
    pub(super) commands: Vec<u8>,
}

impl Journal {
    /// Returns whether two binaries may be in one cluster, as far as their names tell.
    pub(super) fn has_compatible_name(&self, other: &Journal) -> bool {
        match (self.rules.name(), other.rules.name()) {
            (Some(name), Some(other_name)) => name == other_name,
            _ => true,
        }
    }
}

impl StateMachine for Journal {
    fn rules(&self) -> Rules {
        self.rules.clone()
    }

    fn apply(&mut self, _: LogIndex, command: &[u8]) -> Bytes {
        self.commands.extend(command);
        Bytes::new()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        self.snapshot()
    }

    fn runs_inline(&self) -> bool {
        true
    }

    fn snapshot(&self) -> Bytes {
        self.commands.clone().into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.commands = snapshot.to_vec();
        Ok(())
    }
}
