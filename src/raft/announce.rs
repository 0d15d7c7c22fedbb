//! Broadcasts the commit index when no append message carries it.
//!
//! Under load, each append carries the commit index, so no extra message is needed. Once the whole log is committed,
//! there may be no further append, so the leader sends heartbeats. It sends them immediately if it was idle before
//! these entries, and otherwise if no new entry arrives within [`IDLE_TIME`].

use core::time::Duration;
use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::{self, MessageType};
use serde::{Deserialize, Serialize};

use super::log::Log;
use crate::base::time::Instant;

/// Time without new entries after which a leader counts as idle.
const IDLE_TIME: Duration = Duration::from_millis(1);

/// Progress of the announcement.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Announcement {
    #[default]
    NotLeading,
    /// Some entries are not committed yet.
    Replicating {
        /// Whether the leader was idle before these entries.
        was_idle: bool,
    },
    /// The whole log is committed.
    Committed {
        committed_at: Instant,
        /// Followers that were sent the commit index. `None` until the announcement is due.
        informed_followers: Option<BTreeSet<u64>>,
    },
}

impl Announcement {
    pub(super) fn deadline(&self) -> Option<Instant> {
        if let Announcement::Committed { committed_at, informed_followers: None } = self {
            Some(*committed_at + IDLE_TIME)
        } else {
            None
        }
    }

    /// Returns whether no follower has been sent the announcement yet.
    pub(super) fn has_informed_no_follower(&self) -> bool {
        let Announcement::Committed { informed_followers: Some(followers), .. } = self else { return true };
        followers.is_empty()
    }

    /// Makes the announcement of a completely committed log due, without waiting for [`IDLE_TIME`].
    pub(super) fn make_due(&mut self) {
        if let Announcement::Committed { informed_followers, .. } = self
            && informed_followers.is_none()
        {
            *informed_followers = Some(BTreeSet::new());
        }
    }

    /// Moves to the state that the log and the time call for.
    pub(super) fn update(&mut self, now: Instant, raft: &raft::Raft<Log>) {
        if raft.state != StateRole::Leader {
            *self = Announcement::NotLeading;
            return;
        }
        let is_all_committed = raft.raft_log.committed == raft.raft_log.last_index();
        match self {
            Announcement::NotLeading => *self = Announcement::Replicating { was_idle: true },
            Announcement::Replicating { was_idle } if is_all_committed => {
                // A leader that was idle before these entries announces their commit at once.
                let informed_followers = if *was_idle { Some(BTreeSet::new()) } else { None };
                *self = Announcement::Committed { committed_at: now, informed_followers };
            }
            Announcement::Replicating { .. } => {}
            Announcement::Committed { committed_at, informed_followers } => {
                let is_idle = *committed_at + IDLE_TIME <= now;
                if !is_all_committed {
                    *self = Announcement::Replicating { was_idle: is_idle };
                } else if is_idle && informed_followers.is_none() {
                    *informed_followers = Some(BTreeSet::new());
                }
            }
        }
    }

    /// Sends the commit index to each follower that has the whole log, once, if the time for that has come. Returns whether it
    /// has sent anything.
    pub(super) fn send_if_due(&mut self, raft: &mut raft::Raft<Log>) -> bool {
        let Announcement::Committed { informed_followers: Some(informed_followers), .. } = self else {
            return false;
        };
        let commit_index = raft.raft_log.committed;
        let mut uninformed_followers = Vec::new();
        for (node, progress) in raft.prs().iter() {
            let is_caught_up = *node != raft.id && progress.matched == commit_index;
            if is_caught_up && !informed_followers.contains(node) {
                uninformed_followers.push(*node);
            }
        }
        informed_followers.extend(&uninformed_followers);
        for to in uninformed_followers.iter().copied() {
            let mut message = eraftpb::Message::default();
            message.set_msg_type(MessageType::MsgHeartbeat);
            message.from = raft.id;
            message.to = to;
            message.term = raft.term;
            message.commit = commit_index;
            raft.msgs.push(message);
        }
        !uninformed_followers.is_empty()
    }
}
