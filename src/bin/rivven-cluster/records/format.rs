//! The formats of a record as a line.

use std::io::{self, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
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

/// A record in the lossless format, which is one line.
#[derive(Deserialize, Serialize)]
pub(super) struct LosslessRecord {
    pub(super) partition: Option<u32>,
    #[serde(default)]
    pub(super) offset: u64,
    /// Time of the record, in seconds since 1970.
    #[serde(default)]
    time: u64,
    pub(super) key: Option<String>,
    pub(super) value: String,
    /// The format and the number of records, if the value is an opaque batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) opaque: Option<Opaque>,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct Opaque {
    pub(super) format: u8,
    pub(super) count: u32,
}

impl LosslessRecord {
    fn encode(partition: u32, offset: u64, unix_seconds: u64, record: &Record) -> LosslessRecord {
        let key = record.key.as_ref().map(|key| STANDARD.encode(key));
        let value = STANDARD.encode(&record.value);
        LosslessRecord { partition: Some(partition), offset, time: unix_seconds, key, value, opaque: None }
    }

    pub(super) fn record(&self) -> Result<Record, String> {
        let decode_field = |name: &str, text: &str| {
            let decoded = STANDARD.decode(text).map(Bytes::from);
            decoded.map_err(|error| format!("its {name} is not Base64: {error}"))
        };
        let key = self.key.as_deref().map(|key| decode_field("key", key)).transpose()?;
        Ok(Record { key, value: decode_field("value", &self.value)? })
    }
}

/// How records are printed.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum OutputFormat {
    Value,
    Json,
    Lossless,
}

/// A record in the output of `consume --json`.
#[derive(Serialize)]
struct JsonRecord {
    partition: u32,
    offset: u64,
    time: u64,
    key: Option<String>,
    value: String,
}

/// Prints the batches of a log from an offset on, in the lossless format. Returns false once the reader has closed the pipe.
pub(super) fn print_losslessly(
    partition: u32,
    batches: &[Batch],
    start_offset: Offset,
) -> Result<bool, Failure> {
    let mut lines = Vec::new();
    for batch in batches {
        if let Some(OpaqueBatch { format, count, bytes, .. }) = OpaqueBatch::decode(&batch.records)? {
            let unix_seconds =
                if batch.time == WallSeconds::UNKNOWN { UNKNOWN_TIME } else { batch.time.unix() };
            let line = LosslessRecord::encode(
                partition,
                batch.first.value(),
                unix_seconds,
                &Record { key: None, value: bytes },
            );
            serde_json::to_writer(
                &mut lines,
                &LosslessRecord { opaque: Some(Opaque { format, count }), ..line },
            )?;
            lines.push(b'\n');
        } else {
            for consumed in &Consumed::decode(core::slice::from_ref(batch), start_offset)? {
                append_line(&mut lines, partition, consumed, OutputFormat::Lossless)?;
            }
        }
    }
    let mut stdout = io::stdout().lock();
    Ok(output::record_write_result(stdout.write_all(&lines).and_then(|()| stdout.flush())))
}

/// Appends the line of a record.
pub(super) fn append_line(
    lines: &mut Vec<u8>,
    partition: u32,
    consumed: &Consumed,
    format: OutputFormat,
) -> Result<(), Failure> {
    let Consumed { offset, record, time } = consumed;
    let offset = offset.value();
    // A consumed record without a time has zero there.
    let time = if *time == WallSeconds(0) { UNKNOWN_TIME } else { time.unix() };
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
