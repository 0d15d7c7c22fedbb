//! A seeded run: requests and faults, and then a time without faults in which the nodes must converge.

use std::time::Duration;

use rivven_cluster::StateMachine as _;
use rivven_cluster::id::{NodeId, Offset, PartitionId, ReadId, TopicId};
use rivven_cluster::node::{
    BackgroundJob, Caller, Input, Message, NodeInput, NodeJob, OpaqueMessage, Request,
};

use super::checker::ExpectedReply;
use super::forgery::{self, RACK_BYTES_MAX};
use super::marks::Mark;
use super::requests;
use super::settings::{NODE_COUNT, NON_MEMBER};
use super::world::{Packet, World};
use crate::cluster::world::identities::node_id;
use crate::components::driver::{Driver as _, three_node_ids};
use crate::kit::runtime::choice::pick;

/// Number of actions in a run.
const ACTION_COUNT: usize = 200;
/// Number of steps in one [`Action::Steps`].
const STEPS_PER_ACTION: usize = 40;
/// Interval at which the clock advances and the timers of the nodes fire.
const TICK: Duration = Duration::from_millis(50);
/// Number of times in one tick that all packets in flight are delivered.
const DELIVERY_ROUNDS_PER_TICK: usize = 6;
/// Time after the faults to answer all requests, and again to converge. It exceeds the longest backoff of a node.
const HEALING_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum number of messages that are kept for replays. A further message replaces a random one.
const REPLAY_POOL_MAX: usize = 200;
/// Maximum number of damaged ranges that a node remembers.
const DAMAGED_RANGES_MAX: u64 = 16_384;

/// Number of ticks at the start of most runs in which a node is asked to create a topic and records.
const POPULATING_TICKS: usize = 30;
/// Maximum number of messages that one [`Action::Replay`] delivers.
const MESSAGES_PER_REPLAY_MAX: usize = 20;
/// Rate at which a scrub reads.
const SCRUB_BYTES_PER_SECOND: u64 = 1 << 28;

/// A size that the state machine never reaches in a run.
const SUFFICIENT_STATE_BYTES: u64 = 1 << 20;

pub(super) struct Run<'a> {
    world: &'a mut World,
    /// Whether random faults happen. They end when the run heals.
    injects_faults: bool,
    /// The current outage. There is at most one at a time.
    outage: Option<Outage>,
    /// Earlier messages, for replays.
    replay_pool: Vec<ReplayableMessage>,
}

#[derive(Clone)]
struct ReplayableMessage {
    from: NodeId,
    to: NodeId,
    message: Message,
}

/// A subsystem of one node that makes no progress.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Outage {
    node: NodeId,
    subsystem: Subsystem,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Subsystem {
    Network,
    Store,
    Jobs,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Requests,
    /// The world takes single random steps, as it does under the fuzzer.
    Steps,
    /// A few ticks pass.
    Wait,
    /// The current outage ends, and mostly another one begins.
    Outage,
    /// Earlier messages arrive again.
    Replay,
    /// A scrub finds damaged records.
    Damage,
    /// An input arrives that the node has not asked for.
    StrayInput,
    Restart,
    /// The node shuts down gracefully, and is then restarted.
    Leave,
    /// The clock jumps by seconds or minutes, as if all processes had been paused.
    Pause,
    /// The leader receives more than a fixed limit allows.
    Flood,
}

impl Run<'_> {
    pub(super) fn new(world: &mut World) -> Run<'_> {
        Run { world, injects_faults: true, outage: None, replay_pool: Vec::new() }
    }

    pub(super) fn execute(&mut self) {
        if self.world.rng.chance(3, 4) {
            for node in three_node_ids().into_iter().cycle().take(POPULATING_TICKS) {
                requests::create_initial_data(self.world, node);
                self.tick();
            }
        }
        for _ in 0..ACTION_COUNT {
            // The width of each range is the weight of its action.
            let action = match self.world.rng.below(200) {
                0..100 => Action::Requests,
                100..110 => Action::Steps,
                110..150 => Action::Wait,
                150..160 => Action::Outage,
                160..175 => Action::Replay,
                175..188 => Action::Damage,
                188..192 => Action::StrayInput,
                192..195 => Action::Restart,
                195 => Action::Leave,
                196..199 => Action::Pause,
                _ => Action::Flood,
            };
            let random_node = self.world.random_node();
            let node = match self.leader() {
                Some(leader) if self.world.rng.chance(1, 3) => leader,
                _ => random_node,
            };
            if self.world.checker.verbose {
                println!("{} {action:?} at node {node}, outage {:?}", self.world.processes.now, self.outage);
            }
            self.perform(action, node);
            self.world.drain_outputs(node);
            self.deliver_round();
            self.check_damage_limit_and_registrations(node);
        }
        if !self.world.checker.corrupts_messages {
            self.heal();
        }
    }

    fn perform(&mut self, action: Action, node: NodeId) {
        let world = &mut *self.world;
        match action {
            Action::Requests => requests::send_random_requests(world, node),
            Action::Steps => {
                for _ in 0..STEPS_PER_ACTION {
                    world.step();
                }
            }
            Action::Wait => {
                for _ in 0..world.rng.between(1, 8) {
                    self.tick();
                }
            }
            Action::Outage => {
                let subsystem = *pick(
                    &mut world.rng,
                    &[Subsystem::Network, Subsystem::Network, Subsystem::Store, Subsystem::Jobs],
                );
                self.outage = if world.rng.chance(2, 3) { Some(Outage { node, subsystem }) } else { None };
            }
            Action::Replay => self.replay(node),
            Action::Damage => self.inject_damage(node),
            Action::StrayInput => self.send_stray_input(node),
            Action::Restart => {
                world.disk_mut(node).is_full = world.rng.chance(1, 4);
                world.restart(node);
            }
            Action::Leave => world.handle_and_drain(node, NodeInput::leave()),
            Action::Pause => {
                let seconds = *pick(&mut world.rng, &[3, 6, 11, 130]);
                world.advance_clock(Duration::from_secs(seconds));
            }
            Action::Flood => self.flood(),
        }
    }

    fn leader(&self) -> Option<NodeId> {
        self.world.processes.leaders().first().copied()
    }

    fn tick(&mut self) {
        self.world.advance_clock(TICK);
        for _ in 0..DELIVERY_ROUNDS_PER_TICK {
            self.deliver_round();
        }
    }

    /// Delivers the messages that are in flight, and completes the tasks and jobs that wait.
    fn deliver_round(&mut self) {
        for Packet { from, to, bytes } in std::mem::take(&mut self.world.packets_in_flight) {
            if !self.has_outage(from, Subsystem::Network) && !self.has_outage(to, Subsystem::Network) {
                let message = OpaqueMessage::decode(&bytes).expect("a node has encoded it");
                self.deliver(from, to, message.into());
            }
        }
        for node in three_node_ids() {
            self.world.drain_outputs(node);
            if !self.has_outage(node, Subsystem::Store) {
                for _ in 0..self.world.backlog_mut(node).tasks.len() {
                    let should_fail = self.draw_fault_one_in(500);
                    self.world.complete_next_task_or_job(node, should_fail);
                }
            }
            while !self.has_outage(node, Subsystem::Jobs)
                && let Some(job) = self.world.backlog_mut(node).jobs.pop_back()
            {
                self.run_job(node, job);
            }
        }
    }

    fn has_outage(&self, node: NodeId, subsystem: Subsystem) -> bool {
        self.outage == Some(Outage { node, subsystem })
    }

    /// Decides whether a fault happens now, with a chance of 1 in `denominator`.
    fn draw_fault_one_in(&mut self, denominator: u64) -> bool {
        self.injects_faults && self.world.rng.chance(1, denominator)
    }

    /// Delivers a message. With a fault, forged variants arrive before it, and it is kept for replays.
    fn deliver(&mut self, from: NodeId, to: NodeId, message: Message) {
        let is_frequent = matches!(message, Message::Raft(_)) || message.is_probe();
        if self.draw_fault_one_in(if is_frequent { 20 } else { 3 }) {
            for forged_message in forgery::variants(&mut self.world.rng, from, message.clone()) {
                self.world.processes.handle_input(to, NodeInput::message(from, forged_message.into()));
            }
            if self.replay_pool.len() == REPLAY_POOL_MAX {
                self.replay_pool.swap_remove(self.world.draw_below(REPLAY_POOL_MAX));
            }
            self.replay_pool.push(ReplayableMessage { from, to, message: message.clone() });
        }
        self.world.processes.handle_input(to, NodeInput::message(from, message.into()));
    }

    /// Runs a job. With a fault, reports once or twice that the job could not be run.
    fn run_job(&mut self, node: NodeId, job: NodeJob) {
        let should_fail = !job.uses_state_machine() && self.draw_fault_one_in(5);
        // Only background jobs can be reported as failed.
        let failure_report = if should_fail { job.observe().map(BackgroundJob::failed) } else { None };
        let Some(failure_report) = failure_report else {
            self.world.handle_and_drain(node, job.run());
            return;
        };
        // A job must be dropped before its failure is reported.
        drop(job);
        let report_count = *pick(&mut self.world.rng, &[1, 2]);
        for _ in 0..report_count {
            self.world.processes.handle_input(node, failure_report.clone().into());
        }
        self.world.drain_outputs(node);
    }

    /// Delivers earlier messages again: as they were, from a non-member, or to `wrong_recipient`.
    fn replay(&mut self, wrong_recipient: NodeId) {
        for _ in 0..self.replay_pool.len().min(MESSAGES_PER_REPLAY_MAX) {
            let ReplayableMessage { mut from, mut to, message } =
                pick(&mut self.world.rng, &self.replay_pool).clone();
            let misdirection_roll = self.world.draw_below(4);
            // The receiver of a bootstrap message or a forwarded proposal could not detect a wrong sender or recipient.
            let must_keep_endpoints =
                matches!(message, Message::Formation(_) | Message::Forward { .. } | Message::Forwards { .. });
            if !must_keep_endpoints {
                // A quarter get the wrong sender, and up to a quarter the wrong recipient.
                match misdirection_roll {
                    0 => from = node_id(NON_MEMBER),
                    1 if from != wrong_recipient => to = wrong_recipient,
                    _ => {}
                }
            }
            self.world.tolerates_alarms = true;
            self.world.handle_and_drain(to, NodeInput::message(from, message.into()));
            self.world.tolerates_alarms = false;
        }
    }

    /// Lets the scrub of a node find damage.
    fn inject_damage(&mut self, node: NodeId) {
        let world = &mut *self.world;
        let first_partition = world.processes.node(node).metadata().all_partitions().next().map(|(id, _)| id);
        if let Some(partition) = first_partition {
            let start = Offset::new(world.rng.below(3));
            let end = start.plus(world.rng.between(1, 9));
            world.disk_mut(node).scrub_findings.damaged.push((partition, start..end));
            if world.rng.chance(1, 4) {
                world.disk_mut(node).unreadable_partitions.push(partition);
            }
        }
        world.disk_mut(node).scrub_findings.wants_snapshot = world.rng.chance(1, 4);
        world.disk_mut(node).scrub_findings.is_snapshot_damaged = world.rng.chance(1, 4);
        // An operator sets a high scrub rate, so that the node soon gets the findings.
        world.submit(
            node,
            Caller::Operator.into(),
            Request::scrub_rate(SCRUB_BYTES_PER_SECOND),
            ExpectedReply::Anything,
        );
    }

    /// Passes an input about a disk read or a partition that the node does not know, or a request with a reserved ID.
    fn send_stray_input(&mut self, node: NodeId) {
        let read_id = ReadId::new(self.world.rng.draw());
        // The four kinds of input are equally likely.
        let input = match self.world.draw_below(4) {
            0 => Input::Read { id: read_id, batches: Vec::new() },
            1 => Input::ReadFailed { id: read_id, reason: "a simulated fault".to_owned() },
            2 => Input::Message { from: next_node(node), message: forgery::stray_fetch(&mut self.world.rng) },
            _ => {
                requests::send_with_reserved_id(self.world, node);
                return;
            }
        };
        self.world.handle_and_drain(node, input.into());
    }

    /// Exceeds one of the leader's limits that cannot be configured. That is slow, so most calls do nothing.
    fn flood(&mut self) {
        let Some(leader) = self.leader() else { return };
        let world = &mut *self.world;
        // Each of the four floods has a chance of 1 in 10.
        match world.draw_below(10) {
            0 => requests::flood_with_clients(world, leader),
            1 => requests::flood_with_large_answers(world, leader),
            // More forwarded commands than the leader remembers.
            2 => {
                let term = world.processes.node(leader).standing().expect("it leads").term;
                let from = next_node(leader);
                let message = forgery::flood_of_forwards(&mut world.rng, from, term);
                world.handle_and_drain(leader, NodeInput::message(from, message.into()));
                // Lose the thousands of replies.
                world.packets_in_flight.clear();
            }
            // One more damaged range than the leader remembers.
            3 => {
                let partition = PartitionId { topic: TopicId::new(1), number: 0 };
                // The ranges have gaps between them, so that the node cannot merge them.
                let starts = (0..=DAMAGED_RANGES_MAX).map(|number| Offset::new(2 * number));
                let damaged_ranges = starts.map(|start| (partition, start..start.next()));
                world.disk_mut(leader).scrub_findings.damaged.extend(damaged_ranges);
                self.inject_damage(leader);
            }
            _ => {}
        }
        self.world.drain_outputs(leader);
    }

    fn check_damage_limit_and_registrations(&self, node: NodeId) {
        let node_machine = self.world.processes.node(node);
        assert!(
            node_machine.health().integrity.damaged_batches <= DAMAGED_RANGES_MAX,
            "node {node} remembers too much damage"
        );
        for (registered_node, record) in node_machine.metadata().nodes() {
            let is_member = registered_node != node_id(NON_MEMBER);
            let has_valid_rack = record.rack.as_ref().is_none_or(|rack| rack.len() <= RACK_BYTES_MAX);
            assert!(
                (is_member && has_valid_rack) || self.world.checker.corrupts_messages,
                "an invalid heartbeat has registered node {registered_node}"
            );
        }
    }

    /// Ends the faults, and checks that all requests are answered and that the nodes reach the same state.
    fn heal(&mut self) {
        self.injects_faults = false;
        self.outage = None;
        for node in three_node_ids() {
            self.world.disk_mut(node).is_full = false;
        }
        let are_all_answered = self.run_until(|run| run.world.checker.expected_replies.is_empty());
        assert!(are_all_answered, "requests have no reply: {:?}", self.world.checker.expected_replies);
        // A node cannot install a snapshot above `snapshot_state_bytes_max`, so the operator raises that limit.
        if self.world.settings.limits.snapshot_state_bytes_max < SUFFICIENT_STATE_BYTES {
            self.world.settings.limits.snapshot_state_bytes_max = SUFFICIENT_STATE_BYTES;
            for node in three_node_ids() {
                self.world.restart(node);
            }
        }
        assert!(self.run_until(Run::has_caught_up), "the nodes do not catch up with a leader");
        let first_node = self.world.processes.node(node_id(1));
        for (node, process) in &self.world.processes.running {
            let (_version, policy) = process.node_machine.policy();
            let (_version, first_policy) = first_node.policy();
            let has_same_state = process.node_machine.state_machine().snapshot()
                == first_node.state_machine().snapshot()
                && process.node_machine.metadata() == first_node.metadata()
                && policy == first_policy;
            assert!(has_same_state, "the states of the nodes 1 and {node} differ");
        }
        self.world.checker.check_outcomes();
        self.world.checker.marks.add(Mark::Converged, 1);
    }

    /// Lets time pass until `is_reached` holds. Returns whether it does so within [`HEALING_TIMEOUT`].
    fn run_until(&mut self, is_reached: fn(&Self) -> bool) -> bool {
        let deadline = self.world.processes.now + HEALING_TIMEOUT;
        while !is_reached(self) && self.world.processes.now < deadline {
            self.tick();
        }
        is_reached(self)
    }

    /// Returns whether every node has applied the leader's whole log, and has no jobs left.
    fn has_caught_up(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let leader_last_index = self.world.processes.node(leader).indexes().map(|indexes| indexes.last);
        three_node_ids().into_iter().all(|node| {
            self.world.backlogs[&node].jobs.is_empty()
                && self.world.processes.node(node).indexes().map(|indexes| indexes.applied)
                    == leader_last_index
        })
    }
}

/// Returns the node with the next ID. The first node follows the last.
fn next_node(node: NodeId) -> NodeId {
    node_id(node.value() % NODE_COUNT + 1)
}
