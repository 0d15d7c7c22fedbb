//! A key-value map that reports the commands that it applies, and implements a random subset of the optional methods.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{Context, Decoded, Decoder, Frozen, QueryContext, RestoreError, Rules};
use rivven_cluster::{KeyValue, StateMachine};

/// A query on which the state machine panics.
pub(super) const PANICKING_QUERY: &[u8] = b"panic";
/// A command whose answer has [`LARGE_ANSWER_BYTES`].
pub(super) const LARGE_ANSWER_COMMAND: &[u8] = b"verbose";
const LARGE_ANSWER_BYTES: usize = 1 << 20;

/// The log indexes at which each command was applied. The state machines of all nodes share this map with the checker.
pub(super) type AppliedCommands = Arc<Mutex<SortedMap<Bytes, BTreeSet<LogIndex>>>>;

/// The differences from a plain [`KeyValue`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Behavior {
    /// Whether the state machine runs in background jobs, instead of on the node's event loop.
    pub(super) is_offloaded: bool,
    /// Whether it implements `freeze_query`, which lets the node compute an answer on another thread.
    pub(super) freezes_queries: bool,
    /// Whether `exchange` refuses a snapshot that was decoded in the background, so that the node must `restore` it.
    pub(super) declines_decoded_state: bool,
}

/// The state machine of each node.
pub(super) struct Application {
    key_value: KeyValue,
    behavior: Behavior,
    applied_commands: AppliedCommands,
}

impl Application {
    pub(super) fn new(behavior: Behavior, applied_commands: AppliedCommands) -> Application {
        Application { key_value: KeyValue::default(), behavior, applied_commands }
    }
}

impl StateMachine for Application {
    fn rules(&self) -> Rules {
        self.key_value.rules()
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        let lowest_feature_level = 1;
        self.apply_in(&Context::new(index, lowest_feature_level), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        if command == LARGE_ANSWER_COMMAND {
            return vec![0; LARGE_ANSWER_BYTES].into();
        }
        let mut applied_commands = self.applied_commands.lock().expect("no command panics");
        applied_commands.entry(Bytes::copy_from_slice(command)).or_default().insert(context.index);
        self.key_value.apply_in(context, command)
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.key_value.session_ended(context, session);
    }

    fn grows(&self, command: &[u8]) -> bool {
        self.key_value.grows(command)
    }

    fn query(&self, query: &[u8]) -> Bytes {
        if query == PANICKING_QUERY {
            // Unlike `panic!`, this does not run the panic hook, so the expected panic is not reported.
            std::panic::resume_unwind(Box::new("the query asks for a panic"));
        }
        self.key_value.query(query)
    }

    /// Answers a long poll after it has waited.
    fn query_again(&self, query: &[u8], unchanged_up_to: LogIndex) -> Bytes {
        self.key_value.query_again(query, unchanged_up_to)
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        if !self.behavior.freezes_queries {
            return None;
        }
        let answer = self.query_in(context, query);
        Some(Frozen::new(move || answer))
    }

    /// Returns the key prefix on which a long poll waits.
    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        self.key_value.waits_for(query)
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        self.key_value.changed_keys(after)
    }

    fn runs_inline(&self) -> bool {
        !self.behavior.is_offloaded
    }

    fn snapshot(&self) -> Bytes {
        self.key_value.snapshot()
    }

    fn is_larger_than(&self, limit_bytes: usize) -> Option<bool> {
        self.key_value.is_larger_than(limit_bytes)
    }

    fn decoder(&self) -> Option<Decoder> {
        self.key_value.decoder()
    }

    /// Installs a decoded snapshot. Returns `false` if the state is unchanged.
    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        !self.behavior.declines_decoded_state && self.key_value.exchange(decoded)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.key_value.restore(snapshot)
    }
}
