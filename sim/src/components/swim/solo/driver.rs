//! Drives one member, and checks its outputs and its table.
//!
//! A request on a stream is a [`Question`], its response is an [`Answer`], and a [`CallId`] links the two. Members are
//! numbered by *slots*, and the member under test has slot 0.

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
use super::peers::{Peers, WALL_START_SECONDS, initial_record};
use crate::components::swim::world::{VERBOSE, id_of_slot};
use crate::kit::runtime::choice::pick;

/// Position of the sequence number in a datagram.
const SEQUENCE_NUMBER_RANGE: core::ops::Range<usize> = 38..42;

/// Limit for [`Driver::poll_outputs`] with which it takes all outputs.
const ALL_OUTPUTS: usize = usize::MAX;

/// A request of the member that has no response yet.
pub(super) struct OpenRequest {
    pub(super) id: CallId,
    pub(super) to: Target,
    pub(super) question: Question,
}

/// The member under test, its simulated peers, and the state of the checks.
pub(super) struct Driver {
    /// The member under test.
    pub(super) swim: Swim,
    pub(super) config: Config,
    pub(super) peers: Peers,
    pub(super) now: Instant,
    /// The open requests of the member, oldest first.
    pub(super) open_requests: Vec<OpenRequest>,
    /// A member of another cluster. It parses each datagram that `swim` sends, counts malformed ones, and drops all.
    datagram_parser: Swim,
    /// The live members according to the events that the member has reported.
    live_members: BTreeSet<NodeId>,
}

impl Driver {
    pub(super) fn start(seed: Seed) -> Driver {
        let mut rng = seed.stream("solo", 0);
        let config = config::random_config(&mut rng);
        let start_member = |config| {
            // On its first start, a member remembers no epoch.
            let initial_state = Start { wall: WallSeconds(WALL_START_SECONDS), remembered: None, seed };
            Swim::start(config, initial_state, Instant::ORIGIN).expect("a valid configuration")
        };
        Driver {
            swim: start_member(config.clone()),
            datagram_parser: start_member(Config {
                cluster: "other".parse().expect("a name"),
                ..config.clone()
            }),
            config,
            peers: Peers {
                slot_count: *pick(&mut rng, &[2, 4, 8, 40]),
                rng,
                // These two are placeholders until the member sends its first ping.
                last_ping_target: id_of_slot(1),
                last_ping_sequence: [0; 4],
            },
            now: Instant::ORIGIN,
            open_requests: Vec::new(),
            live_members: BTreeSet::from([id_of_slot(0)]),
        }
    }

    /// Returns whether the member has left, or was fenced after an ID conflict.
    pub(super) fn has_stopped(&self) -> bool {
        matches!(self.swim.lifecycle(), Lifecycle::Gone | Lifecycle::Fenced)
    }

    /// Passes an input to the member, and returns its response if the input is a request.
    pub(super) fn handle(&mut self, input: Input) -> Option<Answer> {
        if VERBOSE.get() {
            println!("{} <- {:.600}", self.now, format!("{input:?}"));
        }
        let expects_response = matches!(input, Input::Asked { .. }) && !self.has_stopped();
        self.swim.handle(self.now, input);
        let mut answers = self.poll_outputs(ALL_OUTPUTS);
        let expected_count = if expects_response { 1 } else { 0 };
        assert_eq!(answers.len(), expected_count, "each request has one response");
        answers.pop()
    }

    /// Delivers a datagram to the member.
    pub(super) fn deliver_datagram(&mut self, from: NodeId, bytes: Vec<u8>) {
        self.handle(Input::Datagram { from, via: initial_record(from).address, bytes });
    }

    /// Fires the next timer, late by `delay`. Half of the time, it takes only one output and leaves the others queued.
    pub(super) fn fire_timer(&mut self, delay: Duration) {
        let Some(deadline) = self.swim.deadline() else { return };
        self.now = self.now.max(deadline) + delay;
        self.swim.handle_timeout(self.now);
        let outputs_max = *pick(&mut self.peers.rng, &[1, ALL_OUTPUTS]);
        assert_eq!(self.poll_outputs(outputs_max), [], "a response without a request");
    }

    /// Takes up to `outputs_max` outputs, and returns the responses among them.
    fn poll_outputs(&mut self, outputs_max: usize) -> Vec<Answer> {
        let mut answers = Vec::new();
        for _ in 0..outputs_max {
            match self.swim.poll() {
                None => break,
                Some(Output::Datagram { to, bytes }) => self.check_sent_datagram(to, bytes),
                Some(Output::Ask { call, to, question }) => {
                    // A member addresses its own ID only with the ping that detects a second process with that ID.
                    let is_to_own_id = to.id == Some(self.config.id);
                    assert!(!is_to_own_id || question == Question::Ping, "asks itself: {question:?}");
                    self.open_requests.push(OpenRequest { id: call, to, question });
                }
                Some(Output::Answer { answer, .. }) => answers.push(answer),
                Some(Output::Event(event)) => self.on_event(event),
                Some(Output::Resolve(name)) => panic!("{name} is not a seed"),
            }
        }
        answers
    }

    /// Checks a datagram that the member sends. If it is a ping, the later datagrams of the peers refer to it.
    fn check_sent_datagram(&mut self, to: Target, bytes: Vec<u8>) {
        let kind = Kind::of_datagram(&bytes);
        assert!(bytes.len() <= self.config.datagram_max, "a datagram has {} bytes", bytes.len());
        // A record with port 0 has no usable address.
        assert_ne!(to.address.port(), 0, "{kind:?} is sent to an unknown address");
        if kind == Some(Kind::Ping)
            && let Some(id) = to.id
        {
            self.peers.last_ping_target = id;
            self.peers.last_ping_sequence.copy_from_slice(&bytes[SEQUENCE_NUMBER_RANGE]);
        }
        self.datagram_parser
            .handle(Instant::ORIGIN, Input::Datagram { from: self.config.id, via: to.address, bytes });
        assert!(self.datagram_parser.stats().malformed.is_empty(), "the member sends a malformed datagram");
    }

    /// Updates `live_members`. The member always counts itself as live.
    fn on_event(&mut self, event: Event) {
        if VERBOSE.get() {
            println!("{} -> {event:?}", self.now);
        }
        if let Event::Joined(id) | Event::Rejoined(id) = event {
            let is_new = self.live_members.insert(id);
            assert!(is_new, "{event:?} for a live member");
        } else if let Event::Dead(id) | Event::Left(id) = event
            && id != self.config.id
        {
            self.live_members.remove(&id);
        }
    }

    /// Checks that the table is within its limits, and agrees with the events.
    pub(super) fn check_table(&mut self) {
        assert_eq!(self.poll_outputs(ALL_OUTPUTS), [], "a response without a request");
        self.swim.assert_invariants();
        // The table holds the member itself even if its limit is 0.
        let table_size_max = self.config.members_max.max(1);
        assert!(self.swim.members().count() <= table_size_max, "the table exceeds its limit");
        let live_member_count = self.swim.size();
        assert_eq!(live_member_count, self.live_members.len(), "the events disagree with the table");
        for id in &self.live_members {
            let member = self.swim.member(*id).expect("a live member is in the table");
            assert!(member.state.is_live(), "no event has reported {member:?}");
            // The generation is the upper half of an epoch. A refutation needs a higher epoch, so the highest generation must
            // never be accepted.
            assert!(member.record.epoch.generation() < u32::MAX, "{member:?} cannot refute a claim");
            assert!(self.swim.metadata(*id).len() <= METADATA_MAX, "the metadata of {id} exceeds its limit");
        }
    }
}
