//! State transfer: a node that lacks a revision pulls it from another node, one piece at a time.
//!
//! ```text
//!   request: what I have ─►  source: its journal contains that   ─► the next calls
//!                                    it does not                 ─► the first rows of a view, which it keeps
//!                                    it has the view being copied ─► the next rows
//! ```
//!
//! A request says where the receiver stands, and a piece says where it continues. The receiver commits each piece with its
//! stamp. So lost, repeated and reordered messages do no harm, and either side can stop at any time.
//!
//! A copy replaces the rows in place, so it needs no second database. The state that it destroys was of no use: the
//! source's journal does not lead from there to the present.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::database::{DatabaseResult, View};
use super::engine::{Engine, Reader};
use super::journal::{self, Call, Phase, Revision, Stamp, StateGap, length_of, seal, unseal};
use crate::base::id::NodeId;

/// What the receiver has.
#[derive(Debug, Deserialize, Serialize)]
enum ReceiverState {
    Nothing,
    Whole(Revision),
    /// The rows of this revision, up to a key.
    Rows(Revision, Option<Bytes>),
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Request {
    have: ReceiverState,
    /// Number of calls in the revision that the receiver needs.
    needs: u64,
    /// Lowest version whose calls it can make.
    lowest_version: u16,
    /// Number of bytes of the next piece that have arrived.
    offset: usize,
}

#[derive(Debug, Deserialize, Serialize)]
enum TransferChunk {
    /// The source has nothing to offer yet.
    Nothing,
    Calls {
        after: Revision,
        calls: Vec<Call>,
    },
    Rows {
        of: Revision,
        after: Option<Bytes>,
        rows: Rows,
        is_last: bool,
    },
}

pub(super) type Rows = Vec<(Bytes, Bytes)>;

/// A part of an encoded piece. There are several only if one row or call is too large for a message.
#[derive(Debug, Deserialize, Serialize)]
struct Fragment {
    /// Checksum of the whole piece.
    checksum: u64,
    offset: usize,
    bytes: Bytes,
}

/// The reading that a request asks for. It needs no lock.
pub(super) enum ReadPlan {
    Nothing,
    Calls { view: Arc<dyn View>, stamp: Stamp, after: Revision },
    Rows { view: Arc<dyn View>, of: Revision, after: Option<Bytes> },
}

impl Engine {
    /// Returns the request for the next piece.
    pub(super) fn request(&self, gap: Option<StateGap>) -> Bytes {
        let have = match &self.stamp.phase {
            Phase::Copying { after, .. } => ReceiverState::Rows(self.stamp.head, after.clone()),
            // An operator who deletes the database of a diverged node wants the leader's rows, and not its commands again.
            Phase::Whole if !matches!(gap, Some(StateGap::Empty | StateGap::Foreign)) => {
                ReceiverState::Whole(self.stamp.head)
            }
            Phase::Whole | Phase::Void => ReceiverState::Nothing,
        };
        let (needs, lowest_version, offset) = (self.at.calls, self.lowest_version, self.partial.0.len());
        seal(&Request { have, needs, lowest_version, offset }).into()
    }

    /// Decides what a node gets, and keeps that for it. With `is_latest`, a state that is ahead of this one is replaced.
    pub(super) fn plan(
        &mut self,
        to: NodeId,
        request: &Request,
        is_latest: bool,
    ) -> DatabaseResult<ReadPlan> {
        if !self.is_usable {
            return Ok(ReadPlan::Nothing);
        }
        let (view, head) = (self.view()?, self.stamp.head);
        let pinned = self.readers.remove(&to).and_then(|reader| reader.pinned);
        let is_supported = |calls: Vec<Call>| calls.iter().all(|call| call.version >= request.lowest_version);
        let mut keep = |calls, pinned| self.readers.insert(to, Reader { calls, pinned, idle: 0 });
        match &request.have {
            ReceiverState::Whole(after)
                if journal::calls_after(&*view, &self.stamp, *after)?.is_some_and(is_supported) =>
            {
                keep(after.calls, None);
                return Ok(ReadPlan::Calls { view, stamp: self.stamp.clone(), after: *after });
            }
            ReceiverState::Whole(theirs) if theirs.calls > head.calls && !is_latest => {
                return Ok(ReadPlan::Nothing);
            }
            ReceiverState::Rows(of, after) => {
                let mut views = pinned.into_iter().chain([(head, Arc::clone(&view))]);
                if let Some((of, view)) = views.find(|(revision, _)| revision == of) {
                    keep(of.calls, Some((of, Arc::clone(&view))));
                    return Ok(ReadPlan::Rows { view, of, after: after.clone() });
                }
            }
            ReceiverState::Whole(_) | ReceiverState::Nothing => {
                // The first piece was lost, or comes in fragments.
                if let Some((of, view)) = pinned {
                    keep(of.calls, Some((of, Arc::clone(&view))));
                    return Ok(ReadPlan::Rows { view, of, after: None });
                }
            }
        }
        if head.calls < request.needs {
            return Ok(ReadPlan::Nothing);
        }
        keep(head.calls, Some((head, Arc::clone(&view))));
        Ok(ReadPlan::Rows { view, of: head, after: None })
    }

    /// Stores a message from the source. Returns whether it has brought the transfer forward.
    pub(super) fn receive(&mut self, source: NodeId, message: &[u8]) -> DatabaseResult<bool> {
        let Some(Fragment { checksum, offset, bytes }) = unseal(message) else { return Ok(false) };
        if checksum != self.partial.1 {
            self.partial = (Vec::new(), checksum);
        }
        if offset != self.partial.0.len() {
            return Ok(false);
        }
        self.partial.0.extend_from_slice(&bytes);
        if xxh3_64(&self.partial.0) != checksum {
            return Ok(!bytes.is_empty());
        }
        match unseal(&core::mem::take(&mut self.partial.0)) {
            Some(TransferChunk::Calls { after, calls }) => self.receive_calls(after, calls),
            Some(TransferChunk::Rows { of, after, rows, is_last }) => {
                let has_reached =
                    |phase: &Phase| matches!(phase, Phase::Copying { after: ours, .. } if *ours == after);
                if after.is_none() {
                    self.begin_copy(of, Some(source))?;
                } else if self.stamp.head != of || !has_reached(&self.stamp.phase) {
                    return Ok(false);
                }
                let after = rows.last().map(|(key, _)| key.clone()).or(after);
                self.add_rows(
                    &rows,
                    if is_last { Phase::Whole } else { Phase::Copying { after, source: Some(source) } },
                )?;
                Ok(true)
            }
            Some(TransferChunk::Nothing) | None => Ok(false),
        }
    }

    /// Makes the calls up to the node's revision. Later ones come through the log.
    fn receive_calls(&mut self, after: Revision, calls: Vec<Call>) -> DatabaseResult<bool> {
        if (&self.stamp.phase, self.stamp.head) != (&Phase::Whole, after) {
            return Ok(false);
        }
        for call in calls.into_iter().take(usize::try_from(self.at.calls.saturating_sub(after.calls))?) {
            self.append(call)?;
        }
        self.commit(false)?;
        Ok(self.stamp.head != after)
    }
}

impl ReadPlan {
    /// Reads a piece of about `bytes` bytes, and returns the message with the fragment that was requested.
    pub(super) fn answer(self, request: &Request, bytes: usize) -> DatabaseResult<Bytes> {
        let piece = match self {
            ReadPlan::Nothing => TransferChunk::Nothing,
            ReadPlan::Calls { view, stamp, after } => TransferChunk::Calls {
                after,
                calls: read_calls(&*view, &stamp, after, request.needs, bytes)?,
            },
            ReadPlan::Rows { view, of, after } => {
                let (rows, is_last) = read_rows(&*view, after.as_deref(), bytes)?;
                TransferChunk::Rows { of, after, rows, is_last }
            }
        };
        let piece = Bytes::from(seal(&piece));
        let offset = if request.offset < piece.len() { request.offset } else { 0 };
        let bytes = piece.slice(offset..piece.len().min(offset + 2 * bytes));
        Ok(seal(&Fragment { checksum: xxh3_64(&piece), offset, bytes }).into())
    }
}

/// Reads about `bytes` bytes of the calls between two revisions, without their answers.
fn read_calls(
    view: &dyn View,
    stamp: &Stamp,
    mut reached: Revision,
    until: u64,
    bytes: usize,
) -> DatabaseResult<Vec<Call>> {
    let (mut calls, mut length) = (Vec::new(), 0);
    while let Some(next) = journal::calls_after(view, stamp, reached)?.filter(|next| !next.is_empty()) {
        for mut call in next {
            if reached.calls >= until || length >= bytes {
                return Ok(calls);
            }
            call.answer = Bytes::new();
            reached = reached.after(&call);
            length += call.length();
            calls.push(call);
        }
    }
    Ok(calls)
}

/// Reads about `bytes` bytes of rows after a key. Returns whether they are the last ones.
pub(super) fn read_rows(view: &dyn View, after: Option<&[u8]>, bytes: usize) -> DatabaseResult<(Rows, bool)> {
    let (mut rows, mut length, mut is_last) = (Rows::new(), 0, true);
    view.rows(after, &mut |key, value| {
        is_last = length < bytes;
        if is_last {
            length += key.len() + value.len() + size_of::<(Bytes, Bytes)>();
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        }
        is_last
    })?;
    Ok((rows, is_last))
}

/// Returns a hash of all rows, and their size in bytes.
pub(super) fn hash_rows(view: &dyn View) -> DatabaseResult<(u64, u64)> {
    let (mut hash, mut size) = (0, 0);
    view.rows(None, &mut |key, value| {
        hash = xxh3_64([hash, xxh3_64(key), xxh3_64(value)].map(u64::to_le_bytes).as_flattened());
        size += length_of(key) + length_of(value);
        true
    })?;
    Ok((hash, size))
}
