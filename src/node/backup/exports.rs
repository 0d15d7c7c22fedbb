//! Exports the replicated state of a running node for a backup.
//!
//! ```text
//!   Begin ─► job: open a view of the database ─► pin the snapshot and the committed entries ─► Source
//!   Read(n) ─► job: encode the next part ─► Fragment          snapshot … entries … database …
//!   End, or a long silence ─► job: release everything
//! ```
//!
//! The state is encoded in *parts*, and each part travels in one or more *fragments*.
//!
//! An export shares its memory with the node, so it begins in one short step and needs no new snapshot. It does not depend on
//! the node's role, and it outlives log compaction. The view of the database is opened first, so the pinned entries
//! include every command that the view reflects.
//!
//! Only jobs read the pinned data, an [`Export`]. The node's own state has just an [`ExportSession`] for each export, and the
//! fragments reach the node as job results. So the replay of a flight recording does not need the pinned data.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::data::{Export, ExportOutput, ExportRequest, ExportResult, ExportSource};
use crate::base::codec;
use crate::base::id::{LogIndex, RequestId};
use crate::base::primitives::{lock, to_usize};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::Rejection;
use crate::node::context::Context;
use crate::node::context::work::Work;
use crate::node::parts::Part;
use crate::node::protocol::job::JobResult;
use crate::node::protocol::request::NodeReply;
use crate::raft::Position;

/// Maximum number of exports at a time. Each one can hold a snapshot that the node has replaced.
const SESSIONS_MAX: usize = 4;
/// Time without a request after which an export is released.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time without a request after which an export may be evicted to make room for a new one.
const EVICTABLE_AFTER: Duration = Duration::from_secs(10);
/// Size of a part of an export, as a multiple of the chunk size of snapshots (`limits.snapshot_part_bytes`).
const CHUNKS_PER_PART: u64 = 4;
/// Upper bound of the target size of a part.
const PART_BYTES_MAX: u64 = 1024 * 1024;

/// The exports in progress, by the random ID that each client has chosen.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Exports {
    sessions: SortedMap<u64, ExportSession>,
}

/// What the node itself tracks about one export. It is unrelated to client sessions.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct ExportSession {
    /// Position of the node's snapshot before the view of the database was opened.
    snapshot_position: Position,
    /// Index that the export must include.
    required_index: LogIndex,
    /// The request for which a job is running.
    pending_request: Option<RequestId>,
    last_used_at: Instant,
}

/// An export without a pending request.
struct IdleExport {
    export_id: u64,
    last_used_at: Instant,
}

impl Exports {
    pub(in crate::node) fn handle_request(
        &mut self,
        cx: &mut Context,
        request_id: RequestId,
        export_id: u64,
        request: ExportRequest,
    ) {
        if self.sessions.get(&export_id).is_some_and(|session| session.pending_request.is_some()) {
            return cx.reject_request(request_id, Rejection::Busy);
        }
        match (request, self.sessions.get_mut(&export_id)) {
            (ExportRequest::Begin { includes: required_index }, _) => {
                self.begin(cx, request_id, export_id, required_index)
            }
            (ExportRequest::Read(fragment_number), Some(session)) => {
                session.pending_request = Some(request_id);
                let configured_bytes = cx.config.limits.snapshot_part_bytes.saturating_mul(CHUNKS_PER_PART);
                let target_part_bytes = to_usize(configured_bytes.clamp(1, PART_BYTES_MAX));
                spawn_job(cx, export_id, move |export| export.read(fragment_number, target_part_bytes));
            }
            (ExportRequest::Read(_), None) | (ExportRequest::End, _) => {
                self.release(cx, export_id);
                let no_data = &[];
                send_result(cx, request_id, export_id, ExportResult::Released, no_data);
            }
        }
    }

    fn begin(&mut self, cx: &mut Context, request_id: RequestId, export_id: u64, required_index: LogIndex) {
        if !self.can_admit(export_id)
            && let Some(idle) = self.longest_idle()
            && idle.last_used_at + EVICTABLE_AFTER <= cx.now
        {
            self.release(cx, idle.export_id);
        }
        // A node whose database may be incomplete has nothing to export.
        if !self.can_admit(export_id) || cx.lacks_state {
            return cx.reject_request(request_id, Rejection::Busy);
        }
        let Some(snapshot_position) = cx.snapshot.as_ref().map(|snapshot| snapshot.at) else {
            return cx.reject_request(request_id, Rejection::Busy);
        };
        self.sessions.insert(
            export_id,
            ExportSession {
                snapshot_position,
                required_index,
                pending_request: Some(request_id),
                last_used_at: cx.now,
            },
        );
        let database = cx.jobs.database.clone();
        spawn_job(cx, export_id, move |export| export.open(database.as_ref(), snapshot_position.index));
    }

    /// Returns whether an export with this ID may begin.
    fn can_admit(&self, export_id: u64) -> bool {
        self.sessions.len() < SESSIONS_MAX || self.sessions.contains_key(&export_id)
    }

    /// Answers the request for which a job has run.
    pub(in crate::node) fn handle_result(
        &mut self,
        cx: &mut Context,
        export_id: u64,
        result: ExportResult,
        data: &[u8],
    ) {
        // This job has freed a released export. A session with the same ID is a new export, and waits for another job.
        if result == ExportResult::Dropped {
            return;
        }
        let Some(session) = self.sessions.get_mut(&export_id) else { return };
        let Some(request_id) = session.pending_request.take() else { return };
        session.last_used_at = cx.now;
        match result {
            ExportResult::Opened => match pin_snapshot_and_entries(cx, export_id, session) {
                Some(source) => send_result(cx, request_id, export_id, result, &codec::encode(&source)),
                None => {
                    self.release(cx, export_id);
                    cx.reject_request(request_id, Rejection::Busy);
                }
            },
            ExportResult::NotNow | ExportResult::Dropped => cx.reject_request(request_id, Rejection::Busy),
            // The node has closed the view of the database. Clients of earlier releases know only `Failed`.
            ExportResult::Revoked => send_result(cx, request_id, export_id, ExportResult::Failed, data),
            ExportResult::Fragment { .. }
            | ExportResult::Complete
            | ExportResult::Released
            | ExportResult::Failed => send_result(cx, request_id, export_id, result, data),
        }
    }

    /// Returns the export that has been idle for the longest time.
    fn longest_idle(&self) -> Option<IdleExport> {
        self.sessions
            .iter()
            .filter(|(_, session)| session.pending_request.is_none())
            .map(|(&export_id, session)| IdleExport { export_id, last_used_at: session.last_used_at })
            .min_by_key(|idle| idle.last_used_at)
    }

    fn release(&mut self, cx: &mut Context, export_id: u64) {
        if self.sessions.remove(&export_id).is_some() {
            // The job holds the last reference to the data, so a background thread frees it.
            spawn_job(cx, export_id, |_| ExportOutput::without_data(ExportResult::Dropped));
            cx.jobs.exports.remove(&export_id);
        }
    }
}

/// Adds the node's snapshot and the committed entries after it to an opened export.
///
/// Returns `None` if the required entry is not committed here yet, or if the view of the database may be older than the snapshot.
fn pin_snapshot_and_entries(
    cx: &mut Context,
    export_id: u64,
    session: &ExportSession,
) -> Option<ExportSource> {
    let raft = cx.raft.as_ref()?;
    let snapshot = cx.snapshot.as_ref()?;
    let is_view_outdated = snapshot.at != session.snapshot_position || cx.lacks_state;
    if cx.has_database && is_view_outdated {
        return None;
    }
    let entries = raft.committed_entries_after(snapshot.at.index)?;
    let last_index = entries.last_index();
    if last_index < session.required_index {
        return None;
    }
    let bootstrap_state = cx.formation.standing().clone();
    let soft_state = raft.standing();
    let source = ExportSource {
        node: cx.config.id,
        standing: bootstrap_state,
        snapshot: snapshot.at,
        membership: snapshot.membership.clone(),
        term: soft_state.term,
        last: last_index,
        has_database: cx.has_database,
    };
    // No job of this export is running, so the lock is free.
    let mut export = lock(cx.jobs.exports.entry(export_id).or_default());
    export.pin(snapshot.state.clone(), entries);
    Some(source)
}

fn send_result(cx: &mut Context, request_id: RequestId, export_id: u64, result: ExportResult, data: &[u8]) {
    let reply = cx.encode_node_reply(&NodeReply::Exported { export_id, result, data });
    cx.reply(request_id, reply);
}

/// Runs `work` on the data of an export in a background job. The result arrives in [`Exports::handle_result`].
fn spawn_job(
    cx: &mut Context,
    export_id: u64,
    work: impl FnOnce(&mut Export) -> ExportOutput + Send + 'static,
) {
    let export = Arc::clone(cx.jobs.exports.entry(export_id).or_default());
    let result_if_not_run =
        JobResult::Exported { export_id, result: ExportResult::NotNow, data: Bytes::new() };
    cx.jobs.waiting_background_jobs.push_back(Work::on_state_copy(result_if_not_run, move || {
        let ExportOutput { result, data } = work(&mut lock(&export));
        JobResult::Exported { export_id, result, data }
    }));
}

impl Part for Exports {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.longest_idle().map(|idle| idle.last_used_at + IDLE_TIMEOUT)
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        while let Some(idle) = self.longest_idle()
            && idle.last_used_at + IDLE_TIMEOUT <= cx.now
        {
            self.release(cx, idle.export_id);
        }
    }

    fn handle_halt(&mut self, cx: &mut Context) {
        for session in self.sessions.values_mut() {
            if let Some(request_id) = session.pending_request.take() {
                cx.reject_request(request_id, Rejection::Halted);
            }
        }
    }
}
