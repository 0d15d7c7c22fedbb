//! Predicts whether a node will be idle while its disk performs a write.
//!
//! That is likely if the node serves one proposal after the other, and nothing else. Its own thread can then perform the
//! write, as an [`OperationKind::WriteWhileIdle`], instead of handing it to the storage thread. A busy node must not do so: reads
//! would wait behind the sync, and concurrent writes would no longer be pipelined.

use super::storage_thread::OperationKind;
use crate::node::{Input, Lane, Message, Output, Request, StoreTask, WriteBatch};
use crate::raft::{Body, Indexes};

/// Number of write batches for which a node counts as busy after a read, partition traffic or concurrent proposals.
const BUSY_BATCH_COUNT: u8 = 4;
/// Maximum number of Raft entries in a short batch. Even with one proposal at a time, the slower of two followers often
/// receives two entries at once.
const SHORT_BATCH_ENTRIES_MAX: usize = 2;
/// Maximum size of each entry in a short batch, in bytes.
const SHORT_BATCH_ENTRY_BYTES_MAX: usize = 16 * 1024;

/// Watches the inputs and outputs of a node, and classifies its storage tasks.
#[derive(Default)]
pub(crate) struct IdleDetector {
    /// Number of further batches for which the node counts as busy.
    busy_batches_left: u8,
    /// Kind of the write that `on_output` has just seen, until `take_kind_of` gets that write as a task.
    pending_write_kind: Option<OperationKind>,
}

impl IdleDetector {
    /// Records an input that the node is about to handle.
    ///
    /// `raft_indexes` returns the indexes of the node's log, or `None` if it has none. It is called only for a proposal.
    pub(super) fn on_input(&mut self, input: &Input, raft_indexes: impl FnOnce() -> Option<Indexes>) {
        // A proposal is concurrent if an earlier one is not committed yet. Without indexes, assume so.
        let has_uncommitted_entries = || match raft_indexes() {
            Some(indexes) => indexes.commit < indexes.last,
            None => true,
        };
        let is_busy = if let Input::Request { request, .. } = input {
            let is_proposal = matches!(request, Request::Propose(_));
            !is_proposal || has_uncommitted_entries()
        } else if let Input::Message { message, .. } = input {
            let is_forwarded_proposal = matches!(message, Message::Forward { .. } | Message::Forwards { .. });
            is_read_or_bulk_transfer(message) || (is_forwarded_proposal && has_uncommitted_entries())
        } else {
            false
        };
        if is_busy {
            self.busy_batches_left = BUSY_BATCH_COUNT;
        }
    }

    /// Records an output that the node is about to return.
    pub(super) fn on_output(&mut self, output: &Output) {
        if let Output::Write(batch) = output {
            let is_idle = self.count_batch_and_predict_idle(batch);
            self.pending_write_kind =
                Some(if is_idle { OperationKind::WriteWhileIdle } else { OperationKind::Write });
        }
    }

    /// Returns the kind of the task that the node has just returned. The task is opaque, so `on_output` classifies writes.
    pub(super) fn take_kind_of(&mut self, task: &StoreTask) -> OperationKind {
        match self.pending_write_kind.take() {
            Some(kind) => kind,
            None if task.is_read() => OperationKind::Read,
            None => OperationKind::Other,
        }
    }

    /// Counts a batch, and returns whether the node will probably be idle until it is durable.
    fn count_batch_and_predict_idle(&mut self, batch: &WriteBatch) -> bool {
        let is_short = (1..=SHORT_BATCH_ENTRIES_MAX).contains(&batch.entries.len())
            && batch.entries.iter().all(|entry| entry.length() <= SHORT_BATCH_ENTRY_BYTES_MAX);
        let has_partition_writes = !batch.logs.is_empty();
        let has_other_changes = batch.snapshot.is_some() || batch.compact.is_some() || has_partition_writes;
        let was_busy = self.busy_batches_left > 0;
        self.busy_batches_left = self.busy_batches_left.saturating_sub(1);
        is_short && !has_other_changes && !was_busy
    }
}

/// Returns whether a message belongs to a read, or carries records or a snapshot.
fn is_read_or_bulk_transfer(message: &Message) -> bool {
    if let Message::Raft(message) = message {
        // A heartbeat has a context only if it confirms the leadership for a linearizable read (ReadIndex).
        return matches!(&message.body, Body::Heartbeat { context, .. } if !context.is_empty());
    }
    matches!(message, Message::ReadIndex(_)) || matches!(message.lane(), Lane::Records | Lane::Snapshot)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LogIndex, NodeId, RequestId, Term};
    use crate::cluster_state::session::Proposal;
    use crate::node::Caller;
    use crate::raft::{self, Entry, Position};

    fn batch(entries: usize, bytes: usize) -> WriteBatch {
        let entry = Entry::of_command(Position::default(), vec![0; bytes]);
        WriteBatch { entries: vec![entry; entries], ..WriteBatch::default() }
    }

    /// Returns for how many short batches a node is busy after this input.
    fn busy_for(input: &Input, uncommitted: u64) -> Option<u8> {
        let commit = LogIndex::new(7);
        let last = LogIndex::new(7 + uncommitted);
        let mut detector = IdleDetector::default();
        detector.on_input(input, || Some(Indexes { last, persisted: last, commit, applied: commit }));
        (0..100).find(|_| detector.count_batch_and_predict_idle(&batch(1, 10)))
    }

    #[test]
    fn reads_and_concurrent_writes_make_a_node_busy() {
        let request = |request| Input::Request { id: RequestId::new(1), from: Caller::Client, request };
        let write = request(Request::Propose(Proposal::Command("put".into())));
        assert_eq!(busy_for(&write, 0), Some(0));
        assert_eq!(busy_for(&write, 1), Some(BUSY_BATCH_COUNT));
        assert_eq!(busy_for(&request(Request::Query { query: "get".into() }), 0), Some(BUSY_BATCH_COUNT));
        let heartbeat = |context: &'static str| {
            let from = NodeId::new(1).unwrap();
            let term = Term::new(1);
            let body = Body::Heartbeat { commit: LogIndex::new(7), context: context.into() };
            Input::Message { from, message: Message::Raft(raft::Message { to: from, term, body }) }
        };
        assert_eq!(busy_for(&heartbeat(""), 1), Some(0));
        assert_eq!(busy_for(&heartbeat("a read"), 1), Some(BUSY_BATCH_COUNT));
    }

    #[test]
    fn node_does_not_wait_for_a_large_batch() {
        assert!(
            !IdleDetector::default().count_batch_and_predict_idle(&batch(SHORT_BATCH_ENTRIES_MAX + 1, 10))
        );
        assert!(
            !IdleDetector::default().count_batch_and_predict_idle(&batch(1, SHORT_BATCH_ENTRY_BYTES_MAX + 1))
        );
    }
}
