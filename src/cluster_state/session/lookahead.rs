//! Finds out that a committed renewal will succeed, before the entries ahead of it are applied.
//!
//! Whether a session is open depends only on the times and tickets in the log, not on the state machine. So a lease need
//! not be lost while its renewal waits behind slow commands or a long query.

use serde::{Deserialize, Serialize};

use super::record::{Record, time_in};
use super::table::{LEASES_MAX, Sessions};
use super::termination::Termination;
use super::ticket::Ticket;
use crate::base::id::LogIndex;
use crate::base::sorted_map::SortedMap;
use crate::cluster_state::time::ClusterTime;

/// What some committed entries will do to the session table. It is valid from feature level
/// [`SESSIONS_END`](super::SESSIONS_END) on, where no session is evicted.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Lookahead {
    /// Index of the last entry that was read.
    last_read_index: LogIndex,
    /// Latest time in these entries.
    latest_time: ClusterTime,
    /// For each session that these entries use, the time until which it is certainly open, or `None` if an entry ends it.
    expiries: SortedMap<LogIndex, Option<ClusterTime>>,
}

impl Lookahead {
    /// Returns the index after which to continue reading, given the last one that is applied.
    pub(crate) fn resume(&mut self, applied: LogIndex) -> LogIndex {
        if self.last_read_index <= applied || self.expiries.len() > LEASES_MAX {
            *self = Lookahead { last_read_index: applied, ..Lookahead::default() };
        }
        self.last_read_index
    }

    /// Reads the next entry. Returns whether it only renews a session, and certainly will.
    pub(crate) fn read(&mut self, sessions: &Sessions, index: LogIndex, entry: &[u8]) -> bool {
        self.last_read_index = index;
        self.latest_time = self.latest_time.max(sessions.time).max(time_in(entry).unwrap_or_default());
        if let Some(termination) = Termination::in_entry(entry) {
            self.expiries.extend(termination.sessions.into_iter().map(|session| (session, None)));
        }
        let Some((caller_info, Record::Once(_, ticket, command))) = Record::decode_entry(entry) else {
            return false;
        };
        let is_denied =
            caller_info.is_some_and(|caller_info| !sessions.may_use_session(&caller_info, &ticket));
        if is_denied || sessions.owners.is_ended_by_operator(ticket.session) {
            return false;
        }
        // The default time is before every expiry, so the session table alone decides until an entry renews the session.
        let expiry = self.expiries.entry(ticket.session).or_insert(Some(ClusterTime::default()));
        if command.is_empty() && ticket.number == Ticket::END {
            *expiry = None;
        }
        let Some(session) = sessions.open.get(&ticket.session) else { return false };
        let Some(expires_at) = expiry else { return false };
        if session.expires_at.max(*expires_at) <= self.latest_time {
            return false;
        }
        *expires_at = self.latest_time.after(core::time::Duration::from_millis(session.lifetime_ms));
        command.is_empty()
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
        assert_eq!(lookahead.resume(applied), last);
        lookahead.expiries.insert(LogIndex::new(0), None);
        assert_eq!(lookahead.resume(applied), applied);
        assert!(lookahead.expiries.is_empty());
    }
}
