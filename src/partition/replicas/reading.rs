//! Finds records for followers and consumers, in memory or on the disk.
//!
//! A *reader* is a follower whose fetch is parked until there are records, or a consumer that waits for them. A consumer's
//! request may come in an *exchange*, which bundles requests, and whose answers collect in a [mailbox](super::mailboxes).

use core::ops::Range;

use super::Replicas;
use super::hosted::{HostedReplica, PendingRead, Reader};
use super::io::Output;
use super::message::Action;
use crate::base::id::{Offset, PartitionId, ReadId};
use crate::base::knobs::Knob;
use crate::partition::log::Read;
use crate::partition::replica::io::Batch;

/// Maximum number of disk reads in progress. Their results stay in memory until they are sent.
const CONCURRENT_READS_MAX: usize = 32;

/// Where requested records are: the batches themselves, or the disk read that would return them.
pub(super) enum RecordSource {
    InMemory(Vec<Batch>),
    OnDisk(Read),
}

impl HostedReplica {
    /// Finds the records at these offsets.
    pub(super) fn locate_records(
        &self,
        partition: PartitionId,
        offsets: Range<Offset>,
        bytes_max: usize,
    ) -> RecordSource {
        let Range { start: from, end: until } = offsets;
        match self.tail.read(from, until, bytes_max) {
            Some(batches) => RecordSource::InMemory(batches),
            None => {
                // Only the part that is not in memory is read.
                let disk_until = match self.tail.start_offset() {
                    Some(tail_start) => until.min(tail_start),
                    None => until,
                };
                RecordSource::OnDisk(Read { partition, from, until: disk_until, bytes: bytes_max })
            }
        }
    }

    /// Returns the field in which a reader keeps the ID of its pending disk read, or `None` if the reader no longer waits.
    fn read_slot_mut(&mut self, reader: Reader) -> Option<&mut Option<ReadId>> {
        match reader {
            Reader::Follower(follower) => {
                self.parked.get_mut(&follower).map(|parked| &mut parked.pending_read)
            }
            Reader::Consumer(request_id) => {
                self.consumers.get_mut(&request_id).map(|consumer| &mut consumer.pending_read)
            }
        }
    }
}

impl Replicas {
    /// Queues a disk read for a waiting reader, and reserves its bytes in the reader's flow control window or mailbox.
    pub(super) fn queue_read(&mut self, reader: Reader, read: Read) {
        let hosted = HostedReplica::expect_in(&mut self.hosted, read.partition);
        self.last_read = self.last_read.next();
        let read_id = self.last_read;
        let reserved_bytes = read.bytes;
        *hosted.read_slot_mut(reader).expect("the reader waits") = Some(read_id);
        // Only a consumer's request that came in an exchange has an origin, which identifies its mailbox.
        let origin = match reader {
            Reader::Follower(follower) => {
                self.windows.reserve(follower, reserved_bytes);
                None
            }
            Reader::Consumer(request_id) => self.mailboxes.exchange_origin(request_id),
        };
        if let Some(origin) = origin {
            self.mailboxes.reserve(origin, reserved_bytes);
        }
        let pending_read = PendingRead {
            partition: read.partition,
            from: read.from,
            disk_end: hosted.replica.log().durable,
            incarnation: hosted.incarnation,
            truncations: hosted.replica.truncation_count(),
            reader,
            reserved_bytes,
            origin,
        };
        self.reads.insert(read_id, pending_read);
        self.queued_reads.push_back((read_id, read));
        self.start_queued_read();
    }

    /// Starts the next queued read, unless too many are in progress.
    fn start_queued_read(&mut self) {
        let in_progress_count = self.reads.len() - self.queued_reads.len();
        // The simulator may lower the limit.
        let in_progress_max = Knob::DiskReads.or(CONCURRENT_READS_MAX);
        if in_progress_count < in_progress_max
            && let Some((read_id, read)) = self.queued_reads.pop_front()
        {
            self.outputs.push_back(Action::Other(Output::Read { id: read_id, read }));
        }
    }

    /// Removes a disk read and releases its reserved bytes. Returns the read if its reader still waits for the result.
    fn finish_read(&mut self, read_id: ReadId) -> Option<PendingRead> {
        let pending_read = self.reads.remove(&read_id)?;
        self.start_queued_read();
        if let Reader::Follower(follower) = pending_read.reader {
            self.windows.release(follower, pending_read.reserved_bytes);
        }
        if let Some(origin) = pending_read.origin {
            self.mailboxes.release(origin, pending_read.reserved_bytes);
        }
        let hosted = self.hosted.get_mut(&pending_read.partition)?;
        // The replica may have been removed and created again since.
        if hosted.incarnation != pending_read.incarnation {
            return None;
        }
        // The reader may have sent another request since, for which another read has begun.
        let slot = hosted.read_slot_mut(pending_read.reader)?;
        if *slot != Some(read_id) {
            return None;
        }
        *slot = None;
        Some(pending_read)
    }

    /// Handles the result of a disk read.
    pub fn handle_read(&mut self, read_id: ReadId, mut batches: Vec<Batch>) {
        let Some(PendingRead { partition, disk_end, truncations, reader, .. }) = self.finish_read(read_id)
        else {
            return;
        };
        // The replica is revisited even if the result is discarded, because its reader still waits.
        self.touched.insert(partition);
        let Some(replica) = self.replica(partition) else { return };
        let was_truncated_since = replica.truncation_count() != truncations;
        if was_truncated_since || batches.is_empty() {
            return;
        }
        // If the log was truncated in the middle of the last batch, the disk may still have had the whole batch. Only its records
        // before `disk_end` are valid.
        if let Some(last_batch) = batches.last_mut()
            && last_batch.first < disk_end
            && disk_end < last_batch.end()
        {
            let valid_count = disk_end.value() - last_batch.first.value();
            // The conversion cannot fail, because the valid records are fewer than those of the batch.
            last_batch.count = u32::try_from(valid_count).unwrap_or(last_batch.count);
        }
        match reader {
            Reader::Follower(follower) => self.on_follower_read(follower, partition, batches),
            Reader::Consumer(request_id) => self.on_consumer_read(partition, request_id, batches),
        }
    }

    /// Handles a failed disk read. A consumer gets an error, and a follower repeats its fetch.
    ///
    /// Returns the partition and the first offset of the read, or `None` if the read is unknown.
    pub(crate) fn handle_read_failure(&mut self, read_id: ReadId) -> Option<(PartitionId, Offset)> {
        let PendingRead { partition, from, .. } = *self.reads.get(&read_id)?;
        match self.finish_read(read_id).map(|pending_read| pending_read.reader) {
            Some(Reader::Follower(follower)) => {
                if let Some(hosted) = self.hosted.get_mut(&partition) {
                    hosted.parked.remove(&follower);
                }
            }
            Some(Reader::Consumer(request_id)) => self.on_consumer_read_failure(partition, request_id),
            None => {}
        }
        Some((partition, from))
    }
}
