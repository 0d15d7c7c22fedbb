//! A counter in a file that checks fencing tokens, as every resource outside of the cluster should.
//!
//! The file has a line for each request. The system's lock on the file only makes a single request atomic.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// A request to the counter.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Access {
    /// Number of the process that sent it.
    pub holder: u64,
    /// Fencing token of its lock.
    pub token: u64,
    /// Value to write; `None` if the counter is read.
    pub write: Option<u64>,
    pub is_accepted: bool,
}

/// The counter, which begins at 0.
pub struct Counter(PathBuf);

impl Counter {
    pub fn new(folder: &Path) -> Counter {
        Counter(folder.join("counter"))
    }

    /// Returns the value. `None` if a greater token was seen.
    pub fn read(&self, holder: u64, token: u64) -> Option<u64> {
        self.access(holder, token, None)
    }

    /// Sets the value and returns it. `None` if a greater token was seen, or if the last read had a lower one.
    pub fn write(&self, holder: u64, token: u64, value: u64) -> Option<u64> {
        self.access(holder, token, Some(value))
    }

    fn access(&self, holder: u64, token: u64, write: Option<u64>) -> Option<u64> {
        let mut file = File::options().read(true).append(true).create(true).open(&self.0).unwrap();
        // The system releases the lock with the file, even if this process is killed.
        file.lock().unwrap();
        let mut text = String::new();
        file.read_to_string(&mut text).unwrap();
        let complete = complete_lines(&text);
        file.set_len(u64::try_from(complete.len()).unwrap()).unwrap();

        let accepted = || complete.lines().rev().map(parse).filter(|access| access.is_accepted);
        let greatest = accepted().next().map_or(0, |access| access.token);
        let value = accepted().find_map(|access| access.write).unwrap_or(0);
        // A read shows its token, too. So a write has read the current value only if its token is the last one.
        let is_accepted = token == greatest || (token > greatest && write.is_none());
        let line = serde_json::to_string(&Access { holder, token, write, is_accepted }).unwrap();
        file.write_all(format!("{line}\n").as_bytes()).unwrap();
        is_accepted.then_some(write.unwrap_or(value))
    }

    /// Returns all requests so far.
    pub fn accesses(&self) -> Vec<Access> {
        // The first request creates the file.
        let text = std::fs::read_to_string(&self.0).unwrap_or_default();
        complete_lines(&text).lines().map(parse).collect()
    }
}

/// Returns the text without half a line at its end, which a killed process may have left.
fn complete_lines(text: &str) -> &str {
    &text[..text.rfind('\n').map_or(0, |end| end + 1)]
}

fn parse(line: &str) -> Access {
    serde_json::from_str(line).unwrap()
}
