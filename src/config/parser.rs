//! Parses the `cluster` section of a file, and validates it.
//!
//! A *key* is a YAML key, unless it is called a private key. The `read_*` functions convert keys into validated settings.

use core::str::FromStr;
use core::time::Duration;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::de::value::MapDeserializer;
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

use super::error::{ConfigError, WHOLE_FILE, check_positive, invalid_value, line_of_value};
use super::settings::{GossipSettings, Settings};
use super::{limits, partitioning, paths, quantity, recorder, top_level};
use crate::base::id::{NameError, NodeId, PeerName};
use crate::base::redact::{PRIVATE_KEY_PLACEHOLDER, find_private_key, is_base64, redact};
use crate::node::{Limits, StartOptions};
use crate::raft::{Timing, TimingError};
use crate::swim;

/// Deserializes a section. If all its keys are omitted, it has its defaults.
fn section_or_default<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    match Option::deserialize(deserializer)? {
        Some(section) => Ok(section),
        None => {
            let empty_map = MapDeserializer::new(core::iter::empty::<(&str, &str)>());
            T::deserialize(empty_map)
        }
    }
}

/// Deserializes a section whose presence enables a feature. It is `Some` even if it has no keys.
fn optional_section<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    section_or_default(deserializer).map(Some)
}

/// Keys of the `cluster` section. `Spanned` keeps the line of a value for error messages.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Cluster {
    node_id: Option<Spanned<u64>>,
    name: Option<Spanned<String>>,
    bind_address: Option<Spanned<String>>,
    advertise_address: Option<Spanned<String>>,
    data_dir: Option<Spanned<PathBuf>>,
    rack: Option<String>,
    tls: Option<paths::Tls>,
    metrics_address: Option<Spanned<String>>,
    #[serde(default, deserialize_with = "quantity::bytes")]
    memory_bytes: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "section_or_default")]
    raft: Raft,
    #[serde(default, deserialize_with = "section_or_default")]
    limits: limits::Section,
    #[serde(default, deserialize_with = "optional_section")]
    gossip: Option<Gossip>,
    #[serde(default, deserialize_with = "optional_section")]
    partitioning: Option<partitioning::Section>,
    #[serde(default, deserialize_with = "section_or_default")]
    recorder: recorder::Section,
}

/// Keys of the `raft` section.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Raft {
    #[serde(default)]
    peers: Vec<Spanned<String>>,
    #[serde(default, deserialize_with = "quantity::millis")]
    election_timeout_min_ms: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "quantity::millis")]
    election_timeout_max_ms: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "quantity::millis")]
    heartbeat_interval_ms: Option<Spanned<u64>>,
    snapshot_entries: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "quantity::bytes")]
    snapshot_bytes: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "quantity::bytes")]
    retained_bytes: Option<Spanned<u64>>,
    #[serde(default)]
    learner: bool,
    #[serde(default, deserialize_with = "quantity::seconds")]
    replace_after_s: Option<Spanned<u64>>,
    #[serde(default)]
    lease_reads: bool,
    #[serde(default)]
    priority: u8,
}

/// Keys of the `gossip` section.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Gossip {
    bind_port: Option<Spanned<u16>>,
    #[serde(default)]
    known_peers: Vec<Spanned<String>>,
    #[serde(default, deserialize_with = "quantity::millis")]
    protocol_period_ms: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "quantity::millis")]
    suspect_timeout_ms: Option<Spanned<u64>>,
}

/// Everything in a configuration file.
pub(super) struct ParsedFile {
    pub(super) settings: Settings,
    /// The keys that [`Settings`] has no field for, because a new field would break its public API.
    pub(super) options: StartOptions,
    pub(super) warnings: Vec<String>,
}

impl ParsedFile {
    pub(super) fn read(text: &str, base_dir: &Path) -> Result<ParsedFile, ConfigError> {
        let cluster = parse_yaml(text)?.cluster;
        let scrub_rate = cluster.partitioning.as_ref().and_then(|section| section.scrub_bytes_per_s.as_ref());
        let options = StartOptions {
            priority: cluster.raft.priority,
            scrub_rate: scrub_rate.map(|rate| rate.value),
            ..StartOptions::default()
        };
        let warnings = key_warnings(&cluster);
        Ok(ParsedFile { settings: Settings::from_section(cluster, base_dir)?, options, warnings })
    }
}

impl Settings {
    /// Parses and validates the text of a configuration file. Relative paths are resolved against `base_dir`.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] for the first problem.
    pub fn parse(text: &str, base_dir: &Path) -> Result<Settings, ConfigError> {
        ParsedFile::read(text, base_dir).map(|parsed| parsed.settings)
    }

    fn from_section(cluster: Cluster, base_dir: &Path) -> Result<Settings, ConfigError> {
        let (node_id, bind_address) = required_keys(&cluster)?;
        let timing = read_timing(&cluster.raft)?;
        let memory_budget = limits::memory_budget(cluster.memory_bytes.as_ref())?;
        let default_limits = memory_budget.resize_limits(Limits::default());
        let raft_limits = read_raft_limits(&cluster.raft, default_limits)?;
        let limits = limits::request_limits(&cluster.limits, raft_limits)?;
        let connections = limits::connection_limits(&cluster.limits, memory_budget)?;
        let metrics_address = match &cluster.metrics_address {
            Some(configured) => Some(parse_listen_address("cluster.metrics_address", configured)?),
            None => None,
        };
        let partitioning = match &cluster.partitioning {
            Some(section) => Some(partitioning::read(section, cluster.rack.as_deref(), memory_budget)?),
            None => None,
        };
        let recorder = recorder::read(&cluster.recorder, memory_budget)?;
        let node_id = NodeId::new(node_id.value)
            .ok_or_else(|| invalid_value("cluster.node_id", node_id, "0 is not a node id: use 1 or more"))?;
        let name = cluster.name.as_ref().map(|name| parse_name("cluster.name", name)).transpose()?;
        let bind_address = parse_listen_address("cluster.bind_address", bind_address)?;
        let advertise_address = read_advertise_address(&cluster, bind_address)?;
        let peers = read_peers(&cluster.raft, advertise_address.as_ref())?;
        let gossip = read_gossip(&cluster, bind_address)?;
        let tls = cluster.tls.as_ref().map(|tls| tls.read(base_dir)).transpose()?;
        let data_dir = match &cluster.data_dir {
            Some(configured) => Some(paths::resolve("cluster.data_dir", configured, base_dir)?),
            None => None,
        };
        Ok(Settings {
            node_id,
            name,
            bind_address,
            advertise_address,
            data_dir,
            rack: cluster.rack,
            tls,
            peers,
            timing,
            limits,
            connections,
            metrics_address,
            votes: !cluster.raft.learner,
            gossip,
            partitioning,
            recorder,
        })
    }
}

/// Parses the YAML. Converts an error of the parser into one that names the key and the line.
fn parse_yaml(text: &str) -> Result<top_level::File<Cluster>, ConfigError> {
    let mut failed_key_path = None;
    // Templates often quote numbers and booleans, and the application's own keys may have tags.
    let options = serde_saphyr::options! { coerce_quoted_scalars: true, reject_tagged_field_names: false };
    let file = serde_saphyr::with_deserializer_from_str_with_options(text, options, |deserializer| {
        serde_path_to_error::deserialize(deserializer).map_err(|error| {
            failed_key_path = Some(error.path().to_string());
            error.into_inner()
        })
    });
    file.map_err(|error| to_config_error(error.without_snippet(), failed_key_path.as_deref(), text))
}

/// Converts an error of the parser, which occurred at the YAML key `key_path` of `text`.
fn to_config_error(error: &serde_saphyr::Error, key_path: Option<&str>, text: &str) -> ConfigError {
    let line = error.location().map(|location| location.line());
    if !has_cluster_section(text) {
        return wrong_file_error(text, line);
    }
    let key = match key_path {
        // "." is the path of the root.
        None | Some(".") => WHOLE_FILE,
        // `Spanned` appends ".value" to the path of a key.
        Some(key_path) => key_path.trim_end_matches(".value"),
    };
    let source_line = line.and_then(|line_number| line_at(text, line_number));
    let problem = explain_error(&error.to_string(), source_line);
    let redact_secrets = |message: &str| match source_line.map(str::trim) {
        Some(source_line) if may_be_part_of_private_key(source_line, text) => {
            redact(&message.replace(source_line, PRIVATE_KEY_PLACEHOLDER))
        }
        Some(_) | None => redact(message),
    };
    ConfigError { key: redact_secrets(key), line, problem: redact_secrets(&problem) }
}

/// Returns whether a line is base64, and `text` contains a private key. `redact` cannot recognize a short line by itself.
fn may_be_part_of_private_key(line: &str, text: &str) -> bool {
    !line.is_empty() && line.chars().all(is_base64) && find_private_key(text).is_some()
}

/// Returns a line of `text`, counted from 1.
fn line_at(text: &str, line_number: u64) -> Option<&str> {
    // The parser reports an unknown line as 0.
    if line_number == 0 {
        return None;
    }
    text.lines().nth(usize::try_from(line_number - 1).ok()?)
}

/// Returns whether a text that may be invalid YAML has the key `cluster`.
fn has_cluster_section(text: &str) -> bool {
    text.match_indices("cluster").any(|(start, key)| {
        // The base64 characters include all that can occur in a longer name, such as `my_cluster`.
        let starts_word = !text[..start].ends_with(is_base64);
        let after_key = text[start + key.len()..].trim_start_matches(['"', '\'', ' ']);
        starts_word && after_key.starts_with(':')
    })
}

/// Returns the error for a file of another kind. It quotes nothing, because that file may be a private key in any encoding.
fn wrong_file_error(text: &str, line: Option<u64>) -> ConfigError {
    let problem = if text.trim().is_empty() {
        "it is empty: use the file of a node, with the section `cluster`, or a client's file from `access issue`"
    } else if find_private_key(text).is_some() {
        "it is a certificate or a key: use the YAML file of a node, and pass a certificate as `--operator` in the CLI"
    } else {
        "it has no section `cluster`: use the YAML file of a node, or begin its settings with the line `cluster:`"
    };
    ConfigError { key: WHOLE_FILE.to_owned(), line, problem: problem.to_owned() }
}

/// A character that some editors insert instead of a space.
const NO_BREAK_SPACE: char = '\u{a0}';

/// Describes an error of the parser in terms of the file. `source_line` is the line that it refers to.
fn explain_error(error: &str, source_line: Option<&str>) -> String {
    let message = error.lines().next().unwrap_or_default();
    let message = message.rsplit_once(" at line ").map_or(message, |(message, _)| message);
    // The parser's advice is meant for programmers, not for the author of the file.
    let message = message.split_once(", set DuplicateKeyPolicy").map_or(message, |(message, _)| message);
    let message = match message {
        "invalid u64" | "invalid u16" => "expected a whole number, 0 or more",
        "invalid u8" => "expected a whole number from 0 to 255",
        other => other,
    };
    match source_line {
        Some(source_line) if source_line.contains(NO_BREAK_SPACE) => {
            format!(
                "{message}; the line has a no-break space, which YAML does not accept as a space: replace it"
            )
        }
        Some(source_line) => format!("{}; the line reads {:?}", redact(message), redact(source_line.trim())),
        None => message.to_owned(),
    }
}

/// Returns `node_id` and `bind_address`, which have no default, or an error that names each missing key.
fn required_keys(cluster: &Cluster) -> Result<(&Spanned<u64>, &Spanned<String>), ConfigError> {
    if let Some(node_id) = &cluster.node_id
        && let Some(bind_address) = &cluster.bind_address
    {
        return Ok((node_id, bind_address));
    }
    let mut missing = Vec::new();
    if cluster.node_id.is_none() {
        missing.push("`node_id: 1`");
    }
    if cluster.bind_address.is_none() {
        missing.push("`bind_address: \"0.0.0.0:9093\"`");
    }
    Err(ConfigError {
        key: "cluster".to_owned(),
        line: None,
        problem: format!("missing field: add {}", missing.join(" and ")),
    })
}

fn read_timing(raft: &Raft) -> Result<Timing, ConfigError> {
    let default = Timing::default();
    let duration_or = |configured: &Option<Spanned<u64>>, default: Duration| {
        configured.as_ref().map_or(default, |configured| Duration::from_millis(configured.value))
    };
    let timeout_min = duration_or(&raft.election_timeout_min_ms, default.election_timeout.start);
    let timeout_max = duration_or(&raft.election_timeout_max_ms, default.election_timeout.end);
    let heartbeat_interval = duration_or(&raft.heartbeat_interval_ms, default.heartbeat_interval);
    let timing = Timing { election_timeout: timeout_min..timeout_max, heartbeat_interval };
    timing.validate().map_err(|error| {
        let configured_min = raft.election_timeout_min_ms.as_ref();
        let configured_max = raft.election_timeout_max_ms.as_ref();
        let configured_heartbeat = raft.heartbeat_interval_ms.as_ref();
        let (key, offending_value) = match error {
            TimingError::HeartbeatTooShort(_) => ("cluster.raft.heartbeat_interval_ms", configured_heartbeat),
            TimingError::TooLong(_) => ("cluster.raft.election_timeout_max_ms", configured_max),
            TimingError::EmptyRange(_) | TimingError::TooFewHeartbeats { .. } => {
                ("cluster.raft.election_timeout_min_ms", configured_min)
            }
        };
        // If the file omits the offending key, its default is at fault, and the error gets the line of a related key.
        let line = offending_value
            .or(configured_min)
            .or(configured_max)
            .or(configured_heartbeat)
            .and_then(line_of_value);
        ConfigError { key: key.to_owned(), line, problem: error.to_string() }
    })?;
    Ok(timing)
}

fn read_raft_limits(raft: &Raft, default: Limits) -> Result<Limits, ConfigError> {
    check_positive("cluster.raft.snapshot_entries", raft.snapshot_entries.as_ref())?;
    check_positive("cluster.raft.snapshot_bytes", raft.snapshot_bytes.as_ref())?;
    let value_or = |configured: &Option<Spanned<u64>>, default| {
        configured.as_ref().map_or(default, |configured| configured.value)
    };
    Ok(Limits {
        snapshot_entries: value_or(&raft.snapshot_entries, default.snapshot_entries),
        snapshot_bytes: value_or(&raft.snapshot_bytes, default.snapshot_bytes),
        retained_bytes: value_or(&raft.retained_bytes, default.retained_bytes),
        replace_after: Duration::from_secs(value_or(&raft.replace_after_s, default.replace_after.as_secs())),
        lease_reads: raft.lease_reads,
        ..default
    })
}

const DEFAULT_GOSSIP_PORT: u16 = 7946;
/// Gossip zone of a node without a rack.
const NO_ZONE: u16 = 0;

fn read_gossip(cluster: &Cluster, bind_address: SocketAddr) -> Result<Option<GossipSettings>, ConfigError> {
    let Some(section) = &cluster.gossip else { return Ok(None) };
    let bind_port = section.bind_port.as_ref().map_or(DEFAULT_GOSSIP_PORT, |port| port.value);
    if let Some(port) = &section.bind_port
        && port.value == 0
    {
        return Err(invalid_value("cluster.gossip.bind_port", port, "0 is not a valid port: use 1 to 65535"));
    }
    if bind_port == bind_address.port() {
        let key = "cluster.gossip.bind_port";
        let problem = "this is the port of bind_address: gossip needs another one".to_owned();
        let line = section.bind_port.as_ref().and_then(line_of_value);
        return Err(ConfigError { key: key.to_owned(), line, problem });
    }
    let zone = cluster.rack.as_deref().map_or(NO_ZONE, zone_of);
    let known_peers = read_known_peers(cluster, section, bind_port)?;
    let timing = read_gossip_timing(section)?;
    Ok(Some(GossipSettings { bind_port, known_peers, timing, zone }))
}

/// Returns the gossip seeds. If the file lists none, they are the hosts of the Raft peers, at `gossip_port`.
fn read_known_peers(
    cluster: &Cluster,
    gossip: &Gossip,
    gossip_port: u16,
) -> Result<BTreeSet<PeerName>, ConfigError> {
    let mut peers = BTreeSet::new();
    for (index, configured) in gossip.known_peers.iter().enumerate() {
        peers.insert(parse_name(&format!("cluster.gossip.known_peers[{index}]"), configured)?);
    }
    if peers.is_empty() {
        for raft_peer in &cluster.raft.peers {
            if let Some((host, _raft_port)) = raft_peer.value.rsplit_once(':')
                && let Ok(peer) = format!("{host}:{gossip_port}").parse()
            {
                peers.insert(peer);
            }
        }
    }
    Ok(peers)
}

fn read_gossip_timing(gossip: &Gossip) -> Result<swim::Timing, ConfigError> {
    let default = swim::Timing::LAN;
    let configured_period = gossip.protocol_period_ms.as_ref();
    let period = configured_period.map_or(default.period, |millis| Duration::from_millis(millis.value));
    let suspicion_min = match &gossip.suspect_timeout_ms {
        Some(millis) if millis.value > 0 => Some(Duration::from_millis(millis.value)),
        // An omitted key or 0 selects the default, which grows with the size of the cluster.
        Some(_) | None => None,
    };
    let timing = swim::Timing {
        period,
        probe_timeout: default.probe_timeout.min(period / 2),
        suspicion_min,
        ..default
    };
    timing.validate().map_err(|error| ConfigError {
        key: "cluster.gossip.protocol_period_ms".to_owned(),
        line: configured_period.and_then(line_of_value),
        problem: error.to_string(),
    })?;
    Ok(timing)
}

/// Returns the gossip zone of a rack. If two racks hash to the same zone, indirect probes merely treat them as one.
fn zone_of(rack: &str) -> u16 {
    let hash = xxhash_rust::xxh3::xxh3_64(rack.as_bytes());
    // The zones of racks begin at 1, after `NO_ZONE`.
    u16::try_from(hash % u64::from(u16::MAX) + 1).expect("at most 65535")
}

fn parse_listen_address(key: &str, configured: &Spanned<String>) -> Result<SocketAddr, ConfigError> {
    let problem =
        format!("{:?} is not an address to listen on: use IP:port, such as 0.0.0.0:9093", configured.value);
    let address: SocketAddr =
        configured.value.parse().map_err(|_| invalid_value(key, configured, &problem))?;
    if address.port() == 0 {
        return Err(invalid_value(key, configured, "peers cannot connect to port 0: use 1 to 65535"));
    }
    Ok(address)
}

/// Returns the advertised address, which defaults to `bind_address`. A wildcard `bind_address` gives no default.
fn read_advertise_address(
    cluster: &Cluster,
    bind_address: SocketAddr,
) -> Result<Option<PeerName>, ConfigError> {
    match &cluster.advertise_address {
        Some(configured) => parse_name("cluster.advertise_address", configured).map(Some),
        None if bind_address.ip().is_unspecified() => Ok(None),
        None => Ok(bind_address.to_string().parse().ok()),
    }
}

fn read_peers(raft: &Raft, own_address: Option<&PeerName>) -> Result<BTreeSet<PeerName>, ConfigError> {
    let mut peers = BTreeSet::new();
    for (index, configured) in raft.peers.iter().enumerate() {
        let key = format!("cluster.raft.peers[{index}]");
        let peer: PeerName = parse_name(&key, configured)?;
        if own_address == Some(&peer) {
            return Err(invalid_value(
                &key,
                configured,
                "this is the node itself: list only the other nodes",
            ));
        }
        if !peers.insert(peer) {
            return Err(invalid_value(&key, configured, "this peer is listed twice: list each once"));
        }
    }
    Ok(peers)
}

/// Parses the name of a cluster, or the `host:port` of a peer.
fn parse_name<T: FromStr<Err = NameError>>(
    key: &str,
    configured: &Spanned<String>,
) -> Result<T, ConfigError> {
    T::from_str(&configured.value).map_err(|error| invalid_value(key, configured, &error.to_string()))
}

/// Returns the warnings about keys that lack their intended effect. [`Settings`] cannot tell an omitted key from its default.
fn key_warnings(cluster: &Cluster) -> Vec<String> {
    let uses_rack = cluster.gossip.is_some() || cluster.partitioning.is_some();
    let raises_retained_bytes = cluster
        .raft
        .retained_bytes
        .as_ref()
        .is_some_and(|bytes| bytes.value > Limits::default().retained_bytes);
    let mut warnings = Vec::new();
    if cluster.rack.is_some() && !uses_rack {
        warnings.push("rack has no effect without the section gossip or partitioning".to_owned());
    }
    if raises_retained_bytes && cluster.memory_bytes.is_none() {
        warnings.push(format!(
            "raft.retained_bytes does not lift the other limit of the retained log, which is {} entries",
            Limits::default().retained_entries
        ));
    }
    if cluster.limits.raises_total_but_not_client_limit() {
        let warning =
            "limits.connections_max admits no further clients; also raise limits.client_connections_max";
        warnings.push(warning.to_owned());
    }
    if cluster.recorder.has_ignored_keys() {
        let warning = "recorder.memory_bytes and recorder.payloads have no effect with `enabled: false`";
        warnings.push(warning.to_owned());
    }
    warnings
}
