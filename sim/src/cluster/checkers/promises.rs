//! Raft thesis §6.4.1: a voter that has confirmed a read votes for no candidate within the shortest election timeout.
//!
//! Read leases rest on that promise. It is not durable, so a member that starts must behave as if it had just made one. The
//! target of a leadership transfer is exempt (Raft thesis §3.10).

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::id::Term;
use rivven_cluster::raft::{Body, Message};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Tolerance for the resolution of the clocks.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(5);

/// Remembers the last promise of each voter.
#[derive(Default)]
pub struct Promises {
    voters: SortedMap<u64, Voter>,
}

#[derive(Default)]
struct Voter {
    /// Time at which its last promise began: when it received the last read that it has confirmed, or when it started.
    promised_at: Option<Duration>,
    /// Identifies the last read that the leader has asked it to confirm. A heartbeat with an empty context carries no read.
    last_read_context: Bytes,
    last_read_received_at: Duration,
    /// Time at which it received the first vote or pre-vote request of each term.
    vote_requested_at: SortedMap<Term, Duration>,
    /// Terms in which the candidate was chosen by a leadership transfer.
    transfer_terms: BTreeSet<Term>,
}

impl Promises {
    /// Records that a process of `node` started. For a member, that counts as a promise.
    pub fn on_start(&mut self, node: u64, is_member: bool, now: Duration) {
        self.voters.insert(node, Voter { promised_at: is_member.then_some(now), ..Voter::default() });
    }

    /// Records a message that `node` receives.
    pub fn on_receive(&mut self, node: u64, message: &Message, now: Duration) {
        if let Body::Vote(request) | Body::PreVote(request) = &message.body {
            let voter = self.voters.entry(node).or_default();
            voter.vote_requested_at.entry(message.term).or_insert(now);
            if request.transfer {
                voter.transfer_terms.insert(message.term);
            }
        } else if let Body::Heartbeat { context, .. } = &message.body
            && !context.is_empty()
        {
            let voter = self.voters.entry(node).or_default();
            voter.last_read_context = context.clone();
            voter.last_read_received_at = now;
        }
    }

    /// Checks a message that `node` sends. A promise lasts for `promise_duration`.
    pub fn on_send(
        &mut self,
        node: u64,
        message: &Message,
        now: Duration,
        promise_duration: Duration,
    ) -> Verdict {
        let voter = self.voters.entry(node).or_default();
        // A voter confirms a read by echoing its context.
        if let Body::HeartbeatResponse { context, .. } = &message.body
            && !context.is_empty()
            && *context == voter.last_read_context
        {
            voter.promised_at = Some(voter.last_read_received_at);
        }
        let (Body::VoteResponse(response) | Body::PreVoteResponse(response)) = &message.body else {
            return Ok(());
        };
        if !response.granted || voter.transfer_terms.contains(&message.term) {
            return Ok(());
        }
        let Some(promised_at) = voter.promised_at else { return Ok(()) };
        let Some(requested_at) = voter.vote_requested_at.get(&message.term) else { return Ok(()) };
        let was_requested_after_promise = *requested_at > promised_at;
        let is_promise_in_force = now + CLOCK_TOLERANCE < promised_at + promise_duration;
        if was_requested_after_promise && is_promise_in_force {
            let description = format!(
                "node {node} votes in term {} only {:?} after its promise",
                message.term,
                now - promised_at
            );
            return violated(Rule::ReadLeases, description);
        }
        Ok(())
    }
}
