//! How operators list and end sessions.
//!
//! The client of an ended session may be cut off, and rely on its lease until that expires. So the session stays in the
//! table, with its keys, for the rest of its lifetime. It accepts no entry meanwhile, and counts against no limit.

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

/// An upper bound on the IDs of all sessions.
const SESSION_ID_MAX: LogIndex = LogIndex::new(u64::MAX);

/// The sessions that an operator lists or ends.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum SessionSelector {
    /// All sessions.
    All,
    /// Those of the caller with this name.
    Of(Principal),
    /// The one with this ID.
    Id(LogIndex),
}

/// A part of the session table.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SessionPage {
    /// The selected sessions, in the order of their IDs. There may be none although a further page follows.
    pub rows: Vec<SessionRow>,
    /// ID with which the next page begins.
    pub next: Option<LogIndex>,
}

/// A session in a [`SessionPage`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SessionRow {
    /// ID of the session.
    pub id: LogIndex,
    /// The caller that it belongs to. One from before feature level 5 may have none.
    pub owner: Option<Principal>,
    /// Its lifetime (TTL).
    pub lifetime: Duration,
    /// Time until it expires, unless it is renewed.
    pub remaining: Duration,
    /// Whether an operator has ended it, so that it only waits for its expiry.
    pub is_ended: bool,
}

impl Sessions {
    /// Returns the selected sessions among the next ones from an ID on.
    pub(crate) fn page(&self, selector: SessionSelector, from: LogIndex, now: ClusterTime) -> SessionPage {
        let (from, last_id) = match selector {
            SessionSelector::Id(id) => (id, id),
            SessionSelector::All | SessionSelector::Of(_) => (from, SESSION_ID_MAX),
        };
        let mut sessions = self.open.iter_from(from).take_while(|(id, _)| **id <= last_id);
        let rows =
            sessions.by_ref().take(Knob::ScanKeys.or(SESSIONS_PER_PAGE)).map(|(id, session)| SessionRow {
                id: *id,
                owner: self.owners.owner_or_claimant_of(*id).copied(),
                lifetime: Duration::from_millis(session.lifetime_ms),
                remaining: session.expires_at.elapsed().saturating_sub(now.elapsed()),
                is_ended: self.owners.is_ended_by_operator(*id),
            });
        let rows = rows.filter(|row| match selector {
            SessionSelector::Of(owner) => row.owner == Some(owner),
            SessionSelector::All | SessionSelector::Id(_) => true,
        });
        SessionPage { rows: rows.collect(), next: sessions.next().map(|(id, _)| *id) }
    }

    /// Ends sessions. They expire like all others, so the state machine learns of them in the entries that follow.
    pub(super) fn terminate(&mut self, termination: &Termination) {
        for id in &termination.sessions {
            let Some(session) = self.open.get_mut(id).map(Arc::make_mut) else { continue };
            self.owners.mark_ended_by_operator(*id);
            if termination.release == Release::UnsafeImmediate {
                self.by_expiry.remove(&(session.expires_at, *id));
                session.expires_at = session.expires_at.min(self.time);
                self.by_expiry.insert((session.expires_at, *id), ());
            }
        }
    }
}
