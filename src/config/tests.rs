//! Tests for reading the configuration file, and for its error messages.

use core::time::Duration;
use std::assert_matches;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::Path;

use serde::de::value::MapDeserializer;

use super::parser::{Cluster, Gossip, ParsedFile, Raft};
use super::*;
use crate::base::id::{ClusterName, PeerName};
use crate::node::Limits;
use crate::quic::{ConnectionLimits, MemoryBudget, NodeSettings, RaftConfig};
use crate::swim;

const PUBLISHED: &str = r#"cluster:
  node_id: 1
  bind_address: "0.0.0.0:9093"
  raft:
    peers: ["node2:9093", "node3:9093"]
    election_timeout_min_ms: 150
    election_timeout_max_ms: 300
  gossip:
    bind_port: 7946
    known_peers: ["node2:7946"]
    protocol_period_ms: 1000
  partitioning:
    virtual_nodes: 128
    replication_factor: 3
"#;

fn parse(text: &str) -> Result<Settings, ConfigError> {
    Settings::parse(text, Path::new("/etc/rivven"))
}

/// Parses the published file with one line replaced, which must be wrong.
fn error_of(line: &str, replacement: &str) -> ConfigError {
    assert!(PUBLISHED.contains(line), "the published file has no {line:?}");
    parse(&PUBLISHED.replace(line, replacement)).unwrap_err()
}

fn assert_says(error: &ConfigError, key: &str, line: u64, parts: &[&str]) {
    assert_eq!((error.key.as_str(), error.line), (key, Some(line)), "{error}");
    for part in parts {
        assert!(error.to_string().contains(part), "{error} does not say {part:?}");
    }
}

#[test]
fn effective_settings_round_trip() {
    let all = format!(
        "{PUBLISHED}  rack: \"a \\\"b\\\": #1 'c'\"\n  name: demo\n  data_dir: /data here\n  tls: {{ ca: a, cert: b, key: c }}\n  \
         metrics_address: 127.0.0.1:9100\n  recorder: {{ enabled: false }}\n"
    );
    for text in [PUBLISHED, &all, "cluster: { node_id: 7, bind_address: '10.0.0.1:9093' }"] {
        let settings = parse(text).unwrap();
        let effective = settings.effective();
        assert_eq!(parse(&effective).unwrap(), settings, "{effective}");
        assert!(effective.contains("heartbeat_interval_ms: 50"), "defaults are there: {effective}");
    }
}

#[test]
fn published_example_parses_unchanged() {
    let settings = parse(PUBLISHED).unwrap();
    assert_eq!(settings.node_id.value(), 1);
    assert_eq!(settings.bind_address.port(), 9093);
    assert_eq!(settings.peers.iter().map(PeerName::as_str).collect::<Vec<_>>(), ["node2:9093", "node3:9093"]);
    let millis = Duration::from_millis;
    assert_eq!(settings.timing.election_timeout, millis(150)..millis(300));
    let gossip = settings.gossip.unwrap();
    assert_eq!((gossip.bind_port, gossip.timing), (7946, swim::Timing::LAN));
    assert_eq!(gossip.known_peers.iter().map(PeerName::as_str).collect::<Vec<_>>(), ["node2:7946"]);
}

#[test]
fn gossip_is_opt_in_and_seeds_default_to_raft_peers() {
    let short = PUBLISHED.replace("    known_peers: [\"node2:7946\"]\n", "");
    let gossip = parse(&short).unwrap().gossip.unwrap();
    let names: Vec<&str> = gossip.known_peers.iter().map(PeerName::as_str).collect();
    assert_eq!(names, ["node2:7946", "node3:7946"]);
    let without: Vec<&str> = PUBLISHED.lines().take(7).collect();
    assert_eq!(parse(&without.join("\n")).unwrap().gossip, None);
}

#[test]
fn runnable_reports_the_first_missing_key() {
    let error = parse(PUBLISHED).unwrap().runnable().unwrap_err();
    assert_eq!(error.key, "cluster.advertise_address");
    let advertised = PUBLISHED.replace("  raft:", "  advertise_address: \"node1:9093\"\n  raft:");
    assert_eq!(parse(&advertised).unwrap().runnable().unwrap_err().key, "cluster.data_dir");
    let stored = advertised.replace("  raft:", "  data_dir: data\n  raft:");
    assert_eq!(parse(&stored).unwrap().runnable().unwrap_err().key, "cluster.tls");
    let whole = stored.replace("  raft:", "  tls: {ca: ca.pem, cert: n.pem, key: /k/n.key}\n  raft:");
    let runnable = parse(&whole).unwrap().runnable().unwrap();
    assert_eq!(runnable.data_dir, Path::new("/etc/rivven/data"));
    assert_eq!(runnable.tls.ca, Path::new("/etc/rivven/ca.pem"));
    assert_eq!(runnable.tls.key, Path::new("/k/n.key"));
}

#[test]
fn unknown_key_error_has_its_line_and_the_valid_keys() {
    let error = error_of("    election_timeout_min_ms: 150", "    electon_timeout_min_ms: 150");
    assert_says(&error, "cluster.raft.electon_timeout_min_ms", 6, &["election_timeout_min_ms"]);
}

#[test]
fn invalid_value_error_has_its_key_and_line() {
    let error = error_of("    virtual_nodes: 128", "    virtual_nodes: many");
    assert_says(&error, "cluster.partitioning.virtual_nodes", 13, &["many", "whole number"]);
    let error = parse("cluster:\n  raft: {priority: 300}\n").unwrap_err();
    assert_says(&error, "cluster.raft.priority", 2, &["300", "0 to 255"]);
    let error = error_of("  node_id: 1", "  node_id: 0");
    assert_says(&error, "cluster.node_id", 2, &["use 1 or more"]);
    let error = error_of("\"0.0.0.0:9093\"", "\"here\"");
    assert_says(&error, "cluster.bind_address", 3, &["IP:port"]);
    let error = error_of("\"node3:9093\"", "\"node3\"");
    assert_says(&error, "cluster.raft.peers[1]", 5, &["host:port"]);
    let error = error_of("    protocol_period_ms: 1000", "    protocol_period_ms: 0");
    assert_says(&error, "cluster.gossip.protocol_period_ms", 11, &["must be longer"]);
    let error = error_of("    bind_port: 7946", "    bind_port: 9093");
    assert_says(&error, "cluster.gossip.bind_port", 9, &["another one"]);
}

#[test]
fn conflicting_values_error_has_a_key_and_line() {
    let error = error_of("    election_timeout_min_ms: 150", "    election_timeout_min_ms: 400");
    assert_says(&error, "cluster.raft.election_timeout_min_ms", 6, &["from 400ms to 300ms"]);
    let error = error_of(
        "    election_timeout_max_ms: 300",
        "    election_timeout_max_ms: 300\n    heartbeat_interval_ms: 90",
    );
    assert_says(&error, "cluster.raft.election_timeout_min_ms", 6, &["two heartbeats"]);
    let error = error_of("\"node3:9093\"", "\"node2:9093\"");
    assert_says(&error, "cluster.raft.peers[1]", 5, &["twice"]);
}

#[test]
fn partitioning_section_is_parsed_and_validated() {
    let without = PUBLISHED.split("  partitioning:").next().unwrap();
    assert_eq!(parse(without).unwrap().partitioning, None);
    let plain = parse(PUBLISHED).unwrap().partitioning.unwrap();
    assert_eq!((plain.virtual_nodes, plain.replication_factor, plain.min_in_sync), (128, 3, None));
    let library = crate::node::Partitioning::default();
    let replicas = MemoryBudget::MIN.resize_replica_settings(library.replicas);
    assert_eq!(plain.node, crate::node::Partitioning { replicas, ..library });
    let more = "    replication_factor: 5\n    min_in_sync: 4\n    weight: 7\n    fence_delay_ms: 4000\n    \
                silence_max_ms: 20000\n    unfence_hold_ms: 100\n    replace_after_s: 0\n    moves_per_node: 3\n    \
                moves_total: 9";
    let text = PUBLISHED.replace("    replication_factor: 3", more).replace("  raft:", "  rack: r1\n  raft:");
    let given = parse(&text).unwrap().partitioning.unwrap();
    let settings = given.node.settings;
    let default = crate::partition::controller::Settings::default();
    assert_eq!((given.min_in_sync, given.node.weight, given.node.rack.as_deref()), (Some(4), 7, Some("r1")));
    assert_eq!(settings.fence_delay, Duration::from_secs(4));
    assert_eq!(settings.silence_max, Duration::from_secs(20));
    assert_eq!(settings.unfence_hold, Duration::from_millis(100));
    assert_eq!((settings.replace_after, settings.beat_interval), (Duration::ZERO, default.beat_interval));
    assert_eq!((settings.limits.per_node, settings.limits.total), (3, 9));

    let error = error_of("    replication_factor: 3", "    replication_factor: 3\n    min_in_sync: 4");
    assert_says(&error, "cluster.partitioning.min_in_sync", 15, &["never be in sync"]);
    let error = error_of("    replication_factor: 3", "    fence_delay_ms: 1500");
    assert_says(&error, "cluster.partitioning.fence_delay_ms", 14, &["one lost heartbeat"]);
    let error = error_of("    replication_factor: 3", "    replication_factor: 70000");
    assert_says(&error, "cluster.partitioning.replication_factor", 14, &["too large"]);
    let error = error_of("    replication_factor: 3", "    weight: 0");
    assert_says(&error, "cluster.partitioning.weight", 14, &["1 or more"]);
}

#[test]
fn budget_of_one_gib_gives_the_defaults_of_the_library() {
    let with =
        |bytes: u64| parse(&PUBLISHED.replace("  raft:", &format!("  memory_bytes: {bytes}\n  raft:")));
    let large = with(1 << 30).unwrap();
    assert_eq!((large.connections, large.limits), (ConnectionLimits::default(), Limits::default()));
    assert_eq!(parse(&large.effective()).unwrap().partitioning, large.partitioning);
    assert_says(&with(1000).unwrap_err(), "cluster.memory_bytes", 4, &["128 MiB"]);
}

#[test]
fn sizes_can_have_units() {
    let with = |size: &str| parse(&PUBLISHED.replace("  raft:", &format!("  memory_bytes: {size}\n  raft:")));
    for (size, bytes) in [("256MiB", "268435456"), ("'256 Mi'", "268435456"), ("0.3gb", "300000000")] {
        assert_eq!(with(size).unwrap().limits, with(bytes).unwrap().limits, "{size}");
    }
    for wrong in ["500.000", "-1", "2 bicycles"] {
        assert!(with(wrong).unwrap_err().to_string().contains("a whole number"), "{wrong}");
    }
    for huge in ["99999999999TiB", "18446744073709551616"] {
        assert!(with(huge).unwrap_err().to_string().contains("too large"), "{huge}");
    }
}

#[test]
fn limits_section_is_parsed_and_validated() {
    let plain = parse(PUBLISHED).unwrap();
    let budget = MemoryBudget::MIN;
    let defaults = (
        budget.resize_connection_limits(ConnectionLimits::default()),
        budget.resize_limits(Limits::default()),
    );
    assert_eq!((plain.connections, plain.limits, plain.metrics_address), (defaults.0, defaults.1, None));
    let with = |lines: &str| PUBLISHED.replace("  raft:", &format!("  limits:\n{lines}  raft:"));
    let all = "    connections_max: 9\n    client_connections_max: 8\n    handshakes_max: 7\n    \
               requests_per_stream_max: 6\n    requests_max: 5\n    callers_bytes_max: 40000000\n    frame_timeout_ms: 5000\n    \
               command_bytes_max: 4096\n    proposals_max: 3\n    reads_max: 2\n    \
               reads_bytes_max: 1\n";
    let given = parse(&with(all)).unwrap();
    let connections = ConnectionLimits {
        connections_max: 9,
        client_connections_max: 8,
        handshakes_max: 7,
        requests_per_stream_max: 6,
        requests_max: 5,
        callers_bytes_max: 40_000_000,
        frame_timeout: Duration::from_secs(5),
    };
    assert_eq!(given.connections, connections);
    let limits =
        Limits { command_bytes_max: 4096, proposals_max: 3, reads_max: 2, reads_bytes_max: 1, ..defaults.1 };
    assert_eq!(given.limits, limits);
    let fewer = parse(&with("    connections_max: 100\n")).unwrap().connections;
    assert_eq!((fewer.connections_max, fewer.client_connections_max), (100, 75), "nodes keep their share");
    for (line, key, part) in [
        ("    client_connections_max: 1024\n", "client_connections_max", "left for nodes"),
        ("    connections_max: 0\n", "connections_max", "1 or more"),
        ("    callers_bytes_max: 1000\n", "callers_bytes_max", "34603008 bytes"),
        ("    command_bytes_max: 5000000\n", "command_bytes_max", "4194304 bytes"),
        ("    handshakes_max: -1\n", "handshakes_max", "-1"),
    ] {
        assert_says(&parse(&with(line)).unwrap_err(), &format!("cluster.limits.{key}"), 5, &[part]);
    }
    let measured = PUBLISHED.replace("  raft:", "  metrics_address: \"127.0.0.1:9100\"\n  raft:");
    assert_eq!(parse(&measured).unwrap().metrics_address.map(|address| address.port()), Some(9100));
    let error = error_of("  raft:", "  metrics_address: here\n  raft:");
    assert_says(&error, "cluster.metrics_address", 4, &["IP:port"]);
}

#[test]
fn priority_is_a_byte_and_is_printed_only_if_it_is_set() {
    let with = |priority| PUBLISHED.replace("  raft:\n", &format!("  raft:\n    priority: {priority}\n"));
    assert_eq!(ParsedFile::read(&with(7), Path::new("")).unwrap().options.priority, 7);
    assert!(template::with_one_key_per_line(&with(7)).unwrap().contains("    priority: 7\n"));
    assert!(!template::with_one_key_per_line(&with(0)).unwrap().contains("priority"));
    assert!(parse(&with(256)).unwrap_err().to_string().contains("priority"));
}

#[test]
fn lease_reads_are_opt_in() {
    assert!(!parse(PUBLISHED).unwrap().limits.lease_reads);
    let given = parse(&PUBLISHED.replace("  raft:\n", "  raft:\n    lease_reads: true\n")).unwrap();
    assert!(given.limits.lease_reads);
    assert!(parse(&given.effective()).unwrap().limits.lease_reads);
}

#[test]
fn missing_key_and_malformed_yaml_are_reported() {
    let error = error_of("  node_id: 1\n", "");
    assert!(error.to_string().contains("node_id"), "{error}");
    let error = parse("cluster: [").unwrap_err();
    assert!(error.line.is_some(), "{error}");
}

#[test]
fn duplicate_key_is_rejected() {
    let error = error_of("  node_id: 1", "  node_id: 1\n  node_id: 2");
    assert!(error.to_string().contains("node_id"), "{error}");
}

#[test]
fn a_section_without_keys_has_its_defaults() {
    let short = "cluster:\n  node_id: 1\n  bind_address: \"127.0.0.1:9093\"\n";
    let empty = "  raft:\n  limits:\n    # requests_max: 1\n  gossip:\n  partitioning:\n  recorder:\n";
    let without = parse(short).unwrap();
    let with = parse(&format!("{short}{empty}")).unwrap();
    assert_eq!((&without.gossip, &without.partitioning), (&None, &None));
    assert_eq!(with.gossip.as_ref().map(|gossip| gossip.bind_port), Some(7946));
    assert_eq!(with.partitioning.as_ref().map(|given| given.replication_factor), Some(3));
    assert_eq!(Settings { gossip: None, partitioning: None, ..with }, without);
}

#[test]
fn utf16_byte_order_marks_and_crlf_are_accepted() {
    let expected = parse(PUBLISHED).unwrap();
    let wide = |marker: &[u8], unit: fn(u16) -> [u8; 2]| {
        [marker, &PUBLISHED.encode_utf16().flat_map(unit).collect::<Vec<u8>>()].concat()
    };
    let saved = [
        [&b"\xef\xbb\xbf"[..], PUBLISHED.as_bytes()].concat(),
        wide(&[0xff, 0xfe], u16::to_le_bytes),
        wide(&[0xfe, 0xff], u16::to_be_bytes),
        wide(&[], u16::to_le_bytes),
        PUBLISHED.replace('\n', "\r\n").into_bytes(),
        PUBLISHED.replace(": 1\n", ": 1\t# a tab\n").into_bytes(),
        PUBLISHED.replace("node_id: 1", "node_id: \"1\"").into_bytes(),
        PUBLISHED.replace("node_id: 1", "!!str node_id: !!int \"1\"").into_bytes(),
        format!("!own application: !Ref name\n{PUBLISHED}").into_bytes(),
    ];
    for bytes in saved {
        assert_eq!(parse(&decode(&bytes).unwrap()), Ok(expected.clone()), "{:?}", &bytes[..60]);
    }
    let latin = decode(b"cluster:\n  rack: \"caf\xe9\"\n").unwrap_err();
    assert_says(&latin, "the file", 2, &["0xe9", "UTF-8"]);
    let no_break = parse(&PUBLISHED.replace("  node_id: 1", "  node_id:\u{a0}1")).unwrap_err();
    assert!(no_break.to_string().contains("no-break space"), "{no_break}");
}

/// Returns the key and the default of each table row in the configuration page of the manual.
fn rows_in_the_manual() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("../../docs/reference/configuration.md").lines().filter_map(|line| {
        let (key, cells) = line.strip_prefix("| `")?.split_once("` | ")?;
        Some((key, cells.split_once(" | ")?.0))
    })
}

/// Returns the keys that the parser accepts in a section. Serde lists them in its error for an unknown key.
fn keys_of<T: serde::de::DeserializeOwned>() -> Vec<String> {
    let unknown = MapDeserializer::<_, serde::de::value::Error>::new([("unknown", "")].into_iter());
    let error = T::deserialize(unknown).err().expect("the key is unknown").to_string();
    let (_, expected) = error.split_once("expected").expect("a list of keys");
    expected.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[test]
fn manual_lists_exactly_the_keys_of_the_parser() {
    let mut accepted = BTreeSet::from_iter(keys_of::<Cluster>());
    for (section, keys) in [
        ("tls", keys_of::<paths::Tls>()),
        ("raft", keys_of::<Raft>()),
        ("gossip", keys_of::<Gossip>()),
        ("partitioning", keys_of::<partitioning::Section>()),
        ("limits", keys_of::<limits::Section>()),
        ("recorder", keys_of::<recorder::Section>()),
    ] {
        assert!(accepted.remove(section), "{section} is a section");
        accepted.extend(keys.iter().map(|key| format!("{section}.{key}")));
    }
    let listed: BTreeSet<String> = rows_in_the_manual().map(|(key, _)| key.to_owned()).collect();
    let missing = &accepted - &listed;
    let unknown = &listed - &accepted;
    assert!(missing.is_empty(), "configuration.md lacks {missing:?}");
    assert!(unknown.is_empty(), "configuration.md lists the unknown keys {unknown:?}");
}

/// Setting a key to its documented default must change nothing. Defaults that are described in words are skipped.
#[test]
fn manual_states_the_real_defaults() {
    let empty = "cluster:\n  node_id: 1\n  bind_address: \"127.0.0.1:9093\"\n  \
        raft:\n  gossip:\n  partitioning:\n  limits:\n  recorder:\n";
    let mut compared = 0;
    for (path, default) in rows_in_the_manual() {
        // The paths in `tls` have their defaults only together.
        let Some((section, key)) = path.split_once('.').filter(|(section, _)| *section != "tls") else {
            continue;
        };
        if !default.starts_with(|first: char| first.is_ascii_digit() || first == '`') {
            continue;
        }
        let value = default.split([' ', ',']).next().unwrap().trim_matches('`');
        let heading = format!("  {section}:\n");
        assert!(empty.contains(&heading), "add the section {section} to this test");
        let explicit = empty.replace(&heading, &format!("{heading}    {key}: {value}\n"));
        assert_eq!(parse(&explicit).unwrap(), parse(empty).unwrap(), "{path} does not default to {value}");
        compared += 1;
    }
    assert!(compared > 30, "only {compared} defaults were found in the tables");
}

/// Returns a new private key in PEM, and the line of its body.
fn private_key() -> (String, String) {
    let pem = crate::quic::generate_key().unwrap();
    let body = pem.lines().nth(1).unwrap().to_owned();
    (pem, body)
}

#[track_caller]
fn assert_hides(error: &impl std::error::Error, secret: &str) {
    let shown = format!("{error} {error:?}").to_ascii_lowercase();
    let secret = secret.to_ascii_lowercase();
    assert!((8..=secret.len()).all(|end| !shown.contains(&secret[end - 8..end])), "{shown}");
}

#[test]
fn file_of_another_kind_is_never_quoted() {
    let (pem, body) = private_key();
    for text in [
        pem.replace('\n', " "),
        pem.replace('\n', ""),
        pem.replace('\n', "\\n"),
        pem.replace('\n', "\r\n    "),
        format!("{pem:?}"),
        format!("{{\"key\": {pem:?}}}"),
        body.clone(),
        body.to_ascii_lowercase(),
    ] {
        assert_hides(&parse(&text).unwrap_err(), &body);
    }
    assert!(parse(&pem).unwrap_err().problem.contains("it is a certificate or a key"));
    assert_eq!(decode(b"\x30\x2e\x02\x01\x00\xd2").unwrap_err().problem, "it is binary: use a text file");
}

#[test]
fn key_that_is_pasted_into_the_file_is_never_quoted() {
    let (pem, body) = private_key();
    for key in [format!("{pem:?}"), pem.replace('\n', " "), body.clone()] {
        for line in [
            format!("tls:\n    ca: a\n    cert: b\n    key: {key}"),
            format!("tls: {key}"),
            format!("{key}: 1"),
            format!("name: {key}"),
            format!("metrics_address: {key}"),
            format!("advertise_address: {key}"),
            format!("memory_bytes: {key}"),
            key.clone(),
        ] {
            assert_hides(&error_of("  raft:", &format!("  {line}\n  raft:")), &body);
        }
    }
    let pasted = error_of("  raft:", &format!("  tls: {{ca: a, cert: b, key: {pem:?}}}\n  raft:"));
    assert_says(&pasted, "cluster.tls.key", 4, &["name its path"]);
}

#[test]
fn key_in_place_of_a_path_or_a_name_is_never_quoted() {
    let (pem, body) = private_key();
    for key in [pem.clone(), pem.replace('\n', " "), body.clone()] {
        let path = Path::new(&key);
        assert_hides(&NodeFile::read(path).unwrap_err(), &body);
        assert_hides(&ClientFile::read(path).unwrap_err(), &body);
        assert_hides(&crate::quic::Credentials::read(path, path, path).unwrap_err(), &body);
        assert_hides(&crate::quic::Authority::read(path).err().unwrap(), &body);
        assert_hides(&crate::driver::SystemFolder::look(path).unwrap_err(), &body);
        assert_hides(&key.parse::<ClusterName>().unwrap_err(), &body);
        assert_hides(&key.parse::<PeerName>().unwrap_err(), &body);
    }
}

/// Returns the settings of a node whose file has the required keys, and these.
fn node_settings(more: &str) -> NodeSettings {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    let required = "cluster:\n  node_id: 1\n  bind_address: 127.0.0.1:9094\n  data_dir: data\n  tls: {ca: a, cert: b, key: c}\n";
    write!(file, "{required}{more}").unwrap();
    let (of_code, _) = RaftConfig::default().into_settings(None, None).unwrap();
    NodeFile::read(file.path()).unwrap().node_settings(of_code.credentials, false)
}

/// A file has a smaller budget and a flight recorder, which both were released.
#[test]
fn file_and_code_have_the_same_defaults_except_for_the_budget_and_the_recorder() {
    let compared = |settings: NodeSettings| {
        let NodeSettings {
            config,
            bind,
            connection_limits: connections,
            recorder,
            record_index_bytes: index_bytes,
            options,
            ..
        } = settings;
        format!("{:#?}", (config, bind, connections, recorder, index_bytes, options.scrub_rate))
    };
    let config = RaftConfig { partitioning: Some(Default::default()), ..RaftConfig::default() };
    for (budget, key) in [(None, "  memory_bytes: 1073741824\n"), (Some(MemoryBudget::MIN), "")] {
        let of_file = node_settings(&format!("{key}  partitioning: {{}}\n  recorder: {{enabled: false}}\n"));
        assert_eq!(compared(of_file), compared(config.clone().into_settings(None, budget).unwrap().0));
    }
}

#[test]
fn scrub_rate_of_a_file_is_a_setting_of_its_node() {
    assert_eq!(node_settings("  partitioning: {scrub_bytes_per_s: 1000}\n").options.scrub_rate, Some(1000));
}

#[test]
fn times_take_units_and_do_not_overflow() {
    let with_units = PUBLISHED.replace("ms: 1000", "ms: 1s").replace("ms: 150", "ms: 0.15 s");
    assert_eq!(parse(&with_units).unwrap(), parse(PUBLISHED).unwrap());
    for wrong in ["99999999999y", "1M", "0.5ms", "500.000", "-1"] {
        assert_eq!(error_of("ms: 1000", &format!("ms: {wrong}")).line, Some(11), "{wrong}");
    }
}

#[expect(clippy::disallowed_methods, reason = "the defaults depend on the place of a real file")]
fn read_file(text: &str) -> (tempfile::TempDir, NodeFile) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.yaml");
    std::fs::write(&path, text).unwrap();
    (folder, NodeFile::read(&path).unwrap())
}

const SHORT: &str = "cluster:\n  node_id: 2\n  bind_address: \"0.0.0.0:9093\"\n";

#[test]
fn short_file_has_defaults_but_needs_certificates() {
    let (folder, file) =
        read_file(&format!("{SHORT}  raft: {{peers: [\"127.0.0.1:9093\", \"127.0.0.1:9094\"]}}\n"));
    assert_eq!(file.runnable.advertise_address.as_str(), "127.0.0.1:9093");
    assert_eq!(file.settings.peers, ["127.0.0.1:9094".parse().unwrap()].into());
    assert_eq!(file.runnable.data_dir, folder.path().join("data-2"));
    let error = file.credentials().unwrap_err().to_string();
    for part in ["certs/ca.pem", "certs/node-2.pem", "certs/node-2.key", "rivven-cluster certs"] {
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn all_missing_keys_are_named_at_once() {
    let error = parse("cluster:\n  raft: {}\n").unwrap_err().to_string();
    assert!(error.contains("node_id") && error.contains("bind_address"), "{error}");
}

#[test]
fn setting_that_does_not_apply_causes_a_warning() {
    let warnings = |keys: &str| {
        read_file(&format!("{SHORT}  advertise_address: \"node2:9093\"\n  {keys}\n")).1.warnings()
    };
    assert_eq!(
        warnings("gossip: {}\n  partitioning: {fence_delay_ms: 4000}\n  rack: a"),
        Vec::<String>::new()
    );
    for (keys, expected) in [
        ("rack: a", "rack has no effect"),
        ("raft: {learner: true}", "learner"),
        ("raft: {heartbeat_interval_ms: 25}", "rounded up"),
        ("raft: {retained_bytes: 1GiB}", "10000 entries"),
        ("raft: {snapshot_bytes: 64}", "only 64 bytes"),
        ("limits: {connections_max: 10000}", "client_connections_max"),
        ("recorder: {enabled: false, payloads: whole}", "enabled: false"),
        ("partitioning: {fence_delay_ms: 4000}", "without gossip"),
        ("partitioning: {virtual_nodes: 2000000}", "exceeds 16384"),
        ("partitioning: {fetch_wait_max_ms: 5000}", "a quarter"),
        ("partitioning: {unfence_hold_ms: 10min}", "at most 300s"),
    ] {
        let found = warnings(keys);
        assert_matches!(&found[..], [only] if only.contains(expected), "{keys}: {found:?}");
    }
}
