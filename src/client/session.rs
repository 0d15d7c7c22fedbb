//! Assigns sequence numbers to the commands of a session, so that each is applied once despite retries.
//!
//! # Overtaken commands
//!
//! A session caches a limited [number](ANSWERS_MAX) of answers with a limited [total size](ANSWER_BYTES_MAX). Beyond
//! that, it evicts the answer with the lowest number. It then applies no command with that number or a lower one,
//! because it cannot tell an evicted command from one that never arrived. So if a busy leader rejects a command, and
//! later commands with large answers overtake its retry, the retry fails as if the session had expired.
//!
//! All nodes apply that rule to the same entries, so it cannot change in a running cluster. The client avoids the
//! problem instead, using what only it knows:
//!
//! * It limits the commands in flight, so that their answers fit into the cache even if each is as large as the largest
//!   so far.
//! * If a command fails this way and no earlier attempt can have been appended, it was never applied and never will be.
//!   The client retries it under a new number.
//! * During that retry, the client assigns no further number. No command can overtake the retry, so a second failure
//!   means that the session has expired.

use std::collections::BTreeSet;

use super::call::Call;
use super::lease::LeaseTime;
use super::outcome::ClientError;
use crate::base::id::LogIndex;
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::base::time::Instant;
use crate::cluster_state::session::{ANSWER_BYTES_MAX, ANSWERS_MAX, Ticket};
use crate::node::Reply;

/// The sequence numbers of the commands of one session.
///
/// Get a number with [`begin`](Numbers::begin), send the command with its [`ticket`](Numbers::ticket), and pass the
/// reply to [`answered`](Numbers::answered). Always release the number with [`end`](Numbers::end).
#[derive(Clone, Debug)]
#[doc(alias = "SequenceNumbers")]
pub struct Numbers {
    /// ID of the session.
    session: LogIndex,
    next_number: u64,
    /// Numbers that were assigned and not released yet.
    in_flight: BTreeSet<u64>,
    /// Highest number that was answered, or 0 before the first answer. Commands are numbered from 1.
    highest_answered: u64,
    /// Length of the longest answer so far, in bytes.
    longest_answer_bytes: usize,
    /// The new number of an overtaken command. No further number is assigned until it is released.
    pending_retry: Option<u64>,
    /// Whether the session has certainly ended.
    has_ended: bool,
    /// Timing of the session's lease. Each command that is answered renews it.
    lease_time: LeaseTime,
}

impl Numbers {
    /// The sequence number of every renewal, which is an empty command and never waits for other commands.
    ///
    /// Requires feature level [`LEASES`](crate::session::LEASES).
    pub const RENEWAL: u64 = 0;

    /// Creates the state for a newly opened session.
    #[must_use]
    pub fn new(session: LogIndex, lease_time: LeaseTime) -> Numbers {
        Numbers {
            session,
            next_number: 1,
            in_flight: BTreeSet::new(),
            highest_answered: 0,
            longest_answer_bytes: 0,
            pending_retry: None,
            has_ended: false,
            lease_time,
        }
    }

    /// Assigns the next sequence number, or returns `None` if the command must wait until another has
    /// [ended](Numbers::end).
    ///
    /// Set `is_retry` if [`answered`](Numbers::answered) asked for a retry under a new number.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::SessionExpired`] if the session is known to have ended.
    pub fn begin(&mut self, is_retry: bool) -> Result<Option<u64>, ClientError> {
        if self.has_ended {
            return Err(ClientError::SessionExpired);
        }
        let number = self.next_number;
        // The span includes released numbers above the lowest one, because the session still caches their answers.
        let in_flight_span = number - self.lowest_in_flight();
        if self.pending_retry.is_some() || in_flight_span >= self.answer_cache_capacity() {
            return Ok(None);
        }
        self.next_number += 1;
        self.in_flight.insert(number);
        if is_retry {
            self.pending_retry = Some(number);
        }
        Ok(Some(number))
    }

    /// Returns the ticket for the next attempt of a command.
    #[must_use]
    pub fn ticket(&self, number: u64) -> Ticket {
        Ticket { session: self.session, number, oldest: self.lowest_in_flight() }
    }

    /// Handles the reply to a command and returns it, or returns `None` if the command must be retried under a new
    /// number.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::SessionExpired`] if the session has ended, and [`ClientError::Unknown`] if it has evicted
    /// the answer.
    pub fn answered(
        &mut self,
        now: Instant,
        number: u64,
        reply: Reply,
        call: &Call,
    ) -> Result<Option<Reply>, ClientError> {
        let is_closing_command = number == Ticket::END;
        if is_closing_command && matches!(reply, Reply::Done { .. } | Reply::Expired) {
            self.mark_ended();
            return Ok(Some(reply));
        }
        if let Reply::Done { answer, .. } = &reply {
            self.highest_answered = self.highest_answered.max(number);
            self.longest_answer_bytes = self.longest_answer_bytes.max(answer.len());
            self.lease_time.record_renewal(call.attempt_started_at(), now);
        }
        if reply != Reply::Expired {
            return Ok(Some(reply));
        }
        // `Expired` means that the session has ended, or that later commands have overtaken this one.
        let cannot_be_overtaken = number == Numbers::RENEWAL || self.pending_retry == Some(number);
        if cannot_be_overtaken {
            self.mark_ended();
            return Err(ClientError::SessionExpired);
        }
        if !call.may_have_happened() {
            // No attempt was applied, so a retry under a new number is safe.
            return Ok(None);
        }
        if self.highest_answered < number {
            // No later command was answered, so nothing shows that the session is still alive.
            return Err(ClientError::SessionExpired);
        }
        // A later command was answered, so the session is alive and has only evicted this answer.
        let reason = "its answer was lost, and the session remembers only the last 4 MiB of answers";
        Err(ClientError::Unknown(reason.to_owned()))
    }

    /// Releases a number, whatever the outcome of its command. An unanswered command may still reach a node.
    pub fn end(&mut self, number: u64) {
        self.in_flight.remove(&number);
        if self.pending_retry == Some(number) {
            self.pending_retry = None;
        }
    }

    /// Records that the session has ended, or that the client is closing it.
    pub(crate) fn mark_ended(&mut self) {
        self.has_ended = true;
        self.lease_time.mark_lost();
    }

    /// Records that the lease is lost, although the session may still be open.
    #[cfg(feature = "quic-base")]
    pub(crate) fn mark_lease_lost(&mut self) {
        self.lease_time.mark_lost();
    }

    /// Returns whether the session is known to have ended. One whose lease is lost may still be open.
    #[cfg(feature = "quic-base")]
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns whether the session has ended, and no command waits for an answer.
    pub(super) fn is_ended_and_idle(&self) -> bool {
        self.has_ended && self.in_flight.is_empty()
    }

    /// Returns when the session must be renewed, and until when it is certainly alive.
    #[must_use]
    pub fn time(&self) -> LeaseTime {
        self.lease_time
    }

    /// Returns the next number, which is above those of all commands so far.
    pub(super) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Returns the lowest number in flight, or the next number if none is in flight.
    ///
    /// Tickets carry it as `oldest`. Once the cluster has applied such a ticket, it applies no command with a lower number.
    pub(super) fn lowest_in_flight(&self) -> u64 {
        self.in_flight.first().copied().unwrap_or(self.next_number)
    }

    /// Returns how many answers the session caches if none is longer than the longest so far.
    fn answer_cache_capacity(&self) -> u64 {
        // The longest answer has 0 bytes before the first one arrives.
        let bytes_per_answer = self.longest_answer_bytes.max(1);
        // The simulator can lower this limit.
        let answers_max = Knob::SessionAnswers.or(ANSWERS_MAX);
        to_u64((ANSWER_BYTES_MAX / bytes_per_answer).clamp(1, answers_max))
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use bytes::Bytes;

    use super::*;
    use crate::base::id::Term;
    use crate::client::{Failure, Nodes};
    use crate::node::Request;
    use crate::raft::Position;

    const NOW: Instant = Instant::ORIGIN;

    fn numbers() -> Numbers {
        Numbers::new(LogIndex::new(7), LeaseTime::new(core::time::Duration::from_secs(9), NOW))
    }

    /// Returns a call that was sent, perhaps with a lost answer before.
    fn call(may_have_happened: bool) -> Call {
        let ticket = numbers().ticket(1);
        let command = Bytes::from("a");
        let request = Request::Propose(crate::cluster_state::session::Proposal::Once { ticket, command });
        let mut call = Call::new(&request, NOW + core::time::Duration::from_secs(1));
        if may_have_happened {
            let lost = Err(Failure::Lost("the connection broke".to_owned()));
            let address = "node1:9093".parse().unwrap();
            call.answered(NOW, &address, lost, &mut Nodes::new(vec![address.clone(), address.clone()]));
        }
        call
    }

    fn done(bytes: usize) -> Reply {
        let at = Position { index: LogIndex::new(9), term: Term::new(2) };
        Reply::Done { at, answer: Bytes::from(vec![0; bytes]) }
    }

    #[test]
    fn long_answers_limit_the_commands_in_flight() {
        let mut numbers = numbers();
        assert_eq!(numbers.begin(false), Ok(Some(1)));
        numbers.answered(NOW, 1, done(ANSWER_BYTES_MAX / 2), &call(false)).unwrap();
        assert_eq!(numbers.begin(false), Ok(Some(2)));
        assert_eq!(numbers.begin(false), Ok(None));
        numbers.end(1);
        assert_eq!(numbers.begin(false), Ok(Some(3)));
        assert_eq!(numbers.ticket(3).oldest, 2);
    }

    #[test]
    fn overtaken_command_is_renumbered_and_retried_alone() {
        let mut numbers = numbers();
        assert_eq!(numbers.begin(false), Ok(Some(1)));
        assert_eq!(numbers.answered(NOW, 1, Reply::Expired, &call(false)), Ok(None));
        numbers.end(1);
        assert_eq!(numbers.begin(true), Ok(Some(2)));
        assert_eq!(numbers.begin(false), Ok(None), "no command can overtake it");
        assert_eq!(numbers.answered(NOW, 2, Reply::Expired, &call(false)), Err(ClientError::SessionExpired));
        numbers.end(2);
        assert_eq!(numbers.begin(false), Err(ClientError::SessionExpired));
    }

    #[test]
    fn possibly_applied_command_is_not_retried_under_a_new_number() {
        let mut numbers = numbers();
        assert_eq!(numbers.begin(false), Ok(Some(1)));
        assert_eq!(numbers.answered(NOW, 1, Reply::Expired, &call(true)), Err(ClientError::SessionExpired));
        assert_eq!(numbers.begin(false), Ok(Some(2)));
        numbers.answered(NOW, 2, done(1), &call(false)).unwrap();
        let forgotten = numbers.answered(NOW, 1, Reply::Expired, &call(true));
        assert_matches!(forgotten, Err(ClientError::Unknown(_)), "the session is alive");
    }

    #[test]
    fn a_renewal_waits_for_no_command() {
        let mut numbers = numbers();
        while numbers.begin(false).unwrap().is_some() {}
        let ticket = numbers.ticket(Numbers::RENEWAL);
        assert_eq!((ticket.number, ticket.oldest), (0, 1));
        assert_eq!(numbers.answered(NOW, 0, Reply::Expired, &call(false)), Err(ClientError::SessionExpired));
    }

    #[test]
    fn each_answered_command_renews_the_lease() {
        let mut numbers = numbers();
        let mut call = call(false);
        let later = NOW + core::time::Duration::from_millis(900);
        call.begin(later, &mut Nodes::new(vec!["node1:9093".parse().unwrap()])).unwrap();
        numbers.answered(later, 1, done(1), &call).unwrap();
        assert_eq!(numbers.time(), LeaseTime::new(core::time::Duration::from_secs(9), later));
    }
}
