//! The YAML file that `init` and `join` write, and the settings that a joining node inherits.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use super::edit;
use super::parser::ParsedFile;
use super::settings::{Settings, TlsPaths};
use crate::base::id::{NodeId, PeerName};
use crate::quic::{Setting, SharedSettings};

/// Offset from a node's port to its gossip port. Nodes on one host usually have adjacent ports.
const GOSSIP_PORT_OFFSET: u16 = 1000;

/// A section that a joining node inherits.
struct InheritedSection {
    name: &'static str,
    /// The keys that depend on the host, and so are not inherited.
    local_keys: &'static [&'static str],
}

const INHERITED_SECTIONS: [InheritedSection; 4] = [
    InheritedSection { name: "raft", local_keys: &["peers", "learner"] },
    InheritedSection { name: "gossip", local_keys: &["bind_port", "known_peers"] },
    InheritedSection { name: "partitioning", local_keys: &["weight"] },
    InheritedSection { name: "limits", local_keys: &[] },
];
/// Keys of `limits` that must be equal on all nodes.
const CLUSTER_WIDE_LIMITS: [&str; 2] = ["command_bytes_max", "snapshot_state_bytes_max"];
const DEFAULT_TLS_SECTION: &str = "{ ca: ca.pem, cert: node.pem, key: node.key }";
/// A file with all sections and no optional key.
const MINIMAL_FILE: &str =
    "cluster:\n  node_id: 1\n  bind_address: \"127.0.0.1:1\"\n  gossip: {}\n  partitioning: {}\n";
/// The key of the memory budget, from which other keys take their defaults. A joining node inherits the budget, not those defaults.
const MEMORY_BUDGET_KEY: &str = "memory_bytes";

/// Optional settings for the configuration file that [`NodeFolder`](super::NodeFolder) writes.
#[derive(Clone, Debug, Default)]
pub struct NodeOptions {
    /// Address at which the node serves metrics, `/health` and `/ready`.
    pub metrics_address: Option<SocketAddr>,
}

/// Returns the settings of the first node of a cluster: gossip and partitions are enabled, and all keys have their defaults.
pub(super) fn initial_shared_settings() -> SharedSettings {
    SharedSettings { gossips: true, partitioning: Some(Vec::new()), ..SharedSettings::default() }
}

/// Returns the settings that joining nodes inherit from this member.
pub(super) fn shared_settings(settings: &Settings) -> SharedSettings {
    let key_value = |name: &str, value: &dyn ToString| (name.to_owned(), value.to_string());
    let raft = vec![
        key_value("election_timeout_min_ms", &settings.timing.election_timeout.start.as_millis()),
        key_value("election_timeout_max_ms", &settings.timing.election_timeout.end.as_millis()),
        key_value("heartbeat_interval_ms", &settings.timing.heartbeat_interval.as_millis()),
        key_value("lease_reads", &settings.limits.lease_reads),
    ];
    let partitioning = settings.partitioning.as_ref().map(|section| {
        let required_keys = [
            key_value("replication_factor", &section.replication_factor),
            key_value("virtual_nodes", &section.virtual_nodes),
        ];
        required_keys
            .into_iter()
            .chain(section.min_in_sync.map(|min_in_sync| key_value("min_in_sync", &min_in_sync)))
            .collect()
    });
    let inheritable = inheritable_settings(settings);
    let budget_settings: Vec<Setting> =
        settings_differing_from(MINIMAL_FILE, inheritable.iter().filter(|setting| is_memory_budget(setting)));
    // This file has the member's budget and no other key, so its values are the defaults that follow from that budget.
    let defaults_text = apply_settings(MINIMAL_FILE, &budget_settings).unwrap_or_default();
    // These limits are passed on even if they have their defaults, because the file of a joining node may have other values.
    let cluster_wide = inheritable
        .iter()
        .filter(|setting| CLUSTER_WIDE_LIMITS.contains(&setting.key.as_str()))
        .cloned()
        .collect();
    let changed =
        [budget_settings, settings_differing_from(&defaults_text, inheritable.iter()), cluster_wide].concat();
    SharedSettings { raft, gossips: settings.gossip.is_some(), partitioning, changed }
}

/// Returns the settings that the members of all releases pass on.
pub(super) fn baseline_settings(shared: &SharedSettings) -> Vec<Setting> {
    let raft = shared.raft.iter().map(|(key, value)| setting(Some("raft"), key, value));
    let partitioning =
        shared.partitioning.iter().flatten().map(|(key, value)| setting(Some("partitioning"), key, value));
    raft.chain(partitioning).collect()
}

/// Returns all keys that a joining node would inherit from a node with `settings`, defaults included.
fn inheritable_settings(settings: &Settings) -> Vec<Setting> {
    let text = settings.effective();
    let mut section = "";
    let mut inheritable = Vec::new();
    for line in text.lines() {
        // The keys of a section are indented by two levels.
        if let Some(section_line) = line.strip_prefix("    ")
            && let Some((key, value)) = section_line.split_once(": ")
        {
            if is_inherited_key(section, key) {
                inheritable.push(setting(Some(section), key, value));
            }
        } else {
            // This line begins a section, or is a key outside of the sections, such as the budget.
            section = line.trim().trim_end_matches(':');
            if let Some((MEMORY_BUDGET_KEY, bytes)) = section.split_once(": ") {
                inheritable.push(setting(None, MEMORY_BUDGET_KEY, bytes));
            }
        }
    }
    inheritable
}

fn is_inherited_key(section: &str, key: &str) -> bool {
    INHERITED_SECTIONS
        .iter()
        .any(|inherited| inherited.name == section && !inherited.local_keys.contains(&key))
}

fn is_memory_budget(setting: &Setting) -> bool {
    setting.section.is_none() && setting.key == MEMORY_BUDGET_KEY
}

/// Returns those of `candidates` that have another value in the file `text`. If that file is invalid, it returns all.
fn settings_differing_from<'a>(text: &str, candidates: impl Iterator<Item = &'a Setting>) -> Vec<Setting> {
    let present_settings = Settings::parse(text, Path::new(""))
        .map(|file_settings| inheritable_settings(&file_settings))
        .unwrap_or_default();
    candidates.filter(|setting| !present_settings.contains(setting)).cloned().collect()
}

/// Creates a setting. Without a `section`, its key is directly below `cluster`.
pub(super) fn setting(section: Option<&str>, key: &str, value: &(impl ToString + ?Sized)) -> Setting {
    Setting { section: section.map(str::to_owned), key: key.to_owned(), value: value.to_string() }
}

/// Returns the address on which a node listens. A name may have addresses of either family, now or later.
pub(super) fn bind_address(address: &PeerName) -> SocketAddr {
    let ip = match address.host().parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        Ok(IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
        Ok(IpAddr::V6(_)) | Err(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(ip, address.port())
}

/// Returns the gossip port of a node: above its own port, or below it if that would exceed 65535.
fn gossip_port(address: &PeerName) -> u16 {
    address.port().checked_add(GOSSIP_PORT_OFFSET).unwrap_or_else(|| address.port() - GOSSIP_PORT_OFFSET)
}

fn yaml_list(peers: &[PeerName]) -> String {
    format!("{:?}", peers.iter().map(PeerName::as_str).collect::<Vec<_>>())
}

/// Returns the configuration file of a new node.
pub(super) fn render(
    node: NodeId,
    address: &PeerName,
    peers: &[PeerName],
    shared: &SharedSettings,
    options: &NodeOptions,
) -> String {
    let key_line = |(key, value): &(String, String)| format!("    {key}: {value}");
    let mut lines = vec![
        "# `rivven-cluster check` prints all keys with their values.".to_owned(),
        "cluster:".to_owned(),
        format!("  node_id: {node}"),
        format!("  bind_address: \"{}\"", bind_address(address)),
        format!("  advertise_address: {:?}", address.as_str()),
        "  data_dir: data".to_owned(),
        format!("  tls: {DEFAULT_TLS_SECTION}"),
    ];
    lines.extend(options.metrics_address.map(|address| format!("  metrics_address: \"{address}\"")));
    lines.extend(["  raft:".to_owned(), format!("    peers: {}", yaml_list(peers))]);
    lines.extend(shared.raft.iter().map(key_line));
    if shared.gossips {
        lines.extend(["  gossip:".to_owned(), format!("    bind_port: {}", gossip_port(address))]);
    }
    if let Some(keys) = &shared.partitioning {
        lines.push("  partitioning: # enables partitions, even without any keys".to_owned());
        lines.extend(keys.iter().map(key_line));
    }
    lines.join("\n") + "\n"
}

/// Returns the settings for a node's rack and role.
pub(super) fn placement_settings(rack: Option<&str>, is_learner: bool) -> Vec<Setting> {
    let mut changes = Vec::new();
    if let Some(rack) = rack {
        changes.push(setting(None, "rack", &serde_json::Value::from(rack)));
    }
    if is_learner {
        changes.push(setting(Some("raft"), "learner", &true));
    }
    changes
}

/// Returns the settings that turn the file of a former node into that of its successor.
pub(super) fn successor_settings(
    former: &Settings,
    tls: &TlsPaths,
    node: NodeId,
    address: &PeerName,
    peers: &[PeerName],
    options: &NodeOptions,
) -> Vec<Setting> {
    let quoted = |key, value: &dyn ToString| setting(None, key, &format!("{:?}", value.to_string()));
    let mut changes =
        vec![setting(None, "node_id", &node), setting(Some("raft"), "peers", &yaml_list(peers))];
    if former.advertise_address.as_ref() != Some(address) {
        changes
            .extend([quoted("advertise_address", address), quoted("bind_address", &bind_address(address))]);
        if former.gossip.is_some() && former.bind_address.port() != address.port() {
            changes.push(setting(Some("gossip"), "bind_port", &gossip_port(address)));
        }
    }
    if former.tls.as_ref() != Some(tls) {
        changes.push(setting(None, "tls", DEFAULT_TLS_SECTION));
    }
    changes.extend(options.metrics_address.map(|address| quoted("metrics_address", &address)));
    changes
}

/// Applies settings to the text of a file. Returns `None` if that does not give a valid file.
pub(super) fn apply_settings(text: &str, changes: &[Setting]) -> Option<String> {
    let mut text = text.to_owned();
    for Setting { section, key, value } in changes {
        text = edit::set_key(&text, section.as_deref(), key, value)?;
    }
    Settings::parse(&text, Path::new("")).is_ok().then_some(text)
}

/// Returns an equivalent file in which every key has a line of its own.
pub(super) fn regenerate(text: &str) -> Option<String> {
    let ParsedFile { settings, options, .. } = ParsedFile::read(text, Path::new("")).ok()?;
    Some(settings.effective_with(&options))
}

/// Returns whether the file has a line for this key, so that setting it adds none.
fn has_line_for(text: &str, setting: &Setting) -> bool {
    apply_settings(text, core::slice::from_ref(setting))
        .is_some_and(|changed_text| changed_text.lines().count() == text.lines().count())
}

/// Applies the settings of a member. Warns of those that replace a value, and of those that this release or the layout of the file
/// does not allow.
pub(super) fn apply_inherited_settings(text: &str, member_settings: &[Setting]) -> String {
    // The budget is applied first, because it changes the defaults with which the other settings are compared.
    let budget_settings = member_settings
        .iter()
        .filter(|setting| is_memory_budget(setting) && setting.value.parse::<u64>().is_ok());
    let text = &apply_settings(text, &settings_differing_from(text, budget_settings))
        .unwrap_or_else(|| text.to_owned());
    let is_inherited = |setting: &&Setting| {
        let Setting { section, key, value } = setting;
        let is_plain = key
            .chars()
            .chain(value.chars())
            .all(|character| character.is_ascii_alphanumeric() || character == '_');
        is_plain && section.as_deref().is_some_and(|section| is_inherited_key(section, key))
    };
    let differing_settings = settings_differing_from(text, member_settings.iter().filter(is_inherited));
    for Setting { section, key, value } in
        differing_settings.iter().filter(|setting| has_line_for(text, setting))
    {
        tracing::warn!(
            "`{}.{key}` becomes {value}, as in the cluster",
            section.as_deref().unwrap_or_default()
        );
    }
    // Some keys are valid only together, so all are tried at once. If that fails, each is tried by itself.
    if let Some(changed_text) = apply_settings(text, &differing_settings) {
        return changed_text;
    }
    let mut text = text.clone();
    for setting in &differing_settings {
        if let Some(changed_text) = apply_settings(&text, core::slice::from_ref(setting)) {
            text = changed_text;
        } else {
            let section = setting.section.as_deref().unwrap_or_default();
            let Setting { key, value, .. } = setting;
            tracing::warn!(
                "the cluster has `{section}.{key}: {value}`, which could not be set in this node's file"
            );
        }
    }
    text
}
