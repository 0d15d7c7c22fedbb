//! The rules of a session: it serves its owner while it lives, and applies each command at most once.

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
    /// The lowest sequence number above all that were used.
    pub(super) next_sequence: u64,
    /// The client has released the answers below this sequence number.
    pub(super) released_below: u64,
    /// Whether an operator or the client has ended the session.
    pub(super) is_ended: bool,
    /// Whether the table was full at a feature level that evicts sessions.
    pub(super) may_be_evicted: bool,
    /// The restricted client that has sent commands.
    pub(super) first_restricted_caller: Option<Principal>,
    /// The answer to each sequence number.
    pub(super) answers: SortedMap<u64, Bytes>,
}

/// One use of a session.
#[derive(Debug)]
pub(super) struct SessionRequest {
    pub(super) ticket: Ticket,
    pub(super) caller_info: Option<CallerInfo>,
    pub(super) has_command: bool,
}

impl Session {
    pub(super) fn is_live(&self, now: ClusterTime) -> bool {
        !self.is_ended && now < self.expires_at
    }

    /// Checks the result of a request against the model, and updates the model.
    pub(super) fn check(
        &mut self,
        now: ClusterTime,
        request: &SessionRequest,
        applied: &Applied,
        marks: &mut MarkCounts,
    ) {
        let sequence = request.ticket.number;
        self.released_below = self.released_below.max(request.ticket.oldest);
        let is_live = self.is_live(now);
        let Applied::Answered { answer, is_new, .. } = applied else {
            // A session retains at least its last answer, until a client releases it.
            let sequence_min = self.released_below.max(self.next_sequence.saturating_sub(1));
            let is_valid = is_live && request.caller_info == self.owner && sequence >= sequence_min;
            assert!(!is_valid || self.may_be_evicted, "{request:?} was refused");
            // A retry whose answer is forgotten still renews the session.
            if is_live && request.caller_info == self.owner {
                self.expires_at = now.after(self.lifetime);
            }
            return;
        };
        assert!(is_live, "{request:?} was served after the end of the session");
        self.expires_at = now.after(self.lifetime);
        if let Some(owner) = self.owner
            && let Some(caller_info) = request.caller_info
        {
            // Callers without names may use each other's sessions, unless the user is restricted.
            let are_unnamed = owner.caller.name().is_none() && caller_info.caller.name().is_none();
            let is_shared = !caller_info.is_restricted && are_unnamed;
            assert!(
                owner.caller == caller_info.caller || is_shared,
                "{request:?} was served in the session of {owner:?}"
            );
        }
        if !request.has_command {
            return;
        }
        if let Some(CallerInfo { caller, is_restricted: true }) = request.caller_info {
            let first_caller = *self.first_restricted_caller.get_or_insert(caller);
            assert_eq!(first_caller, caller, "restricted clients share a session");
        }
        self.next_sequence = self.next_sequence.max(sequence + 1);
        if *is_new {
            let previous_answer = self.answers.insert(sequence, answer.clone());
            assert!(previous_answer.is_none(), "{request:?} was applied twice");
            return;
        }
        assert!(self.answers.get(&sequence) == Some(answer), "{request:?} got another answer than before");
        // The session still had this answer, so it also retains all later ones.
        let retained_sizes: Vec<usize> =
            self.answers.range(sequence..).map(|(_, answer)| answer.len()).collect();
        assert!(
            retained_sizes.len() <= Knob::SessionAnswers.or(ANSWERS_MAX),
            "too many answers are retained"
        );
        assert!(
            retained_sizes.len() == 1 || retained_sizes.iter().sum::<usize>() <= ANSWER_BYTES_MAX,
            "too many bytes are retained"
        );
        marks.add(Mark::Retried, 1);
    }
}
