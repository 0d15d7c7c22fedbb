//! A replica, which reports the calls of its state machine.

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

#[derive(Clone)]
pub(super) struct Replica {
    pub(super) state: ClusterState,
    pub(super) machine: WithMap<Typed<Counter>>,
}

/// A call of the state machine that applying an entry has caused.
#[derive(PartialEq)]
pub(super) enum Call {
    Command { context: Context, command: Vec<u8>, answer: Bytes },
    SessionEnded(LogIndex),
}

impl Replica {
    /// Returns the version of the application that is in force. It is 1 until the log names one.
    pub(super) fn version(&self) -> u16 {
        self.state.rules().map_or(1, |rules| rules.version)
    }

    pub(super) fn feature_level(&self) -> u16 {
        self.state.metadata().feature_level()
    }

    pub(super) fn apply(&mut self, position: Position, entry: &[u8]) -> (Applied, Vec<Call>) {
        let mut recorder = CallRecorder { machine: &mut self.machine, calls: Vec::new() };
        (self.state.apply_to(position, entry, &mut recorder), recorder.calls)
    }

    pub(super) fn snapshot(&self) -> Bytes {
        self.state.snapshot(&self.machine.snapshot())
    }

    /// Installs a snapshot in one of the two ways that a node has.
    pub(super) fn restore(&mut self, rng: &mut Stream, snapshot: &[u8]) {
        let (state, machine_snapshot) = ClusterState::restore(snapshot).expect("the snapshot is intact");
        self.state = state;
        let version = self.version();
        if rng.chance(1, 2) {
            self.machine.restore_as(version, machine_snapshot).expect("the snapshot is intact");
        } else {
            let decoder = self.machine.decoder().expect("a typed state machine has a decoder");
            let mut decoded = decoder.decode(version, machine_snapshot).expect("the snapshot is intact");
            assert!(self.machine.exchange(&mut decoded), "a decoded state was refused");
        }
        if let Some(verifier) = self.machine.verifier() {
            assert_eq!(
                verifier.decode(version, machine_snapshot).err(),
                None,
                "an intact snapshot was refused"
            );
        }
        // A decoded state of another type must be refused.
        let foreign_version = 1;
        let foreign_machines: [&dyn StateMachine; 2] =
            [&KeyValue::default(), &WithMap::new(KeyValue::default())];
        for foreign_machine in foreign_machines {
            let decoder = foreign_machine.decoder().expect("the key-value store has a decoder");
            let mut decoded =
                decoder.decode(foreign_version, &foreign_machine.snapshot()).expect("the snapshot is intact");
            assert!(!self.machine.exchange(&mut decoded), "the state of another type was installed");
        }
    }
}

/// Forwards to a state machine, and records the calls that the models check.
struct CallRecorder<'a> {
    machine: &'a mut dyn StateMachine,
    calls: Vec<Call>,
}

impl StateMachine for CallRecorder<'_> {
    fn rules(&self) -> Rules {
        self.machine.rules()
    }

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
        assert!(self.next_deadline().is_some_and(|at| at <= context.time), "a timer fired early");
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
