//! The node around the replicas: its disk, its process and the metadata.
//!
//! The *checkpoints* of a write say how far it makes each log durable. The replicas get them back when the write completes.

use std::collections::BTreeSet;

use rivven_cluster::id::{BootId, ClusterId, NodeEpoch, NodeId, Token};
use rivven_cluster::partition::log::What;
use rivven_cluster::partition::metadata::command::Registration;
use rivven_cluster::partition::metadata::{
    Command, Election, FenceReason, NodeRecord, Outcome, Recovery, Refusal, TopicSpec,
};
use rivven_cluster::partition::replicas::Replicas;
use rivven_cluster::partition::replicas::io::Output;
use rivven_cluster::partition::retention::Retention;

use super::log::RETENTION_SECONDS;
use super::{NODE_UNDER_TEST, PEER, PendingRead, PendingWrite, World};
use crate::kit::runtime::choice::below;

/// Feature levels of a registering process: one without pipelined fetches, and one with them.
const FEATURE_LEVELS: [u16; 2] = [1, 6];

impl World {
    /// Carries out and checks all outputs, and returns them.
    pub(super) fn drain_outputs(&mut self) -> Vec<Output> {
        let outputs: Vec<Output> = core::iter::from_fn(|| self.replicas.poll()).collect();
        for output in &outputs {
            self.print_event(output);
            match output {
                Output::Change(change) => {
                    // A leader trims its log only for retention, whereas a follower copies its leader's log start.
                    if let What::Trim(new_start) = change.what
                        && self.is_leader()
                    {
                        let retention = self.replica().view().retention;
                        assert!(retention.seconds.is_some(), "records expire despite unlimited retention");
                        self.log.assert_expired(new_start, self.now, self.wall_clock_max);
                    }
                    self.log.apply(self.now, &change.what);
                    self.unwritten_changes.push(change.clone());
                }
                Output::Send { to, message } => self.check_message(*to, message),
                Output::Propose(alterations) => self.isr_proposals.extend_from_slice(alterations),
                Output::Reply { request, answer } => self.check_reply(*request, answer),
                Output::Read { id, read } => {
                    // The disk executes a read either when it is submitted or when it completes.
                    let is_executed_now = self.rng.chance(1, 2);
                    let result = if is_executed_now { Some(self.disk.read(read)) } else { None };
                    self.pending_reads.push(PendingRead { id: *id, read: *read, result });
                }
            }
        }
        outputs
    }

    /// Lets the replicas *settle*: do their deferred work. They must have none if they claim to be settled.
    pub(super) fn run_deferred_work(&mut self) {
        let claimed_to_be_settled = self.replicas.is_settled();
        let mut output_count = self.drain_outputs().len();
        self.replicas.settle(self.now);
        output_count += self.drain_outputs().len();
        assert!(!claimed_to_be_settled || output_count == 0, "settled replicas had {output_count} outputs");
        assert!(self.replicas.is_settled(), "work is left after settling");
    }

    /// Completes the write in progress, if any, and begins one with all unwritten changes.
    pub(super) fn complete_write_and_begin_next(&mut self) {
        if let Some(PendingWrite { changes, checkpoints, log }) = self.pending_write.take() {
            self.print_event(&checkpoints);
            for change in &changes {
                self.disk.apply(change);
            }
            self.durable_log = log;
            self.replicas.written(checkpoints);
        }
        let (high_watermark_changes, checkpoints) = self.replicas.close_batch();
        self.unwritten_changes.extend(high_watermark_changes);
        self.pending_write = Some(PendingWrite {
            changes: core::mem::take(&mut self.unwritten_changes),
            checkpoints,
            log: self.log.clone(),
        });
    }

    pub(super) fn complete_random_read(&mut self) {
        if self.pending_reads.is_empty() {
            return;
        }
        let position = below(&mut self.rng, self.pending_reads.len());
        let PendingRead { id, read, result } = self.pending_reads.swap_remove(position);
        self.print_event(&id);
        // A read without a result was not executed when it was submitted.
        self.replicas.handle_read(id, result.unwrap_or_else(|| self.disk.read(&read)));
    }

    /// Completes all pending writes, reads and proposals.
    pub(super) fn complete_pending_work(&mut self) {
        // Each round completes one read. The extra rounds are for the writes and proposals that follow.
        const EXTRA_ROUNDS: usize = 3;
        let round_count = self.pending_reads.len() + EXTRA_ROUNDS;
        for _ in 0..round_count {
            self.run_deferred_work();
            self.complete_write_and_begin_next();
            self.complete_random_read();
            self.apply_isr_proposals();
        }
        self.run_deferred_work();
    }

    /// Replaces the process. The old process sees the registration of its successor before it ends.
    pub(super) fn restart(&mut self) {
        let node_epoch = self.register_node(NODE_UNDER_TEST);
        self.pass_metadata_to_replicas();
        assert_eq!(self.replica().leader(), None, "a superseded process takes part");
        // The old process stops its replicas, which fails all pending requests.
        self.replicas.abandon();
        self.drain_outputs();
        self.assert_all_requests_answered();
        self.unwritten_changes.clear();
        self.pending_reads.clear();
        self.pending_write = None;
        self.log = self.durable_log.clone();
        self.replicas = Replicas::start(NODE_UNDER_TEST, self.settings, self.disk.stored());
        self.enter_node_epoch(node_epoch);
    }

    /// Gives the running process a new node epoch, without a restart.
    pub(super) fn register_running_process(&mut self) {
        let node_epoch = self.register_node(NODE_UNDER_TEST);
        self.enter_node_epoch(node_epoch);
    }

    /// Passes the node epoch of a new registration to the replicas, with the current metadata.
    fn enter_node_epoch(&mut self, node_epoch: NodeEpoch) {
        let cluster_id = if self.has_cluster_id { Some(ClusterId::new(1)) } else { None };
        self.replicas.note_cluster(cluster_id);
        let hosted_partitions = self.replicas.begin(node_epoch, &self.metadata);
        self.replicas.observe(self.now, &self.metadata, &hosted_partitions);
    }

    /// Registers and unfences a node, and returns its new node epoch.
    pub(super) fn register_node(&mut self, node: NodeId) -> NodeEpoch {
        let previous_epoch = self.metadata.node(node).map(|node_metadata| node_metadata.epoch);
        if previous_epoch.is_some() {
            self.fence(node);
        }
        let address = format!("node{node}:1").parse().expect("the address is valid");
        // The node keeps its disk, and the metadata index serves as a boot ID that always increases.
        let disk_token = Token::new(1);
        let boot_id = BootId::new(self.metadata_index.value());
        // `known` is the node epoch that the registration replaces, and `features` is the supported feature level.
        let registration = Registration {
            known: previous_epoch,
            features: self.pick(&FEATURE_LEVELS),
            ..Registration::new(node, disk_token, boot_id, address)
        };
        self.apply_metadata(&Command::RegisterNode(registration)).expect("the node is fenced");
        self.unfence(node);
        self.node_epoch(node)
    }

    pub(super) fn node_epoch(&self, node: NodeId) -> NodeEpoch {
        self.metadata.node(node).expect("the node is registered").epoch
    }

    fn fence(&mut self, node: NodeId) {
        let NodeRecord { epoch, changed: last_change_index, .. } =
            *self.metadata.node(node).expect("the node is registered");
        let command = Command::FenceNode { node, epoch, seen: last_change_index, reason: FenceReason::Dead };
        self.apply_metadata(&command).expect("the command names the current session");
    }

    fn unfence(&mut self, node: NodeId) {
        let NodeRecord { epoch, changed: last_change_index, .. } =
            *self.metadata.node(node).expect("the node is registered");
        let command =
            Command::UnfenceNode { node, epoch, seen: last_change_index, applied: last_change_index };
        self.apply_metadata(&command).expect("the command names the current session");
    }

    /// Makes a node the leader. The replicas then also get the metadata from before the election, and must ignore it.
    pub(super) fn elect(&mut self, leader: NodeId) {
        let other_node = if leader == NODE_UNDER_TEST { PEER } else { NODE_UNDER_TEST };
        let stale_metadata = self.metadata.clone();
        // Fencing the other node leaves the partition with the desired leader, or with none.
        self.fence(other_node);
        let partition_metadata = self.metadata.partition(self.partition).expect("the topic exists");
        if partition_metadata.leader.is_none() {
            let election = Election::Unclean(leader);
            self.apply_metadata(&Command::ElectLeader {
                partition: self.partition,
                epoch: partition_metadata.epoch,
                election,
            })
            .expect("the node is active");
        }
        self.unfence(other_node);
        self.pass_metadata_to_replicas();
        self.replicas.observe(self.now, &stale_metadata, &BTreeSet::from([self.partition]));
        assert_eq!(self.replica().leader(), Some(leader), "the replica has not kept the latest view");
    }

    pub(super) fn apply_isr_proposals(&mut self) {
        for alteration in core::mem::take(&mut self.isr_proposals) {
            match self.apply_metadata(&Command::AlterPartition(alteration.clone())) {
                Ok(_) => self.pass_metadata_to_replicas(),
                Err(refusal) => self.replicas.refused(self.now, &alteration, &refusal),
            }
        }
    }

    pub(super) fn create_topic(&mut self) {
        let retention =
            Retention { bytes: None, seconds: self.rng.chance(5, 6).then_some(RETENTION_SECONDS) };
        let spec = TopicSpec {
            name: "topic".to_owned(),
            replicas: 2,
            min_in_sync: 1,
            recovery: Recovery::Unclean,
            retention,
        };
        // The first replica is the initial leader.
        let replica_nodes = self.pick(&[[NODE_UNDER_TEST, PEER], [PEER, NODE_UNDER_TEST]]);
        let assignments = vec![replica_nodes.to_vec()];
        let outcome = self.apply_metadata(&Command::CreateTopic { spec, assignments });
        let Ok(Outcome::Created(topic)) = outcome else { panic!("no topic was created: {outcome:?}") };
        self.partition.topic = topic;
        self.pass_metadata_to_replicas();
    }

    /// Deletes the topic, and creates it again. The process may learn of the deletion only in a new node epoch.
    pub(super) fn replace_topic(&mut self) {
        self.apply_metadata(&Command::DeleteTopic { topic: self.partition.topic }).expect("the topic exists");
        if self.rng.chance(1, 2) {
            self.register_running_process();
        } else {
            self.pass_metadata_to_replicas();
        }
        self.complete_pending_work();
        self.assert_all_requests_answered();
        assert!(self.disk.stored().is_empty(), "the log of a deleted topic remains");
        self.create_topic();
    }

    fn apply_metadata(&mut self, command: &Command) -> Result<Outcome, Refusal> {
        self.print_event(command);
        self.metadata_index = self.metadata_index.next();
        let (result, _deltas) = self.metadata.apply(self.metadata_index, command);
        result
    }

    fn pass_metadata_to_replicas(&mut self) {
        self.replicas.observe(self.now, &self.metadata, &BTreeSet::from([self.partition]));
    }
}
