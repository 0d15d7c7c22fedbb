//! A lease that at most one node holds, although clocks drift, and nodes pause, crash and restart. Node 1 grants it.
//!
//! For the holder, the lease begins when it sends its request. For the granter, it begins with the grant. The granter
//! waits longer than the lease lasts before another node gets it, since its clock may be fast and the holder's slow.
//!
//! Run it with `cargo run --example lease`.

use core::time::Duration;
use std::collections::VecDeque;

use rivven_sim::protocol::{self, FaultKind, Instant, Machine, Protocol, Start, Verdict, World};

const GRANTER: u64 = 1;
const LEASE: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(700);

/// Input of a node. `Ask` contains the node, the ID of its process, and the time on its clock. `Granted` returns the
/// last two.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Wake,
    Ask(u64, u64, Instant),
    Granted(u64, Instant),
}

type Action = protocol::Action<Event, (), ()>;

pub(crate) struct Node {
    id: u64,
    process: u64,
    /// Time from a grant until the granter may grant the lease to another node.
    wait: Duration,
    granted_to: Option<u64>,
    /// End of the lease. For the granter, the time from which another node may get it.
    until: Instant,
    actions: VecDeque<Action>,
}

impl Machine for Node {
    type Input = Event;
    type Output = Action;

    fn handle(&mut self, now: Instant, event: Event) {
        match event {
            Event::Wake => {
                let input = Event::Ask(self.id, self.process, now);
                self.actions.extend([
                    Action::Send { to: GRANTER, input },
                    Action::Wait { after: PAUSE, input: Event::Wake },
                ]);
            }
            Event::Ask(to, process, asked) if now >= self.until || self.granted_to == Some(to) => {
                self.granted_to = Some(to);
                self.until = now + self.wait;
                self.actions.push_back(Action::Send { to, input: Event::Granted(process, asked) });
            }
            Event::Ask(..) => self.actions.push_back(Action::Mark("the lease was refused")),
            // A grant for an earlier process has a time of that process's clock, which began at another time.
            Event::Granted(process, asked) if process == self.process => {
                self.until = self.until.max(asked + LEASE);
            }
            Event::Granted(..) => self.actions.push_back(Action::Mark("a grant came after a restart")),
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

#[derive(Clone)]
pub(crate) struct Lease {
    pub(crate) wait: Duration,
}

impl Protocol for Lease {
    type Machine = Node;
    type Record = ();
    type Reply = ();

    /// Starts a node. A restarted granter does not know its earlier grants, so it waits until all of them have expired.
    fn start(&self, start: &Start<'_, ()>) -> Node {
        let id = start.node;
        let process = start.seed.stream("process", 0).draw();
        let is_granter = id == GRANTER;
        let until = if is_granter { Instant::ORIGIN + self.wait } else { Instant::ORIGIN };
        let first = Action::Wait { after: PAUSE, input: Event::Wake };
        let actions = if is_granter { VecDeque::new() } else { [first].into() };
        Node { id, process, wait: self.wait, granted_to: None, until, actions }
    }

    fn actions(&mut self, _node: u64, action: Action) -> Vec<Action> {
        vec![action]
    }

    fn describe(&self, node: &Node) -> String {
        format!("until {}", node.until)
    }

    /// Excludes clocks that jump, because no lease is safe with them. Clocks still drift by up to 40%.
    fn survives(&self, kind: FaultKind) -> bool {
        kind != FaultKind::ClockJump
    }

    fn marks(&self) -> &'static [&'static str] {
        &["the lease was refused", "a grant came after a restart"]
    }

    fn check(&mut self, world: &World<Self>) -> Verdict {
        let holders = world.processes().filter(|it| it.node != GRANTER && it.now < it.machine.until);
        let holders: Vec<u64> = holders.map(|process| process.node).collect();
        protocol::ensure(holders.len() <= 1, "one-holder", || format!("nodes {holders:?} hold the lease"))
    }
}

fn main() -> std::process::ExitCode {
    protocol::main(&Lease { wait: Duration::from_secs(5) })
}
