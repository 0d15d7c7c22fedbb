//! The history of a run: the clients' calls in order, with their outcomes.
//!
//! An acknowledged command took effect exactly once, a failed command never takes effect, and a command with an
//! unknown outcome may or may not take effect. A history can be exported as JSON Lines for external checkers.

use std::io::{self, Write};

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::sorted_map::SortedMap;
use serde::{Deserialize, Serialize};

use crate::cluster::app::{Application, Call, RegisterAction, RegisterCall, Ticket};

/// One call of one client, with its outcome. Times are in nanoseconds from the start of the run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Operation {
    /// Unique ID of the call.
    pub ticket: Ticket,
    /// The command or query, without its ticket.
    pub call: Call,
    /// Time when the client first sent the call.
    pub called_ns: u64,
    /// Time when the client learned the outcome; `None` while it is waiting.
    pub returned_ns: Option<u64>,
    /// Outcome, as far as the client knows.
    pub outcome: Outcome,
}

/// Outcome of a call, as far as its client knows.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The command was executed, or the query was answered.
    Done {
        /// Index of the command in the log. For a query, the applied index of the node that has answered it.
        index: LogIndex,
        /// Answer of the state machine.
        answer: Bytes,
    },
    /// The command was not appended to the log and never will be.
    Failed {
        /// Reason for the failure.
        reason: String,
    },
    /// The outcome is unknown, or the client is still waiting.
    Unknown,
}

impl Outcome {
    /// Returns the name of the variant, as a trace shows it.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Outcome::Done { .. } => "done",
            Outcome::Failed { .. } => "failed",
            Outcome::Unknown => "unknown",
        }
    }
}

/// Number of calls by outcome.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Counts {
    /// Acknowledged calls.
    pub done: u64,
    /// Calls that certainly failed.
    pub failed: u64,
    /// Calls with an unknown outcome.
    pub unknown: u64,
}

/// All calls of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    /// Index in `operations`, by the ticket of the call.
    operation_indexes: SortedMap<Ticket, usize>,
}

impl History {
    /// Records that a client has sent a call.
    pub fn record_call(&mut self, ticket: Ticket, call: Call, now_ns: u64) {
        self.operation_indexes.insert(ticket, self.operations.len());
        self.operations.push(Operation {
            ticket,
            call,
            called_ns: now_ns,
            returned_ns: None,
            outcome: Outcome::Unknown,
        });
    }

    /// Records the outcome of a call. Ignores an unknown ticket.
    pub fn record_outcome(&mut self, ticket: Ticket, now_ns: u64, outcome: Outcome) {
        let Some(operation_index) = self.operation_indexes.get(&ticket) else { return };
        let operation = &mut self.operations[*operation_index];
        operation.returned_ns = Some(now_ns);
        operation.outcome = outcome;
    }

    /// Returns all calls, in the order in which they were made.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Returns the call with this ticket.
    pub fn find(&self, ticket: Ticket) -> Option<&Operation> {
        self.operation_indexes.get(&ticket).map(|operation_index| &self.operations[*operation_index])
    }

    /// Counts the calls by outcome.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for operation in &self.operations {
            match operation.outcome {
                Outcome::Done { .. } => counts.done += 1,
                Outcome::Failed { .. } => counts.failed += 1,
                Outcome::Unknown => counts.unknown += 1,
            }
        }
        counts
    }

    /// Exports the history as JSON Lines, with one line for each call.
    ///
    /// # Errors
    ///
    /// Returns an error if writing to `out` fails.
    pub fn write_json_lines<A: Application>(&self, app: &A, out: &mut impl Write) -> io::Result<()> {
        for operation in &self.operations {
            serde_json::to_writer(&mut *out, &JsonLine::from_operation(app, operation))?;
            out.write_all(b"\n")?;
        }
        Ok(())
    }
}

/// A line of a history file.
#[derive(Serialize)]
struct JsonLine {
    client: u64,
    op: &'static str,
    key: String,
    value: serde_json::Value,
    result: serde_json::Value,
    /// Time of the call, in nanoseconds.
    call: u64,
    /// Time of the return, in nanoseconds.
    r#return: Option<u64>,
    outcome: &'static str,
    /// Log index of an acknowledged call.
    position: Option<u64>,
}

impl JsonLine {
    fn from_operation<A: Application>(app: &A, operation: &Operation) -> JsonLine {
        let (answer, log_index, outcome) = match &operation.outcome {
            Outcome::Done { index, answer } => (Some(answer), Some(index.value()), "ok"),
            Outcome::Failed { .. } => (None, None, "fail"),
            Outcome::Unknown => (None, None, "unknown"),
        };
        // `Application::register` interprets the call as a read, write or compare-and-set of a register, if it is one.
        let register_call = app.register(&operation.call, answer.map(|answer| &answer[..]));
        let OperationFields { op, key, value, result } = match register_call {
            Some(register_call) => register_fields(register_call),
            None => hex_fields(operation, answer),
        };
        JsonLine {
            client: operation.ticket.client,
            op,
            key,
            value,
            result,
            call: operation.called_ns,
            r#return: operation.returned_ns,
            outcome,
            position: log_index,
        }
    }
}

/// The fields of a [`JsonLine`] that say what a call did.
struct OperationFields {
    /// Kind of the operation, such as `read`.
    op: &'static str,
    /// Key of the register; empty if the call is no register operation.
    key: String,
    /// Argument of the operation.
    value: serde_json::Value,
    result: serde_json::Value,
}

/// Describes an operation on a register.
fn register_fields(register_call: RegisterCall) -> OperationFields {
    use serde_json::Value::Null;
    let key = register_call.key;
    match register_call.action {
        RegisterAction::Read { found } => {
            let result = match found {
                Some(Some(value)) => value.into(),
                // The key is absent, or the read has no answer.
                Some(None) | None => Null,
            };
            OperationFields { op: "read", key, value: Null, result }
        }
        RegisterAction::Write { value } => {
            OperationFields { op: "write", key, value: value.into(), result: Null }
        }
        RegisterAction::CompareAndSet { expected, value, stored: has_succeeded } => OperationFields {
            op: "cas",
            key,
            value: serde_json::json!([expected, value]),
            result: has_succeeded.into(),
        },
    }
}

/// Describes any other call by its bytes, in hexadecimal.
fn hex_fields(operation: &Operation, answer: Option<&Bytes>) -> OperationFields {
    let to_hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let result = answer.map(|answer| to_hex(answer)).into();
    let op = match operation.call {
        Call::Command(_) => "command",
        Call::Query(_) => "query",
    };
    OperationFields { op, key: String::new(), value: to_hex(operation.call.bytes()).into(), result }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::scenario::shape::Shape;
    use crate::cluster::workload::default_app::DefaultApp;
    use rivven_cluster::kv::{Command, KeyValue};
    use rivven_cluster::state_machine::StateMachine;

    #[test]
    fn a_history_reads_as_json_lines() {
        let mut history = History::default();
        let key = Bytes::from("k7");
        let put = Command::Put { key: key.clone(), value: Bytes::from("v") }.encode();
        let get = Command::Get { key }.encode();
        let ticket = |operation| Ticket { client: 3, operation };
        history.record_call(ticket(1), Call::Command(put.clone()), 10);
        history.record_call(ticket(2), Call::Command(get.clone()), 30);
        let mut map = KeyValue::default();
        map.apply(LogIndex::new(2), &put);
        let answer = map.apply(LogIndex::new(3), &get);
        history.record_outcome(ticket(2), 40, Outcome::Done { index: LogIndex::new(3), answer });
        let mut text = Vec::new();
        history.write_json_lines(&DefaultApp::new(&Shape::light(1)), &mut text).unwrap();
        let expected = concat!(
            r#"{"client":3,"op":"write","key":"k7","value":"v","result":null,"call":10,"return":null,"outcome":"unknown","position":null}"#,
            "\n",
            r#"{"client":3,"op":"read","key":"k7","value":null,"result":"v","call":30,"return":40,"outcome":"ok","position":3}"#,
            "\n"
        );
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }
}
