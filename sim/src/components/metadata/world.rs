//! Runs the controller against five processes that fail, and an operator who sends arbitrary commands.

use core::num::NonZeroU16;
use core::time::Duration;

use rivven_cluster::id::{BootId, LogIndex, NodeEpoch, NodeId, PartitionId, Token};
use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::partition::controller::{self, Controller, Heartbeat, NodeObservation, Settings};
use rivven_cluster::partition::metadata::command::Registration;
use rivven_cluster::partition::metadata::{
    Alteration, Command, Delta, Election, FEATURE_LEVEL, FenceReason, Partition, TopicSpec,
};
use rivven_cluster::partition::planner::steps::Limits;
use rivven_cluster::partition::planning;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::commands::{self, NODE_COUNT, random_below, random_node, random_nodes};
use super::log::Log;
use super::marks::Mark;
use super::validity::{is_active, is_valid};
use super::{limits, snapshot};
use crate::components::MarkCounts;
use crate::kit::runtime::choice::pick;

/// Number of operator commands that build the initial metadata.
const SETUP_COMMAND_COUNT: u32 = 20;
/// Number of heartbeat intervals with faults.
const FAULTY_TICKS: u32 = 120;
/// Number of heartbeat intervals within which the cluster must converge afterwards.
const HEALING_TICKS: u32 = 400;

pub(super) struct World {
    rng: Stream,
    verbose: bool,
    /// How often each rare situation has occurred.
    pub(super) marks: MarkCounts,
    now: Instant,
    /// Stands in for the Raft log, and holds the metadata that results from its commands.
    log: Log,
    settings: Settings,
    controller: Controller,
    /// The running processes, each as the registration that its heartbeats carry.
    processes: SortedMap<NodeId, Registration>,
    /// Time of the last heartbeat that the controller received in each node epoch, which is unique among all nodes.
    last_heartbeats: SortedMap<NodeEpoch, Instant>,
    /// Commands that were proposed, and may still be applied.
    commands_in_flight: Vec<Command>,
}

impl World {
    pub(super) fn new(mut rng: Stream, verbose: bool) -> World {
        let settings = Settings {
            silence_max: Duration::from_secs(rng.between(3, 6)),
            unfence_hold_max: Duration::from_secs(rng.below(4)),
            replace_after: Duration::from_secs(rng.between(1, 15)),
            plan_patience: Duration::from_secs(rng.between(2, 10)),
            limits: Limits { per_node: *pick(&mut rng, &[1, 2]), total: *pick(&mut rng, &[1, 2, 4, 8]) },
            ..Settings::default()
        };
        let now = Instant::from_nanos(0);
        World {
            rng,
            verbose,
            marks: MarkCounts::default(),
            now,
            log: Log::default(),
            settings,
            controller: Controller::start(settings, now),
            processes: SortedMap::new(),
            last_heartbeats: SortedMap::new(),
            commands_in_flight: Vec::new(),
        }
    }

    pub(super) fn run(&mut self) {
        // Knobs lower the library's batch sizes, here to a power of two up to 32, so that a small cluster exceeds them.
        let knobs = [Knob::PlanPart, Knob::PartitionsPerStep]
            .map(|knob| (knob, NonZeroU16::new(1 << self.rng.below(6)).expect("not zero")));
        let _knobs_guard = Knobs::from_iter(knobs).enter();
        for _ in 0..SETUP_COMMAND_COUNT {
            self.send_operator_command();
        }
        // Start from a converged cluster, without retiring a node.
        self.heal(None);
        let commands_per_tick_max = *pick(&mut self.rng, &[1, 2, 4, 8]);
        for _ in 0..FAULTY_TICKS {
            self.tick();
            self.take_random_action();
            for _ in 0..self.rng.between(0, commands_per_tick_max + 1) {
                self.send_operator_command();
            }
            self.deliver_unreliably();
        }
        let retired_node = random_node(&mut self.rng);
        let has_replicas = self.log.metadata.partitions_of(retired_node).next().is_some();
        self.marks.add_if(Mark::Evacuated, has_replicas);
        self.heal(Some(retired_node));
        snapshot::check_round_trip(&self.log.metadata);
        if self.rng.chance(1, 32) {
            limits::check_partition_count_limits(&mut self.rng, &self.log);
        }
        limits::check_settings(&mut self.rng);
        self.check_unfit_leader_resigns();
    }

    /// Drains some nodes, and reports one node to the controller as unfit (too degraded to lead). That node must stop
    /// leading each partition that has another in-sync replica.
    fn check_unfit_leader_resigns(&mut self) {
        let unfit_node = random_node(&mut self.rng);
        for node in random_nodes(&mut self.rng) {
            self.apply(&Command::SetDraining {
                node,
                seen: self.node_record_version(node),
                is_draining: true,
            });
        }
        for _ in 0..HEALING_TICKS {
            self.controller.set_unfit(self.now, unfit_node);
            self.tick();
            self.deliver_all();
            let awaits_new_leader = |partition: &Partition| {
                partition.leader == Some(unfit_node) && partition.in_sync != [unfit_node]
            };
            if !self.log.metadata.all_partitions().any(|(_, partition)| awaits_new_leader(partition)) {
                return;
            }
        }
        panic!("node {unfit_node} is unfit, and still leads a partition with another in-sync replica");
    }

    /// Returns the version of a node's record, which commands about the node must name in `seen`. It is the log index of the
    /// record's last change, or 0 for an unregistered node.
    fn node_record_version(&self, node: NodeId) -> LogIndex {
        self.log.metadata.node(node).map(|node_record| node_record.changed).unwrap_or_default()
    }

    /// Applies a random fault or operation, or runs a random check of the metadata.
    fn take_random_action(&mut self) {
        let node = random_node(&mut self.rng);
        match self.rng.below(48) {
            // The process crashes.
            0 | 1 => _ = self.processes.remove(&node),
            2..=7 => self.restart_process(node),
            8 => self.restart_controller(),
            9..=17 => self.send_stale_heartbeat(node),
            18..=20 => self.shrink_to_leaders(),
            21..=23 => self.log.check_last_replica_losses(node, &random_nodes(&mut self.rng)),
            24..=35 => {
                let is_accepted = snapshot::check_damaged_decoding(&mut self.rng, &self.log.metadata);
                self.marks.add(if is_accepted { Mark::SnapshotAccepted } else { Mark::SnapshotRejected }, 1);
            }
            36..=41 => self.create_topic(),
            // Nothing happens in this tick.
            _ => {}
        }
    }

    fn restart_controller(&mut self) {
        self.controller = Controller::start(self.settings, self.now);
        self.last_heartbeats.clear();
    }

    /// Sends a late heartbeat of an earlier process, or a heartbeat of an outdated process on another disk.
    fn send_stale_heartbeat(&mut self, node: NodeId) {
        let Some(mut registration) = self.processes.get(&node).cloned() else { return };
        // A boot ID identifies a process, a token its disk, and `features` is the highest feature level that it supports.
        registration.boot = BootId::new(registration.boot.value().saturating_sub(1));
        if self.rng.chance(1, 2) {
            registration.token = Token::new(registration.token.value() + 1);
            registration.features = random_below(&mut self.rng, 3);
        }
        self.send_heartbeat(registration);
    }

    /// Starts a new process on the node's registered disk, or on its first disk if the node is not registered.
    fn restart_process(&mut self, node: NodeId) {
        let node_record = self.log.metadata.node(node);
        let first_disk_token = Token::new(1);
        let token = node_record.map_or(first_disk_token, |node_record| node_record.token);
        let previous_boot = node_record.map(|node_record| node_record.boot).unwrap_or_default();
        // A skipped boot ID stands for a process that ended before it was registered.
        let boot = BootId::new(previous_boot.value() + self.rng.between(1, 3));
        let registration = Registration {
            is_durable: self.rng.chance(3, 4),
            features: FEATURE_LEVEL,
            rack: node_record.and_then(|node_record| node_record.rack.clone()),
            ..Registration::new(node, token, boot, "node:1".parse().expect("a valid name"))
        };
        self.processes.insert(node, registration);
    }

    fn create_topic(&mut self) {
        let rng = &mut self.rng;
        let name = format!("topic{}", rng.below(3));
        let replication_factor = 1 + random_below::<u16>(rng, 4);
        let min_in_sync = 1 + random_below::<u16>(rng, replication_factor.into());
        let partition_count = random_below(rng, 6);
        let first_partition = 0;
        let Ok(assignments) = planning::assign(
            &self.log.metadata,
            &name,
            (first_partition, partition_count),
            replication_factor,
        ) else {
            return;
        };
        let recovery = commands::random_recovery(rng);
        let spec = TopicSpec {
            name,
            replicas: replication_factor,
            min_in_sync,
            recovery,
            retention: Retention::default(),
        };
        self.commands_in_flight.push(Command::CreateTopic { spec, assignments });
    }

    /// Proposes to reassign each partition to its leader alone, so that the controller must add replicas again.
    ///
    /// The metadata rejects the command if there is no leader, or if the topic requires more than one in-sync replica.
    fn shrink_to_leaders(&mut self) {
        for (partition_id, partition) in self.log.metadata.all_partitions() {
            let target = match partition.leader {
                Some(leader) => vec![leader],
                None => Vec::new(),
            };
            self.commands_in_flight.push(Command::StartReassignment {
                partition: partition_id,
                epoch: partition.epoch,
                target,
            });
        }
    }

    fn send_operator_command(&mut self) {
        let mut command = commands::random_command(&mut self.rng, &self.log.metadata, self.log.last_index);
        if self.rng.chance(1, 3) {
            commands::mutate_fields(&mut self.rng, &self.log.metadata, &mut command);
        }
        if self.rng.chance(1, 4) {
            self.commands_in_flight.push(command);
        } else {
            self.apply(&command);
        }
    }

    /// Advances the time by one heartbeat interval, in which the controller and the partition leaders propose commands.
    fn tick(&mut self) {
        self.now = self.now + self.settings.beat_interval;
        for registration in self.processes.clone().into_values() {
            self.send_heartbeat(registration);
        }
        let metadata = &self.log.metadata;
        // Every node is a Raft member, and only its heartbeats reveal its health.
        let observe_node = |_| NodeObservation { is_member: true, token: None, hint: None };
        // A review is the controller's periodic pass over the nodes and partitions.
        for command in self.controller.review(self.now, metadata, &observe_node).commands {
            assert!(self.is_justified(&command), "the controller proposed {command:?}");
            self.commands_in_flight.push(command);
        }
        if let Some(plan) = metadata.plan() {
            // The plan is finished exactly if each of its changes is done or skipped as stale.
            let is_refused = |_partition| false;
            let schedule = controller::schedule(plan, metadata, self.settings.limits, is_refused);
            let settled_count = schedule.done + schedule.stale.len();
            assert_eq!(schedule.is_finished(), settled_count == plan.changes.len());
        }
        for (id, partition) in metadata.all_partitions() {
            if self.rng.chance(1, 3)
                && let Some(command) = self.isr_or_election_command(id, partition)
            {
                self.commands_in_flight.push(command);
            }
        }
    }

    /// Passes a heartbeat to the controller. Only a heartbeat of the registered process counts as a sign of life.
    fn send_heartbeat(&mut self, registration: Registration) {
        if let Some(node_record) = self.log.metadata.node(registration.node)
            && node_record.token == registration.token
            && node_record.boot == registration.boot
        {
            self.last_heartbeats.insert(node_record.epoch, self.now);
        }
        let heartbeat = Heartbeat { registration, applied: self.log.last_index, is_leaving: false };
        self.controller.hear(self.now, heartbeat, &self.log.metadata);
    }

    /// Returns whether the controller may propose a command.
    ///
    /// A node may be fenced for silence only after the timeout. A registered process may be replaced only by a later one
    /// on the same disk, or by one on another disk after it has fallen silent. Other commands must be valid.
    fn is_justified(&self, command: &Command) -> bool {
        let is_silent = |epoch, timeout: Duration| {
            self.last_heartbeats.get(epoch).is_none_or(|received_at| *received_at + timeout <= self.now)
        };
        if let Command::FenceNode { epoch, reason: FenceReason::Silent, .. } = command {
            return is_silent(epoch, self.settings.silence_max);
        }
        if let Command::RegisterNode(registration) = command
            && let Some(node_record) = self.log.metadata.node(registration.node)
        {
            let may_replace = if registration.token == node_record.token {
                registration.boot > node_record.boot
            } else {
                is_silent(&node_record.epoch, self.settings.fence_delay)
            };
            return may_replace && is_valid(&self.log.metadata, command);
        }
        // The plan of an operator may have invalid targets.
        let is_planned_reassignment =
            self.log.metadata.plan().is_some() && matches!(command, Command::StartReassignment { .. });
        is_planned_reassignment || is_valid(&self.log.metadata, command)
    }

    /// Returns the leader's proposal to add all active replicas to the ISR, or an unclean election if there is no leader.
    fn isr_or_election_command(&self, partition_id: PartitionId, partition: &Partition) -> Option<Command> {
        let metadata = &self.log.metadata;
        let node_epoch_of = |node| metadata.node(node).expect("replicas are on registered nodes").epoch;
        let mut active_replicas =
            partition.replicas.iter().copied().filter(|node| is_active(metadata, *node));
        let Partition { leader_epoch, epoch: partition_epoch, .. } = *partition;
        let Some(leader) = partition.leader else {
            let candidate = active_replicas.next()?;
            return Some(Command::ElectLeader {
                partition: partition_id,
                epoch: partition_epoch,
                election: Election::Unclean(candidate),
            });
        };
        let in_sync: Vec<_> = active_replicas.map(|node| (node, node_epoch_of(node))).collect();
        let changes_partition = in_sync.len() > partition.in_sync.len() || partition.is_recovering;
        changes_partition.then_some(Command::AlterPartition(Alteration {
            partition: partition_id,
            leader,
            node_epoch: node_epoch_of(leader),
            leader_epoch,
            epoch: partition_epoch,
            in_sync,
            is_recovered: true,
            // The partition epoch need not grow if nothing changes.
            voids_earlier: false,
        }))
    }

    /// Applies, delays, duplicates or loses each command in flight.
    fn deliver_unreliably(&mut self) {
        for command in core::mem::take(&mut self.commands_in_flight) {
            let is_applied = self.rng.chance(2, 3);
            if is_applied {
                self.apply(&command);
            }
            let stays_in_flight = self.rng.chance(1, 3);
            if stays_in_flight {
                self.commands_in_flight.push(command);
            }
        }
    }

    fn deliver_all(&mut self) {
        for command in core::mem::take(&mut self.commands_in_flight) {
            self.apply(&command);
        }
    }

    fn apply(&mut self, command: &Command) {
        let (result, deltas) = self.log.apply(command);
        if self.verbose {
            println!("{:?} {command:?}: {result:?}", self.now);
        }
        // The controller learns the result of every applied command.
        self.controller.note(self.now, command, &result, &deltas, &self.log.metadata);
        self.marks.add(if result.is_ok() { Mark::Accepted } else { Mark::Rejected }, 1);
        let may_have_lost_records = deltas.iter().any(|delta| matches!(delta, Delta::MayHaveLost(_)));
        self.marks.add_if(Mark::Unclean, may_have_lost_records);
    }

    /// Restarts all nodes and ends their drains, and then requires the cluster to converge.
    ///
    /// `retired_node` is drained or stopped instead, so its replicas must move to other nodes.
    fn heal(&mut self, retired_node: Option<NodeId>) {
        self.deliver_all();
        for node in (1..=NODE_COUNT).filter_map(NodeId::new) {
            self.restart_process(node);
            let is_registered = self.log.metadata.node(node).is_some();
            let is_retired = Some(node) == retired_node;
            let is_draining = is_retired && is_registered && self.rng.chance(1, 2);
            self.apply(&Command::SetDraining { node, seen: self.node_record_version(node), is_draining });
            if is_retired && !is_draining {
                self.processes.remove(&node);
            }
        }
        for _ in 0..HEALING_TICKS {
            self.tick();
            self.deliver_all();
            if self.describe_unconverged(retired_node).is_none() {
                break;
            }
        }
        assert_eq!(
            self.describe_unconverged(retired_node),
            None,
            "the cluster did not converge without {retired_node:?}"
        );
    }

    /// Describes a node, partition or plan that has not converged.
    fn describe_unconverged(&self, retired_node: Option<NodeId>) -> Option<String> {
        let metadata = &self.log.metadata;
        for (node, registration) in &self.processes {
            let is_other_process_registered =
                metadata.node(*node).is_some_and(|record| record.boot != registration.boot);
            if !is_active(metadata, *node) || is_other_process_registered {
                return Some(format!("node {node}: {:?}", metadata.node(*node)));
            }
        }
        for (id, partition) in metadata.all_partitions() {
            let spec = &metadata.topic(id.topic).expect("the partition exists").spec;
            let is_fully_replicated =
                partition.reassignment.is_none() && partition.in_sync.len() >= usize::from(spec.replicas);
            let is_evacuated = retired_node.is_none_or(|node| !partition.replicas.contains(&node));
            let has_preferred_leader = partition.leader == Some(partition.replicas[0]);
            let is_restored = is_fully_replicated && has_preferred_leader && is_evacuated;
            let has_running_replica = partition.replicas.iter().any(|node| self.processes.contains_key(node));
            if !is_restored && has_running_replica {
                return Some(format!("partition {id}: {partition:?} of {spec:?}"));
            }
        }
        metadata.plan().map(|plan| format!("plan {}", plan.id))
    }
}
