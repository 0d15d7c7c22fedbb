//! The YAML file that `init` and `join` write, and the settings that a joining node inherits.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use super::Parsed;
use super::{Settings, TlsPaths, edit};
use crate::base::id::{NodeId, PeerName};
use crate::quic::{Setting, SharedSettings};

/// Offset from a node's port to its gossip port. Nodes on one host usually have adjacent ports.
const GOSSIP_PORT_OFFSET: u16 = 1000;

/// The sections that a joining node inherits, each with the keys that depend on the host.
const INHERITED: [(&str, &[&str]); 4] = [
    ("raft", &["peers", "learner"]),
    ("gossip", &["bind_port", "known_peers"]),
    ("partitioning", &["weight"]),
    ("limits", &[]),
];
/// Keys of `limits` that must be equal on all nodes.
const CLUSTER_WIDE_LIMITS: [&str; 2] = ["command_bytes_max", "snapshot_state_bytes_max"];
const TLS: &str = "{ ca: ca.pem, cert: node.pem, key: node.key }";
/// A file with all sections and no optional key.
const DEFAULTS: &str =
    "cluster:\n  node_id: 1\n  bind_address: \"127.0.0.1:1\"\n  gossip: {}\n  partitioning: {}\n";
/// The key from which others take their defaults. A joining node inherits it instead of them.
const BUDGET_KEY: &str = "memory_bytes";

/// Optional settings for the configuration file that [`NodeFolder`](super::NodeFolder) writes.
#[derive(Clone, Debug, Default)]
pub struct NodeOptions {
    /// Address at which the node serves metrics, `/health` and `/ready`.
    pub metrics_address: Option<SocketAddr>,
}

/// Returns the settings that joining nodes inherit from this member.
pub(super) fn shared(settings: &Settings) -> SharedSettings {
    let key = |name: &str, value: &dyn ToString| (name.to_owned(), value.to_string());
    let raft = vec![
        key("election_timeout_min_ms", &settings.timing.election_timeout.start.as_millis()),
        key("election_timeout_max_ms", &settings.timing.election_timeout.end.as_millis()),
        key("heartbeat_interval_ms", &settings.timing.heartbeat_interval.as_millis()),
        key("lease_reads", &settings.limits.lease_reads),
    ];
    let partitioning = settings.partitioning.as_ref().map(|given| {
        let always = [
            key("replication_factor", &given.replication_factor),
            key("virtual_nodes", &given.virtual_nodes),
        ];
        always
            .into_iter()
            .chain(given.min_in_sync.map(|min_in_sync| key("min_in_sync", &min_in_sync)))
            .collect()
    });
    let own = inherited(settings);
    let budget: Vec<Setting> = missing(DEFAULTS, own.iter().filter(|it| is_budget(it)));
    let defaults = change(DEFAULTS, &budget).unwrap_or_default();
    // The file of a joining node may have other values for these.
    let equal = own.iter().filter(|it| CLUSTER_WIDE_LIMITS.contains(&it.key.as_str())).cloned().collect();
    let changed = [budget, missing(&defaults, own.iter()), equal].concat();
    SharedSettings { raft, gossips: settings.gossip.is_some(), partitioning, changed }
}

/// Returns the settings that the members of all releases pass on.
pub(super) fn basic(shared: &SharedSettings) -> Vec<Setting> {
    let sections = [("raft", Some(&shared.raft)), ("partitioning", shared.partitioning.as_ref())];
    let keys =
        sections.into_iter().flat_map(|(name, keys)| keys.into_iter().flatten().map(move |it| (name, it)));
    keys.map(|(section, (key, value))| setting(Some(section), key, value)).collect()
}

fn inherited(settings: &Settings) -> Vec<Setting> {
    let text = settings.effective();
    let mut section = "";
    let inherited = text.lines().filter_map(|line| {
        let Some((key, value)) = line.strip_prefix("    ").and_then(|line| line.split_once(": ")) else {
            section = line.trim().trim_end_matches(':');
            return section
                .strip_prefix(BUDGET_KEY)?
                .strip_prefix(": ")
                .map(|bytes| setting(None, BUDGET_KEY, bytes));
        };
        INHERITED.iter().find(|(name, own)| *name == section && !own.contains(&key))?;
        Some(setting(Some(section), key, value))
    });
    inherited.collect()
}

fn is_budget(setting: &Setting) -> bool {
    setting.section.is_none() && setting.key == BUDGET_KEY
}

/// Returns the settings that differ from those of a file.
fn missing<'a>(text: &str, settings: impl Iterator<Item = &'a Setting>) -> Vec<Setting> {
    let present = Settings::parse(text, Path::new("")).map(|own| inherited(&own)).unwrap_or_default();
    settings.filter(|it| !present.contains(it)).cloned().collect()
}

pub(super) fn setting(section: Option<&str>, key: &str, value: &(impl ToString + ?Sized)) -> Setting {
    Setting { section: section.map(str::to_owned), key: key.to_owned(), value: value.to_string() }
}

/// Checks that other hosts can connect to an address.
///
/// # Errors
///
/// Says what is wrong with a wildcard, multicast or broadcast address.
pub fn check_address(address: &PeerName) -> Result<(), String> {
    let kind = match address.host().parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) if ip.is_unspecified() => "wildcard",
        Ok(ip) if ip.is_multicast() || ip == Ipv4Addr::BROADCAST => "multicast or broadcast",
        Ok(_) | Err(_) => return Ok(()),
    };
    Err(format!("peers cannot connect to a {kind} address: use the name or IP address of this host"))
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

fn gossip_port(address: &PeerName) -> u16 {
    address.port().checked_add(GOSSIP_PORT_OFFSET).unwrap_or_else(|| address.port() - GOSSIP_PORT_OFFSET)
}

fn list(peers: &[PeerName]) -> String {
    format!("{:?}", peers.iter().map(PeerName::as_str).collect::<Vec<_>>())
}

pub(super) fn write(
    node: NodeId,
    address: &PeerName,
    peers: &[PeerName],
    shared: &SharedSettings,
    options: &NodeOptions,
) -> String {
    let inner = |(key, value): &(String, String)| format!("    {key}: {value}");
    let mut lines = vec![
        "# `rivven-cluster check` prints all keys with their values.".to_owned(),
        "cluster:".to_owned(),
        format!("  node_id: {node}"),
        format!("  bind_address: \"{}\"", bind_address(address)),
        format!("  advertise_address: {:?}", address.as_str()),
        "  data_dir: data".to_owned(),
        format!("  tls: {TLS}"),
    ];
    lines.extend(options.metrics_address.map(|address| format!("  metrics_address: \"{address}\"")));
    lines.extend(["  raft:".to_owned(), format!("    peers: {}", list(peers))]);
    lines.extend(shared.raft.iter().map(inner));
    if shared.gossips {
        lines.extend(["  gossip:".to_owned(), format!("    bind_port: {}", gossip_port(address))]);
    }
    if let Some(keys) = &shared.partitioning {
        lines.push("  partitioning: # enables partitions, even without any keys".to_owned());
        lines.extend(keys.iter().map(inner));
    }
    lines.join("\n") + "\n"
}

/// Returns the settings for a node's rack and role.
pub(super) fn placement(rack: Option<&str>, is_learner: bool) -> Vec<Setting> {
    let rack = rack.map(|rack| setting(None, "rack", &serde_json::Value::from(rack)));
    rack.into_iter().chain(is_learner.then(|| setting(Some("raft"), "learner", &true))).collect()
}

/// Returns the settings that turn the file of a former node into that of its successor.
pub(super) fn identity(
    earlier: &Settings,
    tls: &TlsPaths,
    node: NodeId,
    address: &PeerName,
    peers: &[PeerName],
    options: &NodeOptions,
) -> Vec<Setting> {
    let quoted = |key, value: &dyn ToString| setting(None, key, &format!("{:?}", value.to_string()));
    let mut changes = vec![setting(None, "node_id", &node), setting(Some("raft"), "peers", &list(peers))];
    if earlier.advertise_address.as_ref() != Some(address) {
        changes
            .extend([quoted("advertise_address", address), quoted("bind_address", &bind_address(address))]);
        let has_other_port = earlier.gossip.is_some() && earlier.bind_address.port() != address.port();
        changes.extend(has_other_port.then(|| setting(Some("gossip"), "bind_port", &gossip_port(address))));
    }
    changes.extend((earlier.tls.as_ref() != Some(tls)).then(|| setting(None, "tls", TLS)));
    changes.extend(options.metrics_address.map(|address| quoted("metrics_address", &address)));
    changes
}

/// Applies settings to the text of a file. Returns `None` if that does not give a valid file.
pub(super) fn change(text: &str, changes: &[Setting]) -> Option<String> {
    let set = |text: String, it: &Setting| edit::set(&text, it.section.as_deref(), &it.key, &it.value);
    changes.iter().try_fold(text.to_owned(), set).filter(|text| Settings::parse(text, Path::new("")).is_ok())
}

/// Returns an equivalent file in which every key has a line of its own.
pub(super) fn spelled_out(text: &str) -> Option<String> {
    let Parsed { settings, options, .. } = Parsed::read(text, Path::new("")).ok()?;
    Some(settings.effective_with(&options))
}

/// Returns whether the file has a line for this key, so that setting it adds none.
fn is_written(text: &str, setting: &Setting) -> bool {
    change(text, core::slice::from_ref(setting))
        .is_some_and(|changed| changed.lines().count() == text.lines().count())
}

/// Applies the settings of a member. Warns of those that replace a value, and of those that this release or the layout of the file
/// does not allow.
pub(super) fn inherit(text: &str, settings: &[Setting]) -> String {
    let budget = settings.iter().filter(|it| is_budget(it) && it.value.parse::<u64>().is_ok());
    let text = &change(text, &missing(text, budget)).unwrap_or_else(|| text.to_owned());
    let is_inherited = |it: &&Setting| {
        let is_plain =
            format!("{}{}", it.key, it.value).chars().all(|it| it.is_ascii_alphanumeric() || it == '_');
        let mut sections = INHERITED.iter().filter(|(name, _)| it.section.as_deref() == Some(name));
        is_plain && sections.any(|(_, own)| !own.contains(&it.key.as_str()))
    };
    let missing = missing(text, settings.iter().filter(is_inherited));
    for Setting { section, key, value } in missing.iter().filter(|it| is_written(text, it)) {
        tracing::warn!(
            "`{}.{key}` becomes {value}, as in the cluster",
            section.as_deref().unwrap_or_default()
        );
    }
    // Some keys are valid only together.
    change(text, &missing).unwrap_or_else(|| {
        missing.iter().fold(text.to_owned(), |text, it| {
            change(&text, core::slice::from_ref(it)).unwrap_or_else(|| {
                let section = it.section.as_deref().unwrap_or_default();
                let Setting { key, value, .. } = it;
                tracing::warn!(
                    "the cluster has `{section}.{key}: {value}`, which could not be set in this node's file"
                );
                text
            })
        })
    })
}
