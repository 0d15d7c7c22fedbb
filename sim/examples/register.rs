//! A single-node register with a deliberate bug: it acknowledges a write before the value is durable.
//!
//! The tutorial in `docs/test/protocol.md` explains it.

use std::collections::VecDeque;

use rivven_sim::protocol::{self, Instant, Machine, Protocol, RegisterAction, RegisterCall, RequestId};
use rivven_sim::protocol::{Setting, Start, Stream};

/// Input of the node. A write stores the ID of its request as the value.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Event {
    Write(RequestId),
    Read(RequestId),
    Answer(RequestId, u64),
}

/// Output of the node. Its records on disk and its replies to clients are numbers.
type Action = protocol::Action<Event, u64, u64>;

/// The sans-IO machine of the only node.
#[derive(Clone, Hash)]
pub(crate) struct Node {
    value: u64,
    is_fixed: bool,
    actions: VecDeque<Action>,
}

impl Machine for Node {
    type Input = Event;
    type Output = Action;

    fn handle(&mut self, _now: Instant, event: Event) {
        let id = match event {
            Event::Answer(to, reply) => return self.actions.push_back(Action::Reply { to, reply }),
            Event::Read(id) => id,
            Event::Write(id) => {
                self.value = id.0;
                self.actions.push_back(Action::Write(id.0));
                id
            }
        };
        let to = id;
        let reply = self.value;
        let answer =
            if self.is_fixed { Action::Sync(Event::Answer(to, reply)) } else { Action::Reply { to, reply } };
        self.actions.push_back(answer);
    }

    fn handle_timeout(&mut self, _now: Instant) {}

    fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }
}

/// Describes the protocol to the simulator.
#[derive(Clone, Hash)]
pub(crate) struct Register {
    pub(crate) is_fixed: bool,
}

impl Protocol for Register {
    type Machine = Node;
    type Record = u64;
    type Reply = u64;
    const EXPLORE: protocol::Explorer<Self> = Some(protocol::explore);

    fn start(&self, start: &Start<'_, u64>) -> Node {
        let value = start.records.last().copied().unwrap_or_default();
        Node { value, is_fixed: self.is_fixed, actions: VecDeque::new() }
    }

    fn actions(&mut self, _node: u64, action: Action) -> Vec<Action> {
        vec![action]
    }

    fn request(&self, id: RequestId, _nodes: u64, choices: &mut Stream) -> Option<(u64, Event)> {
        Some((1, if choices.chance(1, 2) { Event::Write(id) } else { Event::Read(id) }))
    }

    fn describe(&self, node: &Node) -> String {
        format!("value {}", node.value)
    }

    fn register(&self, request: &Event, reply: Option<&u64>) -> Option<RegisterCall> {
        let text = |value: &u64| (*value > 0).then(|| value.to_string());
        let action = match request {
            Event::Write(id) => RegisterAction::Write { value: id.0.to_string() },
            Event::Read(_) => RegisterAction::Read { found: reply.map(text) },
            Event::Answer(..) => return None,
        };
        Some(RegisterCall { key: "the register".to_owned(), action })
    }

    fn setting(&self) -> Setting {
        Setting { nodes: 1..=1, ..Setting::default() }
    }
}

fn main() -> std::process::ExitCode {
    protocol::main(&Register { is_fixed: false })
}
