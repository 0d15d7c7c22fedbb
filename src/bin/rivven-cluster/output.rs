//! Prints the output of commands. A reader may close the pipe early, as `head` and `grep -q` do. The command then
//! finishes its work without further output.

use std::fmt::{self, Arguments};
use std::io::{self, ErrorKind, Write as _};
use std::sync::Mutex;

use rivven_cluster::primitives::{lock, redact};

/// Precedes the measurements of a binary that was built without `--release`.
pub const DEBUG_BUILD_NOTE: &str =
    "note: this is a debug build, so its times are not those of the product; measure with a release build";

/// The first write error, except that of a closed pipe.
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

/// Remembers a write error. Returns false if there was one.
pub fn record_write_result(result: io::Result<()>) -> bool {
    let Err(error) = result else { return true };
    if error.kind() != ErrorKind::BrokenPipe {
        let mut write_error = lock(&WRITE_ERROR);
        write_error.get_or_insert_with(|| error.to_string());
    }
    false
}

/// Checks that all output was written.
pub fn flush_and_check() -> Result<(), Failure> {
    record_write_result(io::stdout().lock().flush());
    let write_error = lock(&WRITE_ERROR).take();
    write_error.map_or(Ok(()), |write_error| Err(Failure(format!("cannot write the output: {write_error}"))))
}

/// An error message for the terminal. It is displayed without private keys and join tokens.
#[derive(Debug)]
pub struct Failure(pub String);

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure(error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&redact(&self.0))
    }
}
