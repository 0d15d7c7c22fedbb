//! Polls until a process has done something.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::{Nodes, PATIENCE, rivven, text};

/// Repeats an attempt until it succeeds. Panics with its last error after [`PATIENCE`].
pub fn retry<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(result) => return result,
            Err(error) => assert!(began.elapsed() < PATIENCE, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Polls until there is a result.
pub fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    retry(|| poll().ok_or_else(|| format!("waited too long for {what}")))
}

/// Repeats a command with a configuration file until its JSON is as wanted.
pub fn until_json(arguments: &[&str], config: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    retry(|| {
        let shown = rivven(&[arguments, &["--json", "--config", config]].concat());
        let json = serde_json::from_slice(&shown.stdout).unwrap_or_default();
        if wanted(&json) { Ok(json) } else { Err(format!("{arguments:?}: {json}\n{}", text(&shown.stderr))) }
    })
}

impl Nodes {
    /// Repeats a command with a node's configuration file until its JSON is as wanted.
    pub fn until(&self, arguments: &[&str], node: u64, wanted: impl Fn(&Value) -> bool) -> Value {
        until_json(arguments, &self.config(node), wanted)
    }
}
