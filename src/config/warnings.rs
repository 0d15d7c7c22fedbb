//! Finds the keys of a file that are valid, but probably do not have the intended effect.

use core::time::Duration;

use super::file::{NodeFile, VIRTUAL_NODES_MAX};
use super::prepare::config_without_gossip;
use super::settings::Settings;
use crate::base::primitives::to_u64;
use crate::quic::ignored;

/// A size up to this one suggests that the operator has forgotten its unit.
const SUSPICIOUS_BYTES_MAX: u64 = 1024;

/// A duration below this one suggests that the operator has written seconds into a key that takes milliseconds.
const PLAUSIBLE_DURATION_MIN: Duration = Duration::from_millis(100);

impl NodeFile {
    /// Describes each setting that is valid, but probably does not have the intended effect. A node logs these when it starts.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.file_specific_warnings();
        let config = config_without_gossip(&self.settings, &self.runnable, self.founds);
        let has_gossip = self.settings.gossip.is_some();
        warnings.extend(ignored::warnings(&config, has_gossip));
        warnings
    }

    /// Returns the warnings that only a configuration file can cause.
    ///
    /// Every node logs [`ignored::warnings`] itself when it starts.
    pub(super) fn file_specific_warnings(&self) -> Vec<String> {
        let mut warnings = self.missing_comment_warnings();
        warnings.extend_from_slice(&self.key_warnings);
        warnings.extend(self.tiny_size_warnings());
        warnings.extend(tiny_duration_warnings(&self.settings));
        if let Some(partitioning) = &self.settings.partitioning
            && partitioning.virtual_nodes > VIRTUAL_NODES_MAX
        {
            warnings.push(format!(
                "partitioning.virtual_nodes is ignored, because it exceeds {VIRTUAL_NODES_MAX}"
            ));
        }
        // `founds` is the flag `--found`, which forces a node to bootstrap a cluster.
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
        let mut warnings = Vec::new();
        for (key, bytes) in sizes {
            // 0 needs no unit. It also stands for a scrub rate that the file omits.
            if bytes > 0 && bytes <= SUSPICIOUS_BYTES_MAX {
                warnings.push(format!(
                    "{key} is only {bytes} bytes; write `{bytes}KiB` or `{bytes}MiB` if you mean that"
                ));
            }
        }
        warnings
    }
}

/// Describes the durations in milliseconds that were probably meant as seconds.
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
