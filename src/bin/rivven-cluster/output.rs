//! Prints the output of commands. A reader may close the pipe early, as `head` and `grep -q` do. The command then
//! finishes its work without further output.

use std::fmt::{self, Arguments};
use std::io::{self, ErrorKind, Write as _};
use std::sync::Mutex;

use rivven_cluster::primitives::{self, redact};

/// The note that a command prints before its measurements if the binary was built without `--release`.
pub const DEBUG_BUILD_NOTE: &str =
    "note: this is a debug build, so its times are not those of the product; measure with a release build";

/// The message of the first failed write to the standard output, for [`flush_and_check`]. A closed pipe does not count.
static WRITE_ERROR: Mutex<Option<String>> = Mutex::new(None);

/// Writes to the standard output.
pub fn print(text: Arguments<'_>) {
    record_write_result(io::stdout().lock().write_fmt(text));
}

/// Writes a value as JSON to the standard output.
pub fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    print(format_args!("{}\n", serde_json::to_string_pretty(value)?));
    Ok(())
}

/// Writes to the standard error without private keys and join tokens, and ignores write errors.
pub fn print_error(text: Arguments<'_>) {
    let _ = io::stderr().lock().write_all(redact(&text.to_string()).as_bytes());
}

/// Keeps the error of a write to the standard output for [`flush_and_check`]. Returns whether the write has succeeded.
pub fn record_write_result(result: io::Result<()>) -> bool {
    let Err(error) = result else { return true };
    if error.kind() != ErrorKind::BrokenPipe {
        let mut first_error = primitives::lock(&WRITE_ERROR);
        if first_error.is_none() {
            *first_error = Some(error.to_string());
        }
    }
    false
}

/// Flushes the standard output. Fails if any write to it has failed, unless the reader has closed the pipe.
pub fn flush_and_check() -> Result<(), Failure> {
    record_write_result(io::stdout().lock().flush());
    match primitives::lock(&WRITE_ERROR).take() {
        Some(write_error) => Err(Failure(format!("cannot write the output: {write_error}"))),
        None => Ok(()),
    }
}

/// The error of a command: a message for the user. It is displayed without private keys and join tokens.
///
/// It does not implement [`std::error::Error`], so that `?` can convert any error into it.
#[derive(Debug)]
pub struct Failure(pub String);

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure(error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure(message) = self;
        f.write_str(&redact(message))
    }
}
