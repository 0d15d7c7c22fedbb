//! Snapshot work that would block the node: encoding, assembling chunks, checksums, decoding and freeing. The driver runs it as
//! a job on another thread, after [`Output::BuildSnapshot`](crate::node::Output::BuildSnapshot).
//!
//! A job returns the encoded state, which is an input of the node. Its by-products, the checksum and the decoded state, are only
//! caches. If they are missing, as in the replay of a flight recording, the node computes them itself.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::application::state_machine::stored::DatabaseHandle;
use crate::application::state_machine::{Decoded, Decoder, Frozen, RestoreError, Rules, catch_panic};
use crate::base::effort;
use crate::base::primitives::{lock, to_u64};
use crate::base::sorted_map::SortedMap;
use crate::cluster_state::ledger::ClusterState;
use crate::node::backup::data::Export;
use crate::node::context::work::Work;

/// Bytes that are hashed in one unit of [`effort`], the simulator's measure of CPU time.
const HASHED_BYTES_PER_UNIT: usize = 500;
/// Bytes that are decoded in one unit of effort.
const DECODED_BYTES_PER_UNIT: usize = 20;

/// A snapshot that a job has decoded, so that restoring it is only a swap.
pub(in crate::node) struct DecodedSnapshot {
    pub(in crate::node) cluster_state: ClusterState,
    pub(in crate::node) machine_state: Decoded,
}

/// The jobs that wait for the driver, their data, and the by-products of earlier jobs. None of it is serialized with the node.
#[derive(Default)]
pub(in crate::node) struct Jobs {
    /// The job of the snapshot in progress, until the driver takes it. [`Frozen`] wraps a closure that returns bytes.
    pub(in crate::node) waiting_snapshot_job: Option<Frozen>,
    /// Other jobs that wait for the driver, such as exports and audits. Each works on a copy of the state.
    pub(in crate::node) waiting_background_jobs: VecDeque<Work>,
    /// The database of a state machine that keeps its state on disk.
    pub(in crate::node) database: Option<DatabaseHandle>,
    /// The data of the [exports](crate::node::backup::exports) in progress, by export ID.
    pub(in crate::node) exports: SortedMap<u64, Arc<Mutex<Export>>>,
    /// Checksum of the snapshot in progress.
    pending_checksum: Arc<OnceLock<u64>>,
    /// Checksum of the latest snapshot, if it has been computed.
    latest_checksum: Option<u64>,
    /// The snapshot that the last job of [`Jobs::queue_assembly`] has decoded.
    decoded_snapshot: Arc<Mutex<Option<DecodedSnapshot>>>,
    /// The reason why the last job of [`Jobs::queue_build`] has failed.
    build_error: Arc<OnceLock<String>>,
    /// Values that are expensive to free. The next snapshot job drops them.
    garbage: Vec<Box<dyn Send>>,
}

impl Jobs {
    pub(in crate::node) fn has_waiting_job(&self) -> bool {
        self.waiting_snapshot_job.is_some() || !self.waiting_background_jobs.is_empty()
    }

    /// Queues a job that drops the garbage and then runs `work`.
    pub(in crate::node) fn queue_snapshot_job(&mut self, work: impl FnOnce() -> Bytes + Send + 'static) {
        let garbage = core::mem::take(&mut self.garbage);
        self.waiting_snapshot_job = Some(Frozen::new(move || {
            drop(garbage);
            work()
        }));
    }

    /// Queues a job that syncs the database and encodes the state. The job returns empty bytes if either step fails.
    pub(in crate::node) fn queue_build(
        &mut self,
        encode: impl FnOnce() -> Result<Bytes, RestoreError> + Send + 'static,
    ) {
        // The job reports its by-products through these shared cells.
        self.pending_checksum = Arc::default();
        self.build_error = Arc::default();
        let checksum_cell = Arc::clone(&self.pending_checksum);
        let error_cell = Arc::clone(&self.build_error);
        let database = self.database.clone();
        self.queue_snapshot_job(move || {
            let sync_and_encode = || {
                if let Some(database) = &database {
                    database.sync().map_err(|error| RestoreError(error.message))?;
                }
                encode()
            };
            let encoded_state = match sync_and_encode() {
                Ok(encoded_state) => encoded_state,
                Err(RestoreError(reason)) => {
                    error_cell.get_or_init(|| reason);
                    Bytes::new()
                }
            };
            checksum_cell.get_or_init(|| xxh3_64(&encoded_state));
            encoded_state
        });
    }

    /// Returns why the last build job has failed. The text is empty in a replay, which runs no jobs.
    pub(in crate::node) fn build_error(&self) -> String {
        self.build_error.get().cloned().unwrap_or_default()
    }

    /// Queues a job that assembles a received snapshot, and decodes it if there is a decoder. The job returns empty bytes if
    /// the checksum is wrong.
    pub(in crate::node) fn queue_assembly(
        &mut self,
        chunks: Vec<Bytes>,
        checksum: u64,
        decoder: Option<Decoder>,
        supported_versions: Rules,
    ) {
        self.decoded_snapshot = Arc::default();
        let decoded_cell = Arc::clone(&self.decoded_snapshot);
        self.queue_snapshot_job(move || {
            let Some(encoded_state) = assemble(chunks, checksum) else { return Bytes::new() };
            let decoded = decoder.and_then(|decoder| decode(&encoded_state, decoder, &supported_versions));
            *lock(&decoded_cell) = decoded;
            encoded_state
        });
    }

    pub(in crate::node) fn take_decoded_snapshot(&mut self) -> Option<DecodedSnapshot> {
        lock(&self.decoded_snapshot).take()
    }

    /// Keeps a value for the next snapshot job to drop.
    pub(in crate::node) fn defer_drop(&mut self, value: impl Send + 'static) {
        self.garbage.push(Box::new(value));
    }

    /// Records the checksum of a snapshot that was received.
    pub(in crate::node) fn set_pending_checksum(&mut self, checksum: u64) {
        self.pending_checksum = Arc::new(OnceLock::from(checksum));
    }

    /// Records that the snapshot in progress is the latest one now.
    pub(in crate::node) fn promote_pending_checksum(&mut self) {
        self.latest_checksum = core::mem::take(&mut self.pending_checksum).get().copied();
    }

    /// Returns the checksum of the latest snapshot. If it is not cached, computes it from the bytes in `latest_snapshot`.
    pub(in crate::node) fn latest_checksum(&mut self, latest_snapshot: &[u8]) -> u64 {
        *self.latest_checksum.get_or_insert_with(|| {
            effort::spend(to_u64(latest_snapshot.len() / HASHED_BYTES_PER_UNIT));
            xxh3_64(latest_snapshot)
        })
    }
}

/// Concatenates the chunks of a snapshot, and frees each as soon as it is copied. Returns `None` if the checksum is wrong.
pub(in crate::node) fn assemble(chunks: Vec<Bytes>, checksum: u64) -> Option<Bytes> {
    let mut state_buffer = BytesMut::with_capacity(chunks.iter().map(Bytes::len).sum());
    for chunk in chunks {
        state_buffer.extend_from_slice(&chunk);
    }
    (xxh3_64(&state_buffer) == checksum).then(|| state_buffer.freeze())
}

/// Decodes a snapshot. Errors are dropped: the node then decodes the snapshot itself, and reports the error.
fn decode(snapshot: &[u8], decoder: Decoder, supported_versions: &Rules) -> Option<DecodedSnapshot> {
    // The version of the application that was active when the snapshot was taken, if the log had named one.
    let active_version = ClusterState::active_rules_in(snapshot).ok()?;
    if let Some(active_version) = active_version
        && supported_versions.check(&active_version).is_err()
    {
        return None;
    }
    let (cluster_state, machine_bytes) = ClusterState::restore(snapshot).ok()?;
    let Ok(Ok(machine_state)) = catch_panic(|| decoder.decode(cluster_state.active_version(), machine_bytes))
    else {
        // The decoder has panicked or failed.
        return None;
    };
    Some(DecodedSnapshot { cluster_state, machine_state })
}

/// Counts the effort of decoding a state on the node's own thread.
pub(in crate::node) fn count_decoding_effort(state: &[u8]) {
    effort::spend(to_u64(state.len() / DECODED_BYTES_PER_UNIT));
}
