//! Two-phase commit with a deliberate bug: the coordinator, node 1, sends a decision before it is durable.
//!
//! After a power loss it aborts transactions that other nodes have committed. The simulator finds the bug with
//! `cargo run --example two_phase_commit`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rivven_sim::protocol::{self, Instant, Machine, Protocol, RequestId, Start, Stream, Verdict, World};

const COORDINATOR: u64 = 1;

/// Input of a node. A transaction has the ID of the request that started it. `Decide` carries `true` for a commit.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Event {
    Begin(RequestId),
    Prepare(RequestId),
    Vote(RequestId, u64),
    Decide(RequestId, bool),
}

type Action = protocol::Action<Event, (RequestId, Option<bool>), bool>;

#[derive(Clone, Default, Hash)]
pub(crate) struct Node {
    id: u64,
    nodes: u64,
    has_bug: bool,
    votes: BTreeSet<(RequestId, u64)>,
    decided: BTreeSet<RequestId>,
    carried_out: Option<(RequestId, bool)>,
    actions: VecDeque<Action>,
}

impl Node {
    fn decide(&mut self, transaction: RequestId, commits: bool) {
        if self.decided.insert(transaction) {
            let to = COORDINATOR;
            let input = Event::Decide(transaction, commits);
            let next = if self.has_bug { Action::Send { to, input } } else { Action::Sync(input) };
            self.actions.extend([Action::Write((transaction, Some(commits))), next]);
        }
    }
}

impl Machine for Node {
    type Input = Event;
    type Output = Action;

    fn handle(&mut self, _now: Instant, event: Event) {
        match event {
            Event::Begin(id) => {
                self.actions.extend([Action::Write((id, None)), Action::Sync(Event::Prepare(id))]);
            }
            Event::Prepare(_) | Event::Decide(..) if self.id == COORDINATOR => {
                self.actions.extend((2..=self.nodes).map(|to| Action::Send { to, input: event.clone() }));
            }
            Event::Prepare(id) => {
                self.actions.push_back(Action::Send { to: COORDINATOR, input: Event::Vote(id, self.id) });
            }
            Event::Vote(id, from) => {
                self.votes.insert((id, from));
                if (2..=self.nodes).all(|node| self.votes.contains(&(id, node))) {
                    self.decide(id, true);
                }
            }
            Event::Decide(id, commits) => {
                self.carried_out = Some((id, commits));
                self.actions.push_back(Action::Reply { to: id, reply: commits });
            }
        }
    }

    fn handle_timeout(&mut self, _now: Instant) {}

    fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }
}

#[derive(Clone, Hash)]
pub(crate) struct TwoPhaseCommit {
    pub(crate) has_bug: bool,
}

impl Protocol for TwoPhaseCommit {
    type Machine = Node;
    type Record = (RequestId, Option<bool>);
    type Reply = bool;
    const EXPLORE: protocol::Explorer<Self> = Some(protocol::explore);

    /// Starts a node. A restarted coordinator aborts all transactions that it has not decided.
    fn start(&self, start: &Start<'_, Self::Record>) -> Node {
        let mut node = Node { id: start.node, nodes: start.nodes, has_bug: self.has_bug, ..Node::default() };
        let known: BTreeMap<_, _> = start.records.iter().copied().collect();
        node.decided = known.iter().filter_map(|(id, decision)| decision.map(|_| *id)).collect();
        for id in known.keys() {
            node.decide(*id, false);
        }
        node
    }

    fn actions(&mut self, _node: u64, action: Action) -> Vec<Action> {
        vec![action]
    }

    fn request(&self, id: RequestId, _nodes: u64, _choices: &mut Stream) -> Option<(u64, Event)> {
        Some((COORDINATOR, Event::Begin(id)))
    }

    fn check(&mut self, world: &World<Self>) -> Verdict {
        world.processes().filter_map(|process| process.machine.carried_out).try_for_each(|(id, commits)| {
            let is_undone = world.records(COORDINATOR).contains(&(id, Some(!commits)));
            protocol::ensure(!is_undone, "atomicity", || format!("{id:?} is committed and aborted"))
        })
    }
}

fn main() -> std::process::ExitCode {
    protocol::main(&TwoPhaseCommit { has_bug: true })
}
