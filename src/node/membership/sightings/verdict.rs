//! Decides whether a node of a later generation has taken the place of a member.

use std::collections::BTreeSet;

use crate::base::id::NodeId;
use crate::cluster_state::lineage::Origin;

/// What a node knows about a node of a later generation of its cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    /// How that generation began.
    pub(super) origin: Origin,
    pub(super) id_status: IdStatus,
    /// The member at whose listed address it has answered.
    pub(super) member_at_address: Option<NodeId>,
}

/// What the ID of that node means in this cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum IdStatus {
    /// It is that of a member, or of one that this cluster's own recovery has left behind.
    Member(NodeId),
    /// An operator has removed or revoked it.
    RemovedOrRevoked,
    NeverMember,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    /// It has taken the place of this member.
    Displaces(NodeId),
    /// It is in the place of a member that has run beside its generation.
    CoexistingCopy,
    /// It is in no member's place.
    Unrelated,
}

/// Classifies a node of a later generation, beside which the members in `coexisting` have run.
pub(super) fn classify(evidence: Evidence, coexisting: &BTreeSet<NodeId>) -> Verdict {
    // A restored node has the ID of a member, too, but anyone can restore a backup.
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
