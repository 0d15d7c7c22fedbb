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

/// State of the *announcement*: the heartbeats that tell the followers that the whole log is committed.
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
        /// `None` while the announcement is not due yet. Afterwards, the followers that were sent the commit index so far.
        informed_followers: Option<BTreeSet<u64>>,
    },
}

impl Announcement {
    /// Returns the time at which the announcement becomes due, if it is waiting for [`IDLE_TIME`] to pass.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if let Announcement::Committed { committed_at, informed_followers: None } = self {
            Some(*committed_at + IDLE_TIME)
        } else {
            None
        }
    }

    /// Returns whether any follower has been sent the announcement.
    pub(super) fn has_informed_any_follower(&self) -> bool {
        let Announcement::Committed { informed_followers: Some(followers), .. } = self else { return false };
        !followers.is_empty()
    }

    /// Makes the announcement due, if the whole log is committed.
    pub(super) fn make_due(&mut self) {
        if let Announcement::Committed { informed_followers, .. } = self
            && informed_followers.is_none()
        {
            *informed_followers = Some(BTreeSet::new());
        }
    }

    /// Updates the state from this node's role, its log and the time.
    pub(super) fn update(&mut self, now: Instant, raft: &raft::Raft<Log>) {
        if raft.state != StateRole::Leader {
            *self = Announcement::NotLeading;
            return;
        }
        let is_all_committed = raft.raft_log.committed == raft.raft_log.last_index();
        match *self {
            // A new leader counts as idle, so that it announces its first commit at once.
            Announcement::NotLeading => *self = Announcement::Replicating { was_idle: true },
            Announcement::Replicating { was_idle } if is_all_committed => {
                *self = Announcement::Committed { committed_at: now, informed_followers: None };
                if was_idle {
                    self.make_due();
                }
            }
            Announcement::Replicating { .. } => {}
            Announcement::Committed { committed_at, .. } => {
                let is_idle = committed_at + IDLE_TIME <= now;
                if !is_all_committed {
                    *self = Announcement::Replicating { was_idle: is_idle };
                } else if is_idle {
                    self.make_due();
                }
            }
        }
    }

    /// If the announcement is due, sends the commit index to each follower that has the whole log and is not informed yet.
    /// Returns whether it sent a message.
    pub(super) fn send_if_due(&mut self, raft: &mut raft::Raft<Log>) -> bool {
        let Announcement::Committed { informed_followers: Some(informed_followers), .. } = self else {
            return false;
        };
        let commit_index = raft.raft_log.committed;
        let mut uninformed_followers = Vec::new();
        for (node, progress) in raft.prs().iter() {
            let is_caught_up_follower = *node != raft.id && progress.matched == commit_index;
            if is_caught_up_follower && !informed_followers.contains(node) {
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
