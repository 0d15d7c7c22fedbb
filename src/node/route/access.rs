//! Changes the access policy, ends sessions, and answers requests about both.
//!
//! `cx.access` is the *logged policy*: the applied policy, plus the changes that are in the log but not applied yet.

use std::sync::Arc;

use crate::application::access::{Change, PolicyError, Revocation, Sender};
use crate::base::features::{ACCESS_CHANGES, ACCESS_CONTROL};
use crate::base::id::{LogIndex, RequestId, TopicId};
use crate::cluster_state::session::{ControlEntry, SESSIONS_PER_PAGE, Termination};
use crate::node::parts::node_core::Core;
use crate::node::protocol::request::{AccessAnswer, AccessQuery, NodeReply};
use crate::node::requests::authority::{Rank, check_sender};
use crate::node::requests::permissions::grants_of;
use crate::node::requests::replies::ReadRequest;
use crate::node::upgrades::features::is_raising_initial_feature_level;
use crate::node::{Rejection, Reply};
use crate::raft::{self, Persist};

/// Maximum number of policy changes and session terminations that are appended and not applied. They do not count as proposals, so
/// that no client can hold up its own revocation.
const PENDING_CHANGES_MAX: usize = 64;
/// Maximum number of topics that one line of the audit log names.
const TOPIC_NAMES_MAX: usize = 64;

impl Change {
    /// Returns the policy change in a log entry, if the entry is one.
    #[must_use]
    #[doc(hidden)]
    pub fn in_entry(entry: &[u8]) -> Option<Change> {
        let Some(ControlEntry::Access(change)) = ControlEntry::decode(entry) else { return None };
        Some(*change)
    }
}

impl Core<'_> {
    /// Updates the logged policy with the entries that Raft appends to the log, or truncates from it.
    pub(super) fn track_policy_changes(&mut self, persist: &Persist) {
        let cx = &mut self.cx;
        let first_replaced_index = match &persist.snapshot {
            Some(snapshot) => Some(snapshot.at.index),
            // A leader only appends.
            None if cx.is_leader() => None,
            None => persist.entries.first().map(|first_entry| first_entry.at.index),
        };
        if let Some(first_replaced_index) = first_replaced_index {
            cx.access.truncate(cx.cluster_state.policy(), first_replaced_index);
        }
        cx.access.track_entries(&persist.entries);
    }

    /// Appends an operator's change of the policy. The reply follows when it is applied.
    pub(in crate::node) fn change_policy(&mut self, id: RequestId, operator: &Sender, change: Change) {
        if let Err(reply) = self.check_may_append(change.required_level()) {
            return self.cx.reply(id, reply);
        }
        let cx = &mut self.cx;
        let is_member = |node| cx.membership().is_some_and(|members| members.is_member_or_suspended(node));
        if let Err(error) = cx.access.policy.check_change(operator, &change, is_member) {
            return cx.reply(id, cx.encode_node_reply(&NodeReply::PolicyError(&error)));
        }
        let control_entry = ControlEntry::Access(Box::new(change.clone()));
        // Record the change now, because the next commands are authorized before Raft outputs this entry.
        if let Some(index) = self.propose_for_operator(id, control_entry) {
            self.cx.access.record_change(index, change);
        }
    }

    /// Appends an operator's termination of sessions. The reply follows when it is applied.
    pub(super) fn end_sessions(&mut self, id: RequestId, termination: Termination) {
        // An operator ends at most one page of listed sessions at a time.
        if termination.sessions.len() > SESSIONS_PER_PAGE {
            return self.cx.reject_request(id, Rejection::Forbidden);
        }
        if let Err(reply) = self.check_may_append(ACCESS_CHANGES) {
            return self.cx.reply(id, reply);
        }
        if let Some(index) = self.propose_for_operator(id, ControlEntry::EndSessions(termination)) {
            self.cx.access.record_termination(index);
        }
    }

    /// Proposes a control entry for the request `id`. Returns its index, or `None` if Raft has declined it.
    fn propose_for_operator(&mut self, id: RequestId, control_entry: ControlEntry) -> Option<LogIndex> {
        let cx = &mut self.cx;
        let command = control_entry.encode_at(cx.cluster_time());
        let last_index_before = cx.last_index();
        cx.handle_raft(raft::Input::Propose(vec![raft::Proposal { id, command }]));
        let last_index = cx.last_index();
        let was_appended = last_index > last_index_before;
        was_appended.then_some(last_index)
    }

    /// Checks that this node can append an entry that needs the feature level `required_level`.
    fn check_may_append(&mut self, required_level: u16) -> Result<(), Reply> {
        let cx = &mut self.cx;
        if !cx.is_leader() {
            return Err(cx.rejection_reply(cx.not_leader_rejection()));
        }
        let has_level = if required_level == ACCESS_CONTROL {
            // The level of access control counts as soon as it is in the log. Other levels must be applied.
            cx.has_access_control()
        } else {
            cx.metadata().feature_level() >= required_level
        };
        // A new leader has not applied its member changes until it has applied all entries of earlier leaders, which may
        // raise the level. A new cluster may be about to append a raise. In both cases the operator should retry.
        let may_have_unapplied_level =
            !cx.has_applied_member_changes() || is_raising_initial_feature_level(cx);
        let has_too_many_changes = cx.access.unapplied_count() >= PENDING_CHANGES_MAX;
        let is_shutting_down = self.parts.leaving.rejects_commands();
        let may_reach_level_soon = may_have_unapplied_level && !has_level;
        if has_too_many_changes || is_shutting_down || may_reach_level_soon {
            return Err(cx.rejection_reply(Rejection::Busy));
        }
        if !has_level {
            return Err(
                cx.encode_node_reply(&NodeReply::PolicyError(&PolicyError::level_too_low(required_level)))
            );
        }
        Ok(())
    }

    pub(super) fn handle_access_query(&mut self, id: RequestId, sender: &Arc<Sender>, query: AccessQuery) {
        match query {
            AccessQuery::Sessions(..) if !self.cx.is_leader() => {
                self.cx.reject_request(id, self.cx.not_leader_rejection())
            }
            AccessQuery::OwnGrants | AccessQuery::Sessions(..) => {
                self.queue_linearizable_read(id, ReadRequest::Access(Arc::clone(sender), query));
            }
            AccessQuery::HasSeen(_) | AccessQuery::TopicNames(_) | AccessQuery::TokenAuthorities => {
                let reply = self.answer_access_query(sender, &query);
                self.cx.reply(id, reply);
            }
        }
    }

    pub(super) fn answer_access_query(&mut self, sender: &Sender, query: &AccessQuery) -> Reply {
        // The sender may have been revoked while its request waited for a linearizable read.
        if let Err(rejection) = check_sender(&self.cx, sender, Rank::Client) {
            return self.cx.rejection_reply(rejection);
        }
        let cx = &self.cx;
        let cluster_state = &self.cx.cluster_state;
        let answer = match query {
            AccessQuery::OwnGrants => {
                AccessAnswer::OwnGrants(grants_of(cx, cluster_state.policy(), sender).map(Vec::from))
            }
            AccessQuery::Sessions(selector, first_session) => AccessAnswer::Sessions(
                cluster_state.session_table().page(*selector, *first_session, cx.cluster_time()),
            ),
            // Asks whether a caller has recently used this name or certificate, to warn of a typo in a revocation.
            AccessQuery::HasSeen(name_or_certificate) => {
                let has_session = match name_or_certificate {
                    Revocation::Name(name) => cluster_state.session_table().owners.session_count(name) > 0,
                    Revocation::Certificate(_) => false,
                };
                AccessAnswer::HasSeen(has_session || cx.access.seen.contains(name_or_certificate))
            }
            AccessQuery::TopicNames(topics) => {
                let id_with_name =
                    |id: &TopicId| cx.metadata().topic(*id).map(|topic| (*id, topic.spec.name.clone()));
                AccessAnswer::TopicNames(
                    topics.iter().take(TOPIC_NAMES_MAX).filter_map(id_with_name).collect(),
                )
            }
            AccessQuery::TokenAuthorities => {
                AccessAnswer::TokenAuthorities(cluster_state.enrollment().pinned_authorities())
            }
        };
        cx.encode_node_reply(&NodeReply::Access(&answer))
    }
}
