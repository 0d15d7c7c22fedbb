//! Graceful shutdown: a node transfers its responsibilities before it stops, so that no caller or member waits for it.
//!
//! First, other replicas become the leaders of its partitions, and the node leaves the gossip group. It then stops
//! accepting commands, replies to those that it has accepted, and transfers Raft leadership. As a result, no command
//! has an unknown outcome, and the cluster does not spend an election timeout without a leader.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::changes::MemberTracker;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::partitions::heartbeat::is_partition_handover_over;
use crate::node::parts::Part;
use crate::node::requests::proposals::Proposals;
use crate::raft;

/// Timeout after which the shutdown continues although the node still leads partitions.
const PARTITIONS_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which the node transfers the leadership although it has not answered all commands.
const COMMANDS_TIMEOUT: Duration = Duration::from_millis(200);

/// Progress of a node that is about to stop.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Leaving {
    /// Time at which the shutdown began, or `None` if it has not.
    pub(in crate::node) since: Option<Instant>,
    /// Time at which the node was *closed*: it stopped accepting commands.
    closed_at: Option<Instant>,
}

impl Leaving {
    pub(in crate::node) fn rejects_commands(self) -> bool {
        self.closed_at.is_some()
    }

    /// Continues a shutdown: closes the node once it has left its partitions, and then transfers the Raft leadership.
    pub(in crate::node) fn advance(
        &mut self,
        cx: &mut Context,
        proposals: &Proposals,
        member_tracker: &MemberTracker,
    ) {
        let Some(leaving_since) = self.since else { return };
        let is_done_with_partitions =
            is_partition_handover_over(cx) || cx.now >= leaving_since + PARTITIONS_TIMEOUT;
        if !is_done_with_partitions {
            return;
        }
        let closed_at = *self.closed_at.get_or_insert(cx.now);
        let is_done_with_commands =
            proposals.in_flight_count() == 0 || cx.now >= closed_at + COMMANDS_TIMEOUT;
        if is_done_with_commands
            && cx.is_leader()
            && let Some(successor) = member_tracker.best_successor(cx)
        {
            cx.handle_raft(raft::Input::HandOver(successor));
        }
    }
}

impl Part for Leaving {
    /// Returns the timeout of the current stage of the shutdown, unless it has passed.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let leaving_since = self.since?;
        let expires_at = match self.closed_at {
            Some(closed_at) => closed_at + COMMANDS_TIMEOUT,
            None => leaving_since + PARTITIONS_TIMEOUT,
        };
        (expires_at > cx.now).then_some(expires_at)
    }

    /// Does nothing: the shutdown depends on other parts, so the node calls [`Leaving::advance`] after each input and timeout.
    fn handle_timeout(&mut self, _: &mut Context) {}

    /// Begins the shutdown, unless it has begun already.
    fn handle_leave(&mut self, cx: &mut Context) {
        self.since.get_or_insert(cx.now);
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::application::kv::KeyValue;
    use crate::cluster_state::session::Proposal;
    use crate::node::tests::cluster::Cluster;
    use crate::node::{Caller, Input, Rejection, Reply, Request};

    #[test]
    fn graceful_shutdown_transfers_leadership_before_election_timeout() {
        let mut cluster = Cluster::form(vec![KeyValue::default(), KeyValue::default(), KeyValue::default()]);
        let leader = cluster.leader();
        assert!(!cluster.nodes[&leader].has_left());
        cluster.input(leader, Input::Leave);
        cluster.pass(Duration::from_millis(100));
        assert!(cluster.nodes[&leader].has_left());
        assert_ne!(cluster.leader(), leader);
        let command = || Request::Propose(Proposal::Command("command".into()));
        let reply = cluster.ask(leader, Caller::Client, command());
        assert_matches!(reply, Reply::Rejected(Rejection::NotLeader { address: Some(_), .. }));
    }

    #[test]
    fn follower_does_not_redirect_to_a_stopped_leader() {
        let mut cluster = Cluster::form(vec![KeyValue::default(), KeyValue::default(), KeyValue::default()]);
        let leader = cluster.leader();
        let command = Request::Propose(Proposal::Command("command".into()));
        let follower = leader % 3 + 1;
        let reply = cluster.ask(follower, Caller::Client, command.clone());
        assert_matches!(reply, Reply::Rejected(Rejection::NotLeader { address: Some(_), .. }));
        cluster.stop(leader);
        let reply = cluster.ask(follower, Caller::Client, command);
        assert_eq!(reply, Reply::Rejected(Rejection::NotLeader { leader: None, address: None }));
    }

    #[test]
    fn last_live_member_does_not_wait_for_a_successor() {
        let mut cluster = Cluster::form(vec![KeyValue::default(), KeyValue::default()]);
        let leader = cluster.leader();
        cluster.stop(3 - leader);
        cluster.pass(Duration::from_secs(3));
        cluster.input(leader, Input::Leave);
        cluster.pass(Duration::from_millis(10));
        assert!(cluster.nodes[&leader].has_left());
    }
}
