//! The file format of a flight recording. Numbers are sizes in bytes:
//!
//! ```text
//!   file:  "RVFLIGHT" 8 │ format 4 │ version length 1 │ version │ initial frame │ frames of steps … │ empty frame
//!   frame: length 8 │ XXH3-64 of the content 8 │ content
//! ```
//!
//! The initial frame contains everything except the steps, mainly the *image*: the state of the node before the first step. Each
//! further frame contains a batch of about 256 KiB of steps, so that a writer needs memory for only a few steps: decoded steps
//! take many times the memory that they take in the recorder's ring buffer. An empty frame marks the end.
//!
//! A recording contains the internal state of a node, so only the release that wrote it can read it.

use core::borrow::Borrow;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::disguise::{HashRedactor, Key};
use super::recording::{Flight, Payloads, Reason};
use super::step::Step;
use crate::base::codec;
use crate::base::payload::disguised;
use crate::base::primitives::to_u64;
use crate::node::Image;

/// Version of the file format. It changes whenever the layout of a node's internal state changes.
pub const FLIGHT_FORMAT: u32 = 17;

const MAGIC: &[u8; 8] = b"RVFLIGHT";
/// Version of this release.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Size of the length and the checksum of a frame.
const FRAME_HEADER_BYTES: usize = 16;

/// Size at which a batch of steps is complete.
const BATCH_BYTES: usize = 256 * 1024;

/// The reason why a flight recording cannot be decoded.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum FlightError {
    /// The file is not a flight recording.
    #[error("it is not a recording of a node")]
    NoFlight,
    /// Another release wrote the recording. Replay it with that release.
    #[error(
        "it was recorded by version {version} in format {format}, but this is version {VERSION}, which replays only its own recordings in format {FLIGHT_FORMAT}: use the version that recorded it"
    )]
    OtherVersion {
        /// The release that wrote the recording.
        version: String,
        /// The file format of the recording.
        format: u32,
    },
    /// The file is incomplete, or a checksum does not match.
    #[error("it is damaged: it is incomplete, or a checksum does not match")]
    Damaged,
    /// The file is intact but cannot be decoded: another build of the same version wrote it.
    #[error("it is intact, but cannot be decoded ({0}): use the build that recorded it")]
    Malformed(String),
}

impl Flight {
    /// Encodes the recording in the file format. A recording that was decoded from a file is encoded unchanged.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Flight { reason, payloads, key, image, steps } = self;
        Chunks::new(reason, *payloads, *key, image, steps.iter()).flatten().collect()
    }

    /// Decodes a recording that [`Flight::encode`] or [`Chunks`] produced.
    ///
    /// # Errors
    ///
    /// Fails unless the bytes are an intact recording from this release.
    // With `inline`, only programs that call this function compile the decoders for the whole state of a node.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Result<Flight, FlightError> {
        let rest = bytes.strip_prefix(MAGIC).ok_or(FlightError::NoFlight)?;
        let (format, rest) = rest.split_first_chunk().ok_or(FlightError::Damaged)?;
        let (version_length, rest) = rest.split_first().ok_or(FlightError::Damaged)?;
        let (version, mut rest) =
            rest.split_at_checked(usize::from(*version_length)).ok_or(FlightError::Damaged)?;
        let format = u32::from_le_bytes(*format);
        let version = String::from_utf8_lossy(version).into_owned();
        if format != FLIGHT_FORMAT || version != VERSION {
            return Err(FlightError::OtherVersion { version, format });
        }
        let malformed = |error: codec::CodecError| FlightError::Malformed(error.to_string());
        let (reason, payloads, key, image) =
            codec::decode_state(read_frame(&mut rest)?).map_err(malformed)?;
        let mut flight = Flight { reason, payloads, key, image, steps: Vec::new() };
        loop {
            let mut batch = read_frame(&mut rest)?;
            if batch.is_empty() {
                break;
            }
            while !batch.is_empty() {
                let (step, step_length) = codec::decode_prefix(batch).map_err(malformed)?;
                flight.steps.push(step);
                batch = &batch[step_length..];
            }
        }
        if rest.is_empty() { Ok(flight) } else { Err(FlightError::Damaged) }
    }
}

/// An iterator that encodes a flight recording incrementally. Its chunks, concatenated, form the file.
pub struct Chunks<I> {
    /// The start of the file, up to and including the initial frame. `None` once it was returned.
    first_chunk: Option<Vec<u8>>,
    steps: I,
    /// Replaces the payloads with hashes; `None` writes them unchanged.
    redactor: Option<Arc<HashRedactor>>,
    step_count: usize,
    /// Whether the empty frame that ends the file was returned.
    is_finished: bool,
}

impl<I: Iterator<Item: Borrow<Step>>> Chunks<I> {
    pub(super) fn new(
        reason: &Reason,
        payloads: Payloads,
        key: Option<Key>,
        image: &Image,
        steps: I,
    ) -> Chunks<I> {
        // `key` is the secret with which payloads are hashed. A file with hashed payloads must not contain it.
        let (redactor, stored_key) = match payloads {
            // Without a key, the recording was read from a file, and its payloads are hashed already.
            Payloads::Hashed => (key.map(|key| Arc::new(HashRedactor::new(key))), None),
            Payloads::Whole => (None, key),
        };
        let version_length = u8::try_from(VERSION.len()).expect("a version is short");
        let mut first_chunk = Vec::new();
        first_chunk.extend_from_slice(MAGIC);
        first_chunk.extend_from_slice(&FLIGHT_FORMAT.to_le_bytes());
        first_chunk.push(version_length);
        first_chunk.extend_from_slice(VERSION.as_bytes());
        let initial_frame =
            with_redaction(redactor.as_ref(), || codec::encode(&(reason, payloads, stored_key, image)));
        write_frame(&initial_frame, &mut first_chunk);
        Chunks { first_chunk: Some(first_chunk), steps, redactor, step_count: 0, is_finished: false }
    }

    /// Returns the number of steps encoded so far.
    #[must_use]
    pub fn steps(&self) -> usize {
        self.step_count
    }

    /// Encodes the next steps. The batch is empty if none are left.
    fn encode_batch(&mut self) -> Vec<u8> {
        let mut batch = Vec::new();
        while batch.len() < BATCH_BYTES
            && let Some(step) = self.steps.next()
        {
            codec::encode_into(step.borrow(), &mut batch);
            self.step_count += 1;
        }
        batch
    }
}

impl<I: Iterator<Item: Borrow<Step>>> Iterator for Chunks<I> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        if self.is_finished {
            return None;
        }
        if let Some(first_chunk) = self.first_chunk.take() {
            return Some(first_chunk);
        }
        let redactor = self.redactor.clone();
        let batch = with_redaction(redactor.as_ref(), || self.encode_batch());
        self.is_finished = batch.is_empty();
        let mut chunk = Vec::with_capacity(FRAME_HEADER_BYTES + batch.len());
        write_frame(&batch, &mut chunk);
        Some(chunk)
    }
}

/// Runs `encode`. With a `redactor`, each payload that is serialized meanwhile is *disguised*: replaced by its hash.
fn with_redaction<T>(redactor: Option<&Arc<HashRedactor>>, encode: impl FnOnce() -> T) -> T {
    match redactor {
        Some(redactor) => disguised(Arc::<HashRedactor>::clone(redactor), encode),
        None => encode(),
    }
}

fn write_frame(content: &[u8], output: &mut Vec<u8>) {
    output.extend_from_slice(&to_u64(content.len()).to_le_bytes());
    output.extend_from_slice(&xxh3_64(content).to_le_bytes());
    output.extend_from_slice(content);
}

/// Removes the first frame from `input`, and returns its content after checking the checksum.
fn read_frame<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], FlightError> {
    let (length, rest) = input.split_first_chunk().ok_or(FlightError::Damaged)?;
    let (checksum, rest) = rest.split_first_chunk().ok_or(FlightError::Damaged)?;
    let length = usize::try_from(u64::from_le_bytes(*length)).map_err(|_| FlightError::Damaged)?;
    let (content, rest) = rest.split_at_checked(length).ok_or(FlightError::Damaged)?;
    if u64::from_le_bytes(*checksum) != xxh3_64(content) {
        return Err(FlightError::Damaged);
    }
    *input = rest;
    Ok(content)
}
