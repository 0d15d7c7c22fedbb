//! The founding record, and the lineage in the log, in snapshots, in the marks of a stopped node and in the files of clients.
//!
//! `shop.client.header` has the lines that precede the certificates and the key in a file of `access issue`.

use std::assert_matches;
use std::fs;
use std::path::Path;

use rivven_cluster::RaftNode;
use rivven_cluster::config::{ClientFile, NodeFile, NodeFileError};
use rivven_cluster::driver::Storage as _;
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::{Caller, Limits, Lineage, StartError};
use rivven_cluster::quic::{Authority, Identity};
use tempfile::TempDir;

use super::{backup, node_directory, open, owner, released, replay, start};
use crate::cluster::{Cluster, id};
use crate::storage::released::copy_of;

/// The lineage before and after the recovery.
const FIRST: &str = "9d4b76ee182c.0.0";
const RECOVERED: &str = "9d4b76ee182c.221042598.633321d6";

#[tokio::test]
async fn enrolled_node_bootstraps_with_its_founding_record() {
    let data = copy_of("0.1.4/founder");
    let directory = node_directory(data.path());
    start(directory.path()).await.shutdown().await.unwrap();
}

#[tokio::test]
async fn enrolled_node_does_not_start_without_its_founding_record() {
    let data = TempDir::new().unwrap();
    let directory = node_directory(data.path());
    let error =
        RaftNode::from_file(directory.path().join("node.yaml"), KeyValue::default()).await.unwrap_err();
    assert_matches!(error, NodeFileError::DataLost(_));
}

#[test]
fn lineage_is_read_from_the_log_and_from_snapshots() {
    for (name, lineage) in
        [("0.1.4/bootstrapped", FIRST), ("0.1.4/node", FIRST), ("0.1.4/survivor", RECOVERED)]
    {
        assert_eq!(lineage_of(copy_of(name).path()).to_string(), lineage, "{name}");
    }
}

#[test]
fn recovery_and_restore_begin_a_later_generation() {
    let restored = TempDir::new().unwrap();
    backup("cluster.backup").restore(&mut open(restored.path(), 1)).unwrap();
    let first: Lineage = FIRST.parse().unwrap();
    for data in [copy_of("0.1.4/recovered"), restored] {
        let lineage = lineage_of(data.path());
        assert_ne!(lineage, first);
        assert!(lineage.continues(&first), "{lineage}");
    }
}

#[test]
fn superseded_node_starts_only_after_it_is_resumed() {
    let data = copy_of("0.1.4/superseded");
    let mut cluster = Cluster::new(1, Limits::default(), ());
    cluster.disk(2).durable = open(data.path(), 2).recover().unwrap();
    let error = cluster.start(2, KeyValue::default()).unwrap_err();
    let StartError::Superseded(superseded) = error else { panic!("{error}") };
    assert_eq!(superseded.by.to_string(), RECOVERED);
    assert_eq!(superseded.witness, id(1));

    let durable = &mut cluster.disk(2).durable;
    durable.apply(&durable.resume().unwrap());
    cluster.start(2, KeyValue::default()).unwrap();
    assert_eq!(cluster.nodes[&2].lineage().unwrap().to_string(), FIRST);
}

#[test]
fn lineage_is_read_from_the_node_directory() {
    let file = NodeFile::read(&released("node.yaml")).unwrap();
    assert_eq!(file.lineage().unwrap().to_string(), FIRST);
}

#[test]
fn lineage_is_read_from_a_client_file() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("client.pem");
    let identity = Identity { caller: Caller::Client, cluster: owner(1).cluster };
    let credentials = Authority::generate("prod").unwrap().issue(identity).unwrap();
    ClientFile::new(Vec::new(), credentials).write(&path).unwrap();
    let written = fs::read_to_string(&path).unwrap();
    let pem = &written[written.find("-----BEGIN").unwrap()..];
    fs::write(&path, fs::read_to_string(released("shop.client.header")).unwrap() + pem).unwrap();

    let file = ClientFile::read(&path).unwrap();
    assert_eq!(file.addresses, ["127.0.0.1:19391".parse().unwrap()]);
    assert_eq!(file.lineage.unwrap().to_string(), FIRST);
}

fn lineage_of(data: &Path) -> Lineage {
    replay(data, KeyValue::default()).nodes[&1].lineage().unwrap()
}
