//! Prints all settings of a file, defaults included, as an equivalent file.

use core::fmt::{Display, Write as _};
use core::time::Duration;

use super::limits;
use super::partitioning::PartitioningSettings;
use super::settings::{GossipSettings, Settings};
use crate::node::StartOptions;
use crate::quic::MemoryBudget;

/// Builds a YAML document, one key per line. Write text from users with `quoted` or `list`, which escape it.
#[derive(Default)]
struct YamlWriter {
    text: String,
    /// Nesting depth of the section that is being written.
    depth: usize,
}

impl YamlWriter {
    fn section(&mut self, key: &str, write: impl FnOnce(&mut YamlWriter)) {
        // The heading of a section is a key without a value.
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

    /// Like [`effective`](Self::effective), but also includes the `options` that a file can set.
    pub(super) fn effective_with(&self, options: &StartOptions) -> String {
        let mut yaml = YamlWriter::default();
        yaml.section("cluster", |yaml| {
            yaml.line("node_id", &self.node_id);
            if let Some(name) = &self.name {
                yaml.quoted("name", name.as_str());
            }
            yaml.quoted("bind_address", &self.bind_address.to_string());
            if let Some(address) = &self.advertise_address {
                yaml.quoted("advertise_address", address.as_str());
            }
            if let Some(path) = &self.data_dir {
                yaml.quoted("data_dir", &path.to_string_lossy());
            }
            if let Some(rack) = &self.rack {
                yaml.quoted("rack", rack);
            }
            if let Some(tls) = &self.tls {
                yaml.section("tls", |yaml| {
                    for (key, path) in [("ca", &tls.ca), ("cert", &tls.cert), ("key", &tls.key)] {
                        yaml.quoted(key, &path.to_string_lossy());
                    }
                });
            }
            if let Some(address) = &self.metrics_address {
                yaml.quoted("metrics_address", &address.to_string());
            }
            // Only a node with partitions needs the memory budget. For any other node, the section `limits` has all values
            // that are derived from the budget.
            let budget = self
                .partitioning
                .as_ref()
                .and_then(|partitioning| MemoryBudget::from_replica_settings(&partitioning.node.replicas));
            if let Some(budget) = &budget {
                yaml.line("memory_bytes", &budget.bytes());
            }
            yaml.section("raft", |yaml| {
                self.write_raft(yaml);
                // The default of 0 is left out, because earlier releases reject the key, which would prevent a rollback.
                if options.priority > 0 {
                    yaml.line("priority", &options.priority);
                }
            });
            if let Some(gossip) = &self.gossip {
                yaml.section("gossip", |yaml| write_gossip(gossip, yaml));
            }
            if let Some(partitioning) = &self.partitioning {
                yaml.section("partitioning", |yaml| {
                    write_partitioning(partitioning, yaml);
                    if let Some(rate) = &options.scrub_rate {
                        yaml.line("scrub_bytes_per_s", rate);
                    }
                });
            }
            yaml.section("limits", |yaml| {
                limits::visit_keys(&self.connections, &self.limits, |key, value| yaml.line(key, value))
            });
            yaml.section("recorder", |yaml| match &self.recorder {
                None => yaml.line("enabled", &false),
                Some(recorder) => {
                    yaml.line("memory_bytes", &recorder.bytes);
                    // The JSON form of the setting is valid YAML, too.
                    let payloads_json = serde_json::to_string(&recorder.payloads).unwrap_or_default();
                    yaml.line("payloads", &payloads_json);
                }
            });
        });
        yaml.text
    }

    fn write_raft(&self, yaml: &mut YamlWriter) {
        yaml.list("peers", &self.peers);
        yaml.millis("election_timeout_min_ms", self.timing.election_timeout.start);
        yaml.millis("election_timeout_max_ms", self.timing.election_timeout.end);
        yaml.millis("heartbeat_interval_ms", self.timing.heartbeat_interval);
        yaml.line("snapshot_entries", &self.limits.snapshot_entries);
        yaml.line("snapshot_bytes", &self.limits.snapshot_bytes);
        yaml.line("retained_bytes", &self.limits.retained_bytes);
        yaml.line("learner", &!self.votes);
        yaml.line("replace_after_s", &self.limits.replace_after.as_secs());
        yaml.line("lease_reads", &self.limits.lease_reads);
    }
}

fn write_gossip(gossip: &GossipSettings, yaml: &mut YamlWriter) {
    yaml.line("bind_port", &gossip.bind_port);
    yaml.list("known_peers", &gossip.known_peers);
    yaml.millis("protocol_period_ms", gossip.timing.period);
    // In the file, 0 means that the timeout is derived from the number of members.
    yaml.millis("suspect_timeout_ms", gossip.timing.suspicion_min.unwrap_or_default());
}

fn write_partitioning(partitioning: &PartitioningSettings, yaml: &mut YamlWriter) {
    let controller = &partitioning.node.settings;
    let replicas = &partitioning.node.replicas;
    yaml.line("virtual_nodes", &partitioning.virtual_nodes);
    yaml.line("replication_factor", &partitioning.replication_factor);
    if let Some(min_in_sync) = &partitioning.min_in_sync {
        yaml.line("min_in_sync", min_in_sync);
    }
    yaml.line("weight", &partitioning.node.weight);
    yaml.millis("fence_delay_ms", controller.fence_delay);
    yaml.millis("silence_max_ms", controller.silence_max);
    yaml.millis("unfence_hold_ms", controller.unfence_hold);
    yaml.line("replace_after_s", &controller.replace_after.as_secs());
    yaml.millis("replica_lag_max_ms", replicas.replica.lag_max);
    yaml.millis("fetch_wait_max_ms", replicas.wait_max);
    yaml.line("moves_per_node", &controller.limits.per_node);
    yaml.line("moves_total", &controller.limits.total);
}
