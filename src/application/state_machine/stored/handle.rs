//! The operations that a node runs on its database in jobs: maintenance, checkpoints, transfers and audits.

use core::time::Duration;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::database::DatabaseResult;
use super::engine::{Engine, attempt};
use super::journal::{self, Phase, StateGap, length_of, unseal};
use super::transfer::hash_rows;
use crate::application::state_machine::CallError;
use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::lock;

/// Number of maintenance rounds without a request after which a source releases what it has kept for a receiver.
const IDLE_MAX: u32 = 120;

/// What a node knows when it begins a round of maintenance.
#[derive(Debug, Default)]
pub(crate) struct Maintenance {
    /// Index of its durable snapshot.
    pub(crate) checkpoint: LogIndex,
    /// If it does not know that the database has its state, the last index of its log.
    pub(crate) checks: Option<LogIndex>,
    /// A message from the source of a transfer.
    pub(crate) piece: Option<(NodeId, Bytes)>,
}

/// The result of a round of maintenance.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Report {
    /// Why the node cannot use the database.
    pub(crate) gap: Option<StateGap>,
    /// Index of the last call in the database.
    pub(crate) head: LogIndex,
    /// Estimated size of the rows, in bytes.
    pub(crate) size: u64,
    /// The node from which the database is being copied.
    pub(crate) source: Option<NodeId>,
    /// If the piece was of use, its length and the time that it takes at the rate limit.
    pub(crate) stored: Option<(u64, Duration)>,
    /// Next deadline of the state machine, if the database was checked.
    pub(crate) deadline: Option<Duration>,
    /// Whether the next snapshot would be the first one that tells this cluster's databases from those of others.
    pub(crate) wants_snapshot: bool,
}

/// A function that returns the hash of all rows and their size.
pub(crate) type RowHasher = Box<dyn FnOnce() -> Result<(u64, u64), CallError> + Send>;

/// A shared handle of a database. Its methods block, and return the message of the database's first error.
#[derive(Clone)]
pub(crate) struct DatabaseHandle(pub(super) Arc<Mutex<Engine>>);

impl DatabaseHandle {
    pub(super) fn lock(&self) -> MutexGuard<'_, Engine> {
        lock(&self.0)
    }

    pub(super) fn with<T>(
        &self,
        work: impl FnOnce(&mut Engine) -> DatabaseResult<T>,
    ) -> Result<T, CallError> {
        self.lock().guard(work)
    }

    /// Reads a view without blocking commands. An error is as final as that of a write.
    fn read<T>(&self, work: impl FnOnce() -> DatabaseResult<T>) -> Result<T, CallError> {
        attempt(work).inspect_err(|failure| _ = self.lock().failure.get_or_insert(failure.clone()))
    }

    pub(crate) fn check_failure(&self) -> Result<(), CallError> {
        self.with(|_| Ok(()))
    }

    /// Makes all calls durable, so that a snapshot may replace their log entries.
    pub(crate) fn sync(&self) -> Result<(), CallError> {
        self.with(|engine| {
            engine.is_identified |= engine.at.calls > 0;
            engine.commit(true)
        })
    }

    /// Commits the open transaction, stores a piece, and checks the database. Also returns the request for the next piece.
    pub(crate) fn maintain(&self, maintenance: Maintenance) -> Result<(Report, Bytes), CallError> {
        self.with(|engine| {
            engine.checkpoint = maintenance.checkpoint;
            for reader in engine.readers.values_mut() {
                reader.idle += 1;
            }
            engine.readers.retain(|_, reader| reader.idle <= IDLE_MAX);
            engine.commit(false)?;
            let mut report = Report::default();
            if let Some(last) = maintenance.checks {
                if let Some((source, piece)) = maintenance.piece
                    && engine.gap(last)?.is_some()
                    && engine.receive(source, &piece)?
                {
                    let nanos = length_of(&piece).saturating_mul(1_000_000_000) / engine.transfer_rate.max(1);
                    report.stored = Some((length_of(&piece), Duration::from_nanos(nanos)));
                }
                report.gap = engine.gap(last)?;
                engine.is_usable = report.gap.is_none();
                // The node acknowledges entries from now on, so a crash must not take the state away again.
                engine.commit(engine.is_usable)?;
                report.deadline = engine.next_deadline()?;
            }
            if let Phase::Copying { source, .. } = engine.stamp.phase {
                report.source = source;
            }
            report.head = engine.stamp.head.index;
            report.size = engine.stamp.size;
            report.wants_snapshot = engine.is_usable && engine.at.calls > 0 && !engine.is_identified;
            let request = engine.request(report.gap);
            Ok((report, request))
        })
    }

    /// Answers a request with a piece of about `bytes` bytes. With `is_latest`, a state that is ahead of this one is replaced.
    pub(crate) fn serve(
        &self,
        to: NodeId,
        request: &[u8],
        bytes: usize,
        is_latest: bool,
    ) -> Result<Bytes, CallError> {
        let Some(request) = unseal(request) else { return Ok(Bytes::new()) };
        let reading = self.with(|engine| engine.plan(to, &request, is_latest))?;
        self.read(|| reading.answer(&request, bytes.max(1)))
    }

    /// Returns the function that hashes the present rows, on any thread.
    pub(crate) fn row_hasher(&self) -> RowHasher {
        let (view, handle) = (self.with(Engine::view), self.clone());
        Box::new(move || {
            let view = view?;
            handle.read(|| hash_rows(&*view)).inspect(|(_, size)| handle.lock().stamp.size = *size)
        })
    }
}

impl Engine {
    /// Checks that the database contains the node's revision, and no call after the `last` index of its log.
    pub(super) fn gap(&mut self, last: LogIndex) -> DatabaseResult<Option<StateGap>> {
        let (view, stamp, at) = (self.view()?, &self.stamp, self.at);
        Ok(Some(match stamp.phase {
            Phase::Copying { .. } => StateGap::Incomplete,
            Phase::Void => StateGap::Foreign,
            Phase::Whole if stamp.head.calls == 0 && at.calls > 0 => StateGap::Empty,
            Phase::Whole if stamp.head.calls < at.calls => StateGap::Behind,
            Phase::Whole if stamp.base > at.calls => StateGap::Ahead,
            Phase::Whole if journal::calls_after(&*view, stamp, at)?.is_none() => StateGap::Foreign,
            Phase::Whole if stamp.head.index > last => StateGap::Ahead,
            Phase::Whole if !journal::leads_to_head(&*view, stamp, at)? => StateGap::Foreign,
            Phase::Whole => return Ok(None),
        }))
    }
}
