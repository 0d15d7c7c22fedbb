//! Drives one member, and checks its outputs and its table.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::machine::Machine;
use rivven_cluster::rng::Seed;
use rivven_cluster::swim::{
    Answer, CallId, Config, Event, Input, Kind, Lifecycle, METADATA_MAX, Output, Question, Start, Swim,
    Target, WallSeconds,
};
use rivven_cluster::time::Instant;

use super::config;
use super::peers::{Peers, WALL, first_record};
use crate::components::swim::world::{NARRATES, id_of};
use crate::kit::runtime::choice::pick;

/// Position of the sequence number in a datagram.
const SEQUENCE_BYTES: core::ops::Range<usize> = 38..42;

/// A request of the member that has no response yet.
pub(super) struct Call {
    pub(super) id: CallId,
    pub(super) to: Target,
    pub(super) question: Question,
}

pub(super) struct Driver {
    pub(super) swim: Swim,
    pub(super) config: Config,
    pub(super) peers: Peers,
    pub(super) now: Instant,
    /// The open requests of the member, oldest first.
    pub(super) calls: Vec<Call>,
    /// A member of another cluster, which parses the datagrams and then drops them.
    parser: Swim,
    /// The live members according to the events.
    live: BTreeSet<NodeId>,
}

impl Driver {
    pub(super) fn start(seed: Seed) -> Driver {
        let mut rng = seed.stream("solo", 0);
        let config = config::random(&mut rng);
        let start = |config| {
            let initial_state = Start { wall: WallSeconds(WALL), remembered: None, seed };
            Swim::start(config, initial_state, Instant::ORIGIN).expect("a valid configuration")
        };
        Driver {
            swim: start(config.clone()),
            parser: start(Config { cluster: "other".parse().expect("a name"), ..config.clone() }),
            config,
            peers: Peers { slots: *pick(&mut rng, &[2, 4, 8, 40]), rng, pinged: id_of(1), sequence: [0; 4] },
            now: Instant::ORIGIN,
            calls: Vec::new(),
            live: BTreeSet::from([id_of(0)]),
        }
    }

    pub(super) fn is_silent(&self) -> bool {
        matches!(self.swim.lifecycle(), Lifecycle::Gone | Lifecycle::Fenced)
    }

    /// Passes an input to the member, and returns its response if the input is a request.
    pub(super) fn handle(&mut self, input: Input) -> Option<Answer> {
        if NARRATES.get() {
            println!("{} <- {:.600}", self.now, format!("{input:?}"));
        }
        let is_request = matches!(input, Input::Asked { .. }) && !self.is_silent();
        self.swim.handle(self.now, input);
        let mut answers = self.poll(usize::MAX);
        let expected_count = if is_request { 1 } else { 0 };
        assert_eq!(answers.len(), expected_count, "each request has one response");
        answers.pop()
    }

    pub(super) fn receive(&mut self, from: NodeId, bytes: Vec<u8>) {
        self.handle(Input::Datagram { from, via: first_record(from).address, bytes });
    }

    /// Fires the next timer, late by `delay`. Some outputs may wait until after the next step.
    pub(super) fn fire_timer(&mut self, delay: Duration) {
        let Some(due) = self.swim.deadline() else { return };
        self.now = self.now.max(due) + delay;
        self.swim.handle_timeout(self.now);
        let limit = *pick(&mut self.peers.rng, &[1, usize::MAX]);
        assert_eq!(self.poll(limit), [], "a response without a request");
    }

    /// Takes up to `limit` outputs, and returns the responses among them.
    fn poll(&mut self, limit: usize) -> Vec<Answer> {
        let mut answers = Vec::new();
        for _ in 0..limit {
            match self.swim.poll() {
                None => break,
                Some(Output::Datagram { to, bytes }) => self.send(to, bytes),
                Some(Output::Ask { call, to, question }) => {
                    assert!(
                        to.id != Some(self.config.id) || question == Question::Ping,
                        "asks itself: {question:?}"
                    );
                    self.calls.push(Call { id: call, to, question });
                }
                Some(Output::Answer { answer, .. }) => answers.push(answer),
                Some(Output::Event(event)) => self.on_event(event),
                Some(Output::Resolve(name)) => panic!("{name} is not a seed"),
            }
        }
        answers
    }

    fn send(&mut self, to: Target, bytes: Vec<u8>) {
        let kind = Kind::of_datagram(&bytes);
        assert!(bytes.len() <= self.config.datagram_max, "a datagram has {} bytes", bytes.len());
        assert_ne!(to.address.port(), 0, "{kind:?} is sent to an unknown address");
        if kind == Some(Kind::Ping)
            && let Some(id) = to.id
        {
            self.peers.pinged = id;
            self.peers.sequence.copy_from_slice(&bytes[SEQUENCE_BYTES]);
        }
        self.parser.handle(Instant::ORIGIN, Input::Datagram { from: self.config.id, via: to.address, bytes });
        assert!(self.parser.stats().malformed.is_empty(), "the member sends a malformed datagram");
    }

    fn on_event(&mut self, event: Event) {
        if NARRATES.get() {
            println!("{} -> {event:?}", self.now);
        }
        if let Event::Joined(id) | Event::Rejoined(id) = event {
            let is_new = self.live.insert(id);
            assert!(is_new, "{event:?} for a live member");
        } else if let Event::Dead(id) | Event::Left(id) = event
            && id != self.config.id
        {
            self.live.remove(&id);
        }
    }

    /// Checks that the table is within its limits, and agrees with the events.
    pub(super) fn check(&mut self) {
        assert_eq!(self.poll(usize::MAX), [], "a response without a request");
        self.swim.assert_invariants();
        assert!(self.swim.members().count() <= self.config.members_max.max(1), "the table exceeds its limit");
        assert_eq!(self.swim.size(), self.live.len(), "the events disagree with the table");
        for id in &self.live {
            let member = self.swim.member(*id).expect("a live member is in the table");
            assert!(member.state.is_live(), "no event has reported {member:?}");
            assert!(member.record.epoch.generation() < u32::MAX, "{member:?} cannot refute a claim");
            assert!(self.swim.metadata(*id).len() <= METADATA_MAX, "the metadata of {id} exceeds its limit");
        }
    }
}
