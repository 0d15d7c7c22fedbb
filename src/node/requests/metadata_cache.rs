//! Caches the encoded metadata for all clients until it changes. A background job encodes large metadata.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::metadata_watch::MetadataWatchers;
use super::replies::ReadRequest;
use crate::base::id::{LogIndex, RequestId};
use crate::base::knobs::Knob;
use crate::base::time::Instant;
use crate::node::Reply;
use crate::node::context::Context;
use crate::node::context::work::Work;
use crate::node::parts::Part;
use crate::node::protocol::job::JobId;

/// Number of partitions above which the metadata is encoded in the background.
pub(in crate::node) const INLINE_PARTITIONS_MAX: usize = 5000;

/// Encoded metadata, and the requests that wait for it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct MetadataCache {
    /// Last encoded metadata, with the index of the last change in it.
    encoded: Option<(LogIndex, Bytes)>,
    /// Requests for the metadata that wait for the next background job.
    pub(in crate::node) readers: Vec<RequestId>,
    /// Background job that encodes the metadata.
    running_job: Option<EncodeJob>,
}

/// Background job that encodes the metadata.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct EncodeJob {
    id: JobId,
    /// Index of the last change in the encoded metadata.
    last_change_index: LogIndex,
    /// The node's applied index when the job began.
    applied: LogIndex,
    /// Requests that get this encoding as their answer.
    readers: Vec<RequestId>,
}

impl MetadataCache {
    /// Returns the encoded metadata. If a background job must encode it first, queues the request `id` and returns `None`.
    ///
    /// All requests share one encoding until the metadata changes.
    pub(in crate::node) fn encode_or_enqueue(
        &mut self,
        cx: &Context,
        watchers: &MetadataWatchers,
        id: RequestId,
    ) -> Option<Bytes> {
        let last_change_index = watchers.last_change_index();
        if let Some((encoded_index, encoded_metadata)) = &self.encoded
            && *encoded_index == last_change_index
        {
            return Some(encoded_metadata.clone());
        }
        // A knob lets the simulator lower the limit.
        let is_large = || cx.metadata().partitions() > Knob::PartitionsPerStep.or(INLINE_PARTITIONS_MAX);
        if cx.driver.runs_jobs && is_large() {
            self.readers.push(id);
            return None;
        }
        let encoded_metadata = cx.cluster_state.metadata_snapshot();
        self.encoded = Some((last_change_index, encoded_metadata.clone()));
        Some(encoded_metadata)
    }

    /// Returns a background job that encodes the metadata, if a request waits for it and no other job is running.
    pub(in crate::node) fn take_encoding_job(
        &mut self,
        cx: &Context,
        watchers: &MetadataWatchers,
    ) -> Option<Work> {
        if self.readers.is_empty() || self.running_job.is_some() {
            return None;
        }
        let job_id = JobId::started_at(cx.now);
        let readers = core::mem::take(&mut self.readers);
        self.running_job = Some(EncodeJob {
            id: job_id,
            last_change_index: watchers.last_change_index(),
            applied: cx.applied,
            readers,
        });
        Some(Work::Metadata(job_id, Box::new(cx.metadata().shallow_copy())))
    }

    /// Handles the result of the background job. `job_result` is `None` if the job has failed.
    pub(in crate::node) fn handle_encoding_result(
        &mut self,
        cx: &mut Context,
        watchers: &MetadataWatchers,
        job_id: JobId,
        job_result: Option<Bytes>,
    ) {
        let Some(mut job) = self.running_job.take_if(|job| job.id == job_id) else { return };
        let encoded_metadata = if let Some(encoded_metadata) = job_result {
            encoded_metadata
        } else {
            // Encode the current metadata inline. It may be newer than the copy that the job had.
            job.last_change_index = watchers.last_change_index();
            job.applied = cx.applied;
            cx.cluster_state.metadata_snapshot()
        };
        self.encoded = Some((job.last_change_index, encoded_metadata.clone()));
        for reader in job.readers {
            let reply = Reply::Metadata { applied: job.applied, state: encoded_metadata.clone() };
            cx.replies.push(reader, ReadRequest::Answered(Box::new(reply)));
        }
        // Requeue the requests that arrived during the job. They get the same encoding unless the metadata has changed.
        for reader in core::mem::take(&mut self.readers) {
            cx.replies.push(reader, ReadRequest::Metadata);
        }
    }
}

impl Part for MetadataCache {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        None
    }

    fn handle_timeout(&mut self, _: &mut Context) {}

    fn handle_snapshot_restored(&mut self, _: &mut Context) {
        self.encoded = None;
    }

    /// Returns the waiting requests to the reply queue, which the halting node rejects.
    fn handle_halt(&mut self, cx: &mut Context) {
        let job_readers = self.running_job.take().map(|running_job| running_job.readers).unwrap_or_default();
        for reader in core::mem::take(&mut self.readers).into_iter().chain(job_readers) {
            cx.replies.push(reader, ReadRequest::Metadata);
        }
    }
}
