//! A state machine that records its commands. Its name and its supported versions are configurable.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::state_machine::{RestoreError, Rules, StateMachine};

#[derive(Clone, Debug)]
pub(super) struct Journal {
    /// The name and the supported versions that the state machine declares.
    pub(super) rules: Rules,
    /// The applied commands in order. Each is a unique byte.
    pub(super) commands: Vec<u8>,
}

impl Journal {
    /// Returns whether the names allow two state machines in one cluster. One without a name is compatible with any other.
    pub(super) fn is_compatible_with(&self, other: &Journal) -> bool {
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
