//! The rules of a session: it serves its owner while it lives, and applies each command at most once.
//!
//! A caller is *restricted* if the access policy limits it to what it was granted.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::access::Principal;
use rivven_cluster::knobs::Knob;
use rivven_cluster::session::{ANSWER_BYTES_MAX, ANSWERS_MAX, Applied, ClusterTime, Ticket};
use rivven_cluster::sorted_map::SortedMap;

use super::entries::CallerInfo;
use super::marks::Mark;
use crate::components::MarkCounts;

/// The model of a client session.
#[derive(Default)]
pub(super) struct Session {
    /// The caller that opened the session, if its entry named one.
    pub(super) owner: Option<CallerInfo>,
    pub(super) lifetime: Duration,
    pub(super) expires_at: ClusterTime,
    /// One more than the highest sequence number that was used, or 0 before the first command.
    pub(super) next_sequence: u64,
    /// The client has acknowledged the answers below this sequence number, so the session may discard them.
    pub(super) acknowledged_below: u64,
    /// Whether an operator or the client has ended the session.
    pub(super) is_ended: bool,
    /// Whether the session table has been full at a feature level that evicts sessions.
    pub(super) may_be_evicted: bool,
    /// The first restricted client that has sent a command. No other restricted client may send one.
    pub(super) first_restricted_caller: Option<Principal>,
    /// The answer to each sequence number.
    pub(super) answers: SortedMap<u64, Bytes>,
}

/// A log entry that uses a session.
#[derive(Debug)]
pub(super) struct SessionRequest {
    /// The session's ID, the sequence number, and the acknowledgment of earlier answers.
    pub(super) ticket: Ticket,
    pub(super) caller_info: Option<CallerInfo>,
    /// Without a command, the request only renews or ends the session.
    pub(super) has_command: bool,
}

impl Session {
    pub(super) fn is_live(&self, now: ClusterTime) -> bool {
        !self.is_ended && now < self.expires_at
    }

    /// Checks the result of a request against the model, and updates the model.
    pub(super) fn check_result(
        &mut self,
        now: ClusterTime,
        request: &SessionRequest,
        applied: &Applied,
        marks: &mut MarkCounts,
    ) {
        let Ticket { number: sequence, oldest: acknowledged_below, .. } = request.ticket;
        self.acknowledged_below = self.acknowledged_below.max(acknowledged_below);
        let Applied::Answered { answer, is_new: is_newly_applied, .. } = applied else {
            self.check_refusal(now, request);
            return;
        };
        assert!(self.is_live(now), "{request:?} was served after the end of the session");
        self.expires_at = now.after(self.lifetime);
        self.check_caller(request);
        if !request.has_command {
            return;
        }
        if let Some(CallerInfo { caller, is_restricted: true }) = request.caller_info {
            let first_caller = *self.first_restricted_caller.get_or_insert(caller);
            assert_eq!(first_caller, caller, "restricted clients share a session");
        }
        self.next_sequence = self.next_sequence.max(sequence + 1);
        if *is_newly_applied {
            let previous_answer = self.answers.insert(sequence, answer.clone());
            assert!(previous_answer.is_none(), "{request:?} was applied twice");
            return;
        }
        assert!(self.answers.get(&sequence) == Some(answer), "{request:?} got another answer than before");
        // This is a retry. The session still had its answer, so it also retains all later ones.
        self.check_answer_retention(sequence);
        marks.add(Mark::Retried, 1);
    }

    /// Checks that a request was refused for a reason, and updates the model.
    fn check_refusal(&mut self, now: ClusterTime, request: &SessionRequest) {
        // An ended session may refuse anything, and any session may refuse another caller.
        if !self.is_live(now) || request.caller_info != self.owner {
            return;
        }
        // A session retains at least its last answer, until the client acknowledges it.
        let highest_used_sequence = self.next_sequence.saturating_sub(1);
        let sequence = request.ticket.number;
        let may_have_discarded_answer =
            sequence < highest_used_sequence || sequence < self.acknowledged_below;
        assert!(may_have_discarded_answer || self.may_be_evicted, "{request:?} was refused");
        // A retry whose answer was discarded still renews the session.
        self.expires_at = now.after(self.lifetime);
    }

    /// Checks that the sender of a served request may use the session.
    fn check_caller(&self, request: &SessionRequest) {
        if let Some(owner) = self.owner
            && let Some(sender) = request.caller_info
        {
            // Callers without names may use each other's sessions, unless the sender is restricted.
            let are_both_unnamed = owner.caller.name().is_none() && sender.caller.name().is_none();
            let may_share = are_both_unnamed && !sender.is_restricted;
            assert!(
                owner.caller == sender.caller || may_share,
                "{request:?} was served in the session of {owner:?}"
            );
        }
    }

    /// Checks that the answers from `first_sequence` on are within the limits of a session.
    fn check_answer_retention(&self, first_sequence: u64) {
        let answer_sizes: Vec<usize> =
            self.answers.range(first_sequence..).map(|(_, answer)| answer.len()).collect();
        // The limit is `ANSWERS_MAX`, unless this run has lowered it with a knob.
        let answer_count_max = Knob::SessionAnswers.or(ANSWERS_MAX);
        assert!(answer_sizes.len() <= answer_count_max, "too many answers are retained");
        // A single answer is retained whatever its size.
        let total_bytes: usize = answer_sizes.iter().sum();
        assert!(answer_sizes.len() == 1 || total_bytes <= ANSWER_BYTES_MAX, "too many bytes are retained");
    }
}
