//! Prints all settings of a file, defaults included, as an equivalent file.

use core::fmt::{Display, Write as _};
use core::time::Duration;

use super::limits;
use super::partitioning::PartitioningSettings;
use super::settings::{GossipSettings, Settings};
use crate::node::StartOptions;
use crate::quic::MemoryBudget;

/// Lines of YAML. Text from users is quoted.
#[derive(Default)]
struct Lines {
    text: String,
    /// Nesting depth of the section that is being written.
    depth: usize,
}

impl Lines {
    fn section(&mut self, key: &str, write: impl FnOnce(&mut Lines)) {
        self.line(key, &"");
        self.depth += 1;
        write(self);
        self.depth -= 1;
    }

    fn line(&mut self, key: &str, value: &dyn Display) {
        let indent = "  ".repeat(self.depth);
        let value = value.to_string();
        let space = if value.is_empty() { "" } else { " " };
        writeln!(self.text, "{indent}{key}:{space}{value}").expect("writing to a string cannot fail");
    }

    fn quoted(&mut self, key: &str, value: &str) {
        self.line(key, &quote(value));
    }

    fn list<T: Display>(&mut self, key: &str, values: impl IntoIterator<Item = T>) {
        let values: Vec<String> = values.into_iter().map(|value| quote(&value.to_string())).collect();
        self.line(key, &format!("[{}]", values.join(", ")));
    }

    fn millis(&mut self, key: &str, value: Duration) {
        self.line(key, &value.as_millis());
    }
}

/// Quotes a string as JSON, which is valid YAML, too.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl Settings {
    /// Returns an equivalent YAML file that spells out the defaults.
    ///
    /// Paths appear as they were resolved against the directory of the original file.
    #[must_use]
    pub fn effective(&self) -> String {
        self.effective_with(&StartOptions::default())
    }

    /// Does the same, and includes the options that a file can set.
    pub(super) fn effective_with(&self, options: &StartOptions) -> String {
        let mut lines = Lines::default();
        lines.section("cluster", |lines| {
            lines.line("node_id", &self.node_id);
            if let Some(name) = &self.name {
                lines.quoted("name", name.as_str());
            }
            lines.quoted("bind_address", &self.bind_address.to_string());
            if let Some(name) = &self.advertise_address {
                lines.quoted("advertise_address", name.as_str());
            }
            if let Some(path) = &self.data_dir {
                lines.quoted("data_dir", &path.to_string_lossy());
            }
            if let Some(rack) = &self.rack {
                lines.quoted("rack", rack);
            }
            if let Some(tls) = &self.tls {
                lines.section("tls", |lines| {
                    for (key, path) in [("ca", &tls.ca), ("cert", &tls.cert), ("key", &tls.key)] {
                        lines.quoted(key, &path.to_string_lossy());
                    }
                });
            }
            if let Some(address) = &self.metrics_address {
                lines.quoted("metrics_address", &address.to_string());
            }
            // Without partitions, the keys below spell out every share of the budget.
            let memory =
                self.partitioning.as_ref().and_then(|given| MemoryBudget::of_replicas(&given.node.replicas));
            if let Some(memory) = &memory {
                lines.line("memory_bytes", &memory.bytes());
            }
            lines.section("raft", |lines| {
                self.write_raft(lines);
                // Earlier releases reject the key, so it would prevent a rollback.
                if options.priority > 0 {
                    lines.line("priority", &options.priority);
                }
            });
            if let Some(gossip) = &self.gossip {
                lines.section("gossip", |lines| write_gossip(gossip, lines));
            }
            if let Some(partitioning) = &self.partitioning {
                lines.section("partitioning", |lines| {
                    write_partitioning(partitioning, lines);
                    if let Some(rate) = &options.scrub_rate {
                        lines.line("scrub_bytes_per_s", rate);
                    }
                });
            }
            lines.section("limits", |lines| {
                limits::list(&self.connections, &self.limits, |key, value| lines.line(key, value))
            });
            lines.section("recorder", |lines| match &self.recorder {
                None => lines.line("enabled", &false),
                Some(recorder) => {
                    lines.line("memory_bytes", &recorder.bytes);
                    let payloads = serde_json::to_string(&recorder.payloads).unwrap_or_default();
                    lines.line("payloads", &payloads);
                }
            });
        });
        lines.text
    }

    fn write_raft(&self, lines: &mut Lines) {
        lines.list("peers", &self.peers);
        lines.millis("election_timeout_min_ms", self.timing.election_timeout.start);
        lines.millis("election_timeout_max_ms", self.timing.election_timeout.end);
        lines.millis("heartbeat_interval_ms", self.timing.heartbeat_interval);
        lines.line("snapshot_entries", &self.limits.snapshot_entries);
        lines.line("snapshot_bytes", &self.limits.snapshot_bytes);
        lines.line("retained_bytes", &self.limits.retained_bytes);
        lines.line("learner", &!self.votes);
        lines.line("replace_after_s", &self.limits.replace_after.as_secs());
        lines.line("lease_reads", &self.limits.lease_reads);
    }
}

fn write_gossip(gossip: &GossipSettings, lines: &mut Lines) {
    lines.line("bind_port", &gossip.bind_port);
    lines.list("known_peers", &gossip.known_peers);
    lines.millis("protocol_period_ms", gossip.timing.period);
    lines.millis("suspect_timeout_ms", gossip.timing.suspicion_min.unwrap_or_default());
}

fn write_partitioning(partitioning: &PartitioningSettings, lines: &mut Lines) {
    let settings = &partitioning.node.settings;
    let replicas = &partitioning.node.replicas;
    lines.line("virtual_nodes", &partitioning.virtual_nodes);
    lines.line("replication_factor", &partitioning.replication_factor);
    if let Some(min_in_sync) = &partitioning.min_in_sync {
        lines.line("min_in_sync", min_in_sync);
    }
    lines.line("weight", &partitioning.node.weight);
    lines.millis("fence_delay_ms", settings.fence_delay);
    lines.millis("silence_max_ms", settings.silence_max);
    lines.millis("unfence_hold_ms", settings.unfence_hold);
    lines.line("replace_after_s", &settings.replace_after.as_secs());
    lines.millis("replica_lag_max_ms", replicas.replica.lag_max);
    lines.millis("fetch_wait_max_ms", replicas.wait_max);
    lines.line("moves_per_node", &settings.limits.per_node);
    lines.line("moves_total", &settings.limits.total);
}
