//! The names in the system's public description work as they are written there.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use rivven_cluster::config::Settings;
use rivven_cluster::node::Partitioning;
use rivven_cluster::quic::{PartitionManager, PartitionSettings, RaftConfig, RaftNode, RaftNodeError};
use tokio::time::{sleep, timeout};

use crate::ports::free_address;
use crate::quic::harness::{PATIENCE, shut_down, until};

fn free_addresses(count: u64) -> BTreeMap<u64, String> {
    (1..=count).map(|id| (id, free_address().to_string())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_nodes_start_from_their_published_fields() {
    let addresses = free_addresses(3);
    let node = |id: u64, peers: Vec<u64>| {
        RaftNode::new(RaftConfig {
            node_id: id,
            peers,
            election_timeout_ms: 150..300,
            heartbeat_interval_ms: 50,
            addresses: addresses.clone(),
            ..Default::default()
        })
    };
    let node1 = node(1, vec![2, 3]).await.unwrap();
    let node2 = node(2, vec![1, 3]).await.unwrap();
    let node3 = node(3, vec![1, 2]).await.unwrap();
    node1.client().put("colour", "blue").await.unwrap();
    assert_eq!(node3.client().get("colour").await.unwrap().as_deref(), Some(&b"blue"[..]));
    let status = until(&node2, |status| status.raft.is_some()).await;
    assert_eq!(status.raft.unwrap().voters.len(), 3);
    shut_down([node1, node2, node3]).await;
}

/// A node that is dropped votes no more, acknowledges nothing, and frees its port and its folder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_it_is_dropped() {
    let folder = tempfile::tempdir().unwrap();
    let addresses = free_addresses(2);
    let config = RaftConfig { node_id: 1, peers: vec![2], addresses, ..RaftConfig::default() };
    let dropped =
        RaftConfig { node_id: 2, peers: vec![1], data_dir: Some(folder.path().to_owned()), ..config.clone() };
    let node1 = RaftNode::new(config).await.unwrap();
    let node2 = RaftNode::new(dropped.clone()).await.unwrap();
    node1.client().put("key", "1").await.unwrap();
    drop(node2);
    let mut leadership = node1.watched().leadership;
    let alone = leadership.wait_for(|now| now.leader.is_none());
    timeout(PATIENCE, alone).await.expect("one node of two is no majority").unwrap();
    let again = async {
        loop {
            match RaftNode::new(dropped.clone()).await {
                Ok(node) => return node,
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let node2 = timeout(PATIENCE, again).await.expect("its port and its folder are free");
    assert_eq!(node2.client().get("key").await.unwrap().as_deref(), Some(&b"1"[..]));
    shut_down([node1, node2]).await;
}

#[tokio::test]
async fn node_without_an_address_listens_at_the_base_port_plus_its_id_and_can_host_partitions() {
    let address = free_address();
    let partitioning = Some(Partitioning::default());
    let config =
        RaftConfig { node_id: 2, base_port: address.port() - 2, partitioning, ..RaftConfig::default() };
    let node = RaftNode::new(config).await.unwrap();
    assert_eq!(node.status().await.unwrap().address.as_str(), address.to_string());
    let partitions =
        PartitionManager::open(node.client().clone(), PartitionSettings::default()).await.unwrap();
    timeout(PATIENCE, partitions.wait_for_nodes(1)).await.expect("it hosts partitions");
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_configurations_are_rejected_with_a_reason() {
    let start = |config: RaftConfig| async { RaftNode::new(config).await.unwrap_err() };
    let zero = start(RaftConfig { node_id: 0, ..RaftConfig::default() }).await;
    assert_matches!(zero, RaftNodeError::NodeIdZero);
    let own = start(RaftConfig { peers: vec![1, 2], ..RaftConfig::default() }).await;
    assert_matches!(own, RaftNodeError::PeerTwice(1));
    let port = start(RaftConfig { base_port: 65_535, ..RaftConfig::default() }).await;
    assert_matches!(port, RaftNodeError::Port { node: 1, .. });
    let timing = start(RaftConfig { heartbeat_interval_ms: 400, ..RaftConfig::default() }).await;
    assert!(timing.to_string().contains("two heartbeats"), "{timing}");
    let name = start(RaftConfig { cluster: "No Such".to_owned(), ..RaftConfig::default() }).await;
    assert!(name.to_string().contains("cluster name"), "{name}");
}

#[test]
fn the_published_yaml_parses() {
    let text = r#"
cluster:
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
    let settings = Settings::parse(text, Path::new(".")).unwrap();
    assert_eq!(settings.peers.len(), 2);
}
