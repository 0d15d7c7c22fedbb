//! The contents of a picture: events in lanes, arrows between them, faults, and the states of nodes.

use core::fmt::{self, Debug};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Input, Output, Peer};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim;
use rivven_cluster::wire::codec;
use xxhash_rust::xxh3::xxh3_64;

use super::node_view::NodeView;
use super::words;
use super::words::Kind;
use crate::kit::faults::Fault;
use crate::kit::record::Record;
use crate::kit::runtime::MICROSECOND;

/// A picture that a world draws and its caller reads.
pub type SharedPicture = Arc<Mutex<Picture>>;

/// Row of the picture. It shows the events of one node, one program, or the environment.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Lane {
    /// A node.
    Node(u64),
    /// The application on a host, around its node.
    Application(u64),
    /// An external system that applications call.
    Resource(&'static str),
    /// The test that controls the hosts of an application.
    Test,
    /// A client.
    Client(u64),
    /// All clients, if they share a lane.
    Clients,
    /// The environment, with its faults.
    World,
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lane::Node(number) => f.pad(&format!("node {number}")),
            Lane::Client(number) => f.pad(&format!("client {number}")),
            Lane::Application(number) => f.pad(&format!("app {number}")),
            Lane::Resource(name) => f.pad(name),
            Lane::Test => f.pad("test"),
            Lane::Clients => f.pad("clients"),
            Lane::World => f.pad("faults"),
        }
    }
}

/// An event. Events are numbered from the first one of the run, even if it is not kept.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Event {
    /// Time in microseconds.
    pub(super) at: u64,
    pub(super) lane: Lane,
    pub(super) kind: Kind,
    pub(super) text: String,
}

/// Where the arrow of a message ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum End {
    /// The message arrived with the event of this number.
    Arrived(usize),
    /// A duplicate of the message arrived with the event of this number.
    Copied(usize),
    /// The message has not arrived so far.
    Open,
}

/// The arrow of a message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Arrow {
    /// Number of the event that sends the message.
    pub(super) from: usize,
    /// Lane of the receiver.
    pub(super) to: Lane,
    pub(super) end: End,
}

/// A fault with its start and end, in microseconds.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct FaultBand {
    /// ID of the fault in the plan.
    pub(super) id: u64,
    /// Name of the kind of fault.
    pub(super) kind: String,
    pub(super) begins: u64,
    /// `None` while the fault is active.
    pub(super) ends: Option<u64>,
    /// The lanes of the nodes that the fault names.
    pub(super) lanes: Vec<Lane>,
    pub(super) text: String,
}

/// Identifies a message: its sender, its receiver, and a number, which is usually the hash of its bytes.
///
/// For requests of clients and their answers, the number identifies the request. The sender of such an answer is always
/// [`Lane::World`], as a stand-in for whichever node has answered. Messages of [other protocols](super::in_words) have
/// numbers of their own.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct MessageKey {
    from: Lane,
    to: Lane,
    number: u64,
}

impl MessageKey {
    pub(super) fn new(from: Lane, to: Lane, number: u64) -> MessageKey {
        MessageKey { from, to, number }
    }
}

/// The picture of a run so far: the data of its HTML timeline.
///
/// Public methods that add something take the simulated time `at` in nanoseconds. The picture stores and returns microseconds.
#[derive(Clone, Debug)]
pub struct Picture {
    /// The latest events, at most `events_max`.
    pub(super) events: VecDeque<Event>,
    /// Number of the first event in `events`. All earlier ones were dropped.
    pub(super) first_event_number: usize,
    events_max: usize,
    pub(super) arrows: Vec<Arrow>,
    /// For each message, the indexes in `arrows` of those that have not arrived, oldest first.
    open_arrows: SortedMap<MessageKey, VecDeque<usize>>,
    /// For each message, the index in `arrows` of the last one that arrived. Further arrivals are duplicates of it.
    last_arrived_arrows: SortedMap<MessageKey, usize>,
    /// Client request that arrives with the next input.
    expected_request: Option<MessageKey>,
    pub(super) fault_bands: Vec<FaultBand>,
    /// The states of each node, with the times in microseconds at which they began.
    pub(super) node_views: SortedMap<Lane, Vec<(u64, NodeView)>>,
}

impl Picture {
    /// Creates an empty picture that keeps the last `events_max` events.
    #[must_use]
    pub fn new(events_max: usize) -> Picture {
        Picture {
            events: VecDeque::new(),
            first_event_number: 0,
            events_max: events_max.max(1),
            arrows: Vec::new(),
            open_arrows: SortedMap::new(),
            last_arrived_arrows: SortedMap::new(),
            expected_request: None,
            fault_bands: Vec::new(),
            node_views: SortedMap::new(),
        }
    }

    /// Returns the number of all events, including those that are not kept.
    #[must_use]
    pub fn events(&self) -> usize {
        self.first_event_number + self.events.len()
    }

    /// Returns the time of the last event, in microseconds.
    #[must_use]
    pub fn last_at(&self) -> u64 {
        self.events.back().map_or(0, |event| event.at)
    }

    /// Returns the events between two times as lines of text. Times are in microseconds.
    #[must_use]
    pub fn lines(&self, from: u64, to: u64) -> Vec<String> {
        let events = self.events.iter().filter(|event| (from..to).contains(&event.at));
        let format_line = |event: &Event| {
            let seconds = event.at / 1_000_000;
            let micros = event.at % 1_000_000;
            format!("{seconds:>4}.{micros:06} s  {:<9} {:<8} {}", event.lane, event.kind.name(), event.text)
        };
        events.map(format_line).collect()
    }

    /// Adds a record of a trace. `at` is its simulated time in nanoseconds.
    pub fn record(&mut self, at: u64, record: &Record<'_>) {
        let at = at / MICROSECOND;
        match record {
            // These records say what the network does with a message. Arrows are drawn from outputs and inputs instead.
            Record::Datagram { .. } | Record::Message { .. } => {}
            Record::Start { node, process, refused: refusal_reason } => {
                let text = match refusal_reason {
                    None => format!("process {process} starts"),
                    Some(reason) => format!("process {process} does not start: {reason}"),
                };
                self.push(at, Lane::Node(*node), Kind::Start, text);
            }
            Record::Input { node, input, .. } => self.add_input(at, *node, input),
            Record::Timeout { node, .. } => {
                self.push(at, Lane::Node(*node), Kind::Timeout, "a deadline has come".to_owned());
            }
            Record::Output { node, output } => self.add_output(at, *node, output),
            Record::Fault { id, fault, begins } => self.add_fault(at, *id, fault, *begins),
            Record::Outcome { client, operation, outcome } => {
                let text = format!("command {operation}: {outcome}");
                self.push(at, Lane::Client(*client), Kind::Outcome, text);
            }
        }
    }

    /// Adds the state of a node that has returned all its outputs, if that state has changed.
    pub fn settled(&mut self, at: u64, node: u64, node_view: NodeView) {
        let node_views = self.node_views.entry(Lane::Node(node)).or_default();
        if node_views.last().is_none_or(|(_, last_view)| *last_view != node_view) {
            node_views.push((at / MICROSECOND, node_view));
        }
    }

    /// Adds the end of a node's process.
    pub fn ended(&mut self, at: u64, node: u64) {
        self.push(at / MICROSECOND, Lane::Node(node), Kind::End, "the process ends".to_owned());
        self.settled(at, node, NodeView::down());
    }

    /// Adds the start of a node's process.
    pub fn started(&mut self, at: u64, node: u64) {
        self.push(at / MICROSECOND, Lane::Node(node), Kind::Start, "a process starts".to_owned());
    }

    /// Adds a request that a client sends to a node. `request_id` identifies it among the requests of the client.
    pub fn client_sends(&mut self, at: u64, client: u64, node: u64, request_id: u64, request: &impl Debug) {
        let text = format!("to node {node}: {}", words::brief(request));
        let event = self.push(at / MICROSECOND, Lane::Client(client), Kind::Sent, text);
        self.begin_arrow(event, MessageKey::new(Lane::Client(client), Lane::Node(node), request_id));
    }

    /// Announces that the next input of the node is this request.
    pub fn client_reaches(&mut self, client: u64, node: u64, request_id: u64) {
        self.expected_request = Some(MessageKey::new(Lane::Client(client), Lane::Node(node), request_id));
    }

    /// Marks the last event, an output of a node, as the answer to this request.
    pub fn client_is_answered(&mut self, client: u64, request_id: u64) {
        let event_count = self.events();
        if event_count > 0 {
            let last_event = event_count - 1;
            self.begin_arrow(last_event, MessageKey::new(Lane::World, Lane::Client(client), request_id));
        }
    }

    /// Adds the result that the client gets. It ends an arrow if a node has answered.
    pub fn client_hears(&mut self, at: u64, client: u64, request_id: u64, result: &impl Debug) {
        let event = self.push(at / MICROSECOND, Lane::Client(client), Kind::Arrived, words::brief(result));
        self.end_arrow(event, MessageKey::new(Lane::World, Lane::Client(client), request_id));
    }

    fn add_input(&mut self, at: u64, node: u64, input: &Input) {
        let lane = Lane::Node(node);
        let expected_request = self.expected_request.take();
        // An input ends an arrow if it is a message of another node, or the announced request of a client.
        let key = arrival_key(lane, input).or(expected_request);
        let (kind, text) = words::describe_input(input);
        let event = self.push(at, lane, kind, text);
        if let Some(key) = key {
            self.end_arrow(event, key);
        }
    }

    fn add_output(&mut self, at: u64, node: u64, output: &Output) {
        let lane = Lane::Node(node);
        let (kind, text) = words::describe_output(output);
        let event = self.push(at, lane, kind, text);
        if let Some(key) = sending_key(lane, output) {
            self.begin_arrow(event, key);
        }
    }

    fn add_fault(&mut self, at: u64, id: u64, fault: &Fault, begins: bool) {
        let verb = if begins { "begins" } else { "ends" };
        self.push(at, Lane::World, Kind::Fault, format!("{fault} {verb}"));
        if begins {
            let nodes = match fault.target() {
                Some(node) => vec![node],
                None => fault.nodes(),
            };
            let lanes = nodes.into_iter().map(Lane::Node).collect();
            let kind = fault.kind().to_string();
            let text = fault.to_string();
            self.fault_bands.push(FaultBand { id, kind, begins: at, ends: None, lanes, text });
        } else if let Some(band) = self.fault_bands.iter_mut().rfind(|band| band.id == id) {
            band.ends = Some(at);
        }
    }

    /// Adds an event at a time in microseconds, and returns its number.
    pub(super) fn push(&mut self, at: u64, lane: Lane, kind: Kind, text: String) -> usize {
        // Keep the events in order: the destructors of a host may not know the time, and then pass 0.
        let at = self.events.back().map_or(at, |last_event| last_event.at.max(at));
        if self.events.len() == self.events_max {
            self.events.pop_front();
            self.first_event_number += 1;
        }
        self.events.push_back(Event { at, lane, kind, text });
        self.first_event_number + self.events.len() - 1
    }

    pub(super) fn begin_arrow(&mut self, send_event: usize, key: MessageKey) {
        self.open_arrows.entry(key).or_default().push_back(self.arrows.len());
        self.arrows.push(Arrow { from: send_event, to: key.to, end: End::Open });
    }

    /// Ends the oldest open arrow of this message. If there is none, adds a copy of the last one.
    pub(super) fn end_arrow(&mut self, arrival_event: usize, key: MessageKey) {
        if let Some(arrow_index) = self.open_arrows.get_mut(&key).and_then(VecDeque::pop_front) {
            self.arrows[arrow_index].end = End::Arrived(arrival_event);
            self.last_arrived_arrows.insert(key, arrow_index);
            if self.open_arrows.get(&key).is_some_and(VecDeque::is_empty) {
                self.open_arrows.remove(&key);
            }
        } else if let Some(arrow_index) = self.last_arrived_arrows.get(&key) {
            let copy = Arrow { end: End::Copied(arrival_event), ..self.arrows[*arrow_index] };
            self.arrows.push(copy);
        }
    }
}

/// Identifies the message in an input, if it comes from another node.
#[expect(clippy::wildcard_enum_match_arm, reason = "nothing else comes from another node")]
fn arrival_key(lane: Lane, input: &Input) -> Option<MessageKey> {
    match input {
        Input::Message { from, message } => {
            Some(MessageKey::new(node_lane(*from), lane, xxh3_64(&codec::encode(message))))
        }
        Input::Gossip(swim::Input::Datagram { from, bytes, .. }) => {
            Some(MessageKey::new(node_lane(*from), lane, xxh3_64(bytes)))
        }
        _ => None,
    }
}

/// Identifies the message in an output, if it goes to another node.
#[expect(clippy::wildcard_enum_match_arm, reason = "nothing else goes to another node")]
fn sending_key(lane: Lane, output: &Output) -> Option<MessageKey> {
    match output {
        Output::Send { to: Peer::Node(to), message } => {
            Some(MessageKey::new(lane, node_lane(*to), xxh3_64(&codec::encode(message))))
        }
        Output::Gossip(swim::Output::Datagram { to, bytes }) => {
            Some(MessageKey::new(lane, node_lane(to.id?), xxh3_64(bytes)))
        }
        _ => None,
    }
}

fn node_lane(id: NodeId) -> Lane {
    Lane::Node(id.value())
}

#[cfg(test)]
mod tests {
    use rivven_cluster::node::Message;

    use super::*;

    fn id(number: u64) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn message() -> Message {
        Message::Dismissed { node: id(9) }
    }

    fn sends(picture: &mut Picture, at: u64, from: u64, to: u64) {
        let output = Output::Send { to: Peer::Node(id(to)), message: message() };
        picture.record(at * 1000, &Record::Output { node: from, output: &output });
    }

    fn hears(picture: &mut Picture, at: u64, from: u64, to: u64) {
        let input = Input::Message { from: id(from), message: message() };
        picture.record(at * 1000, &Record::Input { node: to, now: 0, input: &input });
    }

    #[test]
    fn arrival_matches_the_earliest_send_and_an_extra_one_is_a_duplicate() {
        let mut picture = Picture::new(100);
        sends(&mut picture, 1, 1, 2);
        sends(&mut picture, 2, 1, 2);
        sends(&mut picture, 3, 1, 3);
        hears(&mut picture, 4, 1, 2);
        hears(&mut picture, 5, 1, 2);
        hears(&mut picture, 6, 1, 2);
        let ends: Vec<(usize, End)> = picture.arrows.iter().map(|arrow| (arrow.from, arrow.end)).collect();
        assert_eq!(ends, [(0, End::Arrived(3)), (1, End::Arrived(4)), (2, End::Open), (1, End::Copied(5))]);
    }

    #[test]
    fn a_request_is_an_arrow_from_its_client_and_back() {
        let mut picture = Picture::new(100);
        picture.client_sends(1000, 7, 2, 42, &"wants");
        picture.client_reaches(7, 2, 42);
        let input = Input::SnapshotSaved;
        picture.record(2000, &Record::Input { node: 2, now: 0, input: &input });
        picture.record(2000, &Record::Input { node: 2, now: 0, input: &input });
        sends(&mut picture, 3, 2, 1);
        picture.client_is_answered(7, 42);
        picture.client_hears(4000, 7, 42, &"done");
        let ends: Vec<(usize, Lane, End)> =
            picture.arrows.iter().map(|arrow| (arrow.from, arrow.to, arrow.end)).collect();
        assert_eq!(
            ends,
            [
                (0, Lane::Node(2), End::Arrived(1)),
                (3, Lane::Node(1), End::Open),
                (3, Lane::Client(7), End::Arrived(4)),
            ]
        );
    }

    #[test]
    fn only_recent_events_are_kept_and_their_numbers_are_stable() {
        let mut picture = Picture::new(2);
        for at in 0..5 {
            sends(&mut picture, at, 1, 2);
        }
        assert_eq!((picture.first_event_number, picture.events.len(), picture.events()), (3, 2, 5));
        hears(&mut picture, 9, 1, 2);
        assert_eq!(picture.arrows[0].end, End::Arrived(5));
    }

    #[test]
    fn state_is_recorded_when_it_changes() {
        let mut picture = Picture::new(2);
        picture.settled(1000, 1, NodeView::down());
        picture.settled(2000, 1, NodeView::down());
        picture.settled(3000, 1, NodeView { term: 1, ..NodeView::down() });
        assert_eq!(picture.node_views[&Lane::Node(1)].len(), 2);
    }
}
