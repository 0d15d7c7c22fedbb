//! (Ours) The answers that producers and consumers receive, compared with the committed records.

use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::replicas::Replicas;

use super::{ClientResponse, Records, Verdict, violation, who_commits};
use crate::cluster::workload::formats::records_in;

impl ClientResponse {
    fn partition(&self) -> Option<PartitionId> {
        match self {
            ClientResponse::Acknowledged { partition, .. }
            | ClientResponse::Read { partition, .. }
            | ClientResponse::End { partition, .. }
            | ClientResponse::Record { partition, .. }
            | ClientResponse::Trimmed { partition, .. }
            | ClientResponse::Diverged(partition)
            | ClientResponse::Reordered(partition) => Some(*partition),
            ClientResponse::Unwritten(_) => None,
        }
    }
}

impl Records {
    /// Records an answer of `node`, which is checked when the node has returned all its outputs.
    pub fn told(&mut self, node: u64, told: ClientResponse) {
        self.told.push((node, told));
    }

    /// Checks that the end which `node` reports covers all that earlier leaders have committed (KIP-207).
    pub fn judge_end(&self, node: u64, id: PartitionId, end: Offset) -> Verdict {
        let (Some(epoch), Some(committed)) = (self.leads.get(&(node, id)), self.committed.get(&id)) else {
            return Ok(());
        };
        match committed.batches.range(end..).find(|(_, (_, since))| since < epoch) {
            Some((first, _)) if !self.given_up.contains(&id) => violation(format!(
                "node {node} reports that {id} ends at {end}, but an earlier leader has committed offset {first}"
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks an answer that arrived over the network. If no leader is known to have committed its records, it is
    /// checked again at the end of the run.
    pub fn heard(&mut self, told: ClientResponse) {
        if let ClientResponse::Unwritten(value) = told {
            self.unwritten.insert(value);
        } else if self.check_response(0, &told).is_err() {
            self.unproved.push(told);
        }
    }

    /// Checks the answers of `node` since its last check.
    pub(super) fn judge_answers(&mut self, node: u64, replicas: &Replicas, metadata: &Metadata) -> Verdict {
        let own: Vec<(u64, ClientResponse)> = self.told.extract_if(.., |(of, _)| *of == node).collect();
        for (_, told) in own {
            match told.partition().filter(|id| metadata.partition(*id).is_some()) {
                Some(id) if replicas.replica(id).is_some() => self.check_response(node, &told)?,
                Some(_) => self.unproved.push(told),
                None => {}
            }
        }
        Ok(())
    }

    /// Describes an answer that the committed records still contradict, although its partition can commit.
    pub(super) fn unproved(&mut self, metadata: &Metadata, members: &BTreeSet<u64>) -> Option<String> {
        let mut unproved = None;
        for told in core::mem::take(&mut self.unproved) {
            let Some(id) = told.partition().filter(|id| !self.has_lost.contains(id)) else { continue };
            let Some(record) = metadata.partition(id) else { continue };
            let Err(violation) = self.check_response(0, &told) else { continue };
            if who_commits(metadata, members, id, record).is_some() {
                unproved.get_or_insert(violation.to_string());
            }
            self.unproved.push(told);
        }
        unproved
    }

    /// Checks that no record is committed of which its producer has reported that it was not written.
    pub fn judge_unwritten(&self) -> Verdict {
        for (id, committed) in &self.committed {
            if let Some(offset) = self.unwritten.iter().find_map(|value| committed.values.get(value)) {
                return violation(format!("the record at {offset} of {id} was reported as not written"));
            }
        }
        Ok(())
    }

    pub(super) fn check_response(&mut self, node: u64, told: &ClientResponse) -> Verdict {
        let Some(id) = told.partition().filter(|id| !self.given_up.contains(id)) else { return Ok(()) };
        let committed = self.committed.entry(id).or_default();
        match told {
            // An end is judged when it is reported, because more is committed later.
            ClientResponse::Unwritten(_) | ClientResponse::End { .. } => Ok(()),
            ClientResponse::Trimmed { start, .. }
                if self.trimmed.get(&id).is_some_and(|trimmed| start <= trimmed) =>
            {
                Ok(())
            }
            ClientResponse::Trimmed { start, .. } => violation(format!(
                "a consumer of {id} has skipped to {start}, but no node has deleted so much"
            )),
            ClientResponse::Diverged(_) => {
                violation(format!("a consumer of {id} has found another log, although no record was lost"))
            }
            ClientResponse::Reordered(_) => {
                violation(format!("records of one producer have changed their order in {id}"))
            }
            ClientResponse::Acknowledged { first, stamp, .. } => match committed.batches.get(first) {
                Some((place, _)) if place.stamp == Some(*stamp) => Ok(()),
                found => violation(format!(
                    "node {node} has acknowledged {stamp:?} at {first} of {id}, where {found:?} is committed"
                )),
            },
            ClientResponse::Record { offset, value, .. } => match self.committed_value(id, *offset) {
                Some(committed) if committed == *value => Ok(()),
                found => violation(format!(
                    "a client saw {value:?} at {offset} of {id}, where {found:?} is committed"
                )),
            },
            ClientResponse::Read { from, batches, .. } => {
                judge_row(id, *from, batches)?;
                let is_committed = |batch: &&Batch| {
                    let written = self.written.get(&(id, batch.first, batch.epoch));
                    let place = committed.batches.get(&batch.first);
                    let is_same = place.is_some_and(|(place, _)| {
                        (place.epoch, place.count, place.stamp) == (batch.epoch, batch.count, batch.stamp)
                    });
                    is_same && written == Some(&batch.records)
                };
                match batches.iter().find(|batch| !is_committed(batch)) {
                    None => Ok(()),
                    Some(batch) => violation(format!(
                        "a consumer has read a batch at {} of {id}, where {:?} is committed",
                        batch.first,
                        committed.batches.get(&batch.first)
                    )),
                }
            }
        }
    }

    /// Returns the value of the committed record at an offset.
    fn committed_value(&self, id: PartitionId, offset: Offset) -> Option<Bytes> {
        let (first, (place, _)) = self.committed.get(&id)?.batches.range(..=offset).next_back()?;
        let written = self.written.get(&(id, *first, place.epoch))?;
        let records = records_in(written, place.count)?;
        let at = usize::try_from(offset.value() - first.value()).ok()?;
        records.get(at).map(|record| record.value.clone())
    }
}

/// Checks that a consumer receives all records from the offset that it asked for, without a gap.
fn judge_row(id: PartitionId, from: Offset, batches: &[Batch]) -> Verdict {
    let mut next = from;
    for batch in batches {
        let follows = batch.first == next || (next == from && batch.first < from && batch.end() > from);
        if !follows {
            return violation(format!("a consumer of {id} has asked for {next}, and got {}", batch.first));
        }
        next = batch.end();
    }
    Ok(())
}
