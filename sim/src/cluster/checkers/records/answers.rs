//! (Ours, not from a paper) The responses that producers and consumers receive, compared with the committed records.
//!
//! The committed records of a partition are its *baseline*, which an unclean election replaces by the records of its winner. A
//! response is *unconfirmed* while no leader is known to have committed its records.

use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::id::{LeaderEpoch, NodeId, Offset, PartitionId};
use rivven_cluster::partition::metadata::{Metadata, Partition};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::replicas::Replicas;

use super::{BatchMeta, ClientResponse, Records, Verdict, committing_leader, violation};
use crate::cluster::app::formats::decode_records;

/// Node ID in the text of a violation, if the node that has responded is not known.
const UNKNOWN_NODE: u64 = 0;
/// A bound that is above every leader epoch.
const AFTER_ALL_EPOCHS: LeaderEpoch = LeaderEpoch::new(u64::MAX);

impl ClientResponse {
    fn partition_id(&self) -> Option<PartitionId> {
        match self {
            ClientResponse::Acknowledged { partition, .. }
            | ClientResponse::Read { partition, .. }
            | ClientResponse::End { partition, .. }
            | ClientResponse::Record { partition, .. }
            | ClientResponse::Trimmed { partition, .. }
            | ClientResponse::MayDelete { partition, .. }
            | ClientResponse::Deleted { partition, .. }
            | ClientResponse::Skipped { partition, .. }
            | ClientResponse::Diverged(partition)
            | ClientResponse::Reordered(partition) => Some(*partition),
            ClientResponse::Unwritten(_) => None,
        }
    }
}

impl Records {
    /// Records a response of `node`, which is checked when the node has returned all its outputs.
    pub fn queue_response(&mut self, node: u64, response: ClientResponse) {
        self.queued_responses.push((node, response));
    }

    /// Returns the epoch in which `node` leads a partition, if it does.
    pub(crate) fn leader_epoch(&self, node: u64, id: PartitionId) -> Option<LeaderEpoch> {
        self.checked_leader_epochs.get(&(node, id)).copied()
    }

    /// Checks that the end offset which `node` reports covers all that earlier leaders have committed (KIP-207).
    ///
    /// A response can be delayed until the node leads in a later epoch, so `request_epoch` takes precedence over the current epoch.
    pub fn check_end_offset(
        &self,
        node: u64,
        id: PartitionId,
        end: Offset,
        request_epoch: Option<LeaderEpoch>,
    ) -> Verdict {
        let Some(current_epoch) = self.checked_leader_epochs.get(&(node, id)) else { return Ok(()) };
        let Some(committed) = self.committed.get(&id) else { return Ok(()) };
        let epoch = request_epoch.unwrap_or(*current_epoch);
        let omitted_batch = committed.batches.range(end..).find(|(_, batch)| batch.commit_epoch < epoch);
        if let Some((first_offset, _)) = omitted_batch
            && !self.has_unknown_baseline(id)
        {
            return violation(format!(
                "node {node} reports that {id} ends at {end}, but an earlier leader has committed offset {first_offset}"
            ));
        }
        Ok(())
    }

    /// Checks a response that arrived over the network. If no leader is known to have committed its records, it is
    /// checked again at the end of the run.
    pub fn on_client_response(&mut self, response: ClientResponse) {
        if let ClientResponse::Unwritten(value) = response {
            self.unwritten_values.insert(value);
        } else if let ClientResponse::MayDelete { partition, before } = response {
            let deletable_before = self.deletable_before.entry(partition).or_default();
            *deletable_before = before.max(*deletable_before);
        } else if self.check_response(UNKNOWN_NODE, &response).is_err() {
            // The commit of its records may not have been observed yet.
            self.unconfirmed_responses.push(response);
        }
    }

    /// Checks the responses of `node` since its last check.
    pub(super) fn check_queued_responses(
        &mut self,
        node: u64,
        replicas: &Replicas,
        metadata: &Metadata,
    ) -> Verdict {
        let node_responses: Vec<(u64, ClientResponse)> =
            self.queued_responses.extract_if(.., |(responder, _)| *responder == node).collect();
        for (_, response) in node_responses {
            let Some(id) = response.partition_id() else { continue };
            if metadata.partition(id).is_none() {
                continue;
            }
            // After an unclean election, a replica has no checked state until it is in sync again.
            let had_unclean_election = self.unclean_election_epochs.contains_key(&id);
            if had_unclean_election && !self.checked_states.contains_key(&(node, id)) {
                continue;
            }
            if replicas.replica(id).is_none() {
                // The node no longer has the replica, so its last commit may be unchecked.
                self.unconfirmed_responses.push(response);
                continue;
            }
            self.check_response(node, &response)?;
            if let ClientResponse::Deleted { start, .. } = response {
                let start_bounds = self.start_bounds.entry(id).or_default();
                start_bounds.acknowledged_start = start.max(start_bounds.acknowledged_start);
            }
        }
        Ok(())
    }

    /// Checks the unconfirmed responses again, and forgets those that are now confirmed or excused. Describes the first one that
    /// the committed records still contradict.
    ///
    /// A leader may have crashed before its last commit was checked. While its partition cannot commit, it is therefore enough that
    /// each replica that may be elected has the records.
    pub(super) fn recheck_unconfirmed_responses(
        &mut self,
        metadata: &Metadata,
        running_nodes: &BTreeSet<u64>,
    ) -> Option<String> {
        let mut first_violation = None;
        for response in core::mem::take(&mut self.unconfirmed_responses) {
            let Some(id) = response.partition_id() else { continue };
            if self.lost_in_forced_recovery.contains(&id) {
                continue;
            }
            let Some(partition) = metadata.partition(id) else { continue };
            let Err(mismatch) = self.check_response(UNKNOWN_NODE, &response) else { continue };
            let may_predate_unclean_election =
                self.unclean_election_epochs.get(&id).is_some_and(|election_epoch| {
                    self.end_if_written_before(id, &response, *election_epoch).is_some()
                });
            if may_predate_unclean_election {
                continue;
            }
            let may_have_unchecked_commit = self.is_on_all_electable_replicas(id, partition, &response)
                && committing_leader(metadata, running_nodes, id, partition).is_none();
            if !may_have_unchecked_commit {
                first_violation.get_or_insert(mismatch.to_string());
            }
            self.unconfirmed_responses.push(response);
        }
        first_violation
    }

    /// Checks whether the log of each replica that is in sync or eligible reaches beyond the records of a response.
    fn is_on_all_electable_replicas(
        &self,
        id: PartitionId,
        partition: &Partition,
        response: &ClientResponse,
    ) -> bool {
        let Some(end) = self.end_if_written_before(id, response, AFTER_ALL_EPOCHS) else { return false };
        let lacks_records =
            |node: &NodeId| self.written_log(node.value(), id).is_some_and(|log| log.end() < end);
        !partition.in_sync.iter().chain(&partition.eligible).any(lacks_records)
    }

    /// Returns the offset after the records of a response, if they were written in a leader epoch before `epoch_bound`. An
    /// acknowledgment has no record count, so only its first record is considered.
    fn end_if_written_before(
        &self,
        id: PartitionId,
        response: &ClientResponse,
        epoch_bound: LeaderEpoch,
    ) -> Option<Offset> {
        let partition_key_range =
            (id, Offset::default(), LeaderEpoch::default())..=(id, Offset::new(u64::MAX), epoch_bound);
        let mut earlier_batches = self
            .records_by_batch
            .range(partition_key_range)
            .filter(|((.., epoch), _)| *epoch < epoch_bound)
            .map(|((_, first_offset, _), encoded_records)| (*first_offset, encoded_records));
        if let ClientResponse::Record { offset, value, .. } = response {
            let was_written = earlier_batches.any(|(first_offset, encoded_records)| {
                batch_has_record(first_offset, encoded_records, *offset, value)
            });
            was_written.then(|| offset.next())
        } else if let ClientResponse::Read { batches, .. } = response {
            let last_batch = batches.last()?;
            let was_written = earlier_batches.any(|(first_offset, encoded_records)| {
                first_offset == last_batch.first && *encoded_records == last_batch.records
            });
            was_written.then(|| last_batch.end())
        } else if let ClientResponse::Acknowledged { first: first_offset, .. } = response {
            let was_written = earlier_batches.any(|(written_offset, _)| written_offset == *first_offset);
            was_written.then(|| first_offset.next())
        } else {
            None
        }
    }

    /// Checks that no committed record was reported to its producer as not written.
    pub fn check_failed_writes_are_absent(&self) -> Verdict {
        for (id, committed) in &self.committed {
            if let Some(offset) =
                self.unwritten_values.iter().find_map(|value| committed.offsets_by_value.get(value))
            {
                return violation(format!("the record at {offset} of {id} was reported as not written"));
            }
        }
        Ok(())
    }

    /// Compares a response of `node` with the records that are committed so far.
    pub(super) fn check_response(&mut self, node: u64, response: &ClientResponse) -> Verdict {
        let Some(id) = response.partition_id() else { return Ok(()) };
        if self.has_unknown_baseline(id) {
            return Ok(());
        }
        let may_have_lost_records = self.may_have_lost_records(id);
        let deleted_before = self.deleted_before(id);
        let committed = self.committed.entry(id).or_default();
        match response {
            // `Unwritten` and `End` have checks of their own, and `MayDelete` claims nothing.
            ClientResponse::Unwritten(_) | ClientResponse::End { .. } | ClientResponse::MayDelete { .. } => {
                Ok(())
            }
            // A client derives these from two responses, between which the partition may have lost records.
            ClientResponse::Diverged(_) | ClientResponse::Reordered(_) | ClientResponse::Skipped { .. }
                if may_have_lost_records =>
            {
                Ok(())
            }
            ClientResponse::Trimmed { start, .. } | ClientResponse::Deleted { start, .. } => {
                if *start <= deleted_before {
                    return Ok(());
                }
                violation(format!(
                    "a consumer of {id} has skipped to {start}, but no node has deleted so much"
                ))
            }
            ClientResponse::Skipped {
                offset: sought_offset, time: sought_time, found: found_offset, ..
            } => {
                // A search for the timestamp of the record at `sought_offset` has found a later offset. That is right if the
                // record is deleted, and the remaining records before `found_offset` have earlier timestamps, which happens if
                // `sought_time` came from a fast clock.
                // The range is empty if `found_offset` is deleted, too.
                let skipped_offsets = deleted_before.min(*found_offset)..*found_offset;
                let mut skipped_timestamps = committed.timestamps.range(skipped_offsets);
                if *sought_offset < deleted_before
                    && skipped_timestamps.all(|(_, timestamp)| timestamp < sought_time)
                {
                    return Ok(());
                }
                violation(format!("a search by time has skipped a record of {id} before {found_offset}"))
            }
            ClientResponse::Diverged(_) => {
                violation(format!("a consumer of {id} has found another log, although no record was lost"))
            }
            ClientResponse::Reordered(_) => {
                violation(format!("records of one producer have changed their order in {id}"))
            }
            ClientResponse::Acknowledged { first: first_offset, stamp, .. } => {
                match committed.batches.get(first_offset) {
                    Some(batch) if batch.meta.stamp == Some(*stamp) => Ok(()),
                    actual => violation(format!(
                        "node {node} has acknowledged {stamp:?} at {first_offset} of {id}, where {actual:?} is committed"
                    )),
                }
            }
            ClientResponse::Record { offset, value, .. } => match self.committed_value(id, *offset) {
                Some(committed_value) if committed_value == *value => Ok(()),
                actual => violation(format!(
                    "a client saw {value:?} at {offset} of {id}, where {actual:?} is committed"
                )),
            },
            ClientResponse::Read { from, batches, .. } => {
                check_contiguous(id, *from, batches)?;
                self.check_batches_committed(id, batches)
            }
        }
    }

    /// Checks that the batches that a consumer has read are the committed ones.
    fn check_batches_committed(&self, id: PartitionId, batches: &[Batch]) -> Verdict {
        for batch in batches {
            let committed_batch =
                self.committed.get(&id).and_then(|baseline| baseline.batches.get(&batch.first));
            let read_meta = BatchMeta { epoch: batch.epoch, count: batch.count, stamp: batch.stamp };
            let has_committed_meta = committed_batch.is_some_and(|committed| committed.meta == read_meta);
            let written_records = self.records_by_batch.get(&(id, batch.first, batch.epoch));
            if !has_committed_meta || written_records != Some(&batch.records) {
                return violation(format!(
                    "a consumer has read a batch at {} of {id}, where {committed_batch:?} is committed",
                    batch.first
                ));
            }
        }
        Ok(())
    }

    /// Returns the value of the committed record at an offset.
    fn committed_value(&self, id: PartitionId, offset: Offset) -> Option<Bytes> {
        let (first_offset, batch) = self.committed.get(&id)?.batches.range(..=offset).next_back()?;
        let encoded_records = self.records_by_batch.get(&(id, *first_offset, batch.meta.epoch))?;
        let records = decode_records(encoded_records, batch.meta.count)?;
        let position = usize::try_from(offset.value() - first_offset.value()).ok()?;
        records.get(position).map(|record| record.value.clone())
    }
}

/// Checks whether the batch that begins at `first_offset` has a record with this offset and value.
fn batch_has_record(first_offset: Offset, encoded_records: &Bytes, offset: Offset, value: &Bytes) -> bool {
    if offset < first_offset {
        return false;
    }
    // Decodes the batch up to the record at `offset`.
    let Ok(record_count) = u32::try_from(offset.value() - first_offset.value() + 1) else { return false };
    let Some(records) = decode_records(encoded_records, record_count) else { return false };
    records.last().is_some_and(|record| record.value == *value)
}

/// Checks that a consumer receives all records from the offset that it asked for, without a gap.
fn check_contiguous(id: PartitionId, requested_offset: Offset, batches: &[Batch]) -> Verdict {
    let mut next_offset = requested_offset;
    for batch in batches {
        // The first batch may begin before the requested offset.
        let is_first_batch = next_offset == requested_offset;
        let spans_requested_offset =
            is_first_batch && batch.first < requested_offset && batch.end() > requested_offset;
        if batch.first != next_offset && !spans_requested_offset {
            return violation(format!(
                "a consumer of {id} has asked for {next_offset}, and got {}",
                batch.first
            ));
        }
        next_offset = batch.end();
    }
    Ok(())
}
