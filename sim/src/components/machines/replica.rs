//! A replica of the replicated state, which records the calls of its state machine.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::WithMap;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::raft::Position;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Applied;
use rivven_cluster::state_machine::{Context, RestoreError, Rules};
use rivven_cluster::{KeyValue, StateMachine, Typed};

use super::typed::Counter;

/// The version of an application before the log has named one.
const FIRST_VERSION: u16 = 1;

#[derive(Clone)]
pub(super) struct Replica {
    /// The library's part of the replicated state, such as the sessions and the metadata.
    pub(super) cluster_state: ClusterState,
    /// The application's part: the key-value store combined with the counter.
    pub(super) machine: WithMap<Typed<Counter>>,
}

/// What applying one entry has returned and caused.
#[derive(PartialEq)]
pub(super) struct ApplyResult {
    pub(super) applied: Applied,
    pub(super) calls: Vec<Call>,
}

/// A call of the state machine that applying an entry has caused.
#[derive(PartialEq)]
pub(super) enum Call {
    Command {
        context: Context,
        command: Vec<u8>,
        answer: Bytes,
    },
    /// The session with this ID has ended.
    SessionEnded(LogIndex),
}

impl Replica {
    /// Returns the active version of the application.
    pub(super) fn application_version(&self) -> u16 {
        match self.cluster_state.rules() {
            Some(active_rules) => active_rules.version,
            None => FIRST_VERSION,
        }
    }

    pub(super) fn feature_level(&self) -> u16 {
        self.cluster_state.metadata().feature_level()
    }

    pub(super) fn apply(&mut self, position: Position, entry: &[u8]) -> ApplyResult {
        let mut recorder = CallRecorder { machine: &mut self.machine, calls: Vec::new() };
        let applied = self.cluster_state.apply_to(position, entry, &mut recorder);
        ApplyResult { applied, calls: recorder.calls }
    }

    pub(super) fn snapshot(&self) -> Bytes {
        self.cluster_state.snapshot(&self.machine.snapshot())
    }

    /// Installs a snapshot as a node does: either in place, or by decoding it first and then swapping the states.
    pub(super) fn restore(&mut self, rng: &mut Stream, snapshot: &[u8]) {
        let (state, machine_snapshot) = ClusterState::restore(snapshot).expect("the snapshot is intact");
        self.cluster_state = state;
        let version = self.application_version();
        if rng.chance(1, 2) {
            self.machine.restore_as(version, machine_snapshot).expect("the snapshot is intact");
        } else {
            let decoder = self.machine.decoder().expect("a typed state machine has a decoder");
            let mut decoded = decoder.decode(version, machine_snapshot).expect("the snapshot is intact");
            let is_swapped_in = self.machine.exchange(&mut decoded);
            assert!(is_swapped_in, "a decoded state was refused");
        }
        // A verifier is the decoder with which a node checks its own snapshots.
        if let Some(verifier) = self.machine.verifier() {
            assert_eq!(
                verifier.decode(version, machine_snapshot).err(),
                None,
                "an intact snapshot was refused"
            );
        }
        self.check_foreign_states_are_refused();
    }

    /// Checks that the state machine does not swap its state for a decoded one of another type.
    fn check_foreign_states_are_refused(&mut self) {
        let foreign_machines: [&dyn StateMachine; 2] =
            [&KeyValue::default(), &WithMap::new(KeyValue::default())];
        for foreign_machine in foreign_machines {
            let decoder = foreign_machine.decoder().expect("the key-value store has a decoder");
            let mut decoded =
                decoder.decode(FIRST_VERSION, &foreign_machine.snapshot()).expect("the snapshot is intact");
            let is_swapped_in = self.machine.exchange(&mut decoded);
            assert!(!is_swapped_in, "the state of another type was installed");
        }
    }
}

/// Forwards to a state machine, and records the calls that the models check.
struct CallRecorder<'a> {
    machine: &'a mut dyn StateMachine,
    calls: Vec<Call>,
}

impl StateMachine for CallRecorder<'_> {
    /// Returns the name of the application, and the versions that it supports.
    fn rules(&self) -> Rules {
        self.machine.rules()
    }

    /// Called when a new version becomes active.
    fn raised(&mut self, context: &Context) {
        self.machine.raised(context);
    }

    fn apply(&mut self, _: LogIndex, _: &[u8]) -> Bytes {
        unreachable!("every command has a context")
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        let answer = self.machine.apply_in(context, command);
        self.calls.push(Call::Command {
            context: *context,
            command: command.to_vec(),
            answer: answer.clone(),
        });
        answer
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.calls.push(Call::SessionEnded(session));
        self.machine.session_ended(context, session);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.machine.next_deadline()
    }

    fn deadline_reached(&mut self, context: &Context) {
        assert!(self.next_deadline().is_some_and(|deadline| deadline <= context.time), "a timer fired early");
        self.machine.deadline_reached(context);
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    fn snapshot(&self) -> Bytes {
        self.machine.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.machine.restore(snapshot)
    }
}
