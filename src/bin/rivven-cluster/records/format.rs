//! The formats of a record as a line.

use std::io::{self, Write as _};
use std::ops::ControlFlow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use rivven_cluster::id::Offset;
use rivven_cluster::partition::records::{OpaqueBatch, Record};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::quic::Consumed;
use rivven_cluster::time::WallSeconds;
use serde::{Deserialize, Serialize};

use crate::output;
use crate::output::Failure;

/// The time that is printed for a record that has none.
const UNKNOWN_TIME: u64 = 0;

/// A line of `consume --base64` or `salvage --topic`: a record as JSON, with its key and value in Base64.
#[derive(Deserialize, Serialize)]
pub(super) struct LosslessRecord {
    pub(super) partition: Option<u32>,
    #[serde(default)]
    pub(super) offset: u64,
    /// Unix time of the record in seconds, or [`UNKNOWN_TIME`].
    #[serde(default)]
    time: u64,
    pub(super) key: Option<String>,
    pub(super) value: String,
    /// Set if the value is a whole [`OpaqueBatch`] instead of the value of one record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) opaque: Option<Opaque>,
}

/// The header of an [`OpaqueBatch`], whose records are in an encoding that only the application knows.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct Opaque {
    /// The application's ID for the encoding.
    pub(super) format: u8,
    /// Number of records in the batch.
    pub(super) count: u32,
}

impl LosslessRecord {
    fn encode(partition: u32, offset: u64, unix_seconds: u64, record: &Record) -> LosslessRecord {
        let key = record.key.as_ref().map(|key| BASE64.encode(key));
        let value = BASE64.encode(&record.value);
        LosslessRecord { partition: Some(partition), offset, time: unix_seconds, key, value, opaque: None }
    }

    pub(super) fn decode(&self) -> Result<Record, String> {
        let decode_field = |name: &str, text: &str| {
            let decoded = BASE64.decode(text).map(Bytes::from);
            decoded.map_err(|error| format!("its {name} is not Base64: {error}"))
        };
        let key = self.key.as_deref().map(|key| decode_field("key", key)).transpose()?;
        Ok(Record { key, value: decode_field("value", &self.value)? })
    }
}

/// How records are printed.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum OutputFormat {
    /// Only the raw bytes of the value.
    Value,
    /// A [`JsonRecord`].
    Json,
    /// A [`LosslessRecord`].
    Lossless,
}

/// A line of `consume --json`. Bytes of the key and value that are not UTF-8 are replaced.
#[derive(Serialize)]
struct JsonRecord {
    partition: u32,
    offset: u64,
    time: u64,
    key: Option<String>,
    value: String,
}

/// Prints the records from `start_offset` on, in the lossless format. Breaks if the standard output accepts no more.
pub(super) fn print_losslessly(
    partition: u32,
    batches: &[Batch],
    start_offset: Offset,
) -> Result<ControlFlow<()>, Failure> {
    let mut lines = Vec::new();
    for batch in batches {
        if let Some(OpaqueBatch { format, count, bytes, .. }) = OpaqueBatch::decode(&batch.records)? {
            let unix_seconds =
                if batch.time == WallSeconds::UNKNOWN { UNKNOWN_TIME } else { batch.time.unix() };
            let batch_as_record = Record { key: None, value: bytes };
            let base_offset = batch.first.value();
            let mut line = LosslessRecord::encode(partition, base_offset, unix_seconds, &batch_as_record);
            line.opaque = Some(Opaque { format, count });
            serde_json::to_writer(&mut lines, &line)?;
            lines.push(b'\n');
        } else {
            for consumed in &Consumed::decode(core::slice::from_ref(batch), start_offset)? {
                append_line(&mut lines, partition, consumed, OutputFormat::Lossless)?;
            }
        }
    }
    let mut stdout = io::stdout().lock();
    let is_written = output::record_write_result(stdout.write_all(&lines).and_then(|()| stdout.flush()));
    Ok(if is_written { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
}

/// Formats a record, and appends it to `lines` with a newline.
pub(super) fn append_line(
    lines: &mut Vec<u8>,
    partition: u32,
    consumed: &Consumed,
    format: OutputFormat,
) -> Result<(), Failure> {
    let record = &consumed.record;
    let offset = consumed.offset.value();
    // Unlike a `Batch`, a `Consumed` marks an unknown time with zero.
    let time = if consumed.time == WallSeconds(0) { UNKNOWN_TIME } else { consumed.time.unix() };
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match format {
        OutputFormat::Value => lines.extend_from_slice(&record.value),
        OutputFormat::Json => {
            let key = record.key.as_deref().map(to_text);
            let value = to_text(&record.value);
            serde_json::to_writer(&mut *lines, &JsonRecord { partition, offset, time, key, value })?;
        }
        OutputFormat::Lossless => {
            serde_json::to_writer(&mut *lines, &LosslessRecord::encode(partition, offset, time, record))?
        }
    }
    lines.push(b'\n');
    Ok(())
}
