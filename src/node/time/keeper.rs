//! Cluster time: the replicated clock by which sessions expire.
//!
//! # The problem
//!
//! The leader writes the time into each entry. A new leader must not continue from a later time than its predecessor
//! would have reached, or a session would expire while its client still relies on it. If it continued from the time of
//! the last entry, which is old in an idle cluster, every failover would extend the session of a crashed client.
//!
//! # The idea
//!
//! Every node measures the time from receiving the last timestamped entry until it last heard from a leader, and a new
//! leader adds that to the entry's time. The former leader wrote the timestamp earlier, and both clocks run at the same
//! rate, so the sum is never too late. Only the time without a leader is not counted.
//!
//! While a lease, a timer or a join token is pending, the leader records the time at least every 5 s, and before it
//! shuts down. A crash of all nodes therefore sets it back by at most 5 s.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::cluster_state::session::{ClusterTime, time_in};
use crate::node::context::{Context, LeadershipStart};
use crate::node::parts::Part;
use crate::raft::{Content, Entry, Persist, Role, SoftState};

/// Measures on the local clock how far cluster time has advanced since the last timestamped entry.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct TimeKeeper {
    /// Local time at which the last timestamped entry, or snapshot, entered the log.
    last_timestamp_at: Instant,
    /// Local time at which this node last heard from a leader, or stopped being the leader.
    leader_seen_at: Instant,
}

impl TimeKeeper {
    pub(in crate::node) fn start(now: Instant) -> TimeKeeper {
        TimeKeeper { last_timestamp_at: now, leader_seen_at: now }
    }

    /// Returns how far cluster time has advanced since the last timestamped entry. It advances only while there is a leader.
    fn elapsed_since_timestamp(&self) -> Duration {
        self.leader_seen_at.saturating_since(self.last_timestamp_at)
    }

    /// Returns the current cluster time as far as this node knows it, for queries.
    pub(in crate::node) fn estimate_cluster_time(&self, cx: &Context) -> ClusterTime {
        let is_leader = cx.leadership_start.is_some();
        if is_leader {
            return cx.cluster_time();
        }
        // On a follower, `cluster_time` is the timestamp of the last applied entry.
        let mut timestamp = cx.cluster_time();
        let has_unapplied_entries = cx.applied < cx.last_index();
        if has_unapplied_entries && let Some(logged_timestamp) = last_logged_timestamp(cx) {
            timestamp = timestamp.max(logged_timestamp);
        }
        timestamp.after(self.elapsed_since_timestamp())
    }

    /// Restarts the measurement if a timestamped entry or a snapshot enters the log.
    pub(in crate::node) fn on_persist(&mut self, cx: &Context, persist: &Persist) {
        // A new leader begins its term with an empty entry, which has no timestamp.
        let has_timestamp =
            |entry: &Entry| matches!(&entry.content, Content::Command(command) if !command.is_empty());
        if persist.snapshot.is_some() || persist.entries.iter().rev().any(has_timestamp) {
            self.last_timestamp_at = cx.now;
        }
    }

    /// Records that the leader is alive, if a Raft message comes from it.
    pub(in crate::node) fn record_message(&mut self, cx: &Context, from: NodeId) {
        if cx.leader() == Some(from) {
            self.leader_seen_at = cx.now;
        }
    }
}

/// Returns the timestamp of the last command in the log, committed or not.
fn last_logged_timestamp(cx: &Context) -> Option<ClusterTime> {
    let last_command = cx.raft.as_ref()?.last_command()?;
    time_in(&last_command)
}

impl Part for TimeKeeper {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        None
    }

    fn handle_timeout(&mut self, _: &mut Context) {}

    /// Sets the cluster time from which a new leader continues, or clears it if this node does not lead.
    fn handle_soft_state_change(&mut self, cx: &mut Context, soft_state: SoftState) {
        let was_leader = cx.leadership_start.is_some();
        cx.leadership_start = None;
        if was_leader {
            self.leader_seen_at = cx.now;
        }
        if soft_state.role == Role::Leader {
            // The timestamp of the last applied entry is a lower bound.
            let mut cluster_time = cx.cluster_state.time();
            if let Some(logged_timestamp) = last_logged_timestamp(cx) {
                cluster_time = cluster_time.max(logged_timestamp.after(self.elapsed_since_timestamp()));
            }
            cx.leadership_start = Some(LeadershipStart { at: cx.now, cluster_time });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::kv::KeyValue;
    use crate::base::id::LogIndex;
    use crate::base::machine::Machine as _;
    use crate::cluster_state::session::{Proposal, command_in};
    use crate::node::Node;
    use crate::node::tests::{formed, hear, propose, settle, start};
    use crate::raft::{BIRTH, Body, Position, Raft, Verdict};

    fn at(seconds: u64) -> Instant {
        Instant::ORIGIN + Duration::from_secs(seconds)
    }

    /// Node 1 gets an entry of second 100 from its leader, which sends heartbeats for `led` more seconds. Then `silent`
    /// seconds pass, and node 1 becomes a candidate.
    fn candidate(led: u64, silent: u64) -> Node<KeyValue> {
        let mut node: Node<KeyValue> = start(formed(), at(0));
        settle(&mut node);
        let command =
            Proposal::Command("x".into()).seal(ClusterTime::default().after(Duration::from_secs(100)));
        let term = crate::base::id::Term::new(2);
        let entry = Entry::of_command(Position { index: LogIndex::new(2), term }, command);
        hear(&mut node, 2, Body::Append { previous: BIRTH, entries: vec![entry], commit: BIRTH.index });
        settle(&mut node);
        for second in 1..=led {
            node.core_mut().advance_clock(at(second));
            hear(&mut node, 2, Body::Heartbeat { commit: BIRTH.index, context: bytes::Bytes::new() });
            settle(&mut node);
        }
        node.core_mut().advance_clock(at(led + silent));
        while node.standing().unwrap().role != Role::Candidate {
            node.handle_timeout(node.deadline().unwrap().max(node.core.cx.now));
            settle(&mut node);
            hear(&mut node, 3, Body::PreVoteResponse(granted()));
            settle(&mut node);
        }
        node
    }

    fn granted() -> Verdict {
        Verdict { granted: true, commit: Position::default() }
    }

    /// Returns cluster time after the [`candidate`] is elected.
    fn time_after(led: u64, silent: u64) -> Duration {
        let mut node = candidate(led, silent);
        hear(&mut node, 3, Body::VoteResponse(granted()));
        settle(&mut node);
        node.core.cx.cluster_time().elapsed()
    }

    #[test]
    fn command_batched_with_winning_vote_gets_new_leaders_cluster_time() {
        let mut node = candidate(20, 0);
        hear(&mut node, 3, Body::VoteResponse(granted()));
        propose(&mut node, 1, 10);
        settle(&mut node);
        let command = node.core.cx.raft.as_ref().and_then(Raft::last_command).unwrap();
        assert_eq!(
            (command_in(&command).unwrap().1.len(), time_in(&command).unwrap().elapsed().as_secs()),
            (10, 120)
        );
    }

    #[test]
    fn leader_change_does_not_rewind_cluster_time() {
        assert_eq!(time_after(0, 0).as_secs(), 100);
        assert_eq!(time_after(20, 0).as_secs(), 120);
        assert_eq!(time_after(20, 60).as_secs(), 120, "time without a leader does not count");
    }
}
