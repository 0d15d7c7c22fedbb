//! The error that names a key of the file and its line.

use core::fmt;

use serde_saphyr::Spanned;

use crate::base::redact::redact;

/// The [`ConfigError::key`] of a problem that belongs to no single key.
pub(super) const WHOLE_FILE: &str = "the file";

/// An error in a configuration file. It never quotes a private key.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub struct ConfigError {
    /// Path of the key, such as `cluster.raft.peers`.
    pub key: String,
    /// Line of the key, counted from 1, if the key is in the file.
    pub line: Option<u64>,
    /// Description of the problem, usually with a hint about valid values.
    pub problem: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "line {line}, {}: {}", self.key, self.problem),
            None => write!(f, "{}: {}", self.key, self.problem),
        }
    }
}

/// Checks that a key is not set to 0. `configured` is `None` if the file does not have the key.
pub(super) fn check_positive(key: &str, configured: Option<&Spanned<u64>>) -> Result<(), ConfigError> {
    if let Some(configured) = configured
        && configured.value == 0
    {
        return Err(invalid_value(key, configured, "0 is not allowed: use 1 or more"));
    }
    Ok(())
}

/// Returns an error at the line of a value.
pub(super) fn invalid_value<T>(key: &str, spanned: &Spanned<T>, problem: &str) -> ConfigError {
    ConfigError { key: key.to_owned(), line: line_of_value(spanned), problem: redact(problem) }
}

/// Returns the line on which the file has a value. For a YAML alias, that is not the line of its anchor.
pub(super) fn line_of_value<T>(spanned: &Spanned<T>) -> Option<u64> {
    // The parser reports an unknown location as line 0.
    let line = spanned.referenced.line();
    (line > 0).then_some(line)
}
