//! Work that grows with the state, as jobs for [`Output::BuildSnapshot`](crate::node::Output::BuildSnapshot): encoding, joining,
//! checksums, decoding and freeing.
//!
//! A job returns bytes, which are an input of the node. What it computes beside them only saves time: if it is missing, as in a
//! replay, the node computes the same itself.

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

/// Bytes that are hashed in one unit of effort.
const HASHED_BYTES_PER_UNIT: usize = 500;
/// Bytes that are decoded in one unit of effort.
const DECODED_BYTES_PER_UNIT: usize = 20;

/// The state of the cluster, and that of the state machine.
pub(in crate::node) type DecodedSnapshot = (ClusterState, Decoded);

/// The job that waits for the driver, and the by-products of earlier ones. They are not serialized with the node's state.
#[derive(Default)]
pub(in crate::node) struct Jobs {
    /// The job of the snapshot in progress, until the driver takes it.
    pub(in crate::node) waiting_snapshot_job: Option<Frozen>,
    /// Jobs on copies of the state that wait for the driver.
    pub(in crate::node) background: VecDeque<Work>,
    /// The database of a state on disk.
    pub(in crate::node) database: Option<DatabaseHandle>,
    /// The data of the [exports](crate::node::backup::exports) in progress.
    pub(in crate::node) exports: SortedMap<u64, Arc<Mutex<Export>>>,
    /// Checksum of the snapshot in progress.
    pending_checksum: Arc<OnceLock<u64>>,
    /// Checksum of the latest snapshot.
    checksum: Option<u64>,
    /// The state that the last job has decoded.
    decoded_snapshot: Arc<Mutex<Option<DecodedSnapshot>>>,
    /// The reason why the last job could not build its snapshot.
    failure: Arc<OnceLock<String>>,
    /// Values that the next job drops.
    garbage: Vec<Box<dyn Send>>,
}

impl Jobs {
    pub(in crate::node) fn has_waiting_job(&self) -> bool {
        self.waiting_snapshot_job.is_some() || !self.background.is_empty()
    }

    pub(in crate::node) fn queue_snapshot_job(&mut self, work: impl FnOnce() -> Bytes + Send + 'static) {
        let garbage = core::mem::take(&mut self.garbage);
        self.waiting_snapshot_job = Some(Frozen::new(move || {
            drop(garbage);
            work()
        }));
    }

    /// Begins a job that encodes a state. It returns no bytes if the state cannot be read back, or its database
    /// cannot be synced.
    pub(in crate::node) fn queue_build(
        &mut self,
        encode: impl FnOnce() -> Result<Bytes, RestoreError> + Send + 'static,
    ) {
        self.pending_checksum = Default::default();
        self.failure = Default::default();
        let checksum = Arc::clone(&self.pending_checksum);
        let failure = Arc::clone(&self.failure);
        let database = self.database.clone();
        self.queue_snapshot_job(move || {
            let sync_and_encode = || {
                if let Some(database) = &database {
                    database.sync().map_err(|error| RestoreError(error.message))?;
                }
                encode()
            };
            let state = sync_and_encode().unwrap_or_else(|error| {
                failure.get_or_init(|| error.0);
                Bytes::new()
            });
            checksum.get_or_init(|| xxh3_64(&state));
            state
        });
    }

    /// Returns why the last state could not be read back. A replay does not know it.
    pub(in crate::node) fn failure(&self) -> String {
        self.failure.get().cloned().unwrap_or_default()
    }

    /// Begins a job that joins and decodes a state. It returns no bytes if the checksum is wrong.
    pub(in crate::node) fn queue_assembly(
        &mut self,
        chunks: Vec<Bytes>,
        checksum: u64,
        decoder: Option<Decoder>,
        rules: Rules,
    ) {
        self.decoded_snapshot = Arc::default();
        let decoded_snapshot = Arc::clone(&self.decoded_snapshot);
        self.queue_snapshot_job(move || {
            let Some(state) = assemble(chunks, checksum) else { return Bytes::new() };
            let decoded = decoder.and_then(|decoder| decode(&state, decoder, &rules));
            *lock(&decoded_snapshot) = decoded;
            state
        });
    }

    pub(in crate::node) fn take_decoded_snapshot(&mut self) -> Option<DecodedSnapshot> {
        lock(&self.decoded_snapshot).take()
    }

    pub(in crate::node) fn discard(&mut self, value: impl Send + 'static) {
        self.garbage.push(Box::new(value));
    }

    /// Records the checksum of a snapshot that was received.
    pub(in crate::node) fn set_pending_checksum(&mut self, checksum: u64) {
        self.pending_checksum = Arc::new(checksum.into());
    }

    /// Records that the snapshot in progress is the latest one now.
    pub(in crate::node) fn promote_pending_checksum(&mut self) {
        self.checksum = core::mem::take(&mut self.pending_checksum).get().copied();
    }

    /// Returns the checksum of the latest snapshot, which has this state.
    pub(in crate::node) fn checksum(&mut self, state: &[u8]) -> u64 {
        *self.checksum.get_or_insert_with(|| {
            effort::spend(to_u64(state.len() / HASHED_BYTES_PER_UNIT));
            xxh3_64(state)
        })
    }
}

/// Concatenates the parts of a state. Returns `None` unless the result has this checksum. Each part is freed as soon as it is copied.
pub(in crate::node) fn assemble(chunks: Vec<Bytes>, checksum: u64) -> Option<Bytes> {
    let mut state_buffer = BytesMut::with_capacity(chunks.iter().map(Bytes::len).sum());
    for chunk in chunks {
        state_buffer.extend_from_slice(&chunk);
    }
    (xxh3_64(&state_buffer) == checksum).then(|| state_buffer.freeze())
}

/// Decodes a snapshot. If that fails, the node tries it again, and reports the reason.
fn decode(snapshot: &[u8], decoder: Decoder, rules: &Rules) -> Option<DecodedSnapshot> {
    let rules_in_force = ClusterState::rules_in(snapshot).ok()?;
    if rules_in_force.is_some_and(|in_force| rules.check(&in_force).is_err()) {
        return None;
    }
    let (cluster_state, state) = ClusterState::restore(snapshot).ok()?;
    let Ok(Ok(decoded)) = catch_panic(|| decoder.decode(cluster_state.version(), state)) else { return None };
    Some((cluster_state, decoded))
}

/// Counts the effort to decode a state in a step of the node.
pub(in crate::node) fn count_decoding_effort(state: &[u8]) {
    effort::spend(to_u64(state.len() / DECODED_BYTES_PER_UNIT));
}
