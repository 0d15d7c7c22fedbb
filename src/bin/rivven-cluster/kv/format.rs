//! The output formats of `kv`: tab-separated raw bytes, or JSON.

use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;

use super::json::Encoding;
use crate::output;

/// Exit code if a key, leader or lock holder does not exist, or if the condition of a transaction does not hold.
pub const EXIT_ABSENT: u8 = 3;

/// Format of keys and values in the output.
#[derive(clap::Args)]
pub(super) struct Format {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Print lossless JSON, with keys and values in Base64.
    #[arg(long, conflicts_with = "json")]
    base64: bool,
}

impl Format {
    /// Returns the encoding of keys and values in JSON output, or `None` for plain output.
    pub(super) fn json_encoding(&self) -> Option<Encoding> {
        if self.base64 {
            Some(Encoding::Base64)
        } else if self.json {
            Some(Encoding::Text)
        } else {
            None
        }
    }
}

/// Joins the fields with tabs, and appends a newline.
pub(super) fn tab_separated_line(fields: &[&[u8]]) -> Vec<u8> {
    let mut line = fields.join(&b'\t');
    line.push(b'\n');
    line
}

/// Writes raw bytes to standard output, and flushes it. Returns `false` if the output is closed.
pub fn print_bytes(bytes: &[u8]) -> bool {
    let mut stdout = io::stdout().lock();
    output::record_write_result(stdout.write_all(bytes).and_then(|()| stdout.flush()))
}

/// Returns the bytes of a command-line argument, which need not be UTF-8.
pub fn to_bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}
