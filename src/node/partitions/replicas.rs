//! The partition replicas of a node: passes metadata, messages and requests to them, and carries out their outputs.
//!
//! ```text
//!   metadata ─► observe ─┐              ┌─ Change ─► gate ─► the next write batch ─ Written ─► replicas
//!   Message::Records ────┼─► replicas ──┼─ Send ───► peers
//!   Request::Ask ────────┘              ├─ Propose ► controller, here or at the leader
//!                                       └─ Read, Reply ─► driver
//! ```

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::{LeaderEpoch, LogIndex, NodeEpoch, PartitionId, ReadId, RequestId};
use crate::node::gate::OutboundMessage;
use crate::node::requests::replies::Question;
use crate::node::snapshots::SnapshotTask;
use crate::node::{Config, Event, Halt, Message, Node, Output, Partitioning, Peer, Rejection, Reply};
use crate::partition::log::Logs;
use crate::partition::metadata::{Alteration, Command, Delta, Outcome};
use crate::partition::replica::io::Batch;
use crate::partition::replicas::io::{Answer, Output as Wanted, PartitionRequest, PartitionRequestError};
use crate::partition::replicas::{Marks, Replicas};
use crate::session::Ordered;
use crate::state_machine::StateMachine;
use crate::time::{Instant, WallSeconds};

/// Maximum number of changed partitions that are passed to the replicas in one turn.
const PASSED_ON_PER_TURN: usize = 500;
/// Maximum number of replicas that are processed in one turn.
const SETTLED_PER_TURN: usize = 2000;
/// Time after which a node that goes on with damaged records reports them again.
const DAMAGE_INTERVAL: Duration = Duration::from_secs(10);

/// Replicas of a node, and the metadata changes that they have not processed yet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct ReplicaHost {
    /// Replicas; `None` if the node does not take part in partitioning.
    pub(in crate::node) replicas: Option<Replicas>,
    /// Partitions whose record, or the record of a node that holds them, has changed.
    changed: BTreeSet<PartitionId>,
    /// Number of changed partitions that were passed on in this turn.
    passed_on: usize,
    /// Number of replicas that were processed in this turn.
    settled: usize,
    /// Whether all partitions must be passed on, because the metadata or the record of this node was replaced.
    is_replaced: bool,
    /// Bytes to delete before the disk has room for records; `None` if it has room.
    missing_room: Option<u64>,
    /// Index at which enough was deleted. A snapshot at or after it frees the space.
    released_at: Option<LogIndex>,
    /// Time until which the last decision holds to go on with damaged records.
    keeps_damage_until: Option<Instant>,
}

impl ReplicaHost {
    /// Starts the replicas with the logs that are on the disk.
    pub(in crate::node) fn start(config: &Config, logs: &Logs<()>) -> ReplicaHost {
        let missing_room = logs.room().missing;
        let start = |partitioning: &Partitioning| {
            let mut replicas = Replicas::start(config.id, partitioning.replicas, logs.stored());
            replicas.note_disk(missing_room.is_some());
            replicas
        };
        let replicas = config.partitioning.as_ref().map(start);
        ReplicaHost { replicas, missing_room, ..ReplicaHost::default() }
    }

    /// Checks whether replicas wait until enough was deleted from a full disk.
    pub(in crate::node) fn waits_for_room(&self) -> bool {
        self.replicas.is_some() && self.missing_room.is_some()
    }

    /// Begins a turn: the limits on partitions and replicas start again from zero.
    pub(in crate::node) fn begin_turn(&mut self) {
        (self.passed_on, self.settled) = (0, 0);
    }

    /// Checks whether replicas have more work than fits into one turn.
    pub(in crate::node) fn has_more(&self) -> bool {
        self.replicas.as_ref().is_some_and(|replicas| !self.changed.is_empty() || replicas.has_touched())
    }

    /// Takes the changed partitions that are passed on in this turn.
    fn next_changed(&mut self) -> BTreeSet<PartitionId> {
        let first_left = self.changed.iter().nth(PASSED_ON_PER_TURN - self.passed_on).copied();
        let left = first_left.map(|first| self.changed.split_off(&first)).unwrap_or_default();
        let next = core::mem::replace(&mut self.changed, left);
        self.passed_on += next.len();
        next
    }

    /// Records the wall clock, from which the replicas know the age of records.
    pub(in crate::node) fn note_wall_clock(&mut self, now: Instant, wall: WallSeconds) {
        if let Some(replicas) = &mut self.replicas {
            replicas.note_wall_clock(now, wall);
        }
    }

    pub(in crate::node) fn handle_timeout(&mut self, now: Instant) {
        if let Some(replicas) = &mut self.replicas {
            replicas.handle_timeout(now);
        }
    }

    pub(in crate::node) fn deadline(&self) -> Option<Instant> {
        self.replicas.as_ref().and_then(Replicas::deadline)
    }
}

impl<S: StateMachine> Node<S> {
    /// Returns the replicas of this node, if it takes part in partitioning.
    #[must_use]
    pub fn replicas(&self) -> Option<&Replicas> {
        self.replica_host.replicas.as_ref()
    }

    /// Records that the whole metadata was replaced.
    pub(in crate::node) fn metadata_was_replaced(&mut self) {
        self.replica_host.is_replaced = true;
    }

    /// Records the partitions that an executed metadata command has changed. They are passed on before the node waits
    /// for input.
    pub(in crate::node) fn note_to_replicas(&mut self, ordered: &Ordered) {
        if self.replica_host.replicas.is_none() {
            return;
        }
        for delta in &ordered.deltas {
            self.note_changed(delta);
        }
        if let (Command::AlterPartitions(all), Ok(Outcome::Each(answers))) =
            (&ordered.command, &ordered.answer)
        {
            let own = self.config.id;
            let refused = all.iter().zip(answers).filter(|(alteration, _)| alteration.leader == own);
            let (now, replicas) = (self.now, &mut self.replica_host.replicas);
            for (alteration, answer) in refused {
                if let (Some(replicas), Err(refusal)) = (replicas.as_mut(), answer) {
                    replicas.refused(now, alteration, refusal);
                }
            }
        }
    }

    fn note_changed(&mut self, delta: &Delta) {
        let (own, metadata) = (self.config.id, self.cluster_state.metadata());
        let changed = &mut self.replica_host.changed;
        let is_ours = |id: &PartitionId| {
            metadata.partition(*id).is_some_and(|partition| partition.replicas.contains(&own))
        };
        match delta {
            Delta::Partition(id) => {
                let is_here =
                    self.replica_host.replicas.as_ref().is_some_and(|replicas| replicas.has_log(*id));
                if is_here || is_ours(id) {
                    changed.insert(*id);
                }
            }
            Delta::Node(node) if *node == own => self.replica_host.is_replaced = true,
            Delta::Node(node) | Delta::NodeGone(node) => {
                changed.extend(metadata.partitions_of(*node).filter(is_ours));
            }
            Delta::Topic(topic) | Delta::TopicGone(topic) => {
                changed
                    .extend(self.replica_host.replicas.iter().flat_map(|replicas| replicas.of_topic(*topic)));
                let count = metadata.topic(*topic).map_or(0, |topic| topic.partitions.len());
                let all = (0..).take(count).map(|number| PartitionId { topic: *topic, number });
                changed.extend(all.filter(is_ours));
            }
            Delta::MayHaveLost(_) | Delta::Plan | Delta::FeatureLevel => {}
        }
    }

    /// Metadata -> replicas -> gate, peers, controller, driver. Returns whether the Raft log may have new entries.
    pub(in crate::node) fn route_records(&mut self) -> bool {
        self.tell_replicas();
        self.release_deleted();
        let ReplicaHost { replicas: Some(replicas), settled, .. } = &mut self.replica_host else {
            return false;
        };
        *settled += replicas.settle_some(self.now, SETTLED_PER_TURN - *settled);
        let mut has_news = false;
        while let Some(wanted) = self.replica_host.replicas.as_mut().and_then(Replicas::poll) {
            match wanted {
                Wanted::Change(change) => self.gate.change_log(change),
                Wanted::Send { to, message } => {
                    let message = Message::Records(message);
                    self.send_when_durable(OutboundMessage { to: Peer::Node(to), message }, None);
                }
                Wanted::Propose(alterations) => has_news |= self.propose_alterations(alterations),
                Wanted::Reply { request, answer } => self.answer_ask(request, answer),
                Wanted::Read { id, read } => self.outputs.push_back(Output::Read { id, read }),
            }
        }
        has_news
    }

    /// Frees the space of deleted records, which stay on the disk until there is a later snapshot.
    ///
    /// So deleted bytes count towards the next snapshot. On a full disk, a snapshot begins as soon as enough was
    /// deleted, and the replicas accept records again after it.
    fn release_deleted(&mut self) {
        let ReplicaHost { replicas: Some(replicas), missing_room, released_at, .. } = &mut self.replica_host
        else {
            return;
        };
        let deleted = replicas.take_deleted();
        self.applied_bytes = self.applied_bytes.saturating_add(deleted);
        *missing_room = missing_room.map(|missing| missing.saturating_sub(deleted));
        if *missing_room == Some(0) {
            let until = *released_at.get_or_insert(self.applied);
            let is_recorded = !matches!(self.snapshots.task, Some(SnapshotTask::Recording));
            if is_recorded
                && self.snapshots.latest.as_ref().is_some_and(|snapshot| until <= snapshot.at.index)
            {
                (*missing_room, *released_at) = (None, None);
                return replicas.note_disk(false);
            }
            self.snapshots.is_wanted = true;
        } else if deleted == 0 {
            return;
        }
        self.consider_snapshot();
    }

    fn tell_replicas(&mut self) {
        let session = self.own_session();
        let ReplicaHost { replicas: Some(replicas), changed, is_replaced, .. } = &mut self.replica_host
        else {
            return;
        };
        let metadata = self.cluster_state.metadata();
        if let Some(session) = session.filter(|session| replicas.session() != Some(*session)) {
            changed.extend(replicas.begin(session, metadata));
        } else if *is_replaced {
            changed.extend(replicas.all(metadata));
        }
        *is_replaced = false;
        let changed = self.replica_host.next_changed();
        if let (false, Some(replicas)) = (changed.is_empty(), &mut self.replica_host.replicas) {
            replicas.observe(self.now, self.cluster_state.metadata(), &changed);
        }
    }

    /// Returns the epoch under which this process is registered in the metadata, if it is.
    fn own_session(&self) -> Option<NodeEpoch> {
        let record = self.cluster_state.metadata().node(self.config.id)?;
        ((record.token, record.boot) == (self.listing().token, self.boot)).then_some(record.epoch)
    }

    /// Replicas -> controller: proposes ISR changes. Replicas propose a change again if it is lost.
    fn propose_alterations(&mut self, alterations: Vec<Alteration>) -> bool {
        let own = self.config.id;
        match self.standing().and_then(|standing| standing.leader) {
            Some(leader) if leader == own => self.take_alterations(own, alterations),
            Some(leader) => self.send_to(leader, Message::Alterations(alterations)),
            None => return false,
        }
        true
    }

    /// Handles a request of a producer or consumer for a partition.
    pub(in crate::node) fn handle_ask(
        &mut self,
        id: RequestId,
        (partition, epoch): (PartitionId, Option<LeaderEpoch>),
        ask: PartitionRequest,
    ) {
        let now = self.now;
        match &mut self.replica_host.replicas {
            Some(replicas) if replicas.replica(partition).is_some() => {
                replicas.handle_ask(now, id, (partition, epoch), ask);
            }
            Some(_) if self.raft.is_some() => {
                let answer = Err(self.partition_leader_error(partition));
                self.answer_ask(id, answer);
            }
            Some(_) => self.refuse_request(id, Rejection::NotFormed),
            None => self.refuse_request(id, Rejection::NoPartitions),
        }
    }

    fn partition_leader_error(&self, id: PartitionId) -> PartitionRequestError {
        match self.cluster_state.metadata().partition(id) {
            None => PartitionRequestError::PartitionUnknown(id),
            Some(record) => PartitionRequestError::NotLeader {
                leader: record.leader,
                address: None,
                epoch: record.leader_epoch,
            },
        }
    }

    /// Replicas -> callers: adds the leader's address to an answer, and sends it.
    fn answer_ask(&mut self, id: RequestId, mut answer: Result<Answer, PartitionRequestError>) {
        if let Err(PartitionRequestError::NotLeader { leader: Some(leader), address, .. }) = &mut answer {
            let known = self.cluster_state.metadata().node(*leader).map(|record| record.address.clone());
            *address = known.or_else(|| self.address_of(*leader));
        }
        let reply = Reply::Told(answer);
        if reply.bulk() > 0 {
            return self.answer_soon(id, Question::Answered(Box::new(reply)));
        }
        self.outputs.push_back(Output::Reply { id, reply });
    }

    /// Gate -> replicas: reports that the writes of a batch are durable.
    ///
    /// Records and Raft entries share the segments on the disk. A segment is kept as long as one of its Raft entries
    /// is needed, so the bytes of records count towards the next snapshot.
    pub(in crate::node) fn records_written(&mut self, marks: Marks) {
        let Some(replicas) = &mut self.replica_host.replicas else { return };
        let bytes = u64::try_from(marks.bytes()).unwrap_or(u64::MAX);
        replicas.written(marks);
        if bytes > 0 {
            self.applied_bytes = self.applied_bytes.saturating_add(bytes);
            self.consider_snapshot();
        }
    }

    /// Disk -> replicas: passes on the result of a read.
    pub(in crate::node) fn records_read(&mut self, id: ReadId, batches: Vec<Batch>) {
        if let Some(replicas) = &mut self.replica_host.replicas {
            replicas.handle_read(id, batches);
        }
    }

    /// Halts the node, so that its cluster replaces all that it has stored. A node with the only copy of a partition goes on
    /// instead: it would lose more than the disk did.
    pub(in crate::node) fn records_unreadable(&mut self, id: ReadId, reason: String) {
        let ReplicaHost { replicas, keeps_damage_until, .. } = &mut self.replica_host;
        let is_decided = keeps_damage_until.is_some_and(|until| self.now < until);
        let Some(replicas) = replicas.as_mut().filter(|replicas| is_decided || replicas.has_only_copy())
        else {
            return self.halt(Halt::ReadFailed { reason });
        };
        replicas.handle_unreadable(id);
        if !is_decided {
            *keeps_damage_until = Some(self.now + DAMAGE_INTERVAL);
            self.outputs.push_back(Output::Event(Event::RecordsUnreadable { reason }));
        }
    }

    /// Accepts records and commands again, because space was freed outside of the node.
    pub(in crate::node) fn disk_has_room(&mut self) {
        let ReplicaHost { replicas, missing_room, released_at, .. } = &mut self.replica_host;
        (*missing_room, *released_at) = (None, None);
        replicas.iter_mut().for_each(|replicas| replicas.note_disk(false));
        self.snapshots.note_room(self.now);
    }

    /// Answers waiting producers and consumers when the node halts.
    pub(in crate::node) fn abandon_records(&mut self) {
        let Some(mut replicas) = self.replica_host.replicas.take() else { return };
        replicas.abandon();
        while let Some(wanted) = replicas.poll() {
            if let Wanted::Reply { request, answer } = wanted {
                self.answer_ask(request, answer);
            }
        }
    }
}
