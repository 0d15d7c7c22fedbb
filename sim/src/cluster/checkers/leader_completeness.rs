//! Raft §5.4, leader completeness: a leader holds every entry that was committed in an earlier term.

use rivven_cluster::id::Term;

use super::{Committed, LogMatching, Rule, Verdict, violated};

/// Checks the log on the disk of a new leader of `term`. The log was durable before the node asked for votes.
///
/// A node that was paused may still win an old election. It may lack entries that were committed in later terms.
pub(super) fn check(node: u64, term: Term, logs: &LogMatching, committed: &Committed) -> Verdict {
    let Some(index) = committed.last_committed_before(term) else { return Ok(()) };
    // By log matching, an equal prefix means that all entries before it are equal.
    if index < logs.snapshot_index(node) {
        // The entry is covered by a snapshot.
        return Ok(());
    }
    match logs.prefix_up_to(node, index) {
        Some(leader_prefix) if committed.prefix_up_to(index) != Some(leader_prefix) => {
            let description =
                format!("node {node} leads, but has another log than was committed up to {index}");
            violated(Rule::LeaderCompleteness, description)
        }
        None => {
            let description = format!("node {node} leads without the entry at {index}, which is committed");
            violated(Rule::LeaderCompleteness, description)
        }
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::committed::tests::disks_with_one_entry;
    use super::super::log_matching::tests::{batch, entry, founded};
    use super::*;
    use rivven_cluster::id::LogIndex;

    #[test]
    fn a_leader_without_a_committed_entry_is_a_violation() {
        let mut logs = founded(&[1, 2, 3]);
        let promises = disks_with_one_entry(&[1, 2]);
        logs.on_written(1, &batch(vec![entry(2, 2, "a")])).unwrap();
        logs.on_written(3, &batch(vec![entry(2, 3, "b")])).unwrap();
        let mut committed = Committed::new(3);
        let two = LogIndex::new(2);
        committed.check_commits(1, two, Term::new(2), &logs, &promises).unwrap();
        assert_eq!(check(1, Term::new(3), &logs, &committed), Ok(()));
        assert!(check(2, Term::new(3), &logs, &committed).is_err());
        assert!(check(3, Term::new(3), &logs, &committed).is_err());
        assert_eq!(check(3, Term::new(2), &logs, &committed), Ok(()), "an old term");
    }
}
