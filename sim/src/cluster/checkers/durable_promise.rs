//! Raft Fig. 2, "updated on stable storage before responding": a message is sent only after its promise is durable.
//!
//! The *promise* of a message is the term, the vote or the entries that its receiver may rely on.
//!
//! The checker keeps a copy of each node's disk. A batch enters the copy when the disk reports it as written. Each
//! message that a node sends must be covered by the copy. After a restart, the disk must equal the copy, either
//! without or with the whole batch that was in flight, since batches are atomic.

use rivven_cluster::id::{LogIndex, NodeId, Term, WriteId};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::Logs;
use rivven_cluster::raft::{BIRTH, Body, Content, Entry, Message, Position, Snapshot};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Keeps a copy of each disk.
#[derive(Default)]
pub struct DurablePromise {
    /// The copies, by node ID.
    disks: SortedMap<u64, Disk>,
    /// What the disk of each node contained before each of its wipes.
    wiped_disks: SortedMap<u64, Vec<Durable>>,
}

#[derive(Default)]
struct Disk {
    /// The state after all batches that the disk has reported as written.
    durable: Durable,
    /// Batch that is being written.
    in_flight: Option<WriteBatch>,
    /// Position of the snapshot that is being saved.
    snapshot_in_flight: Option<Position>,
    /// Position of the last snapshot that the current process has saved.
    saved_snapshot: Option<Position>,
    /// Whether the node is the only survivor of a forced recovery or a restore. Its first snapshot is saved together with
    /// the batch that refers to it.
    is_in_forced_recovery: bool,
}

impl DurablePromise {
    /// Records a forced recovery or a restore: the cluster continues with `node` alone, whose disk holds `durable`.
    pub fn on_forced_recovery(&mut self, node: u64, durable: &Durable) {
        let disk = Disk { durable: durable.clone(), is_in_forced_recovery: true, ..Disk::default() };
        *self = DurablePromise { disks: SortedMap::from([(node, disk)]), wiped_disks: SortedMap::new() };
    }

    /// Checks a batch that `node` writes.
    pub fn on_write(&mut self, node: u64, batch: &WriteBatch) -> Verdict {
        let disk = self.disks.entry(node).or_default();
        disk.in_flight = Some(batch.clone());
        // A batch may refer to a snapshot that it installs, or up to which it compacts the log. Either must be saved already,
        // except the initial snapshot of a cluster, whose position is `BIRTH`.
        for snapshot in batch.snapshot.iter().chain(&batch.compact) {
            let must_be_saved = snapshot.at != BIRTH && !disk.is_in_forced_recovery;
            if must_be_saved && disk.saved_snapshot != Some(snapshot.at) {
                let description =
                    format!("node {node} names the snapshot at {:?}, which is not saved", snapshot.at);
                return violated(Rule::DurablePromise, description);
            }
        }
        if let Some([earlier, later]) =
            batch.entries.array_windows().find(|[earlier, later]| earlier.at.index.next() != later.at.index)
        {
            let description =
                format!("node {node} writes {:?} after {:?} in one batch", later.at, earlier.at);
            return violated(Rule::LogMatching, description);
        }
        check_no_regression(node, &disk.durable, batch)
    }

    /// Records that `node` starts to save a snapshot.
    pub fn on_snapshot_save_started(&mut self, node: u64, at: Position) {
        self.disks.entry(node).or_default().snapshot_in_flight = Some(at);
    }

    /// Records that the snapshot of `node` is durable.
    pub fn on_snapshot_saved(&mut self, node: u64) {
        let disk = self.disks.entry(node).or_default();
        if let Some(at) = disk.snapshot_in_flight.take() {
            disk.saved_snapshot = Some(at);
        }
    }

    /// Records that a batch of `node` is durable. Returns the batch, or `None` if none with this ID is in flight.
    pub fn on_written(&mut self, node: u64, id: WriteId) -> Option<WriteBatch> {
        let disk = self.disks.entry(node).or_default();
        let batch = disk.in_flight.take_if(|batch| batch.id == id)?;
        if batch.snapshot.is_some() {
            disk.is_in_forced_recovery = false;
        }
        disk.durable.apply(&batch);
        Some(batch)
    }

    /// Checks that `node` would restart with the membership that it has applied, unless it is still writing.
    pub fn check_membership(&self, node: u64, applied_index: LogIndex) -> Verdict {
        let Some(Disk { durable, in_flight: None, .. }) = self.disks.get(&node) else { return Ok(()) };
        let mut uncommitted =
            durable.entries.iter().rev().take_while(|entry| entry.at.index > durable.hard_state.commit);
        let is_applied_change =
            |entry: &&Entry| entry.at.index <= applied_index && matches!(entry.content, Content::Change(_));
        let Some(change) = uncommitted.find(is_applied_change) else { return Ok(()) };
        let description =
            format!("a restart of node {node} would undo the membership change at {:?}", change.at);
        violated(Rule::DurablePromise, description)
    }

    /// Checks the state that `node` has recovered from its disk at a start.
    pub fn on_start(&mut self, node: u64, recovered: &Durable) -> Verdict {
        let disk = self.disks.entry(node).or_default();
        let mut with_in_flight = disk.durable.clone();
        if let Some(batch) = disk.in_flight.take() {
            with_in_flight.apply(&batch);
        }
        disk.snapshot_in_flight = None;
        disk.saved_snapshot = None;
        let is_expected = *recovered == disk.durable || *recovered == with_in_flight;
        let without_in_flight = core::mem::replace(&mut disk.durable, recovered.clone());
        if is_expected {
            return Ok(());
        }
        let description = format!(
            "node {node} started on a disk that is neither what was durable nor that with the last batch: {}",
            describe_difference(recovered, &without_in_flight, &with_in_flight),
        );
        violated(Rule::DurablePromise, description)
    }

    /// Returns whether the disk of `node` belongs to a member of a cluster.
    pub fn is_member(&self, node: u64) -> bool {
        let Some(disk) = self.disks.get(&node) else { return false };
        let formation_state = &disk.durable.standing;
        formation_state.cluster().is_some()
    }

    /// Records that the disk of `node` was wiped.
    pub fn on_disk_wiped(&mut self, node: u64) {
        let Disk { mut durable, in_flight, .. } = core::mem::take(self.disks.entry(node).or_default());
        // The batch may have reached the disk before the wipe.
        if let Some(batch) = in_flight {
            durable.apply(&batch);
        }
        self.wiped_disks.entry(node).or_default().push(durable);
    }

    /// Returns whether `node` has an entry of this index and term, or had it before its disk was wiped.
    pub fn has_had_entry(&self, node: u64, index: LogIndex, term: Term) -> bool {
        // Entries that a snapshot replaces count as well, since a snapshot contains only committed entries.
        let has_entry_on = |durable: &Durable| {
            durable.snapshot.as_ref().is_some_and(|snapshot| index < snapshot.at.index)
                || term_at(durable, index) == Some(term)
        };
        self.disks.get(&node).is_some_and(|disk| has_entry_on(&disk.durable))
            || self.wiped_disks.get(&node).is_some_and(|wiped| wiped.iter().any(has_entry_on))
    }

    /// Checks that `node` uses a term as its fencing token only once that term is durable.
    pub fn check_fencing_token(&self, node: u64, token: Term) -> Verdict {
        if self.disks.get(&node).is_some_and(|disk| has_reached_term(&disk.durable, token)) {
            return Ok(());
        }
        violated(
            Rule::DurablePromise,
            format!("node {node} shows the token {token} before that term is durable"),
        )
    }

    /// Checks that `node` tells another node of its removal only once it knows durably that the removal is committed.
    pub fn check_removal_notice(&self, node: u64, removed: NodeId, removal_index: LogIndex) -> Verdict {
        if self.disks.get(&node).is_some_and(|disk| disk.durable_commit_index() >= removal_index) {
            return Ok(());
        }
        let description = format!(
            "node {node} dismisses node {removed}, but may forget that index {removal_index} is committed"
        );
        violated(Rule::DurablePromise, description)
    }

    /// Checks that the promise of a message from `node` to `to` is durable.
    pub fn on_send(&self, node: u64, to: u64, message: &Message) -> Verdict {
        let empty = Disk::default();
        let durable = &self.disks.get(&node).unwrap_or(&empty).durable;
        let is_durable = match &message.body {
            // A pre-vote promises nothing (Raft thesis §9.6).
            Body::PreVote(_) | Body::PreVoteResponse(_) => true,
            Body::Vote(_) => is_vote_durable(durable, message.term, node),
            Body::VoteResponse(response) if response.granted => is_vote_durable(durable, message.term, to),
            Body::AppendAccepted { index, .. } => {
                // An acknowledgement of an earlier term may be sent together with the write that replaces its
                // entries. The receiver cannot tell it from one that was delayed by the network.
                let is_from_earlier_term = durable.hard_state.term > message.term;
                is_from_earlier_term
                    || (has_reached_term(durable, message.term) && has_log_up_to(durable, *index))
            }
            Body::VoteResponse(_)
            | Body::Append { .. }
            | Body::AppendRejected { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatResponse { .. }
            | Body::TimeoutNow => has_reached_term(durable, message.term),
        };
        if is_durable {
            return Ok(());
        }
        let last_position = durable.entries.last().map(|entry| entry.at);
        let description = format!(
            "node {node} sends {message:?}, but durable are {:?} and a log that ends at {last_position:?}",
            durable.hard_state
        );
        violated(Rule::DurablePromise, description)
    }
}

impl Disk {
    /// Returns the highest index that the node would still know to be committed after a crash.
    fn durable_commit_index(&self) -> LogIndex {
        let mut commit_index = self.durable.hard_state.commit;
        // A snapshot contains only committed entries.
        if let Some(installed_snapshot) = &self.durable.snapshot {
            commit_index = commit_index.max(installed_snapshot.at.index);
        }
        if let Some(saved_at) = self.saved_snapshot {
            commit_index = commit_index.max(saved_at.index);
        }
        commit_index
    }
}

/// Names the parts of a disk that are neither as before nor as after the last batch.
fn describe_difference(found: &Durable, before: &Durable, after: &Durable) -> String {
    let disks = [found, before, after];
    let describe_snapshot = |snapshot: &&Option<Snapshot>| match snapshot {
        Some(snapshot) => format!("{:?}, {} bytes", snapshot.at, snapshot.state.len()),
        None => "none".to_owned(),
    };
    let describe_entries =
        |entries: &&Vec<Entry>| format!("{} up to {:?}", entries.len(), entries.last().map(|last| last.at));
    let describe_partition_logs = |logs: &&Logs<()>| {
        let ranges = logs.iter().map(|(id, log)| format!("{id} {}..{}", log.start(), log.end()));
        ranges.collect::<Vec<_>>().join(", ")
    };
    let differences = [
        describe_part_difference("boot", disks.map(|disk| disk.boot), |boot| boot.to_string()),
        describe_part_difference("formation", disks.map(|disk| &disk.standing), |state| format!("{state:?}")),
        describe_part_difference("snapshot", disks.map(|disk| &disk.snapshot), describe_snapshot),
        describe_part_difference("hard state", disks.map(|disk| disk.hard_state), |state| {
            format!("{state:?}")
        }),
        describe_part_difference("entries", disks.map(|disk| &disk.entries), describe_entries),
        describe_part_difference("logs", disks.map(|disk| &disk.logs), describe_partition_logs),
    ];
    let parts: Vec<String> = differences.into_iter().flatten().collect();
    if parts.is_empty() {
        "each part is one of the two, but not all the same".to_owned()
    } else {
        parts.join("; ")
    }
}

/// Describes one part of a disk, if it is neither as before nor as after the last batch.
fn describe_part_difference<T: PartialEq>(
    name: &str,
    [found, before, after]: [T; 3],
    describe: impl Fn(&T) -> String,
) -> Option<String> {
    if found == before || found == after {
        return None;
    }
    Some(format!(
        "{name}: found {}, durable {}, with the last batch {}",
        describe(&found),
        describe(&before),
        describe(&after)
    ))
}

/// Checks that a batch does not take back a term, a vote (Raft §5.2: one per term, across restarts) or the boot number,
/// which must increase with each start.
fn check_no_regression(node: u64, durable: &Durable, batch: &WriteBatch) -> Verdict {
    let before = durable.hard_state;
    if let Some(after) = batch.hard_state {
        let changes_vote = after.term == before.term && before.vote.is_some() && after.vote != before.vote;
        if after.term < before.term || changes_vote {
            let description = format!("node {node} wrote {before:?}, and now writes {after:?}");
            return violated(Rule::DurablePromise, description);
        }
    }
    if let Some(boot) = batch.boot
        && boot <= durable.boot
    {
        let description = format!("node {node} uses boot number {boot} again, after {}", durable.boot);
        return violated(Rule::DurablePromise, description);
    }
    Ok(())
}

/// Returns the term of the entry or the snapshot at `index`, or `None` if the index is compacted or beyond the log.
fn term_at(durable: &Durable, index: LogIndex) -> Option<Term> {
    let snapshot_at = durable.snapshot.as_ref()?.at;
    if index < snapshot_at.index {
        return None;
    }
    if index == snapshot_at.index {
        return Some(snapshot_at.term);
    }
    let first_entry_index = snapshot_at.index.next();
    let entry_offset = usize::try_from(index.value() - first_entry_index.value()).ok()?;
    durable.entries.get(entry_offset).map(|entry| entry.at.term)
}

fn has_reached_term(durable: &Durable, term: Term) -> bool {
    durable.hard_state.term >= term
}

/// Returns whether the vote for `candidate` in `term` is durable, or is obsolete because the disk has a later term.
fn is_vote_durable(durable: &Durable, term: Term, candidate: u64) -> bool {
    let hard_state = durable.hard_state;
    let is_recorded = hard_state.term == term && hard_state.vote.map(NodeId::value) == Some(candidate);
    is_recorded || hard_state.term > term
}

fn has_log_up_to(durable: &Durable, index: LogIndex) -> bool {
    let last_index = match (durable.entries.last(), &durable.snapshot) {
        (Some(last_entry), _) => last_entry.at.index,
        (None, Some(snapshot)) => snapshot.at.index,
        (None, None) => LogIndex::new(0),
    };
    index <= last_index
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rivven_cluster::id::BootId;
    use rivven_cluster::raft::{HardState, Verdict as Vote};

    fn node(id: u64) -> NodeId {
        NodeId::new(id).unwrap()
    }

    fn vote_batch() -> WriteBatch {
        let hard_state = HardState { term: Term::new(2), vote: Some(node(2)), commit: LogIndex::default() };
        let at = Position { index: LogIndex::new(1), term: Term::new(2) };
        let entries = vec![Entry::of_command(at, Bytes::new())];
        WriteBatch { id: WriteId::new(1), hard_state: Some(hard_state), entries, ..WriteBatch::default() }
    }

    fn message(body: Body) -> Message {
        Message { to: node(2), term: Term::new(2), body }
    }

    #[test]
    fn a_vote_before_it_is_durable_is_a_violation() {
        let vote = message(Body::VoteResponse(Vote { granted: true, commit: Position::default() }));
        let mut checker = DurablePromise::default();
        checker.on_write(1, &vote_batch()).unwrap();
        assert!(checker.on_send(1, 2, &vote).is_err());
        checker.on_written(1, WriteId::new(1));
        assert_eq!(checker.on_send(1, 2, &vote), Ok(()));
        assert!(checker.on_send(1, 3, &vote).is_err(), "the vote was another's");
    }

    #[test]
    fn an_acknowledgement_before_it_is_durable_is_a_violation() {
        let accepted = message(Body::AppendAccepted { index: LogIndex::new(1), commit: LogIndex::default() });
        let mut checker = DurablePromise::default();
        checker.on_write(1, &vote_batch()).unwrap();
        assert!(checker.on_send(1, 2, &accepted).is_err());
        checker.on_written(1, WriteId::new(1));
        assert_eq!(checker.on_send(1, 2, &accepted), Ok(()));
    }

    #[test]
    fn partial_batch_after_a_restart_is_a_violation() {
        let mut checker = DurablePromise::default();
        checker.on_write(1, &vote_batch()).unwrap();
        let half = Durable { entries: vote_batch().entries, ..Durable::default() };
        assert!(checker.on_start(1, &half).is_err());
        let mut checker = DurablePromise::default();
        checker.on_write(1, &vote_batch()).unwrap();
        assert_eq!(checker.on_start(1, &Durable::default()), Ok(()));
    }

    #[test]
    fn regression_of_vote_term_or_boot_id_is_a_violation() {
        let mut checker = DurablePromise::default();
        let with = |term: u64, vote: u64| {
            let term = Term::new(term);
            let vote = NodeId::new(vote);
            let hard_state = HardState { term, vote, commit: LogIndex::default() };
            WriteBatch { id: WriteId::new(1), hard_state: Some(hard_state), ..WriteBatch::default() }
        };
        let boot =
            WriteBatch { id: WriteId::new(1), boot: Some(BootId::default().next()), ..WriteBatch::default() };
        for batch in [with(2, 2), boot.clone()] {
            checker.on_write(1, &batch).unwrap();
            checker.on_written(1, WriteId::new(1));
        }
        assert!(checker.on_write(1, &with(2, 3)).is_err());
        assert!(checker.on_write(1, &with(1, 2)).is_err());
        assert!(checker.on_write(1, &boot).is_err());
        assert_eq!(checker.on_write(1, &with(3, 3)), Ok(()));
    }
}
