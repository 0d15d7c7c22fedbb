//! Finds the keys of a file that are valid, but probably do not have the intended effect.

use core::time::Duration;

use super::file::{NodeFile, VIRTUAL_NODES_MAX};
use super::prepare::config_without_gossip;
use super::settings::Settings;
use crate::base::primitives::to_u64;
use crate::quic::ignored;

/// Largest size whose unit is probably missing.
const SUSPICIOUS_BYTES_MAX: u64 = 1024;

/// Shortest time that was probably meant as milliseconds.
const PLAUSIBLE_DURATION_MIN: Duration = Duration::from_millis(100);

impl NodeFile {
    /// Describes each setting that is valid, but probably does not have the intended effect. A node logs these when it starts.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.file_specific_warnings();
        let config = config_without_gossip(&self.settings, &self.runnable, self.founds);
        warnings.extend(ignored::warnings(&config, self.settings.gossip.is_some()));
        warnings
    }

    /// Returns the warnings that only a configuration file can cause. Every node checks for the others when it starts.
    pub(super) fn file_specific_warnings(&self) -> Vec<String> {
        let mut warnings = self.missing_comment_warnings();
        warnings.extend(
            self.key_warnings
                .iter()
                .cloned()
                .chain(self.tiny_size_warnings())
                .chain(tiny_duration_warnings(&self.settings)),
        );
        if self
            .settings
            .partitioning
            .as_ref()
            .is_some_and(|section| section.virtual_nodes > VIRTUAL_NODES_MAX)
        {
            warnings.push(format!(
                "partitioning.virtual_nodes is ignored, because it exceeds {VIRTUAL_NODES_MAX}"
            ));
        }
        if self.founds && !self.settings.peers.is_empty() {
            warnings.push(
                "a node with peers founds no cluster alone, so `--found` only lets it join any cluster"
                    .to_owned(),
            );
        }
        warnings
    }

    /// Describes the sizes that are valid, but so small that their unit is probably missing.
    fn tiny_size_warnings(&self) -> Vec<String> {
        let limits = &self.settings.limits;
        let sizes = [
            ("raft.snapshot_bytes", limits.snapshot_bytes),
            ("raft.retained_bytes", limits.retained_bytes),
            ("limits.command_bytes_max", to_u64(limits.command_bytes_max)),
            ("limits.reads_bytes_max", to_u64(limits.reads_bytes_max)),
            ("limits.snapshot_state_bytes_max", limits.snapshot_state_bytes_max),
            ("partitioning.scrub_bytes_per_s", self.scrub_rate.unwrap_or_default()),
        ];
        let tiny = sizes.into_iter().filter(|(_, bytes)| (1..=SUSPICIOUS_BYTES_MAX).contains(bytes));
        tiny.map(|(key, bytes)| {
            format!("{key} is only {bytes} bytes; write `{bytes}KiB` or `{bytes}MiB` if you mean that")
        })
        .collect()
    }
}

/// Describes the times in milliseconds that were probably meant as seconds.
fn tiny_duration_warnings(settings: &Settings) -> Vec<String> {
    let durations = [
        ("limits.frame_timeout_ms", Some(settings.connections.frame_timeout)),
        (
            "gossip.suspect_timeout_ms",
            settings.gossip.as_ref().and_then(|section| section.timing.suspicion_min),
        ),
        (
            "partitioning.replica_lag_max_ms",
            settings.partitioning.as_ref().map(|section| section.node.replicas.replica.lag_max),
        ),
    ];
    let mut warnings = Vec::new();
    for (key, duration) in durations {
        if let Some(duration) = duration
            && duration < PLAUSIBLE_DURATION_MIN
        {
            let millis = duration.as_millis();
            warnings.push(format!("{key} is only {millis} ms; write `{millis}s` if you mean that"));
        }
    }
    warnings
}
