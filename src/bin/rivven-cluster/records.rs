//! `produce` and `consume`: write lines to a topic, and print its records as lines.
//!
//! Each line, without its newline, becomes the value of one record. Only the exact form, which is JSON with the key and
//! value in Base64, preserves all keys and values that contain newlines.

mod consume;
mod group;
mod produce;
mod salvage;

use std::io::{self, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use rivven_cluster::id::Offset;
use rivven_cluster::partition::records::Record;
use rivven_cluster::quic::{Consumed, StartAt};
use serde::{Deserialize, Serialize};

use crate::{Failure, output};

pub use self::consume::{ConsumeOptions, consume};
pub use self::group::{GroupOptions, group};
pub use self::produce::{ProduceOptions, produce};
pub use self::salvage::{SalvageOptions, salvage};

/// A record in the exact form, which is one line.
#[derive(Deserialize, Serialize)]
struct Exact {
    partition: Option<u32>,
    #[serde(default)]
    offset: u64,
    /// Time of the record, in seconds since 1970.
    #[serde(default)]
    time: u64,
    key: Option<String>,
    value: String,
}

impl Exact {
    fn of(partition: u32, offset: u64, time: u64, record: &Record) -> Exact {
        let (key, value) =
            (record.key.as_ref().map(|key| STANDARD.encode(key)), STANDARD.encode(&record.value));
        Exact { partition: Some(partition), offset, time, key, value }
    }

    fn record(&self) -> Result<Record, String> {
        let bytes = |name: &str, text: &str| {
            let decoded = STANDARD.decode(text).map(Bytes::from);
            decoded.map_err(|error| format!("its {name} is not Base64: {error}"))
        };
        let key = self.key.as_deref().map(|key| bytes("key", key)).transpose()?;
        Ok(Record { key, value: bytes("value", &self.value)? })
    }
}

/// How records are printed.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Form {
    Value,
    Json,
    Exact,
}

/// A record in the output of `consume --json`.
#[derive(Serialize)]
struct Line {
    partition: u32,
    offset: u64,
    time: u64,
    key: Option<String>,
    value: String,
}

/// Prints records. Returns false once the reader has closed the pipe.
fn print(partition: u32, all: &[Consumed], form: Form) -> Result<bool, Failure> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut printed = Vec::new();
    for Consumed { offset, record, time } in all {
        let (offset, time) = (offset.value(), if time.0 == 0 { 0 } else { time.unix() });
        if form == Form::Json {
            let key = record.key.as_deref().map(text);
            let line = Line { partition, offset, time, key, value: text(&record.value) };
            serde_json::to_writer(&mut printed, &line)?;
        } else if form == Form::Exact {
            serde_json::to_writer(&mut printed, &Exact::of(partition, offset, time, record))?;
        } else {
            printed.extend_from_slice(&record.value);
        }
        printed.push(b'\n');
    }
    let mut out = io::stdout().lock();
    Ok(output::note(out.write_all(&printed).and_then(|()| out.flush())))
}

fn start_at(text: &str) -> Result<StartAt, String> {
    match text {
        "earliest" | "beginning" => Ok(StartAt::Earliest),
        "latest" | "end" => Ok(StartAt::Latest),
        offset => offset
            .parse()
            .map(|offset| StartAt::Offset(Offset::new(offset)))
            .map_err(|_| format!("{offset:?} is not a position: use `earliest`, `latest` or an offset")),
    }
}
