//! Herlihy and Wing 1990, with Raft §8: the log is the linearization, so linearizability is checked in linear time.
//!
//! Each response contains the log index of its command, or the applied index at which its query ran, so no search is
//! needed. The checker replays the commands and queries in that order on a new state machine, and compares each result
//! with the one that the client received. It also checks real-time order: a call that completed before another one
//! started must come first in the log.
//!
//! A *ticket* is the unique ID with which a simulated client prefixes its command. The *database* is the application's own state
//! machine, as opposed to the key-value store that may run beside it.

use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{own_command, own_query};
use rivven_cluster::partition::metadata::FEATURE_LEVEL_FIRST;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{Context, StateMachine};

use super::{Rule, StateMachineSafety, Verdict, violated};
use crate::cluster::app::formats::is_modelled_transaction;
use crate::cluster::app::history::{History, Operation, Outcome};
use crate::cluster::app::{Application, Call, Executed, Ticket};

/// The start of a client's call, ordered by time.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct CallStart {
    /// Simulated time at which the call began.
    called_ns: u64,
    ticket: Ticket,
}

impl CallStart {
    /// Precedes every real call.
    const NONE: CallStart = CallStart { called_ns: 0, ticket: Ticket { client: 0, operation: 0 } };

    fn of(operation: &Operation) -> CallStart {
        CallStart { called_ns: operation.called_ns, ticket: operation.ticket }
    }
}

/// Version of a state machine's rules until the cluster raises it.
const FIRST_VERSION: u16 = 1;

/// Compares the history of the clients with the log, which the checker `applied_commands` has recorded.
pub(super) fn check<A: Application>(
    app: &A,
    history: &History,
    applied_commands: &StateMachineSafety,
) -> Verdict {
    // Releases are numbered from 1, so their count is the latest one.
    let latest_release = app.releases();
    let mut state_machine = app.machine_of(latest_release);
    let mut version = FIRST_VERSION;
    let mut executed_tickets = BTreeSet::new();
    let mut unchecked_queries = answered_queries(history);
    // A query is not checked if a forced recovery has lost the state that it read.
    unchecked_queries.retain(|index, _| !applied_commands.may_be_lost(*index));
    for (index, queries) in &mut unchecked_queries {
        if is_missing_in_database(applied_commands, *index) {
            queries.retain(|query| !reads_database(app, query));
        }
    }
    // Of the operations that were replayed so far, the call that began last.
    let mut latest_call = CallStart::NONE;
    for Executed { index, command: ticketed_command, version: entry_version, .. } in
        replay_order(app, applied_commands)
    {
        let index = *index;
        // The queries at lower indexes have seen the state before this command.
        let later_queries = unchecked_queries.split_off(&index);
        let earlier_queries = core::mem::replace(&mut unchecked_queries, later_queries);
        check_queries(&state_machine, &earlier_queries, &mut latest_call)?;
        if is_modelled_transaction(ticketed_command) {
            // The transactions of the coordination workload touch other keys, and have a checker of their own.
            continue;
        }
        let mut context = Context::new(index, FEATURE_LEVEL_FIRST);
        context.version = *entry_version;
        if version != *entry_version {
            version = *entry_version;
            // Tells the state machine that its version was raised.
            state_machine.raised(&context);
        }
        let ticket_and_command = Ticket::unwrap(ticketed_command);
        if has_key_value_store(app) && ticket_and_command.is_none() {
            // A command of another workload has no ticket and is not in `history`, but may change what the clients see.
            state_machine.apply_in(&context, ticketed_command);
            continue;
        }
        let report_unexplained_entry = || {
            violated(
                Rule::Oracle,
                format!("index {index} holds what no client sent, or what stands elsewhere, too"),
            )
        };
        let Some((ticket, command)) = ticket_and_command else { return report_unexplained_entry() };
        let Some(operation) = history.find(ticket) else { return report_unexplained_entry() };
        let was_sent = matches!(&operation.call, Call::Command(sent) if sent == command);
        let is_first_execution = executed_tickets.insert(ticket);
        if !was_sent || !is_first_execution {
            return report_unexplained_entry();
        }
        let expected_answer = state_machine.apply_in(&context, command);
        if !is_answer_to_lost_execution(operation, index, applied_commands) {
            check_answer(index, operation, &expected_answer, latest_call)?;
        }
        latest_call = latest_call.max(CallStart::of(operation));
    }
    check_queries(&state_machine, &unchecked_queries, &mut latest_call)
}

/// Returns the commands that have led to the final state. Usually these are the commands of the log. After a
/// forced recovery, the cluster may have adopted a survivor's database that was ahead of the survivor's log or behind it.
fn replay_order<'a>(app: &impl Application, applied_commands: &'a StateMachineSafety) -> Vec<&'a Executed> {
    let Some(database) = &applied_commands.adopted_database else {
        return applied_commands.commands_in_log_order().collect();
    };
    let before_recovery = applied_commands.commands_in_log_order().filter(|executed| {
        let is_lost = || database.lacks_command_at(executed.index) && writes_database(app, executed);
        executed.index < database.log_continues_at && !is_lost()
    });
    let only_in_database =
        database.commands_ahead_of_log.iter().filter(|executed| writes_database(app, executed));
    let after_recovery = applied_commands
        .commands_in_log_order()
        .filter(|executed| executed.index >= database.log_continues_at);
    before_recovery.chain(only_in_database).chain(after_recovery).collect()
}

/// Checks whether the cluster has continued with a database that lacks the command at this index.
fn is_missing_in_database(applied_commands: &StateMachineSafety, index: LogIndex) -> bool {
    applied_commands.adopted_database.as_ref().is_some_and(|database| database.lacks_command_at(index))
}

/// Checks whether a query is for the database, and not for the key-value store beside it.
fn reads_database(app: &impl Application, query: &Operation) -> bool {
    if !has_key_value_store(app) {
        return true;
    }
    // An empty query is encoded as its prefix alone.
    let routing_prefix = own_query(b"");
    query.call.bytes().starts_with(&routing_prefix)
}

/// Checks whether a command is for the database, and not for the key-value store beside it.
fn writes_database(app: &impl Application, executed: &Executed) -> bool {
    if !has_key_value_store(app) {
        return true;
    }
    let command = match Ticket::unwrap(&executed.command) {
        Some((_ticket, command)) => command,
        None => &executed.command[..],
    };
    let routing_prefix = own_command(b"");
    command.starts_with(&routing_prefix)
}

/// Checks whether the state machine of an application is a key-value store, or has one beside it.
fn has_key_value_store(app: &impl Application) -> bool {
    // This enables the coordination workload, which needs the store.
    app.coordinates()
}

/// Checks whether the client was answered for an earlier execution of its command, which was lost in a recovery.
fn is_answer_to_lost_execution(
    operation: &Operation,
    index: LogIndex,
    applied_commands: &StateMachineSafety,
) -> bool {
    let Outcome::Done { index: answered_index, .. } = &operation.outcome else { return false };
    *answered_index != index && applied_commands.may_be_lost(*answered_index)
}

/// Returns the answered queries, by the index at which each one was answered.
fn answered_queries(history: &History) -> SortedMap<LogIndex, Vec<&Operation>> {
    let mut queries: SortedMap<LogIndex, Vec<&Operation>> = SortedMap::new();
    for operation in history.operations() {
        if let Call::Query(_) = &operation.call
            && let Outcome::Done { index, .. } = &operation.outcome
        {
            queries.entry(*index).or_default().push(operation);
        }
    }
    queries
}

/// Checks queries against the present state of the state machine. Queries at the same index commute.
fn check_queries<M: StateMachine>(
    state_machine: &M,
    queries_by_index: &SortedMap<LogIndex, Vec<&Operation>>,
    latest_call: &mut CallStart,
) -> Verdict {
    for (index, queries) in queries_by_index {
        let latest_earlier_call = *latest_call;
        for operation in queries {
            check_answer(
                *index,
                operation,
                &state_machine.query(operation.call.bytes()),
                latest_earlier_call,
            )?;
            *latest_call = (*latest_call).max(CallStart::of(operation));
        }
    }
    Ok(())
}

/// Checks the answer that the client of `operation` received, and that it did not arrive before `latest_call` began.
fn check_answer(
    index: LogIndex,
    operation: &Operation,
    expected_answer: &Bytes,
    latest_call: CallStart,
) -> Verdict {
    let Outcome::Done { answer: received_answer, .. } = &operation.outcome else { return Ok(()) };
    let ticket = operation.ticket;
    if received_answer != expected_answer {
        let description = format!(
            "{ticket:?} at index {index} was answered {received_answer:?}, the log says {expected_answer:?}"
        );
        return violated(Rule::Oracle, description);
    }
    if operation.returned_ns.is_some_and(|returned_ns| returned_ns < latest_call.called_ns) {
        let description = format!(
            "{ticket:?} at index {index} was answered before {:?} was called, which stands before it",
            latest_call.ticket
        );
        return violated(Rule::Oracle, description);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::scenario::shape::Shape;
    use crate::cluster::workload::default_app::DefaultApp;
    use rivven_cluster::kv::{Command, KeyValue};

    fn ticket(client: u64) -> Ticket {
        Ticket { client, operation: 1 }
    }

    fn put() -> Bytes {
        Command::Put { key: Bytes::from("k"), value: Bytes::from("v") }.encode()
    }

    fn get() -> Bytes {
        Command::Get { key: Bytes::from("k") }.encode()
    }

    /// Checks a write and a read that were applied at the given indexes. The read returns the value that a read after
    /// the write finds.
    fn check(write_at: u64, write: (u64, u64), read_at: u64, read: (u64, u64)) -> Verdict {
        let mut applied_commands = StateMachineSafety::default();
        let mut history = History::default();
        let mut map = KeyValue::default();
        map.apply(LogIndex::new(2), &put());
        let stored = map.apply(LogIndex::new(3), &put());
        let found = map.apply(LogIndex::new(4), &get());
        let mut executed = [(write_at, 1, put(), write, stored), (read_at, 2, get(), read, found)];
        executed.sort_by_key(|(index, ..)| *index);
        for (index, client, command, (called, returned), answer) in executed {
            let index = LogIndex::new(index);
            applied_commands.executes(1, index, ticket(client).wrap(&command), "").unwrap();
            history.record_call(ticket(client), Call::Command(command), called);
            history.record_outcome(ticket(client), returned, Outcome::Done { index, answer });
        }
        super::check(&DefaultApp::new(&Shape::light(1)), &history, &applied_commands)
    }

    #[test]
    fn result_that_does_not_follow_from_the_log_is_a_violation() {
        assert_eq!(check(2, (1, 9), 3, (1, 9)), Ok(()));
        assert!(check(3, (1, 9), 2, (1, 9)).is_err(), "it read what was written later");
    }

    #[test]
    fn log_order_that_contradicts_real_time_is_a_violation() {
        assert_eq!(check(2, (1, 2), 3, (3, 4)), Ok(()));
        assert!(check(2, (3, 4), 3, (1, 2)).is_err());
    }

    #[test]
    fn query_sees_all_previously_acknowledged_commands() {
        let read_at = |index: u64, called: u64| {
            let mut commands = StateMachineSafety::default();
            let mut history = History::default();
            let mut map = KeyValue::default();
            let stored = map.apply(LogIndex::new(5), &put());
            commands.executes(1, LogIndex::new(5), ticket(1).wrap(&put()), "").unwrap();
            history.record_call(ticket(1), Call::Command(put()), 1);
            history.record_outcome(ticket(1), 10, Outcome::Done { index: LogIndex::new(5), answer: stored });
            history.record_call(ticket(2), Call::Query(Bytes::from("k")), called);
            let state = if index < 5 { KeyValue::default() } else { map };
            let answer = state.query(b"k");
            history.record_outcome(ticket(2), 20, Outcome::Done { index: LogIndex::new(index), answer });
            super::check(&DefaultApp::new(&Shape::light(1)), &history, &commands)
        };
        assert_eq!(read_at(5, 11), Ok(()));
        assert_eq!(read_at(4, 9), Ok(()), "they overlap");
        assert!(read_at(4, 11).is_err(), "the write had been acknowledged");
    }

    #[test]
    fn a_command_that_no_client_sent_is_a_violation() {
        let mut commands = StateMachineSafety::default();
        let mut history = History::default();
        let app = DefaultApp::new(&Shape::light(1));
        history.record_call(ticket(1), Call::Command(put()), 1);
        commands.executes(1, LogIndex::new(2), ticket(1).wrap(&put()), "").unwrap();
        assert_eq!(super::check(&app, &history, &commands), Ok(()));
        commands.executes(1, LogIndex::new(3), ticket(1).wrap(&get()), "").unwrap();
        assert!(super::check(&app, &history, &commands).is_err());
    }
}
