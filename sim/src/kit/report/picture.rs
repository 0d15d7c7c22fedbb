//! A *picture* is the data of the HTML timeline: events in lanes, arrows between them, faults, and the states of nodes.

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
use super::words::EventKind;
use crate::kit::faults::Fault;
use crate::kit::record::Record;
use crate::kit::runtime::MICROSECOND;

/// The sender in the [`MessageKey`] of a reply to a client, because the client's result does not name the node that has replied.
/// The choice of the lane is arbitrary.
const UNKNOWN_REPLIER: Lane = Lane::World;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// A picture that a simulation draws and its caller reads.
pub type SharedPicture = Arc<Mutex<Picture>>;

/// Row of the picture. It shows the events of one node, one application or client, or the environment.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Lane {
    /// A node.
    Node(u64),
    /// The application code on the host with this number, as opposed to the node that it embeds.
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

/// An event in a lane. Its *number* counts from the first event of the run, including the events that were dropped.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Event {
    pub(super) at_micros: u64,
    pub(super) lane: Lane,
    pub(super) kind: EventKind,
    pub(super) text: String,
}

/// Where the arrow of a message ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ArrowEnd {
    /// The message arrived with the event of this number.
    Arrived(usize),
    /// A duplicate of the message arrived with the event of this number.
    Duplicated(usize),
    /// The message has not arrived so far.
    NotArrived,
}

/// The arrow of a message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Arrow {
    pub(super) send_event_number: usize,
    pub(super) receiver: Lane,
    pub(super) end: ArrowEnd,
}

/// A fault, which is drawn as a band from its start to its end.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct FaultBand {
    /// ID of the fault in the plan.
    pub(super) id: u64,
    /// Name of the kind of fault.
    pub(super) fault_kind: String,
    pub(super) start_micros: u64,
    /// `None` while the fault is active.
    pub(super) end_micros: Option<u64>,
    /// The lanes of the nodes that the fault names.
    pub(super) lanes: Vec<Lane>,
    pub(super) text: String,
}

/// The state of a node from a point in time on.
#[derive(Clone, Debug)]
pub(super) struct TimedNodeView {
    pub(super) at_micros: u64,
    pub(super) node_view: NodeView,
}

/// Matches the arrival of a message with its send.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct MessageKey {
    from: Lane,
    to: Lane,
    /// Between nodes of a cluster, the hash of the bytes. For a client's request and its reply, the ID of the request.
    /// For [other protocols](super::in_words), an ID that the caller has assigned.
    message_id: u64,
}

impl MessageKey {
    pub(super) fn new(from: Lane, to: Lane, message_id: u64) -> MessageKey {
        MessageKey { from, to, message_id }
    }
}

/// The picture of a run so far: the data of its HTML timeline.
///
/// It takes simulated times in nanoseconds, and stores them in microseconds.
#[derive(Clone, Debug)]
pub struct Picture {
    /// The latest events, at most `events_max`.
    pub(super) events: VecDeque<Event>,
    /// Number of the first event in `events`. All earlier ones were dropped.
    pub(super) first_event_number: usize,
    events_max: usize,
    pub(super) arrows: Vec<Arrow>,
    /// For each message, the indexes of its `arrows` that have no arrival yet, oldest first.
    open_arrows: SortedMap<MessageKey, VecDeque<usize>>,
    /// For each message, the index of the arrow that arrived last. Further arrivals are duplicates of it.
    last_arrived_arrows: SortedMap<MessageKey, usize>,
    /// Client request that arrives with the next input.
    expected_request: Option<MessageKey>,
    pub(super) fault_bands: Vec<FaultBand>,
    /// The states of each node, oldest first.
    pub(super) node_views: SortedMap<Lane, Vec<TimedNodeView>>,
}

impl Picture {
    /// Creates an empty picture that keeps the last `events_max` events, and at least one.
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

    /// Counts all events, including those that were dropped.
    #[must_use]
    pub fn event_count(&self) -> usize {
        self.first_event_number + self.events.len()
    }

    /// Returns the time of the last event in microseconds, or 0 if there is none.
    #[must_use]
    pub fn last_event_micros(&self) -> u64 {
        self.events.back().map_or(0, |event| event.at_micros)
    }

    /// Formats the events in `from_micros..to_micros`, each as one line of text.
    #[must_use]
    pub fn format_events(&self, from_micros: u64, to_micros: u64) -> Vec<String> {
        let events = self.events.iter().filter(|event| (from_micros..to_micros).contains(&event.at_micros));
        let format_line = |event: &Event| {
            let seconds = event.at_micros / MICROS_PER_SECOND;
            let micros = event.at_micros % MICROS_PER_SECOND;
            format!("{seconds:>4}.{micros:06} s  {:<9} {:<8} {}", event.lane, event.kind.name(), event.text)
        };
        events.map(format_line).collect()
    }

    /// Adds a record of a trace.
    pub fn add_record(&mut self, at_ns: u64, record: &Record<'_>) {
        let at_micros = at_ns / MICROSECOND;
        match record {
            // These records say what the network does with a message. Arrows are drawn from outputs and inputs instead.
            Record::Datagram { .. } | Record::Message { .. } => {}
            Record::Start { node, process, refused: failure_reason } => {
                let text = match failure_reason {
                    None => format!("process {process} starts"),
                    Some(reason) => format!("process {process} does not start: {reason}"),
                };
                self.push_event(at_micros, Lane::Node(*node), EventKind::Start, text);
            }
            Record::Input { node, input, .. } => self.add_input(at_micros, *node, input),
            Record::Timeout { node, .. } => {
                let text = "a deadline has come".to_owned();
                self.push_event(at_micros, Lane::Node(*node), EventKind::Timeout, text);
            }
            Record::Output { node, output } => self.add_output(at_micros, *node, output),
            Record::Fault { id, fault, begins: is_start } => self.add_fault(at_micros, *id, fault, *is_start),
            Record::Outcome { client, operation, outcome } => {
                let text = format!("command {operation}: {outcome}");
                self.push_event(at_micros, Lane::Client(*client), EventKind::Outcome, text);
            }
        }
    }

    /// Adds the state of a node that has returned all its outputs, if that state has changed.
    pub fn add_node_view(&mut self, at_ns: u64, node: u64, node_view: NodeView) {
        let node_views = self.node_views.entry(Lane::Node(node)).or_default();
        if node_views.last().is_none_or(|last| last.node_view != node_view) {
            node_views.push(TimedNodeView { at_micros: at_ns / MICROSECOND, node_view });
        }
    }

    /// Adds the end of a node's process.
    pub fn add_node_stop(&mut self, at_ns: u64, node: u64) {
        self.push_event(at_ns / MICROSECOND, Lane::Node(node), EventKind::End, "the process ends".to_owned());
        self.add_node_view(at_ns, node, NodeView::down());
    }

    /// Adds the start of a node's process.
    pub fn add_node_start(&mut self, at_ns: u64, node: u64) {
        self.push_event(
            at_ns / MICROSECOND,
            Lane::Node(node),
            EventKind::Start,
            "a process starts".to_owned(),
        );
    }

    /// Adds a request that a client sends to a node. `request_id` identifies it among the requests of the client.
    pub fn add_client_request(
        &mut self,
        at_ns: u64,
        client: u64,
        node: u64,
        request_id: u64,
        request: &impl Debug,
    ) {
        let text = format!("to node {node}: {}", words::truncated_debug(request));
        let event_number = self.push_event(at_ns / MICROSECOND, Lane::Client(client), EventKind::Sent, text);
        self.begin_arrow(event_number, MessageKey::new(Lane::Client(client), Lane::Node(node), request_id));
    }

    /// Announces that the next input of the node is this request.
    pub fn expect_client_request(&mut self, client: u64, node: u64, request_id: u64) {
        self.expected_request = Some(MessageKey::new(Lane::Client(client), Lane::Node(node), request_id));
    }

    /// Marks the last event, an output of a node, as the reply to this request.
    pub fn mark_last_event_as_reply(&mut self, client: u64, request_id: u64) {
        let event_count = self.event_count();
        if event_count > 0 {
            let last_event_number = event_count - 1;
            self.begin_arrow(
                last_event_number,
                MessageKey::new(UNKNOWN_REPLIER, Lane::Client(client), request_id),
            );
        }
    }

    /// Adds the result that the client gets. It ends an arrow if a node has replied.
    pub fn add_client_result(&mut self, at_ns: u64, client: u64, request_id: u64, result: &impl Debug) {
        let event_number = self.push_event(
            at_ns / MICROSECOND,
            Lane::Client(client),
            EventKind::Arrived,
            words::truncated_debug(result),
        );
        self.end_arrow(event_number, MessageKey::new(UNKNOWN_REPLIER, Lane::Client(client), request_id));
    }

    fn add_input(&mut self, at_micros: u64, node: u64, input: &Input) {
        let lane = Lane::Node(node);
        let expected_request = self.expected_request.take();
        // An input ends an arrow if it is a message of another node, or the announced request of a client.
        let key = arrival_key(lane, input).or(expected_request);
        let (kind, text) = words::describe_input(input);
        let event_number = self.push_event(at_micros, lane, kind, text);
        if let Some(key) = key {
            self.end_arrow(event_number, key);
        }
    }

    fn add_output(&mut self, at_micros: u64, node: u64, output: &Output) {
        let lane = Lane::Node(node);
        let (kind, text) = words::describe_output(output);
        let event_number = self.push_event(at_micros, lane, kind, text);
        if let Some(key) = send_key(lane, output) {
            self.begin_arrow(event_number, key);
        }
    }

    fn add_fault(&mut self, at_micros: u64, id: u64, fault: &Fault, is_start: bool) {
        let verb = if is_start { "begins" } else { "ends" };
        self.push_event(at_micros, Lane::World, EventKind::Fault, format!("{fault} {verb}"));
        if is_start {
            // A fault of a process, clock or disk has one target. Other faults may name any number of nodes.
            let nodes = match fault.target() {
                Some(node) => vec![node],
                None => fault.nodes(),
            };
            let lanes = nodes.into_iter().map(Lane::Node).collect();
            let kind = fault.kind().to_string();
            let text = fault.to_string();
            self.fault_bands.push(FaultBand {
                id,
                fault_kind: kind,
                start_micros: at_micros,
                end_micros: None,
                lanes,
                text,
            });
        } else if let Some(band) = self.fault_bands.iter_mut().rfind(|band| band.id == id) {
            band.end_micros = Some(at_micros);
        }
    }

    /// Adds an event, and returns its number.
    pub(super) fn push_event(&mut self, at_micros: u64, lane: Lane, kind: EventKind, text: String) -> usize {
        // Time must not go back, although a destructor that runs outside of the simulation reports the time 0.
        let at_micros = at_micros.max(self.last_event_micros());
        if self.events.len() == self.events_max {
            self.events.pop_front();
            self.first_event_number += 1;
        }
        self.events.push_back(Event { at_micros, lane, kind, text });
        self.first_event_number + self.events.len() - 1
    }

    /// Begins an arrow at the event that sends a message. It stays open until the message arrives.
    pub(super) fn begin_arrow(&mut self, send_event_number: usize, key: MessageKey) {
        self.open_arrows.entry(key).or_default().push_back(self.arrows.len());
        self.arrows.push(Arrow { send_event_number, receiver: key.to, end: ArrowEnd::NotArrived });
    }

    /// Ends the oldest open arrow of this message. If none is open, the arrival is a duplicate and gets its own arrow.
    pub(super) fn end_arrow(&mut self, arrival_event_number: usize, key: MessageKey) {
        if let Some(arrow_index) = self.open_arrows.get_mut(&key).and_then(VecDeque::pop_front) {
            self.arrows[arrow_index].end = ArrowEnd::Arrived(arrival_event_number);
            self.last_arrived_arrows.insert(key, arrow_index);
            if self.open_arrows.get(&key).is_some_and(VecDeque::is_empty) {
                self.open_arrows.remove(&key);
            }
        } else if let Some(arrow_index) = self.last_arrived_arrows.get(&key) {
            let original = self.arrows[*arrow_index];
            self.arrows.push(Arrow { end: ArrowEnd::Duplicated(arrival_event_number), ..original });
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
fn send_key(lane: Lane, output: &Output) -> Option<MessageKey> {
    match output {
        Output::Send { to: Peer::Node(to), message } => {
            Some(MessageKey::new(lane, node_lane(*to), xxh3_64(&codec::encode(message))))
        }
        Output::Gossip(swim::Output::Datagram { to, bytes }) => {
            // A datagram gets no arrow if its sender knows only the address of the receiver.
            to.id.map(|receiver| MessageKey::new(lane, node_lane(receiver), xxh3_64(bytes)))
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
        picture.add_record(at * 1000, &Record::Output { node: from, output: &output });
    }

    fn hears(picture: &mut Picture, at: u64, from: u64, to: u64) {
        let input = Input::Message { from: id(from), message: message() };
        picture.add_record(at * 1000, &Record::Input { node: to, now: 0, input: &input });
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
        let ends: Vec<(usize, ArrowEnd)> =
            picture.arrows.iter().map(|arrow| (arrow.send_event_number, arrow.end)).collect();
        assert_eq!(
            ends,
            [
                (0, ArrowEnd::Arrived(3)),
                (1, ArrowEnd::Arrived(4)),
                (2, ArrowEnd::NotArrived),
                (1, ArrowEnd::Duplicated(5))
            ]
        );
    }

    #[test]
    fn a_request_is_an_arrow_from_its_client_and_back() {
        let mut picture = Picture::new(100);
        picture.add_client_request(1000, 7, 2, 42, &"wants");
        picture.expect_client_request(7, 2, 42);
        let input = Input::SnapshotSaved;
        picture.add_record(2000, &Record::Input { node: 2, now: 0, input: &input });
        picture.add_record(2000, &Record::Input { node: 2, now: 0, input: &input });
        sends(&mut picture, 3, 2, 1);
        picture.mark_last_event_as_reply(7, 42);
        picture.add_client_result(4000, 7, 42, &"done");
        let ends: Vec<(usize, Lane, ArrowEnd)> =
            picture.arrows.iter().map(|arrow| (arrow.send_event_number, arrow.receiver, arrow.end)).collect();
        assert_eq!(
            ends,
            [
                (0, Lane::Node(2), ArrowEnd::Arrived(1)),
                (3, Lane::Node(1), ArrowEnd::NotArrived),
                (3, Lane::Client(7), ArrowEnd::Arrived(4)),
            ]
        );
    }

    #[test]
    fn only_recent_events_are_kept_and_their_numbers_are_stable() {
        let mut picture = Picture::new(2);
        for at in 0..5 {
            sends(&mut picture, at, 1, 2);
        }
        assert_eq!((picture.first_event_number, picture.events.len(), picture.event_count()), (3, 2, 5));
        hears(&mut picture, 9, 1, 2);
        assert_eq!(picture.arrows[0].end, ArrowEnd::Arrived(5));
    }

    #[test]
    fn state_is_recorded_when_it_changes() {
        let mut picture = Picture::new(2);
        picture.add_node_view(1000, 1, NodeView::down());
        picture.add_node_view(2000, 1, NodeView::down());
        picture.add_node_view(3000, 1, NodeView { term: 1, ..NodeView::down() });
        assert_eq!(picture.node_views[&Lane::Node(1)].len(), 2);
    }
}
