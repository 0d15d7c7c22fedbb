//! Raft §8: an acknowledged command is committed at the index that its client received, a failed one nowhere.
//!
//! A command with an unknown outcome may be committed or not. State machine safety checks that no command is applied
//! twice, since no two commands are equal.

use super::{Rule, StateMachineSafety, Verdict, violated};
use crate::cluster::app::Call;
use crate::cluster::app::history::{History, Outcome};

/// Compares the outcomes that clients received with the commands that nodes applied.
pub(super) fn check(history: &History, commands: &StateMachineSafety) -> Verdict {
    for operation in history.operations() {
        let Call::Command(command) = &operation.call else { continue };
        let ticketed_command = operation.ticket.wrap(command);
        let applied_index = commands.index_of(&ticketed_command);
        match &operation.outcome {
            Outcome::Done { index, .. } if applied_index != Some(*index) && !commands.may_be_lost(*index) => {
                let description = format!(
                    "{:?} was acknowledged at index {index}, but was executed at {applied_index:?}",
                    operation.ticket
                );
                return violated(Rule::Acknowledged, description);
            }
            Outcome::Failed { reason } if applied_index.is_some() => {
                let description = format!(
                    "{:?} failed ({reason}), but was executed at {applied_index:?}",
                    operation.ticket
                );
                return violated(Rule::Acknowledged, description);
            }
            Outcome::Done { .. } | Outcome::Failed { .. } | Outcome::Unknown => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::app::Ticket;
    use bytes::Bytes;
    use rivven_cluster::id::LogIndex;

    fn check(outcome: Outcome, executed_at: Option<u64>) -> Verdict {
        let ticket = Ticket { client: 1, operation: 1 };
        let command = Bytes::from("a");
        let mut commands = StateMachineSafety::default();
        if let Some(index) = executed_at {
            commands.executes(1, LogIndex::new(index), ticket.wrap(&command), "").unwrap();
        }
        let mut history = History::default();
        history.record_call(ticket, Call::Command(command), 1);
        history.record_outcome(ticket, 2, outcome);
        super::check(&history, &commands)
    }

    #[test]
    fn a_lost_or_moved_acknowledged_command_is_a_violation() {
        let done = || Outcome::Done { index: LogIndex::new(2), answer: Bytes::new() };
        assert_eq!(check(done(), Some(2)), Ok(()));
        assert!(check(done(), None).is_err());
        assert!(check(done(), Some(3)).is_err());
    }

    #[test]
    fn applied_command_is_a_violation_if_reported_failed_but_not_if_unknown() {
        let failed = || Outcome::Failed { reason: "busy".to_owned() };
        assert_eq!(check(failed(), None), Ok(()));
        assert!(check(failed(), Some(2)).is_err());
        assert_eq!(check(Outcome::Unknown, Some(2)), Ok(()));
        assert_eq!(check(Outcome::Unknown, None), Ok(()));
    }
}
