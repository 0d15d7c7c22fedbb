//! Predicts that a committed session renewal will succeed, before the entries that precede it are applied.
//!
//! Whether a session is open depends only on the times and tickets in the log, not on the state machine. So a lease need
//! not be lost while its renewal waits behind slow commands or a long query.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::record::{Record, time_in};
use super::table::{LEASES_MAX, Sessions};
use super::termination::Termination;
use super::ticket::Ticket;
use crate::base::id::LogIndex;
use crate::base::sorted_map::SortedMap;
use crate::cluster_state::time::ClusterTime;

/// The predicted expiry of a session that an entry ends.
const ENDED: Option<ClusterTime> = None;

/// What the committed entries that were read ahead of the applied index will do to the session table. It is valid from
/// feature level [`SESSIONS_END`](super::SESSIONS_END) on, where no session is evicted.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Lookahead {
    /// Index of the last entry that was read.
    last_read_index: LogIndex,
    /// Cluster time after the entries that were read.
    latest_time: ClusterTime,
    /// By the ID of each session that those entries use: the time until which it is certainly open, or [`ENDED`].
    expiries: SortedMap<LogIndex, Option<ClusterTime>>,
}

impl Lookahead {
    /// Returns the index after which to continue reading. Restarts at the `applied` index if that has caught up, or if too many
    /// sessions are tracked.
    pub(crate) fn resume_scan(&mut self, applied: LogIndex) -> LogIndex {
        if self.last_read_index <= applied || self.expiries.len() > LEASES_MAX {
            *self = Lookahead { last_read_index: applied, ..Lookahead::default() };
        }
        self.last_read_index
    }

    /// Reads the next entry. Returns whether it is a keep-alive that will certainly renew its session.
    pub(crate) fn scan_entry(&mut self, sessions: &Sessions, index: LogIndex, entry: &[u8]) -> bool {
        self.last_read_index = index;
        self.latest_time = self.latest_time.max(sessions.time);
        if let Some(entry_time) = time_in(entry) {
            self.latest_time = self.latest_time.max(entry_time);
        }
        if let Some(termination) = Termination::in_entry(entry) {
            self.expiries.extend(termination.sessions.into_iter().map(|session_id| (session_id, ENDED)));
        }

        let Some((caller_info, record)) = Record::decode_entry(entry) else { return false };
        // Only a command in a session renews that session.
        let Record::Once(_, ticket, command) = record else { return false };
        let is_denied =
            caller_info.is_some_and(|caller_info| !sessions.may_use_session(&caller_info, &ticket));
        if is_denied || sessions.owners.is_ended_by_operator(ticket.session) {
            return false;
        }

        // The default time is before every expiry, so the session table alone decides until an entry renews the session.
        let prediction = self.expiries.entry(ticket.session).or_insert(Some(ClusterTime::default()));
        let is_keep_alive = command.is_empty();
        if is_keep_alive && ticket.number == Ticket::END {
            *prediction = ENDED;
        }
        let Some(session) = sessions.open.get(&ticket.session) else { return false };
        let Some(predicted_expiry) = prediction else { return false };
        let has_expired = session.expires_at.max(*predicted_expiry) <= self.latest_time;
        if has_expired {
            return false;
        }
        *predicted_expiry = self.latest_time.after(Duration::from_millis(session.lifetime_ms));
        is_keep_alive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookahead_with_too_many_sessions_restarts_at_the_applied_index() {
        let [applied, last] = [5, 9].map(LogIndex::new);
        let expires_at = (1..).take(LEASES_MAX).map(|session| (LogIndex::new(session), None)).collect();
        let mut lookahead = Lookahead { last_read_index: last, expiries: expires_at, ..Lookahead::default() };
        assert_eq!(lookahead.resume_scan(applied), last);
        lookahead.expiries.insert(LogIndex::new(0), None);
        assert_eq!(lookahead.resume_scan(applied), applied);
        assert!(lookahead.expiries.is_empty());
    }
}
