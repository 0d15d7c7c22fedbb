//! The trace of a run: all events in order, and a running hash of them.
//!
//! Two runs of the same seed must give the same hash. If they do not, the first different record shows where something
//! depended on more than the seed. If a run uses real QUIC, the trace includes a hash of each datagram. Those hashes are
//! deterministic, because TLS draws its random numbers from the seed, too.

use std::fmt;
use std::io::Write;

use rivven_cluster::primitives::lock;
use rivven_cluster::wire::codec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use super::record::Record;
use crate::kit::report::{Picture, SharedPicture};

/// Version of the trace format. It seeds the hash, so a new version changes every hash.
pub const TRACE_FORMAT: u64 = 3;

/// Hashes the records of a run, and optionally writes them as text and draws them.
pub struct Trace {
    hash: u64,
    record_count: u64,
    /// Whether events are recorded at all.
    is_enabled: bool,
    text_writer: Option<Box<dyn Write + Send>>,
    /// The data of the HTML timeline, if one is wanted.
    picture: Option<SharedPicture>,
}

impl Trace {
    /// Creates an empty trace. `text_writer` gets a line for each record, and `picture` gets all records.
    pub fn new(text_writer: Option<Box<dyn Write + Send>>, picture: Option<SharedPicture>) -> Trace {
        let initial_hash = xxh3_64_with_seed(&[], TRACE_FORMAT);
        Trace { hash: initial_hash, record_count: 0, is_enabled: true, text_writer, picture }
    }

    /// Creates a trace that only hashes and counts its records.
    pub fn hash_only() -> Trace {
        Trace::new(None, None)
    }

    /// Creates a trace that records nothing.
    pub fn off() -> Trace {
        Trace { is_enabled: false, ..Trace::hash_only() }
    }

    /// Turns the trace off if `is_disabled`.
    pub fn disabled_if(self, is_disabled: bool) -> Trace {
        Trace { is_enabled: self.is_enabled && !is_disabled, ..self }
    }

    /// Calls `update` with the picture, if there is one. This adds no record, and does not change the hash.
    pub fn update_timeline(&self, update: impl FnOnce(&mut Picture)) {
        if let Some(picture) = &self.picture {
            update(&mut lock(picture));
        }
    }

    /// Adds a record for an event at the simulated time `at_ns`.
    pub fn record(&mut self, at_ns: u64, record: &Record<'_>) {
        if !self.is_enabled {
            return;
        }
        self.update_timeline(|picture| picture.add_record(at_ns, record));
        self.append(at_ns, &codec::encode(&(at_ns, record)), format_args!("{record:?}"));
    }

    /// Adds a record that is only a text, for protocols whose types are not known here.
    pub fn record_text(&mut self, at_ns: u64, description: fmt::Arguments<'_>) {
        if !self.is_enabled {
            return;
        }
        let description = description.to_string();
        self.append(at_ns, &codec::encode(&(at_ns, &description)), format_args!("{description}"));
    }

    /// Chains the `encoded` record into the hash, and writes its description as a line of text.
    fn append(&mut self, at_ns: u64, encoded: &[u8], description: fmt::Arguments<'_>) {
        self.hash = xxh3_64_with_seed(encoded, self.hash);
        self.record_count += 1;
        if let Some(text_writer) = &mut self.text_writer {
            let write_result = writeln!(text_writer, "{at_ns:>14} {:016x} {description}", self.hash);
            if let Err(error) = write_result {
                tracing::error!("the trace cannot be written: {error}");
                self.text_writer = None;
            }
        }
    }

    /// Returns the hash of all records so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the number of records.
    pub fn record_count(&self) -> u64 {
        self.record_count
    }
}
