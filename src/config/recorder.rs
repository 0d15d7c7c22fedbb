//! Reads the `recorder` section of a file.

use serde::Deserialize;
use serde_saphyr::Spanned;

use super::error::{ConfigError, invalid_value};
use crate::base::primitives::to_usize;
use crate::flight::Payloads;
use crate::quic::MemoryBudget;

/// Minimum size of the flight recorder's ring buffer. A smaller one holds barely a second of a busy node's inputs.
const RING_BYTES_MIN: u64 = 1024 * 1024;

/// Settings of the flight recorder.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RecorderSettings {
    /// Approximate size of the ring buffer in bytes.
    pub bytes: usize,
    /// Whether user data is recorded as it is, or replaced by hashes.
    pub payloads: Payloads,
}

/// Keys of the section.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Section {
    enabled: Option<bool>,
    #[serde(default, deserialize_with = "super::quantity::bytes")]
    memory_bytes: Option<Spanned<u64>>,
    payloads: Option<Payloads>,
}

impl Section {
    /// Returns whether the section disables the recorder, but also configures it.
    pub(super) fn has_ignored_keys(&self) -> bool {
        self.enabled == Some(false) && (self.memory_bytes.is_some() || self.payloads.is_some())
    }
}

/// Returns the settings, or `None` if the recorder is disabled.
pub(super) fn read(section: &Section, memory: MemoryBudget) -> Result<Option<RecorderSettings>, ConfigError> {
    let ring_bytes = match &section.memory_bytes {
        None => memory.recorder_bytes(),
        Some(configured) if configured.value < RING_BYTES_MIN => {
            let problem = format!("too small: use at least {RING_BYTES_MIN} bytes, or `enabled: false`");
            return Err(invalid_value("cluster.recorder.memory_bytes", configured, &problem));
        }
        Some(configured) => to_usize(configured.value),
    };
    let settings = RecorderSettings { bytes: ring_bytes, payloads: section.payloads.unwrap_or_default() };
    let is_enabled = section.enabled.unwrap_or(true);
    Ok(is_enabled.then_some(settings))
}
