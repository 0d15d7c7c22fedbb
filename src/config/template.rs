//! The YAML file that `init` and `join` write, and the settings that a joining node inherits.
//!
//! A [`Setting`] is one key with its value as text, whereas [`Settings`] is a whole parsed file. A member sends
//! [`SharedSettings`] to a joining node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use super::edit;
use super::error::ConfigError;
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
/// The key of the memory budget. The defaults of other keys are derived from it, so a joining node inherits only the budget.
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
        let mut keys = vec![
            key_value("replication_factor", &section.replication_factor),
            key_value("virtual_nodes", &section.virtual_nodes),
        ];
        if let Some(min_in_sync) = section.min_in_sync {
            keys.push(key_value("min_in_sync", &min_in_sync));
        }
        keys
    });
    SharedSettings {
        raft,
        gossips: settings.gossip.is_some(),
        partitioning,
        changed: non_default_settings(settings),
    }
}

/// Returns the inheritable settings that differ from their defaults, followed by the cluster-wide limits.
fn non_default_settings(settings: &Settings) -> Vec<Setting> {
    let inheritable = inheritable_settings(settings);
    let budget_change =
        settings_differing_from(MINIMAL_FILE, inheritable.iter().filter(|setting| is_memory_budget(setting)));
    // This file sets only the member's memory budget, so its other values are the defaults for that budget.
    let defaults_text = apply_settings(MINIMAL_FILE, &budget_change).unwrap_or_default();
    let non_defaults = settings_differing_from(&defaults_text, inheritable.iter());
    // These limits are passed on even if they have their defaults, because the file of a joining node may have other values.
    let cluster_wide = inheritable
        .iter()
        .filter(|setting| CLUSTER_WIDE_LIMITS.contains(&setting.key.as_str()))
        .cloned()
        .collect();
    [budget_change, non_defaults, cluster_wide].concat()
}

/// Returns the `raft` and `partitioning` keys of `shared`. A member of any release sends these; newer ones send more.
pub(super) fn raft_and_partitioning_settings(shared: &SharedSettings) -> Vec<Setting> {
    let raft = shared.raft.iter().map(|(key, value)| setting(Some("raft"), key, value));
    let partitioning =
        shared.partitioning.iter().flatten().map(|(key, value)| setting(Some("partitioning"), key, value));
    raft.chain(partitioning).collect()
}

/// Returns all keys that a joining node would inherit from a node with `settings`, defaults included.
fn inheritable_settings(settings: &Settings) -> Vec<Setting> {
    let text_with_defaults = settings.effective();
    // The name of the current section, which is empty before the first line.
    let mut section = "";
    let mut inheritable = Vec::new();
    for line in text_with_defaults.lines() {
        // The keys of a section are indented by two levels.
        if let Some(section_line) = line.strip_prefix("    ")
            && let Some((key, value)) = section_line.split_once(": ")
        {
            if is_inherited_key(section, key) {
                inheritable.push(setting(Some(section), key, value));
            }
        } else {
            // This line begins a section, or is a key directly below `cluster`, such as the memory budget.
            let line = line.trim().trim_end_matches(':');
            if let Some((MEMORY_BUDGET_KEY, bytes)) = line.split_once(": ") {
                inheritable.push(setting(None, MEMORY_BUDGET_KEY, bytes));
            }
            section = line;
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

/// Parses a file, and leaves its relative paths as they are.
fn parse_text(text: &str) -> Result<ParsedFile, ConfigError> {
    ParsedFile::read(text, Path::new(""))
}

/// Returns the `candidates` that have another value in the file `text`, or all of them if the file is invalid.
fn settings_differing_from<'a>(text: &str, candidates: impl Iterator<Item = &'a Setting>) -> Vec<Setting> {
    let present_settings = match parse_text(text) {
        Ok(file) => inheritable_settings(&file.settings),
        Err(_) => Vec::new(),
    };
    candidates.filter(|setting| !present_settings.contains(setting)).cloned().collect()
}

/// Creates a setting. Without a `section`, its key is directly below `cluster`.
pub(super) fn setting(section: Option<&str>, key: &str, value: &(impl ToString + ?Sized)) -> Setting {
    Setting { section: section.map(str::to_owned), key: key.to_owned(), value: value.to_string() }
}

/// Returns the address on which a node listens, given the `address` that it advertises.
pub(super) fn bind_address(address: &PeerName) -> SocketAddr {
    let ip = match address.host().parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        Ok(IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
        // A DNS name may resolve to either family, now or later, and the IPv6 wildcard serves both.
        Ok(IpAddr::V6(_)) | Err(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(ip, address.port())
}

/// Returns the gossip port of a node: above its own port, or below it if that would exceed 65535.
fn gossip_port(address: &PeerName) -> u16 {
    address.port().checked_add(GOSSIP_PORT_OFFSET).unwrap_or_else(|| address.port() - GOSSIP_PORT_OFFSET)
}

/// Formats addresses as a YAML list, whose syntax equals the `Debug` output of a list of strings.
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
    if let Some(metrics_address) = options.metrics_address {
        lines.push(format!("  metrics_address: \"{metrics_address}\""));
    }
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
pub(super) fn rack_and_role_settings(rack: Option<&str>, is_learner: bool) -> Vec<Setting> {
    let mut changes = Vec::new();
    if let Some(rack) = rack {
        // A JSON string is valid YAML, whatever characters the rack has.
        let quoted_rack = serde_json::Value::from(rack);
        changes.push(setting(None, "rack", &quoted_rack));
    }
    if is_learner {
        changes.push(setting(Some("raft"), "learner", &true));
    }
    changes
}

/// Returns the changes that adapt the file of the `former` node in a directory to the `node` that replaces it.
pub(super) fn successor_settings(
    former: &Settings,
    default_tls_paths: &TlsPaths,
    node: NodeId,
    address: &PeerName,
    peers: &[PeerName],
    options: &NodeOptions,
) -> Vec<Setting> {
    let quoted_setting = |key, value: &dyn ToString| setting(None, key, &format!("{:?}", value.to_string()));
    let mut changes =
        vec![setting(None, "node_id", &node), setting(Some("raft"), "peers", &yaml_list(peers))];
    if former.advertise_address.as_ref() != Some(address) {
        changes.push(quoted_setting("advertise_address", address));
        changes.push(quoted_setting("bind_address", &bind_address(address)));
        if former.gossip.is_some() && former.bind_address.port() != address.port() {
            changes.push(setting(Some("gossip"), "bind_port", &gossip_port(address)));
        }
    }
    if former.tls.as_ref() != Some(default_tls_paths) {
        changes.push(setting(None, "tls", DEFAULT_TLS_SECTION));
    }
    if let Some(metrics_address) = options.metrics_address {
        changes.push(quoted_setting("metrics_address", &metrics_address));
    }
    changes
}

/// Applies settings to the text of a file. Returns `None` if that does not give a valid file.
pub(super) fn apply_settings(text: &str, changes: &[Setting]) -> Option<String> {
    let mut text = text.to_owned();
    for Setting { section, key, value } in changes {
        text = edit::set_key(&text, section.as_deref(), key, value)?;
    }
    if parse_text(&text).is_ok() { Some(text) } else { None }
}

/// Returns an equivalent file in which every key has a line of its own.
pub(super) fn with_one_key_per_line(text: &str) -> Option<String> {
    let ParsedFile { settings, options, .. } = parse_text(text).ok()?;
    Some(settings.effective_with(&options))
}

/// Returns whether the file has a line for the key of `setting`: applying the setting then adds no line.
fn has_line_for(text: &str, setting: &Setting) -> bool {
    apply_settings(text, core::slice::from_ref(setting))
        .is_some_and(|changed_text| changed_text.lines().count() == text.lines().count())
}

/// Returns whether a setting from a member is one that a node inherits, and whether it can be written without quoting.
fn is_safe_to_inherit(setting: &Setting) -> bool {
    let Setting { section, key, value } = setting;
    let is_word =
        |text: &str| text.chars().all(|character| character.is_ascii_alphanumeric() || character == '_');
    is_word(key) && is_word(value) && section.as_deref().is_some_and(|section| is_inherited_key(section, key))
}

/// Applies the settings of a member to the file of a joining node.
///
/// Logs a warning for each value that is replaced, and for each that this release or the layout of the file does not allow.
pub(super) fn apply_inherited_settings(original_text: &str, member_settings: &[Setting]) -> String {
    // The memory budget is applied first, because it changes the defaults with which the other settings are compared.
    let valid_budgets = member_settings
        .iter()
        .filter(|setting| is_memory_budget(setting) && setting.value.parse::<u64>().is_ok());
    let budget_change = settings_differing_from(original_text, valid_budgets);
    let mut text = apply_settings(original_text, &budget_change).unwrap_or_else(|| original_text.to_owned());
    let safe_settings = member_settings.iter().filter(|setting| is_safe_to_inherit(setting));
    let differing_settings = settings_differing_from(&text, safe_settings);
    let replacements = differing_settings.iter().filter(|setting| has_line_for(&text, setting));
    for Setting { section, key, value } in replacements {
        tracing::warn!(
            "`{}.{key}` becomes {value}, as in the cluster",
            section.as_deref().unwrap_or_default()
        );
    }
    // Some keys are valid only together, so all are tried at once. If that fails, each is tried by itself.
    if let Some(changed_text) = apply_settings(&text, &differing_settings) {
        return changed_text;
    }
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
