//! The sending side of a [transfer](super::messages).
//!
//! It plans a chunk under the lock of the [`Engine`], and reads the chunk after releasing that lock. A *chunk* has journaled
//! [calls](Call) of the state machine, or a part of a full *copy* of the state. A large chunk is sent in several *fragments*.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::database::{CopyMethod, DatabaseResult};
use super::engine::Engine;
use super::journal::{self, Call, Header, Revision, encode_checksummed, len_u64};
use super::messages::{Chunk, FileChunk, FileInfo, Fragment, ReceiverState, Request, Rows, RowsChunk};
use super::readers::{DatabaseReader, Reader};
use super::transfer_source::{OutgoingCopy, Receiver};
use super::views::OpenView;
use crate::base::id::NodeId;
use crate::base::primitives::{to_u64, to_usize};

/// A file is read in multiples of this many bytes, so that no page of a storage engine is split.
const FILE_READ_ALIGNMENT_BYTES: usize = 64 * 1024;

/// The parameters with which a node serves a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServeOptions {
    /// The receiver, which has sent the request.
    pub(crate) receiver_id: NodeId,
    /// Target size of a chunk, in bytes.
    pub(crate) target_bytes: usize,
    /// Whether this node's state is known to be the latest, so that it replaces even that of a receiver with more calls.
    pub(crate) has_latest_state: bool,
    /// The ID of the copy, if this request begins one.
    pub(crate) copy_id: u64,
}

/// What to read from the database for the next chunk.
pub(super) enum ReadPlan {
    Nothing,
    Calls {
        view: Arc<OpenView>,
        header: Header,
        /// The receiver's revision, after which the calls begin.
        start: Revision,
    },
    Rows {
        reader: Arc<Reader>,
        after_key: Option<Bytes>,
    },
    File {
        copy: OutgoingCopy,
        offset: u64,
    },
    /// The whole chunk, which was read for an earlier fragment.
    Cached(Fragment),
}

impl Engine {
    /// Decides which chunk a receiver gets next, and retains the view and the journal that it needs. A receiver that gets
    /// nothing is forgotten. There must be no open transaction.
    pub(super) fn plan_read(&mut self, options: ServeOptions, request: &Request) -> DatabaseResult<ReadPlan> {
        // The entry is inserted again below, if the receiver gets a chunk.
        let previous_receiver =
            self.transfer_source.receivers.remove(&options.receiver_id).unwrap_or_default();
        if !self.replay_position.is_database_usable() || request.receiver_state == ReceiverState::OutOfSpace {
            return Ok(ReadPlan::Nothing);
        }
        let mut receiver = Receiver { idle_ticks: 0, is_behind: true, ..previous_receiver };
        if let Some(cached) = &receiver.fragmented_chunk {
            let has_partial_chunk = request.offset > 0;
            let wants_next_fragment = cached.receiver_state == request.receiver_state && has_partial_chunk;
            if !wants_next_fragment {
                receiver.fragmented_chunk = None;
            }
        }
        let plan = match &receiver.fragmented_chunk {
            Some(cached) => ReadPlan::Cached(cached.whole_chunk.clone()),
            None => self.plan_next_chunk(&mut receiver, options, request)?,
        };
        if !matches!(plan, ReadPlan::Nothing) {
            self.transfer_source.receivers.insert(options.receiver_id, receiver);
        }
        Ok(plan)
    }

    fn plan_next_chunk(
        &mut self,
        receiver: &mut Receiver,
        options: ServeOptions,
        request: &Request,
    ) -> DatabaseResult<ReadPlan> {
        let head = self.header.head;
        if let ReceiverState::Complete(receiver_head) = request.receiver_state {
            // The *credit* is the journal that may be retained beyond the usual limit. A receiver that has finished its copy
            // keeps the credit of that copy while it catches up.
            if let Some(finished_copy) = receiver.copy.take_if(|copy| copy.reader.revision == receiver_head) {
                receiver.credit_bytes = finished_copy.reader.credit_bytes();
            }
            // Send only calls, if the journal continues the receiver's state and its binary supports their versions.
            let view = self.committed_view()?;
            if let Some(calls) = journal::calls_after(&view, &self.header, receiver_head)?
                && calls.iter().all(|call| call.version >= request.lowest_version)
            {
                receiver.journal_needed_after = receiver_head.call_count;
                receiver.copy = None;
                receiver.is_behind = receiver_head.call_count < request.needed_call_count;
                return Ok(ReadPlan::Calls { view, header: self.header.clone(), start: receiver_head });
            }
            let is_receiver_ahead = receiver_head.call_count > head.call_count;
            if is_receiver_ahead && !options.has_latest_state {
                return Ok(ReadPlan::Nothing);
            }
        }
        // Equal revisions have equal rows, so this node can continue a copy that another one has begun.
        let is_copying_head =
            matches!(request.receiver_state, ReceiverState::Rows(revision, _) if revision == head);
        let has_outdated_copy = receiver.copy.as_ref().is_some_and(|copy| copy.reader.revision != head);
        if is_copying_head && has_outdated_copy {
            receiver.copy = None;
        }
        let can_head_serve_request = is_copying_head || head.call_count >= request.needed_call_count;
        // Continue the receiver's copy, or begin a copy of the head.
        let copy = match receiver.copy.take() {
            Some(copy) => copy,
            None if !self.transfer_source.can_begin_copy() || !can_head_serve_request => {
                return Ok(ReadPlan::Nothing);
            }
            None => OutgoingCopy {
                id: options.copy_id,
                reader: self.open_reader(DatabaseReader::Transfer(options.receiver_id))?,
            },
        };
        receiver.journal_needed_after = copy.reader.revision.call_count;
        receiver.copy = Some(copy.clone());
        let sends_file =
            self.settings.copy_method == CopyMethod::File && request.method == Some(CopyMethod::File);
        // Resume at the receiver's offset or key if it has a part of this copy, and otherwise start from the beginning.
        Ok(match request.receiver_state.clone() {
            ReceiverState::File { id, length: received_bytes } if id == copy.id => {
                ReadPlan::File { copy, offset: received_bytes }
            }
            _ if sends_file => ReadPlan::File { copy, offset: 0 },
            ReceiverState::Rows(revision, after_key) if revision == copy.reader.revision => {
                ReadPlan::Rows { reader: copy.reader, after_key }
            }
            ReceiverState::Nothing
            | ReceiverState::Complete(_)
            | ReceiverState::Rows(..)
            | ReceiverState::File { .. }
            | ReceiverState::OutOfSpace => ReadPlan::Rows { reader: copy.reader, after_key: None },
        })
    }
}

impl ReadPlan {
    /// Returns the most bytes that one message carries, for chunks of about `target_bytes` bytes.
    pub(super) fn fragment_bytes_max(&self, target_bytes: usize) -> usize {
        let chunk_bytes = if matches!(self, ReadPlan::File { .. }) {
            target_bytes.next_multiple_of(FILE_READ_ALIGNMENT_BYTES)
        } else {
            target_bytes
        };
        // A chunk exceeds its target by its last row or call. With this margin, it usually still fits into one message.
        2 * chunk_bytes
    }

    /// Reads a chunk of about `target_bytes` bytes, and returns it as one fragment.
    pub(super) fn read(self, request: &Request, target_bytes: usize) -> DatabaseResult<Fragment> {
        let chunk = match self {
            ReadPlan::Cached(whole_chunk) => return Ok(whole_chunk),
            ReadPlan::Nothing => Chunk::Nothing,
            ReadPlan::Calls { view, header, start } => Chunk::Calls {
                start,
                calls: read_calls(&view, &header, start, request.needed_call_count, target_bytes)?,
            },
            ReadPlan::Rows { reader, after_key } => {
                let read_result = read_rows(&reader, after_key, target_bytes);
                // A revoked reader fails although the database is sound, so its error is ignored.
                if reader.is_revoked() {
                    Chunk::Nothing
                } else if request.method.is_some() {
                    // Only a receiver that names its copy method can decode this variant.
                    Chunk::VersionedRows { version: reader.version, time: reader.time, rows: read_result? }
                } else {
                    Chunk::Rows(read_result?)
                }
            }
            ReadPlan::File { copy, offset } => {
                let read_result = read_file(&copy.reader, copy.id, offset, target_bytes);
                if copy.reader.is_revoked() { Chunk::Nothing } else { Chunk::File(read_result?) }
            }
        };
        let bytes = Bytes::from(encode_checksummed(&chunk));
        Ok(Fragment { checksum: xxh3_64(&bytes), offset: 0, bytes })
    }
}

/// Reads about `target_bytes` bytes of the calls after `start`, without their answers. It stops at the revision
/// with `call_count_max` calls.
fn read_calls(
    view: &OpenView,
    header: &Header,
    start: Revision,
    call_count_max: u64,
    target_bytes: usize,
) -> DatabaseResult<Vec<Call>> {
    let mut reached_revision = start;
    let mut calls = Vec::new();
    let mut calls_bytes = 0;
    while let Some(next_calls) = journal::calls_after(view, header, reached_revision)?
        && !next_calls.is_empty()
    {
        for mut call in next_calls {
            if reached_revision.call_count >= call_count_max || calls_bytes >= target_bytes {
                return Ok(calls);
            }
            // The receiver computes the answer again.
            call.answer = Bytes::new();
            reached_revision = reached_revision.after_call(&call);
            calls_bytes += call.approximate_bytes();
            calls.push(call);
        }
    }
    Ok(calls)
}

/// Reads about `target_bytes` bytes of rows after a key.
pub(super) fn read_rows(
    reader: &Reader,
    after_key: Option<Bytes>,
    target_bytes: usize,
) -> DatabaseResult<RowsChunk> {
    // Counting the overhead bounds the memory of a chunk of tiny rows.
    const ROW_OVERHEAD_BYTES: usize = size_of::<(Bytes, Bytes)>();
    let mut rows = Rows::new();
    let mut rows_bytes = 0;
    let mut is_last = true;
    // The visitor returns whether to continue the scan.
    reader.rows(after_key.as_deref(), |key, value| {
        if rows_bytes >= target_bytes {
            is_last = false;
            return false;
        }
        rows_bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        true
    })?;
    Ok(RowsChunk { revision: reader.revision, after_key, rows, is_last })
}

/// Reads about `target_bytes` bytes of the database's file.
pub(super) fn read_file(
    reader: &Reader,
    copy_id: u64,
    offset: u64,
    target_bytes: usize,
) -> DatabaseResult<FileChunk> {
    let chunk_bytes = to_u64(target_bytes.next_multiple_of(FILE_READ_ALIGNMENT_BYTES));
    let file = FileInfo { id: copy_id, length: reader.file_length()?, chunk_bytes };
    if offset > file.length {
        return Err("the receiver is beyond the end of the file".into());
    }
    let remaining_bytes = file.length - offset;
    let bytes = reader.read_file(offset, to_usize(remaining_bytes.min(chunk_bytes)))?;
    Ok(FileChunk { revision: reader.revision, version: reader.version, file, offset, bytes })
}

/// The hash of all rows, and their size in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RowDigest {
    pub(crate) hash: u64,
    pub(crate) bytes: u64,
}

/// Computes a hash chain over all rows, in their order.
pub(super) fn hash_rows(reader: &Reader) -> DatabaseResult<RowDigest> {
    let mut digest = RowDigest::default();
    reader.rows(None, |key, value| {
        let hashed_fields = [digest.hash, xxh3_64(key), xxh3_64(value)].map(u64::to_le_bytes);
        digest.hash = xxh3_64(hashed_fields.as_flattened());
        digest.bytes += len_u64(key) + len_u64(value);
        true
    })?;
    Ok(digest)
}
