//! Coverage marks: rare branches that a good sweep reaches, counted over all seeds.
//!
//! A branch that no seed takes is not tested. The simulator counts a mark when it sees the branch in the inputs, outputs or
//! state of a node. A sweep in which a mark stays at zero fails.

use std::collections::BTreeSet;
use std::fmt;

use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{
    Event, Halt, Message, Output, Rejection, Reply, Request, SnapshotMessage, WriteBatch,
};
use rivven_cluster::partition::log::What;
use rivven_cluster::partition::metadata::{FenceReason, Metadata, NodeState, Why};
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::Answer;
use rivven_cluster::raft::{BIRTH, Body, Membership, Role};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::StateGap;
use rivven_cluster::{formation, swim};
use serde::{Deserialize, Serialize};

use super::questions::{partition_requests_in, partition_responses_in};
use crate::cluster::scenario::WorldKind;
use crate::kit::faults::Transition;

/// Declares an enum `Mark` from pairs of a variant and its description.
macro_rules! marks {
    ($($mark:ident $description:literal,)*) => {
        /// An event or a rare branch that is counted.
        #[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, serde::Deserialize, serde::Serialize)]
        pub enum Mark { $(#[doc = $description] $mark,)* }

        impl Mark {
            /// All marks.
            pub const ALL: &[Mark] = &[$(Mark::$mark,)*];
        }

        impl From<Mark> for &str {
            fn from(mark: Mark) -> Self {
                match mark { $(Mark::$mark => $description,)* }
            }
        }
    };
}
pub(crate) use marks;

// The names are keys in the JSON of saved sweeps, so they never change. Each description says what its mark means.
marks! {
    ElectionWon "an election was won",
    LeaderDeposed "a leader stepped down",
    VoteRefused "a vote was refused",
    AppendRejected "an append did not fit the follower's log",
    TailReplaced "a follower's log was truncated and overwritten",
    EntriesGrouped "several commands became durable together",
    CommandsWaited "commands waited while others were in flight",
    FateUnknown "a command had an unknown outcome",
    NotLeaderHint "a client was redirected to the leader",
    Busy "a command was refused because too many were under way",
    NotFormed "a client came before the cluster had formed",
    WriteFailed "a node halted because a write failed",
    Outdated "a node of an earlier version halted, or did not start",
    PolicyChanged "an operator changed the access policy",
    PermissionDenied "a request of a restricted or revoked client was denied",
    AccessSuspended "lock holders and producers lost their rights or their sessions",
    HolderEvicted "an evicted holder learned of its loss, and its lock passed on",
    RemovedNodeDenied "a request of a removed node was denied",
    ForwardedTogether "a new feature was used after all nodes were upgraded",
    WipedRefused "a node with an empty disk was refused",
    StoreSetAside "a damaged store was quarantined",
    TakenIn "a newcomer, or a node with a damaged disk, was admitted",
    Suspended "a member with a damaged disk was suspended",
    Promoted "a learner was promoted",
    Joint "several voters changed through a joint membership",
    PutOut "a node noticed its removal",
    ToldToGo "a removed node was notified",
    BatchKept "a batch that was never confirmed was there after a crash",
    BatchLost "a batch that was never confirmed was gone after a crash",
    Retried "a client found the leader at its second try",
    ForgeryRefused "a forged message was rejected",
    ServedByQuorum "a quorum served while the rest was broken",
    RolledBack "a disk was read as it was some time ago",
    ReadAnswered "a linearizable read was answered",
    ReadElsewhere "a follower asked for the index of a read",
    ReadUnconfirmed "a read was rejected since no majority confirmed it",
    ReadByLease "a leader confirmed a read by its lease",
    Forwarded "a follower forwarded a command",
    SnapshotBuilt "a log was compacted behind a snapshot",
    SnapshotSent "a part of a snapshot was sent",
    SnapshotInstalled "a follower took its leader's snapshot",
    Introduced "a node told another one where it gossips",
    HeldDead "gossip declared a node dead",
    BackByGossip "a node that was declared dead was seen alive again",
    SentAgain "a command was sent again in its session",
    NodeFenced "a node that seemed gone was fenced",
    NodeRestarted "a node was fenced since it was started again",
    NodeBack "a node that was fenced was unfenced",
    LedByAnother "another replica led since the leader was fenced",
    LeaderReturned "the preferred replica led again",
    Leaderless "a partition had no leader",
    EligibleKept "a replica was eligible, and not in sync",
    Moving "a partition was being reassigned",
    PlanBegun "a plan was executed",
    PlanTakenBack "a plan was cancelled",
    RecordsWritten "records were acknowledged",
    RecordsRead "a consumer was given records",
    LogTrimmed "retention deleted records",
    ManySeemedGone "so many nodes seemed gone that they were fenced one at a time",
    LeaseRenewed "a session was renewed without a command",
    LeaseEnded "a session ended since it was not renewed",
    LockPassedOn "a lock was passed on since the session of its holder had ended",
    ConditionUnmet "a transaction was executed whose conditions did not hold",
    ChangeWatched "a client received a change that it watches",
    WatchContinued "a new watch continued at the position of an earlier one",
    WatchCompacted "a watch fell behind the history",
    LockBroken "a holder noticed that its key was deleted",
    BarrierPassed "all participants passed a barrier",
    StateFetched "a database fetched a state that it lacked",
    CopyResumed "the copy of a database was resumed after a restart",
    SnapshotAsked "a database was newer than its snapshot, and its node asked for another",
    QueryPanicked "a query panicked, and was rejected",
    VersionRaised "the version of the state machine was raised in a rolling upgrade",
    StateUnreadable "a node found that it cannot decode its own state",
    WrittenWithoutAll "a record was written without waiting for all replicas",
    GroupLeft "a member left its consumer group in order",
    GroupCommitRejected "a member had lost its partition before it committed",
    BatchPipelined "a producer sent a batch before the previous one was acknowledged",
    ReadAhead "a consumer read ahead",
    OpaqueWritten "an opaque batch was written",
    ShutDownUnderLoad "a client was shut down while its writes were in flight",
    RecordsDeleted "a client deleted the records before an offset",
    PartFinished "a member finished or committed a part of its records",
    PositionSupplied "a member started at a position that its program supplied",
    RecordsUnreadable "a node continued with damaged records",
    RecordsRepaired "a node repaired records from another replica",
    ScrubFoundDamage "a scrub found damaged records",
    SegmentReplaced "a gap replaced a damaged segment",
    SnapshotRepaired "a node saved its damaged snapshot again",
    Superseded "a lost node returned, and stopped for a later generation",
    OnlyDeletions "a node started on a full disk",
    DatabaseFull "a command was rejected, because the databases had filled their disks",
    ReaderDropped "a reader of a database was dropped, because it retained too much",
    DatabaseAdopted "a cluster continued from a survivor that was fetching its state",
    InputsBatched "a node got several inputs before it was drained",
    LinkQueued "a message waited for the bandwidth of its link",
    LeftGracefully "a node was shut down gracefully",
    Joined "a node joined with a token",
    AddedByHand "an operator added a member",
    BlunderRejected "an invalid or forbidden request was rejected",
    OwnAddressFound "a node found its gossip address through the transport",
    TokenRefused "a token was refused",
    RemovedNodeRefused "a removed node was refused",
    SnapshotStruck "a fault struck at a step of a snapshot",
    TransferStruck "a fault struck at a step of a transfer",
    FetchStruck "a fault struck while a node fetched its state on disk",
    JoinStruck "a fault struck at a step of a join",
    BackupStruck "a fault struck at a step of a backup",
    RepairStruck "a fault struck at a step of a repair",
    UpgradeStruck "a fault struck at a step of an upgrade",
    HandOverStruck "a fault struck at a transfer of the leadership",
    Resigned "a leader resigned to a fitter voter",
    FlightReplayed "a flight recording was replayed",
    BackedUpOnline "a running cluster was backed up, and the backup was restored elsewhere",
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str((*self).into())
    }
}

impl From<Transition> for Mark {
    fn from(transition: Transition) -> Mark {
        match transition {
            Transition::Snapshot => Mark::SnapshotStruck,
            Transition::Transfer => Mark::TransferStruck,
            Transition::Fetch => Mark::FetchStruck,
            Transition::Join => Mark::JoinStruck,
            Transition::Backup => Mark::BackupStruck,
            Transition::Repair => Mark::RepairStruck,
            Transition::Upgrade => Mark::UpgradeStruck,
            Transition::HandOver => Mark::HandOverStruck,
        }
    }
}

impl Mark {
    /// Returns whether a world can reach the mark.
    ///
    /// The pure world, which drives sans-IO nodes, reaches all marks. The turmoil world runs nodes over QUIC with real
    /// TLS, so it has no forged messages. It also does not inspect what its store keeps of a batch, which node answers a
    /// client, or the counters of a node that has stopped.
    pub fn is_reachable_in(self, world: WorldKind) -> bool {
        let needs_pure_world = matches!(
            self,
            Mark::ForgeryRefused
                | Mark::BackedUpOnline
                | Mark::RolledBack
                | Mark::BatchKept
                | Mark::BatchLost
                | Mark::Retried
                | Mark::SentAgain
                | Mark::ReadElsewhere
                | Mark::ReadByLease
                | Mark::CommandsWaited
                | Mark::Forwarded
                | Mark::LogTrimmed
                | Mark::RecordsUnreadable
                | Mark::RecordsRepaired
                | Mark::ScrubFoundDamage
                | Mark::SegmentReplaced
                | Mark::SnapshotRepaired
                | Mark::Superseded
                | Mark::OnlyDeletions
                | Mark::DatabaseFull
                | Mark::ReaderDropped
                | Mark::DatabaseAdopted
                | Mark::InputsBatched
                | Mark::LinkQueued
                | Mark::VersionRaised
                | Mark::SnapshotStruck
                | Mark::TransferStruck
                | Mark::FetchStruck
                | Mark::JoinStruck
                | Mark::BackupStruck
                | Mark::RepairStruck
                | Mark::UpgradeStruck
                | Mark::HandOverStruck
                | Mark::ServedByQuorum
        );
        world == WorldKind::Pure || !needs_pure_world
    }
}

/// Code of the message with which a node whose state is on disk asks for another snapshot.
const SNAPSHOT_REQUEST_CODE: u64 = 3;
/// The bit in the number of a `ReadIndex` message that makes it a readiness probe instead of a read.
const READINESS_PROBE_BIT: u64 = 1 << 63;

/// Number of times that each mark was reached.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Coverage {
    counts: SortedMap<Mark, u64>,
    /// Nodes that are Raft leaders, by their own last report.
    #[serde(skip)]
    leaders: BTreeSet<u64>,
    /// The last index that each node has written.
    #[serde(skip)]
    last_indexes: SortedMap<u64, LogIndex>,
    /// Membership as each node knows it.
    #[serde(skip)]
    memberships: SortedMap<u64, Membership>,
}

/// Counts a mark as reached.
#[macro_export]
macro_rules! reachable {
    ($marks:expr, $mark:ident) => {
        $marks.hit($crate::cluster::observe::coverage::Mark::$mark)
    };
}

impl Coverage {
    /// Counts a mark as reached. Usually written as `reachable!(marks, Mark)`.
    pub fn hit(&mut self, mark: Mark) {
        *self.counts.entry(mark).or_default() += 1;
    }

    /// Counts a mark as reached several times.
    pub fn hit_many(&mut self, mark: Mark, count: u64) {
        if count > 0 {
            *self.counts.entry(mark).or_default() += count;
        }
    }

    /// Forgets the state of a node's last process, because a new one has started.
    pub fn on_start(&mut self, node: u64) {
        self.leaders.remove(&node);
        self.last_indexes.remove(&node);
        self.memberships.remove(&node);
    }

    /// Returns the number of times that the mark was reached.
    pub fn count_of(&self, mark: Mark) -> u64 {
        self.counts.get(&mark).copied().unwrap_or_default()
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Coverage) {
        for (mark, count) in &other.counts {
            *self.counts.entry(*mark).or_default() += count;
        }
    }

    /// Counts the marks that an output of a node shows.
    pub fn observe(&mut self, node: u64, output: &Output) {
        match output {
            Output::Write(batch) => self.observe_batch(node, batch),
            Output::Send { message, .. } => self.observe_message(message),
            Output::Reply { reply, .. } => self.observe_reply(reply),
            Output::Event(event) => self.observe_event(node, event),
            Output::BuildSnapshot
            | Output::Read { .. }
            | Output::SaveSnapshot(_)
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Gossip(_) => {}
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "few messages mark a place")]
    fn observe_message(&mut self, message: &Message) {
        match message {
            Message::Raft(raft_message) => match &raft_message.body {
                Body::VoteResponse(response) if !response.granted => reachable!(self, VoteRefused),
                Body::AppendRejected { .. } => reachable!(self, AppendRejected),
                _ => {}
            },
            // The sender announces its gossip address.
            Message::Meet { .. } => reachable!(self, Introduced),
            Message::Transfer(SnapshotMessage::Part { parcel: snapshot_info, .. }) => {
                // Messages about a state on disk travel as snapshot parts at index 0. Their `length` field holds their code.
                let is_about_database = snapshot_info.at.index.value() == 0;
                if !is_about_database {
                    reachable!(self, SnapshotSent);
                } else if snapshot_info.length == SNAPSHOT_REQUEST_CODE {
                    reachable!(self, SnapshotAsked);
                }
            }
            // The recipient was removed from the cluster.
            Message::Dismissed { .. } => reachable!(self, ToldToGo),
            Message::Forward { .. } => reachable!(self, Forwarded),
            // A batch of forwarded proposals needs feature level 2.
            Message::Forwards { .. } => reachable!(self, ForwardedTogether),
            Message::ReadIndex(call) => {
                let is_readiness_probe = call.number & READINESS_PROBE_BIT != 0;
                if !is_readiness_probe {
                    reachable!(self, ReadElsewhere);
                }
            }
            Message::Formation(_)
            | Message::Records(_)
            | Message::Forwarded { .. }
            | Message::ReadIndexAt { .. }
            | Message::Announce { .. }
            | Message::Notice { .. }
            | Message::Beat(_)
            | Message::Alterations(_)
            | Message::Transfer(SnapshotMessage::Received { .. }) => {}
        }
    }

    fn observe_batch(&mut self, node: u64, batch: &WriteBatch) {
        if batch.compact.is_some() {
            reachable!(self, SnapshotBuilt);
        }
        // The snapshot at `BIRTH` is the initial state of a new cluster, and comes from no leader.
        if batch.snapshot.as_ref().is_some_and(|snapshot| snapshot.at != BIRTH) {
            reachable!(self, SnapshotInstalled);
        }
        if batch.entries.len() > 1 {
            reachable!(self, EntriesGrouped);
        }
        let trims_records = batch.logs.iter().any(|change| {
            let is_internal_tombstone_log = change.partition.tombstones_of().is_some();
            matches!(change.what, What::Trim(_)) && !is_internal_tombstone_log
        });
        if trims_records {
            reachable!(self, LogTrimmed);
        }
        let Some(first_entry) = batch.entries.first() else { return };
        let Some(last_entry) = batch.entries.last() else { return };
        let previous_last_index = self.last_indexes.insert(node, last_entry.at.index);
        let overwrites_entries =
            previous_last_index.is_some_and(|last_index| first_entry.at.index <= last_index);
        if overwrites_entries {
            reachable!(self, TailReplaced);
        }
    }

    /// Counts the rare kinds of partition requests.
    pub(crate) fn observe_request(&mut self, request: &Request) {
        for (_tag, _partition, question) in partition_requests_in(request) {
            let is_conditional_append = matches!(question, Question::After(..));
            let is_bounded_read = matches!(question, Question::Range(..));
            if is_conditional_append {
                reachable!(self, BatchPipelined);
            } else if is_bounded_read {
                reachable!(self, ReadAhead);
            }
        }
    }

    fn observe_reply(&mut self, reply: &Reply) {
        // A reply may answer several partition requests. Those that failed have no answer.
        for (_tag, answer) in partition_responses_in(reply) {
            let Some(answer) = answer else { continue };
            match answer {
                Answer::Produced { .. } => reachable!(self, RecordsWritten),
                Answer::Consumed { batches, .. } if !batches.is_empty() => reachable!(self, RecordsRead),
                Answer::Consumed { .. } | Answer::Offsets { .. } => {}
            }
        }
        let is_partition_reply = reply.is_of_records();
        match reply {
            Reply::Unknown => reachable!(self, FateUnknown),
            Reply::Rejected(Rejection::NotLeader { leader: Some(_), .. }) => reachable!(self, NotLeaderHint),
            Reply::Rejected(Rejection::Busy) => reachable!(self, Busy),
            Reply::Rejected(Rejection::NotFormed) => reachable!(self, NotFormed),
            Reply::Rejected(Rejection::Unconfirmed) => reachable!(self, ReadUnconfirmed),
            Reply::Answer { .. } if !is_partition_reply => reachable!(self, ReadAnswered),
            Reply::Rejected(_)
            | Reply::Answer { .. }
            | Reply::Done { .. }
            | Reply::Opened { .. }
            | Reply::Expired
            | Reply::Status(_)
            | Reply::Members(_)
            | Reply::HandedOver { .. }
            | Reply::Ordered { .. }
            | Reply::Metadata { .. }
            | Reply::Followed { .. }
            | Reply::Explained(_)
            | Reply::Told(_)
            | Reply::Recorded { .. }
            | Reply::Entries(_) => {}
        }
    }

    fn observe_membership(&mut self, node: u64, membership: &Membership) {
        let previous_membership = self.memberships.insert(node, membership.clone()).unwrap_or_default();
        if membership.is_joint() {
            reachable!(self, Joint);
        }
        let previously_suspended = previous_membership.suspended();
        if membership.suspended().keys().any(|member| !previously_suspended.contains_key(member)) {
            reachable!(self, Suspended);
        }
        if previous_membership.learners().iter().any(|learner| membership.voters().contains(learner)) {
            reachable!(self, Promoted);
        }
    }

    /// Counts the marks that the metadata of a node shows. Call it after each change of the metadata.
    #[expect(clippy::wildcard_enum_match_arm, reason = "few reasons mark a place")]
    pub fn observe_metadata(&mut self, metadata: &Metadata) {
        for (_, node_record) in metadata.nodes() {
            match (node_record.state, node_record.reason) {
                (NodeState::Fenced, FenceReason::Dead | FenceReason::Silent) => reachable!(self, NodeFenced),
                (NodeState::Fenced, FenceReason::Restarted) => reachable!(self, NodeRestarted),
                // An active node keeps the reason for which it was last fenced.
                (NodeState::Active, FenceReason::Dead | FenceReason::Silent) => reachable!(self, NodeBack),
                _ => {}
            }
        }
        for partition in metadata.topics().flat_map(|(_, topic)| &topic.partitions) {
            if partition.leader.is_none() {
                reachable!(self, Leaderless);
            } else {
                // `why` is the reason for the last change of the partition's leader.
                match partition.why {
                    Why::Fenced(_) => reachable!(self, LedByAnother),
                    // An election on request, such as a preferred leader election.
                    Why::Elected => reachable!(self, LeaderReturned),
                    _ => {}
                }
            }
            // These are the eligible leader replicas of KIP-966, which are outside the ISR.
            if !partition.eligible.is_empty() {
                reachable!(self, EligibleKept);
            }
            if partition.reassignment.is_some() {
                reachable!(self, Moving);
            }
        }
        // A plan is a set of reassignments, such as a rebalance.
        match metadata.plan() {
            Some(plan) if plan.is_cancelled => reachable!(self, PlanTakenBack),
            Some(_) => reachable!(self, PlanBegun),
            None => {}
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "few events mark a place")]
    fn observe_event(&mut self, node: u64, event: &Event) {
        match event {
            Event::Halted { reason: Halt::WriteFailed { .. } } => reachable!(self, WriteFailed),
            Event::FormationRefused(formation::Refusal::DiskWiped { .. }) => reachable!(self, WipedRefused),
            Event::StateUnreadable { .. } => reachable!(self, StateUnreadable),
            Event::RecordsUnreadable { .. } => reachable!(self, RecordsUnreadable),
            Event::RecordsRepaired { .. } => reachable!(self, RecordsRepaired),
            Event::Gossip(swim::Event::Dead(_)) => reachable!(self, HeldDead),
            Event::Gossip(swim::Event::Rejoined(_)) => reachable!(self, BackByGossip),
            Event::StateFetched { .. } => reachable!(self, StateFetched),
            Event::FetchingState(StateGap::Incomplete) => reachable!(self, CopyResumed),
            Event::ReaderDropped { .. } => reachable!(self, ReaderDropped),
            Event::DatabaseAdopted { .. } => reachable!(self, DatabaseAdopted),
            Event::Resigning { .. } => reachable!(self, Resigned),
            // The cluster has admitted the node.
            Event::TakenIn => reachable!(self, TakenIn),
            // So many nodes seem to have failed that the controller fences them one at a time.
            Event::ManySeemGone => reachable!(self, ManySeemedGone),
            Event::Halted { reason: Halt::Removed } => reachable!(self, PutOut),
            Event::Halted { reason: Halt::Outdated(_) } => reachable!(self, Outdated),
            Event::Membership(membership) => self.observe_membership(node, membership),
            // The node's role, term or known leader has changed.
            Event::Standing(soft_state) if soft_state.role == Role::Leader => {
                self.leaders.insert(node);
                reachable!(self, ElectionWon);
            }
            Event::Standing(_) => {
                let was_leader = self.leaders.remove(&node);
                if was_leader {
                    reachable!(self, LeaderDeposed);
                }
            }
            _ => {}
        }
    }
}
