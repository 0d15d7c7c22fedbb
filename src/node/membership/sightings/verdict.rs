//! Decides whether a node of a later generation, the *sighted node*, has displaced a member of this cluster.

use std::collections::BTreeSet;

use crate::base::id::NodeId;
use crate::cluster_state::lineage::Origin;

/// What this node knows about a sighted node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    /// How the generation of the sighted node began.
    pub(super) origin: Origin,
    pub(super) id_status: IdStatus,
    /// The member at whose address the sighted node has answered.
    pub(super) member_at_address: Option<NodeId>,
}

/// What the ID of the sighted node means in this cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum IdStatus {
    /// The ID belongs to a member, or to a former member that this cluster's own recovery has removed.
    Member(NodeId),
    /// An operator has removed or revoked the ID.
    RemovedOrRevoked,
    NeverMember,
}

/// How a sighted node relates to the members of this cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    /// The node has replaced this member.
    Displaces(NodeId),
    /// The node has the identity or the address of a member, but that member has run at the same time as its generation.
    CoexistingCopy,
    /// The node replaces no member.
    Unrelated,
}

/// Classifies a sighted node. `coexisting` are the members that have run at the same time as its generation.
pub(super) fn classify(evidence: Evidence, coexisting: &BTreeSet<NodeId>) -> Verdict {
    // A member's ID counts only after a recovery. A restored node has such an ID, too, but may be a drill with a backup.
    let recovered_member = match evidence.id_status {
        IdStatus::RemovedOrRevoked => return Verdict::Unrelated,
        IdStatus::Member(member) if evidence.origin == Origin::Recovery => Some(member),
        IdStatus::Member(_) | IdStatus::NeverMember => None,
    };
    match recovered_member.or(evidence.member_at_address) {
        Some(member) if coexisting.contains(&member) => Verdict::CoexistingCopy,
        Some(member) => Verdict::Displaces(member),
        None => Verdict::Unrelated,
    }
}

#[cfg(test)]
mod tests {
    use super::IdStatus::{Member, NeverMember, RemovedOrRevoked};
    use super::Verdict::{CoexistingCopy, Displaces, Unrelated};
    use super::*;
    use crate::cluster_state::lineage::Origin::{Recovery, Restore};

    #[test]
    fn later_generation_displaces_only_a_member_that_has_not_run_beside_it() {
        let [running, lost, other_lost] = [1, 2, 3].map(|id| NodeId::new(id).unwrap());
        let table = [
            ("a survivor at its address", Recovery, Member(lost), Some(lost), Displaces(lost)),
            ("a survivor at a new address", Recovery, Member(lost), None, Displaces(lost)),
            ("a survivor on another lost host", Recovery, Member(lost), Some(other_lost), Displaces(lost)),
            (
                "a survivor at a member's former address",
                Recovery,
                Member(lost),
                Some(running),
                Displaces(lost),
            ),
            ("a new node of the survivor on a lost host", Recovery, NeverMember, Some(lost), Displaces(lost)),
            ("a new node of the survivor elsewhere", Recovery, NeverMember, None, Unrelated),
            ("a recovered copy", Recovery, Member(running), None, CoexistingCopy),
            ("a recovered copy on a lost host", Recovery, Member(running), Some(lost), CoexistingCopy),
            ("a recovered node that was removed", Recovery, RemovedOrRevoked, None, Unrelated),
            ("a restore in place", Restore, Member(lost), Some(lost), Displaces(lost)),
            ("a restore on another lost host", Restore, Member(running), Some(lost), Displaces(lost)),
            ("a new node of the restore on a lost host", Restore, NeverMember, Some(lost), Displaces(lost)),
            ("a drill with the ID of a lost member", Restore, Member(lost), None, Unrelated),
            ("a drill with the ID of a running member", Restore, Member(running), None, Unrelated),
            (
                "a drill on a host that was stopped later",
                Restore,
                Member(lost),
                Some(running),
                CoexistingCopy,
            ),
            ("a new node of a drill on a retired host", Restore, NeverMember, None, Unrelated),
            (
                "a new node of a drill on a host that was stopped later",
                Restore,
                NeverMember,
                Some(running),
                CoexistingCopy,
            ),
            ("a revoked node on a lost host", Restore, RemovedOrRevoked, Some(lost), Unrelated),
        ];
        for (case, origin, id_status, member_at_address, verdict) in table {
            assert_eq!(
                classify(Evidence { origin, id_status, member_at_address }, &[running].into()),
                verdict,
                "{case}"
            );
        }
    }
}
