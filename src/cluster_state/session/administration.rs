//! How operators list and end sessions.
//!
//! The client of a session that an operator ends may be disconnected, and rely on its lease until that expires. So the
//! session stays in the table for the rest of its lifetime, and keeps the locks and keys that it owns. Meanwhile it accepts
//! no command or renewal, and does not count against the capacity of the table or a quota.

use core::time::Duration;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::table::Sessions;
use super::termination::{Release, Termination};
use crate::application::access::Principal;
use crate::base::id::LogIndex;
use crate::base::knobs::Knob;
use crate::cluster_state::time::ClusterTime;

/// Maximum number of sessions that one request looks at or ends.
pub(crate) const SESSIONS_PER_PAGE: usize = 1024;

/// An upper bound on the IDs of all sessions. The ID of a session is the index of the entry that opened it.
const SESSION_ID_MAX: LogIndex = LogIndex::new(u64::MAX);

/// The sessions that an operator lists or ends.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum SessionSelector {
    /// All sessions.
    All,
    /// The sessions of this caller.
    Of(Principal),
    /// The session with this ID.
    Id(LogIndex),
}

/// A part of the session table.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SessionPage {
    /// The selected sessions, in the order of their IDs. There may be none although a further page follows.
    pub rows: Vec<SessionRow>,
    /// ID with which the next page begins, or `None` on the last page.
    pub next: Option<LogIndex>,
}

/// A session in a [`SessionPage`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SessionRow {
    /// ID of the session.
    pub id: LogIndex,
    /// The caller that it belongs to. A session that was opened below feature level 5 may have no owner.
    pub owner: Option<Principal>,
    /// Its lifetime (TTL).
    pub lifetime: Duration,
    /// Time until it expires, unless it is renewed.
    pub remaining: Duration,
    /// Whether an operator has ended it, so that it only waits for its expiry.
    pub is_ended: bool,
}

impl Sessions {
    /// Examines up to [`SESSIONS_PER_PAGE`] sessions, beginning at the ID `page_start`, and returns those that `selector`
    /// matches.
    pub(crate) fn page(
        &self,
        selector: SessionSelector,
        page_start: LogIndex,
        now: ClusterTime,
    ) -> SessionPage {
        let (first_id, last_id) = match selector {
            SessionSelector::Id(id) => (id, id),
            SessionSelector::All | SessionSelector::Of(_) => (page_start, SESSION_ID_MAX),
        };
        let mut sessions = self.open.iter_from(first_id).take_while(|(id, _)| **id <= last_id);
        // The simulator may lower the limit.
        let examined_max = Knob::ScanKeys.or(SESSIONS_PER_PAGE);
        let mut rows = Vec::new();
        for (id, session) in sessions.by_ref().take(examined_max) {
            let row = SessionRow {
                id: *id,
                owner: self.owners.owner_or_claimant_of(*id).copied(),
                lifetime: Duration::from_millis(session.lifetime_ms),
                remaining: session.expires_at.elapsed().saturating_sub(now.elapsed()),
                is_ended: self.owners.is_ended_by_operator(*id),
            };
            let is_selected = match selector {
                SessionSelector::Of(owner) => row.owner == Some(owner),
                SessionSelector::All | SessionSelector::Id(_) => true,
            };
            if is_selected {
                rows.push(row);
            }
        }
        SessionPage { rows, next: sessions.next().map(|(id, _)| *id) }
    }

    /// Marks sessions as ended by an operator. They leave the table by expiry, so the state machine is notified at a later entry.
    pub(super) fn mark_ended_by_operator(&mut self, termination: &Termination) {
        for id in &termination.sessions {
            let Some(session) = self.open.get_mut(id).map(Arc::make_mut) else { continue };
            self.owners.mark_ended_by_operator(*id);
            if termination.release == Release::UnsafeImmediate {
                // Bring the expiry forward to the current cluster time.
                self.by_expiry.remove(&(session.expires_at, *id));
                session.expires_at = session.expires_at.min(self.time);
                self.by_expiry.insert((session.expires_at, *id), ());
            }
        }
    }
}
