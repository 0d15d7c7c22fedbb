//! Runs a scenario with one event queue for all nodes, disks, timers, clients and faults.

use core::time::Duration;
use std::collections::BTreeMap;

use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::rng::Seed;

use super::drawing::{self, MessageTag};
use super::network::Network;
use super::world::NodeEvent;
use super::{Protocol, Request, RequestId, Scenario, Setting, Trace, Verdict, Violation, World, registers};
use crate::kit::faults::{Effects, Host};
use crate::kit::linearizability::Undecided;
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::Choices;
use crate::kit::runtime::event_queue::Queue;
use crate::kit::runtime::panics::catch_panic;

/// Maximum number of events at one instant. A run with more is stuck.
const EVENTS_PER_INSTANT_MAX: u64 = 1_000_000;

/// Result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The violation that ended the run, if any.
    pub violation: Option<Violation>,
    /// Time that passed in the simulation.
    pub simulated: Duration,
    /// Number of requests that clients sent.
    pub requests: u64,
    /// Number of requests that were answered.
    pub replies: u64,
    /// Effects of the faults.
    pub effects: Effects,
    /// Number of times that each [mark](super::Action::Mark) was reached.
    pub marks: BTreeMap<&'static str, u64>,
    /// Whether the linearizability check reached its step limit, and so gave no result for a register.
    pub undecided: bool,
    /// Number of records in the trace.
    pub records: u64,
    /// Hash of the trace. The same scenario always has the same hash.
    pub hash: u64,
}

/// Runs a scenario. Records all events in `trace`, unless it is [off](Trace::off).
pub fn run<P: Protocol>(protocol: &P, scenario: &Scenario, trace: Trace) -> Report {
    run_with_reseed(protocol, scenario, trace, None)
}

/// A change of the seed in the middle of a run, which tries another continuation of the same past.
#[derive(Clone, Copy)]
pub(super) struct Reseed {
    /// Time since the start of the run.
    pub(super) at: Duration,
    /// Seed of all random draws from then on.
    pub(super) seed: Seed,
}

/// Runs a scenario as [`run`] does, with an optional change of the seed.
pub(super) fn run_with_reseed<P: Protocol>(
    protocol: &P,
    scenario: &Scenario,
    trace: Trace,
    reseed: Option<Reseed>,
) -> Report {
    let mut run = Run::new(protocol.clone(), scenario, trace);
    let verdict = match catch_panic(|| run.run_to_end(reseed)) {
        Ok(verdict) => verdict,
        Err(panic_message) => Err(Violation::new(Violation::PANIC, panic_message)),
    };
    Report {
        violation: verdict.err(),
        simulated: Duration::from_nanos(run.world.now_ns),
        records: run.trace.record_count(),
        hash: run.trace.hash(),
        ..run.report
    }
}

/// A future event. A `fault_index` is an index into [`Scenario::faults`].
pub(super) enum Event<P: Protocol> {
    /// The first process of a node starts.
    Start { node: u64 },
    /// A message arrives at a node, a sync of its disk completes, or one of its timers fires.
    Node { node: u64, event: NodeEvent<P> },
    /// The protocol is asked for the next client request, and may decline. Attempts are numbered from 1.
    Request { attempt_number: u64 },
    /// A reply reaches its client. The `tag` identifies the message in the timeline.
    Reply { tag: MessageTag, request_id: RequestId, reply: P::Reply },
    /// A fault begins or ends.
    Fault { fault_index: usize, is_active: bool },
    /// A node loses power, unless an earlier event has already carried out this fault, or the fault has ended.
    PowerLoss { node: u64, fault_index: usize },
}

/// State of a run.
pub(super) struct Run<'a, P: Protocol> {
    pub(super) protocol: P,
    pub(super) setting: Setting,
    pub(super) scenario: &'a Scenario,
    /// The seed of requests and of new processes.
    pub(super) seed: Seed,
    /// Future events, by time in nanoseconds.
    pub(super) queue: Queue<Event<P>>,
    pub(super) world: World<P>,
    pub(super) network: Network,
    /// The random streams of disks and faults.
    pub(super) choices: Choices,
    pub(super) trace: Trace,
    /// The report so far. Its violation, duration and trace figures are set only when the run ends.
    pub(super) report: Report,
    /// Number of messages that were sent so far.
    message_count: u64,
}

impl<P: Protocol> Run<'_, P> {
    fn new(protocol: P, scenario: &Scenario, trace: Trace) -> Run<'_, P> {
        let setting = protocol.setting();
        let seed = scenario.root_seed();
        Run {
            network: Network::new(seed.child("network", 0), scenario.nodes, &setting),
            protocol,
            setting,
            scenario,
            seed,
            queue: Queue::default(),
            world: World::new(scenario.nodes),
            choices: Choices::new(seed.child("choices", 0)),
            trace,
            report: Report::default(),
            message_count: 0,
        }
    }

    fn run_to_end(&mut self, reseed: Option<Reseed>) -> Verdict {
        let start_ns = 0;
        let end_ns = self.setting.ends * MILLISECOND;
        for node in 1..=self.scenario.nodes {
            self.queue.push(start_ns, Event::Start { node });
        }
        for (fault_index, fault_window) in self.scenario.faults.iter().enumerate() {
            self.queue.push(fault_window.begins * MILLISECOND, Event::Fault { fault_index, is_active: true });
            self.queue.push(fault_window.ends * MILLISECOND, Event::Fault { fault_index, is_active: false });
        }
        self.queue.push(start_ns, Event::Request { attempt_number: 1 });
        if let Some(Reseed { at, seed }) = reseed {
            let reseed_at_ns = saturating_u64(at.as_nanos());
            self.run_until(reseed_at_ns.min(end_ns))?;
            self.reseed(seed);
        }
        // The bound of `run_until` is exclusive, and events at `end_ns` belong to the run.
        self.run_until(end_ns + 1)?;
        self.world.now_ns = end_ns;
        self.check_final_invariants()
    }

    /// Replaces the seed of all later random draws: those of the network, the disks and the clients, and the seeds of
    /// processes that start later. The plan of faults stays, and so does the state of running processes.
    fn reseed(&mut self, seed: Seed) {
        self.seed = seed;
        self.network.reseed(seed.child("network", 0));
        self.choices = Choices::new(seed.child("choices", 0));
    }

    /// Handles all events that are due strictly before `until_ns`.
    fn run_until(&mut self, until_ns: u64) -> Verdict {
        let mut events_at_this_instant = 0;
        while let Some(next_at_ns) = self.queue.next_at()
            && next_at_ns < until_ns
            && let Some((at_ns, event)) = self.queue.pop()
        {
            if at_ns == self.world.now_ns {
                events_at_this_instant += 1;
            } else {
                events_at_this_instant = 0;
            }
            assert!(
                events_at_this_instant < EVENTS_PER_INSTANT_MAX,
                "time does not advance; `handle_timeout` must move or clear the deadline"
            );
            self.world.now_ns = at_ns;
            self.handle_event(event)?;
        }
        Ok(())
    }

    fn handle_event(&mut self, event: Event<P>) -> Verdict {
        match event {
            Event::Start { node } => self.start_process(node),
            Event::Node { node, event } => self.deliver_to_node(node, event),
            Event::Request { attempt_number } => {
                self.send_request(attempt_number);
                Ok(())
            }
            Event::Reply { tag, request_id, reply } => {
                drawing::draw_reply_arrival(&self.trace, self.world.now_ns, tag, request_id, &reply);
                self.receive_reply(request_id, reply);
                Ok(())
            }
            Event::Fault { fault_index, is_active } => self.set_fault_active(fault_index, is_active),
            Event::PowerLoss { node, fault_index } => {
                if self.world.node_mut(node).pending_power_loss == Some(fault_index) {
                    self.crash(node, fault_index);
                }
                Ok(())
            }
        }
    }

    /// Schedules the next attempt, and sends a client request unless the protocol declines.
    fn send_request(&mut self, attempt_number: u64) {
        let now_ns = self.world.now_ns;
        let mut rng = self.seed.stream("request", attempt_number);
        let interval_ms = &self.setting.request_interval;
        let next_attempt_at_ns = now_ns + rng.between(interval_ms.start, interval_ms.end) * MILLISECOND;
        if next_attempt_at_ns < self.setting.requests_until * MILLISECOND {
            self.queue.push(next_attempt_at_ns, Event::Request { attempt_number: attempt_number + 1 });
        }
        let id = RequestId(self.report.requests + 1);
        let node_count = self.scenario.nodes;
        let Some((to, input)) = self.protocol.request(id, node_count, &mut rng) else { return };
        self.report.requests += 1;
        self.trace.record_text(now_ns, format_args!("request {} to node {to}: {input:?}", id.0));
        self.world.requests.push(Request { input: input.clone(), called: self.world.now(), reply: None });
        self.send_to_node(Host::CLIENTS, to, input);
    }

    /// Records the first reply to a request, and ignores later ones.
    fn receive_reply(&mut self, request_id: RequestId, reply: P::Reply) {
        let now = self.world.now();
        if let Some(request) = self.world.unanswered_request_mut(request_id) {
            self.trace
                .record_text(now.as_nanos(), format_args!("reply to request {}: {reply:?}", request_id.0));
            request.reply = Some((now, reply));
            self.report.replies += 1;
        }
    }

    /// Allocates the tag of a new message from this sender.
    pub(super) fn next_message_tag(&mut self, from: Host) -> MessageTag {
        self.message_count += 1;
        MessageTag { number: self.message_count, from }
    }

    /// Checks the invariants for the end of a run: those of the protocol, linearizability, and liveness.
    fn check_final_invariants(&mut self) -> Verdict {
        self.protocol.check_end(&self.world)?;
        let register_calls = registers::collect_calls(&self.protocol, &self.world);
        match registers::check_linearizability(register_calls) {
            Ok(verdict) => verdict?,
            Err(Undecided { .. }) => self.report.undecided = true,
        }
        let recovered_by_ns = self.setting.recovered_by * MILLISECOND;
        for (request_number, request) in (1..).zip(&self.world.requests) {
            let sent_at = request.called;
            if request.reply.is_none() && sent_at.as_nanos() >= recovered_by_ns {
                let input = &request.input;
                let description =
                    format!("request {request_number}, sent at {sent_at}, was never answered: {input:?}");
                return Err(Violation::new(Violation::LIVENESS, description));
            }
        }
        Ok(())
    }
}
