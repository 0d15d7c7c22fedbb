//! Exports the replicated state of a running node for a backup.
//!
//! ```text
//!   Begin ─► job: open a view of the database ─► pin the snapshot and the committed entries ─► Source
//!   Read(n) ─► job: encode the next part ─► Fragment          snapshot … entries … database …
//!   End, or a long silence ─► job: release everything
//! ```
//!
//! An export shares its memory with the node, so it begins in one short step and needs no new snapshot. It does not depend on
//! the node's role, and it outlives log compaction. The view is opened first, so the pinned entries include every command in it.
//!
//! The pinned data belongs to the jobs. The node keeps only the sessions, and a replay finds the fragments among its inputs.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::data::{Export, ExportRequest, ExportResult, Source};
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
const IDLE_MAX: Duration = Duration::from_secs(120);
/// Time without a request after which a new export may take its place.
const IDLE_MIN: Duration = Duration::from_secs(10);
/// Size of a part, in chunks of a snapshot.
const CHUNKS_PER_PART: u64 = 4;
/// Maximum size of a part.
const PART_BYTES_MAX: u64 = 1024 * 1024;

/// The exports in progress, by the random ID that each client has chosen.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Exports {
    sessions: SortedMap<u64, Session>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Session {
    /// Position of the node's snapshot before the view was opened.
    snapshot: Position,
    /// Index that the export must include.
    includes: LogIndex,
    /// The request for which a job is running.
    waiting: Option<RequestId>,
    last_used_at: Instant,
}

impl Exports {
    pub(in crate::node) fn handle_request(
        &mut self,
        cx: &mut Context,
        id: RequestId,
        key: u64,
        request: ExportRequest,
    ) {
        if self.sessions.get(&key).is_some_and(|session| session.waiting.is_some()) {
            return cx.reject_request(id, Rejection::Busy);
        }
        match (request, self.sessions.get_mut(&key)) {
            (ExportRequest::Begin { includes }, _) => self.begin(cx, id, key, includes),
            (ExportRequest::Read(number), Some(session)) => {
                session.waiting = Some(id);
                let configured_bytes = cx.config.limits.snapshot_part_bytes.saturating_mul(CHUNKS_PER_PART);
                let part_bytes = to_usize(configured_bytes.clamp(1, PART_BYTES_MAX));
                run(cx, key, move |export| export.read(number, part_bytes));
            }
            (ExportRequest::Read(_) | ExportRequest::End, _) => {
                self.release(cx, key);
                answer(cx, id, key, ExportResult::Released, &[]);
            }
        }
    }

    fn begin(&mut self, cx: &mut Context, id: RequestId, key: u64, includes: LogIndex) {
        if !self.has_capacity(key)
            && let Some((last_used_at, idle)) = self.oldest()
            && last_used_at + IDLE_MIN <= cx.now
        {
            self.release(cx, idle);
        }
        if !self.has_capacity(key) || cx.lacks_state {
            return cx.reject_request(id, Rejection::Busy);
        }
        let Some(snapshot) = cx.snapshot.as_ref().map(|latest| latest.at) else {
            return cx.reject_request(id, Rejection::Busy);
        };
        self.sessions.insert(key, Session { snapshot, includes, waiting: Some(id), last_used_at: cx.now });
        let database = cx.jobs.database.clone();
        run(cx, key, move |export| export.open(database.as_ref(), snapshot.index));
    }

    /// Returns whether an export with this key may begin.
    fn has_capacity(&self, key: u64) -> bool {
        self.sessions.len() < SESSIONS_MAX || self.sessions.contains_key(&key)
    }

    /// Answers the request for which a job has run.
    pub(in crate::node) fn handle_result(
        &mut self,
        cx: &mut Context,
        key: u64,
        result: ExportResult,
        data: &[u8],
    ) {
        if result == ExportResult::Dropped {
            return;
        }
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let Some(id) = session.waiting.take() else { return };
        session.last_used_at = cx.now;
        match result {
            ExportResult::Opened => match pin(cx, key, session) {
                Some(source) => answer(cx, id, key, result, &codec::encode(&source)),
                None => {
                    self.release(cx, key);
                    cx.reject_request(id, Rejection::Busy);
                }
            },
            ExportResult::NotNow | ExportResult::Dropped => cx.reject_request(id, Rejection::Busy),
            ExportResult::Revoked => answer(cx, id, key, ExportResult::Failed, data),
            ExportResult::Fragment { .. }
            | ExportResult::Complete
            | ExportResult::Released
            | ExportResult::Failed => answer(cx, id, key, result, data),
        }
    }

    /// Returns the export that has been idle for the longest time, with the time of its last answer.
    fn oldest(&self) -> Option<(Instant, u64)> {
        self.sessions
            .iter()
            .filter(|(_, session)| session.waiting.is_none())
            .map(|(key, session)| (session.last_used_at, *key))
            .min()
    }

    fn release(&mut self, cx: &mut Context, key: u64) {
        if self.sessions.remove(&key).is_some() {
            run(cx, key, |_| (ExportResult::Dropped, Bytes::new()));
            cx.jobs.exports.remove(&key);
        }
    }
}

/// Adds the snapshot and the entries to an export. Fails if the node is behind, or if the view may be older than the snapshot.
fn pin(cx: &mut Context, key: u64, session: &Session) -> Option<Source> {
    let raft = cx.raft.as_ref()?;
    let snapshot = cx.snapshot.as_ref()?;
    let is_view_outdated = snapshot.at != session.snapshot || cx.lacks_state;
    if cx.is_on_disk && is_view_outdated {
        return None;
    }
    let entries = raft.committed_after(snapshot.at.index)?;
    if entries.last() < session.includes {
        return None;
    }
    let source = Source {
        node: cx.config.id,
        standing: cx.formation.standing().clone(),
        snapshot: snapshot.at,
        membership: snapshot.membership.clone(),
        term: raft.standing().term,
        last: entries.last(),
        has_database: cx.is_on_disk,
    };
    // No job of this export is running, so the lock is free.
    let mut export = lock(cx.jobs.exports.entry(key).or_default());
    export.pin(snapshot.state.clone(), entries);
    Some(source)
}

fn answer(cx: &mut Context, id: RequestId, key: u64, result: ExportResult, data: &[u8]) {
    let reply = cx.node_reply(&NodeReply::Exported { key, result, data });
    cx.reply(id, reply);
}

fn run(cx: &mut Context, key: u64, work: impl FnOnce(&mut Export) -> (ExportResult, Bytes) + Send + 'static) {
    let export = Arc::clone(cx.jobs.exports.entry(key).or_default());
    let not_run = JobResult::Exported { key, result: ExportResult::NotNow, data: Bytes::new() };
    cx.jobs.background.push_back(Work::on_copy(not_run, move || {
        let (result, data) = work(&mut lock(&export));
        JobResult::Exported { key, result, data }
    }));
}

impl Part for Exports {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.oldest().map(|(last_used_at, _)| last_used_at + IDLE_MAX)
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        while let Some((last_used_at, key)) = self.oldest()
            && last_used_at + IDLE_MAX <= cx.now
        {
            self.release(cx, key);
        }
    }

    fn handle_halt(&mut self, cx: &mut Context) {
        let waiting = self.sessions.values_mut().filter_map(|session| session.waiting.take());
        for id in waiting {
            cx.reject_request(id, Rejection::Halted);
        }
    }
}
