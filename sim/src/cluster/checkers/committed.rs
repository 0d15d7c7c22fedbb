//! Raft §5.3 and §5.4.3: a committed entry is durable on a quorum, and never changes.
//!
//! When the first node commits an entry, a quorum must have it on disk, according to the checker's own copies of the
//! disks. A wiped disk counts with its former contents. Every node that commits the entry later must have the same log
//! up to that entry.
//!
//! The quorum is one of the committed membership (Raft §6), which is the result of the last membership change before
//! the entry. Until the leader has applied that change, the previous membership counts. A membership change itself is
//! committed by the membership that precedes it.

use rivven_cluster::id::{LogIndex, NodeId, Term};
use rivven_cluster::node::Durable;
use rivven_cluster::raft::{BIRTH, Membership, Position};
use rivven_cluster::sorted_map::SortedMap;

use super::log_matching::Prefix;
use super::{DurablePromise, LogMatching, Rule, Verdict, violated};

/// Remembers the committed log.
#[derive(Default)]
pub struct Committed {
    /// Membership from each index on. The first is that of the initial members, at the position `BIRTH` before the first entry.
    memberships: SortedMap<LogIndex, Membership>,
    log: SortedMap<LogIndex, CommittedEntry>,
    /// Index up to which the commits of each node were checked.
    last_checked_indexes: SortedMap<u64, LogIndex>,
    /// Learners that were demoted from voters.
    demoted_learners: SortedMap<NodeId, Demotion>,
    /// Entries that were committed since the last call of [`Committed::take_new_commits`].
    new_commits: Vec<Position>,
}

struct CommittedEntry {
    /// The entry's term, and the hash of the log up to it.
    prefix: Prefix,
    /// Term of the first node that was seen to commit the entry. It was committed in this term or an earlier one.
    committed_by_term: Term,
}

struct Demotion {
    /// Whether the learner was suspended from the membership after its demotion.
    was_suspended: bool,
}

impl Committed {
    /// Creates the checker of a cluster with this number of initial members, in which nothing is committed.
    pub fn new(initial_member_count: u64) -> Committed {
        let initial_voters = (1..=initial_member_count).filter_map(NodeId::new);
        let memberships = SortedMap::from([(BIRTH.index, Membership::of_voters(initial_voters))]);
        Committed { memberships, ..Committed::default() }
    }

    /// Records a forced recovery: the cluster continues with one node, whose disk holds this state.
    pub fn on_recovery(&mut self, durable: &Durable) {
        let membership = durable.snapshot.as_ref().map(|snapshot| snapshot.membership.clone());
        let memberships = SortedMap::from([(BIRTH.index, membership.unwrap_or_default())]);
        *self = Committed { memberships, ..Committed::default() };
    }

    /// Returns the last index up to which a log, given by its prefixes, equals the committed log, or 0 if there is none.
    pub fn last_common_index(&self, log: &[(LogIndex, Prefix)]) -> LogIndex {
        let last_common = log.iter().rfind(|(index, prefix)| self.prefix_up_to(*index) == Some(*prefix));
        last_common.map(|(index, _)| *index).unwrap_or_default()
    }

    /// Returns the entries that were committed since the last call, in order.
    pub fn take_new_commits(&mut self) -> Vec<Position> {
        core::mem::take(&mut self.new_commits)
    }

    /// Records that the disk of `node` was emptied. Its commits are checked again from the start.
    pub fn on_disk_wiped(&mut self, node: u64) {
        self.last_checked_indexes.remove(&node);
    }

    /// Returns the membership after the last committed change.
    pub fn members(&self) -> &Membership {
        let (_, members) = self.memberships.last_key_value().expect("there are founders");
        members
    }

    /// Returns the membership after the entry at an index.
    pub(super) fn members_at(&self, index: LogIndex) -> &Membership {
        let (_, members) = self.memberships.range(..=index).next_back().expect("there are founders");
        members
    }

    /// Returns the index of the change that has removed a node.
    pub fn removal_index_of(&self, node: NodeId) -> Option<LogIndex> {
        self.memberships
            .iter()
            .find(|(_, members)| members.removed().contains(&node))
            .map(|(index, _)| *index)
    }

    /// Checks whether a node was demoted from voter to learner and not promoted since, in a cluster at this feature level.
    pub fn is_demoted(&self, node: NodeId, feature_level: u16) -> bool {
        /// Lowest feature level at which a demotion outlasts a suspension.
        const LASTING_DEMOTION_FEATURE_LEVEL: u16 = 6;
        let Some(demotion) = self.demoted_learners.get(&node) else { return false };
        !demotion.was_suspended || feature_level >= LASTING_DEMOTION_FEATURE_LEVEL
    }

    /// Checks the entries that `node` has committed. `commit_index` is its commit index, limited to the entries on its own
    /// disk, and `term` is its present term. `logs` and `disks` are the checkers that follow each node's log and disk.
    pub fn check_commits(
        &mut self,
        node: u64,
        commit_index: LogIndex,
        term: Term,
        logs: &LogMatching,
        disks: &DurablePromise,
    ) -> Verdict {
        let last_checked_index = self.last_checked_indexes.get(&node).copied().unwrap_or_default();
        // After a restart the commit index starts lower. Entries that were checked before need no second check.
        let mut index = last_checked_index.next().max(logs.snapshot_index(node));
        while index <= commit_index {
            let Some(prefix) = logs.prefix_up_to(node, index) else { break };
            self.last_checked_indexes.insert(node, index);
            match self.prefix_up_to(index) {
                Some(committed_prefix) if committed_prefix == prefix => {}
                Some(committed_prefix) => {
                    let description = format!(
                        "index {index} was committed in term {}, node {node} commits another log of term {}",
                        committed_prefix.term, prefix.term
                    );
                    return violated(Rule::Committed, description);
                }
                None => {
                    self.log.insert(index, CommittedEntry { prefix, committed_by_term: term });
                    let position = Position { index, term: prefix.term };
                    // `BIRTH` counts as committed once all initial members agree to bootstrap, before any has it on disk.
                    if index > BIRTH.index && !self.is_durable_on_quorum(position, logs, disks) {
                        let description = format!(
                            "node {node} commits index {index} of term {}, which is not durable on a majority of {:?}",
                            prefix.term,
                            self.members(),
                        );
                        return violated(Rule::Committed, description);
                    }
                    self.apply_membership_change(position, logs);
                    self.new_commits.push(position);
                }
            }
            index = index.next();
        }
        Ok(())
    }

    /// Checks that a quorum of a membership that may commit the entry has it on disk.
    fn is_durable_on_quorum(&self, position: Position, logs: &LogMatching, disks: &DurablePromise) -> bool {
        // A membership change needs a quorum of the membership before it. Any other entry may also be committed by the membership
        // before that one, until the leader has applied the last change.
        let is_membership_change = logs.membership_change(position).is_some();
        let eligible_count = if is_membership_change { 1 } else { 2 };
        let mut eligible_memberships = self.memberships.range(..position.index).rev().take(eligible_count);
        let has_entry = |node: &NodeId| disks.has_had_entry(node.value(), position.index, position.term);
        eligible_memberships.any(|(_, membership)| {
            let nodes_with_entry = membership.members().filter(has_entry).collect();
            membership.is_quorum(&nodes_with_entry)
        })
    }

    /// Updates the membership if the entry is a valid membership change.
    fn apply_membership_change(&mut self, position: Position, logs: &LogMatching) {
        let Some(change) = logs.membership_change(position) else { return };
        let Ok(new_membership) = self.members().after(change, position.term) else { return };
        self.memberships.insert(position.index, new_membership);
        for node in change.demoted() {
            self.demoted_learners.insert(node, Demotion { was_suspended: false });
        }
        // The leavers are the nodes that the change removes or suspends.
        for node in change.leavers() {
            if let Some(demotion) = self.demoted_learners.get_mut(&node) {
                demotion.was_suspended = true;
            }
        }
        for node in change.promoted() {
            self.demoted_learners.remove(&node);
        }
    }

    /// Checks that `node`, which has rewritten its log from `first_rewritten_index` on, still has all entries that it committed.
    pub fn check_rewrite(&self, node: u64, first_rewritten_index: LogIndex, logs: &LogMatching) -> Verdict {
        let Some(last_checked_index) = self.last_checked_indexes.get(&node) else { return Ok(()) };
        if first_rewritten_index > *last_checked_index {
            return Ok(());
        }
        for (index, committed) in self.log.range(first_rewritten_index..=*last_checked_index) {
            if logs.prefix_up_to(node, *index) != Some(committed.prefix) {
                let description = format!("node {node} has committed index {index}, and replaces it");
                return violated(Rule::Committed, description);
            }
        }
        Ok(())
    }

    /// Returns the term of the committed entry at an index, and the hash of the log up to it.
    pub fn prefix_up_to(&self, index: LogIndex) -> Option<Prefix> {
        self.log.get(&index).map(|committed| committed.prefix)
    }

    /// Returns the last index that was certainly committed in a term before `term`.
    pub fn last_committed_before(&self, term: Term) -> Option<LogIndex> {
        self.log.iter().rfind(|(_, committed)| committed.committed_by_term < term).map(|(index, _)| *index)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::log_matching::tests::{batch, birth, entry, founded};
    use super::*;
    use rivven_cluster::id::WriteId;
    use rivven_cluster::node::WriteBatch;

    fn write_durably(disks: &mut DurablePromise, node: u64, batch: &WriteBatch) {
        disks.on_write(node, batch).unwrap();
        disks.on_written(node, WriteId::default());
    }

    /// Returns the disks of nodes that have the entry `a` at index 2.
    pub fn disks_with_one_entry(nodes: &[u64]) -> DurablePromise {
        let mut disks = DurablePromise::default();
        for node in nodes {
            write_durably(&mut disks, *node, &birth());
            write_durably(&mut disks, *node, &batch(vec![entry(2, 2, "a")]));
        }
        disks
    }

    #[test]
    fn commit_without_a_durable_quorum_is_a_violation() {
        let mut logs = founded(&[1, 2, 3]);
        let mut disks = DurablePromise::default();
        let one_entry = batch(vec![entry(2, 2, "a")]);
        for node in 1..=3 {
            write_durably(&mut disks, node, &birth());
        }
        logs.on_written(1, &one_entry).unwrap();
        write_durably(&mut disks, 1, &one_entry);
        let mut checker = Committed::new(3);
        assert_eq!(checker.check_commits(1, LogIndex::new(1), Term::new(2), &logs, &disks), Ok(()));
        assert!(checker.check_commits(1, LogIndex::new(2), Term::new(2), &logs, &disks).is_err());
        write_durably(&mut disks, 2, &one_entry);
        assert_eq!(Committed::new(3).check_commits(1, LogIndex::new(2), Term::new(2), &logs, &disks), Ok(()));
    }

    #[test]
    fn different_entry_at_a_committed_index_is_a_violation() {
        let mut logs = founded(&[1, 2]);
        let disks = disks_with_one_entry(&[1, 2]);
        logs.on_written(1, &batch(vec![entry(2, 2, "a")])).unwrap();
        logs.on_written(2, &batch(vec![entry(2, 3, "b")])).unwrap();
        let mut checker = Committed::new(2);
        assert_eq!(checker.check_commits(1, LogIndex::new(2), Term::new(2), &logs, &disks), Ok(()));
        assert!(checker.check_commits(2, LogIndex::new(2), Term::new(2), &logs, &disks).is_err());
    }

    #[test]
    fn overwriting_a_committed_entry_is_a_violation() {
        let mut logs = founded(&[1]);
        let disks = disks_with_one_entry(&[1]);
        logs.on_written(1, &batch(vec![entry(2, 2, "a")])).unwrap();
        let mut checker = Committed::new(1);
        assert_eq!(checker.check_commits(1, LogIndex::new(2), Term::new(2), &logs, &disks), Ok(()));
        assert_eq!(checker.check_rewrite(1, LogIndex::new(2), &logs), Ok(()));
        logs.on_written(1, &batch(vec![entry(2, 3, "b")])).unwrap();
        assert!(checker.check_rewrite(1, LogIndex::new(2), &logs).is_err());
    }
}
