//! Changes the access policy, and passes the changes in the log on to the checks.

use crate::application::access::{Change, Policy, PolicyError, Sender};
use crate::application::state_machine::StateMachine;
use crate::base::id::RequestId;
use crate::cluster_state::session::ControlEntry;
use crate::node::protocol::request::NodeReply;
use crate::node::upgrades::features::is_raising_first_level;
use crate::node::{Node, Rejection};
use crate::raft::{self, Persist};

/// Maximum number of changes that are appended and not applied. They do not count as proposals, so that no client can
/// hold up its own revocation.
const PENDING_MAX: usize = 64;

impl Change {
    /// Returns the change in a log entry.
    #[must_use]
    pub fn in_entry(entry: &[u8]) -> Option<Change> {
        if let ControlEntry::Access(change) = ControlEntry::read(entry)? { Some(*change) } else { None }
    }
}

impl<S> Node<S> {
    /// Returns the access policy that the node has applied, and a number that grows when it changes.
    ///
    /// The node enforces the policy for requests. A transport needs it to close the connections of revoked certificates.
    /// A change that is not committed must close none, since the node may need them to learn that the change was lost.
    #[must_use]
    pub fn policy(&self) -> (u64, &Policy) {
        (self.cx.access.revision, self.cx.cluster_state.policy())
    }
}

impl<S: StateMachine> Node<S> {
    /// Raft -> policy: reads what has come into the log.
    pub(super) fn note_policy_changes(&mut self, persist: &Persist) {
        let cx = &mut self.cx;
        let replaced = persist.entries.first().filter(|_| !cx.leads()).map(|first| first.at.index);
        if let Some(from) = persist.snapshot.as_ref().map(|snapshot| snapshot.at.index).or(replaced) {
            cx.access.truncate(cx.cluster_state.policy(), from);
        }
        cx.access.read(&persist.entries);
    }

    /// Appends an operator's change of the policy. The reply follows when it is applied.
    pub(in crate::node) fn change_policy(&mut self, id: RequestId, operator: &Sender, change: Change) {
        let cx = &mut self.cx;
        if !cx.leads() {
            return cx.refuse_request(id, cx.not_leader());
        }
        let may_be_behind = !cx.has_applied_decisions() || is_raising_first_level(cx);
        let is_busy = cx.access.pending.len() >= PENDING_MAX || self.state.leaving.is_closed();
        if is_busy || (may_be_behind && !cx.has_access_control()) {
            return cx.refuse_request(id, Rejection::Busy);
        }
        let is_member = |node| cx.membership().is_some_and(|members| members.contains(node));
        let checked = cx.has_access_control().then(|| cx.access.policy.check(operator, &change, is_member));
        if let Err(error) = checked.unwrap_or(Err(PolicyError::FeatureLevel)) {
            return cx.reply(id, cx.node_reply(&NodeReply::PolicyError(&error)));
        }
        let (command, before) =
            (ControlEntry::Access(Box::new(change.clone())).seal(cx.cluster_time()), cx.last_index());
        cx.handle_raft(raft::Input::Propose(vec![raft::Proposal { id, command }]));
        // The next commands are appended before Raft outputs this entry.
        if cx.last_index() > before {
            cx.access.append(cx.last_index(), change);
        }
    }
}
