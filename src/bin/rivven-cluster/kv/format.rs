//! How keys, values and their absence reach the user.

use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;

use super::json::Encoding;
use crate::output;

/// Exit code if a key or leader does not exist, or if the condition of a transaction does not hold.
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
    /// Returns how JSON contains the bytes; `None` prints lines of bytes.
    pub(super) fn encoding(&self) -> Option<Encoding> {
        match (self.json, self.base64) {
            (_, true) => Some(Encoding::Base64),
            (true, false) => Some(Encoding::Text),
            (false, false) => None,
        }
    }
}

/// Returns a line with fields that are separated by tabs.
pub(super) fn tab_separated_line(fields: &[&[u8]]) -> Vec<u8> {
    let mut line = fields.join(&b'\t');
    line.push(b'\n');
    line
}

/// Prints any bytes at once. Returns false once the reader has closed the pipe.
pub fn print_bytes(bytes: &[u8]) -> bool {
    let mut out = io::stdout().lock();
    output::record_write_result(out.write_all(bytes).and_then(|()| out.flush()))
}

/// Returns the bytes of an argument.
pub fn to_bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}
