//! The state of a node as the HTML timeline shows it. It is captured whenever the node has no more outputs.

use core::fmt::Write;

use rivven_cluster::node::Node;
use rivven_cluster::raft;
use rivven_cluster::state_machine::StateMachine;

/// Maximum number of partitions that are described. The others are only counted.
const DESCRIBED_PARTITIONS_MAX: usize = 12;
/// Value of a number that does not apply to a node. The JavaScript of the timeline expects this value.
const NOT_APPLICABLE: i64 = -1;

/// Value of [`NodeView::leader`] if the node knows no leader.
const NO_LEADER: i64 = 0;

/// Role of a node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Role {
    /// The node does not run, or has not joined a cluster.
    Down,
    /// The node is a follower.
    Follower,
    /// The node asks for pre-votes.
    PreCandidate,
    /// The node asks for votes.
    Candidate,
    /// The node is the leader.
    Leader,
    /// The node runs a user's protocol or application, which has no Raft role.
    Running,
}

/// State of a node. A number that does not apply to the node is -1.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodeView {
    /// Role of the node.
    pub role: Role,
    /// Current term.
    pub term: i64,
    /// ID of the Raft leader that the node knows; 0 if it knows none.
    pub leader: i64,
    /// Commit index.
    pub commit_index: i64,
    /// Index of the last applied entry.
    pub applied_index: i64,
    /// Leader epoch of the node's first partition.
    pub leader_epoch: i64,
    /// High watermark of that partition.
    pub high_watermark: i64,
    /// Further details as text.
    pub text: String,
}

fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

impl NodeView {
    /// Returns the state of a node that does not run.
    #[must_use]
    pub fn down() -> NodeView {
        let text = "does not run".to_owned();
        NodeView {
            role: Role::Down,
            term: NOT_APPLICABLE,
            leader: NO_LEADER,
            commit_index: NOT_APPLICABLE,
            applied_index: NOT_APPLICABLE,
            leader_epoch: NOT_APPLICABLE,
            high_watermark: NOT_APPLICABLE,
            text,
        }
    }

    /// Returns a state that has only a role and a text. None of the numbers applies, so the timeline hides their columns.
    #[must_use]
    pub fn text_only(role: Role, text: String) -> NodeView {
        NodeView { role, leader: NOT_APPLICABLE, text, ..NodeView::down() }
    }

    /// Returns the current state of a node.
    #[must_use]
    pub fn from_node<S: StateMachine>(node: &Node<S>) -> NodeView {
        let mut node_view = NodeView { text: String::new(), ..NodeView::down() };
        match node.standing() {
            None => node_view.text.push_str("belongs to no cluster yet"),
            Some(soft_state) => node_view.set_soft_state(soft_state),
        }
        if let Some(indexes) = node.indexes() {
            node_view.commit_index = saturating_i64(indexes.commit.value());
            node_view.applied_index = saturating_i64(indexes.applied.value());
            let _ = write!(node_view.text, "log to {}, durable to {}", indexes.last, indexes.persisted);
        }
        if let Some(membership) = node.membership() {
            let voters: Vec<String> = membership.voters().iter().map(ToString::to_string).collect();
            let _ = write!(node_view.text, "; voters {}", voters.join(" "));
        }
        if let Some(swim) = node.gossip() {
            let suspect_count = swim.suspicions();
            let _ = write!(node_view.text, "; {suspect_count} suspects");
        }
        if let Some(halt_reason) = node.halted() {
            let _ = write!(node_view.text, "; halted: {halt_reason}");
        }
        node_view.add_replicas(node);
        node_view
    }

    fn set_soft_state(&mut self, soft_state: raft::SoftState) {
        self.role = match soft_state.role {
            raft::Role::Follower => Role::Follower,
            raft::Role::PreCandidate => Role::PreCandidate,
            raft::Role::Candidate => Role::Candidate,
            raft::Role::Leader => Role::Leader,
        };
        self.term = saturating_i64(soft_state.term.value());
        self.leader = soft_state.leader.map_or(NO_LEADER, |leader| saturating_i64(leader.value()));
    }

    /// Appends a line of text for each replica, and sets the leader epoch and the high watermark from the first one.
    fn add_replicas<S: StateMachine>(&mut self, node: &Node<S>) {
        let Some(replicas) = node.replicas() else { return };
        let mut omitted_count = 0;
        for (position, (partition, replica)) in replicas.iter().enumerate() {
            let partition_metadata = &replica.view().partition;
            let high_watermark = replica.high_watermark();
            let log = replica.log();
            if position == 0 {
                self.leader_epoch = saturating_i64(partition_metadata.leader_epoch.value());
                self.high_watermark = saturating_i64(high_watermark.value());
            }
            if position >= DESCRIBED_PARTITIONS_MAX {
                omitted_count += 1;
                continue;
            }
            let is_leader = replica.leads().is_some();
            let role_text = if is_leader { "leads " } else { "" };
            let in_sync: Vec<String> = partition_metadata.in_sync.iter().map(ToString::to_string).collect();
            let _ = write!(
                self.text,
                "\n{partition}: {role_text}epoch {}, high watermark {high_watermark}, log {} to {}, in sync {}",
                partition_metadata.leader_epoch,
                log.start,
                log.end,
                in_sync.join(" ")
            );
        }
        if omitted_count > 0 {
            let _ = write!(self.text, "\nand {omitted_count} more partitions");
        }
    }
}
