//! The key-value store with an access policy: the data directory `node`, the backups of format 3, and the files of clients.
//!
//! Before the snapshot, an operator set `config/limit`, restricted `shop.client` and `guest.client`, and revoked
//! `former.client`, `back.client` and the certificate in `shop.client.pem`. With another certificate, `shop.client` set
//! `shop/open`. After the snapshot, the operator restricted `audit.client`, unrestricted `guest.client`, reinstated
//! `back.client` and revoked `bob.operator`, and `shop.client` set `shop/owner`. The group "billing" and
//! `consume --position orders.position` read all records except `order 5`, which came later. The cluster was backed up while
//! it ran, and its node after the shutdown.
//!
//! `access issue --ttl 1s` wrote `shop.client.pem`. Its private key is a throwaway key of this test cluster, and its
//! certificate has expired. Reading the file does not depend on the date.

use std::path::Path;
use std::process::Command as Process;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::access::{Access, CertificateId, Grant, Resource, Revocation, Sender};
use rivven_cluster::client::{GroupKeys, RecordPosition};
use rivven_cluster::config::ClientFile;
use rivven_cluster::kv::{Command, Entry, KeyValue, Page, Query, Range, Scan, decode_answer};
use rivven_cluster::node::{Input, Rejection, Reply, Request};
use rivven_cluster::session::Proposal;
use rivven_cluster::{RaftNode, StateMachine as _};
use serde::Deserialize as _;
use tempfile::TempDir;

use super::{ORDERS, backup, open, recover, released, replay};
use crate::cluster::Cluster;
use crate::ports::free_address;
use crate::storage::released::copy_of;

/// ID of the certificate in `shop.client.pem`.
const CERTIFICATE: &str = "1a36b8bb5370bd0a581a8b20a80307f8";

#[test]
fn store_is_replayed_with_its_policy_keys_records_and_group() {
    assert_content(copy_of("0.1.3/node").path());
}

#[test]
fn backups_of_format_3_restore_the_policy_keys_records_and_group() {
    for name in ["format-3-node.backup", "format-3-cluster.backup"] {
        let folder = TempDir::new().unwrap();
        backup(name, 3).restore(&mut open(folder.path())).unwrap();
        assert_content(folder.path());
    }
}

#[test]
fn policy_is_enforced_after_a_replay() {
    let (durable, _) = recover(copy_of("0.1.3/node").path());
    let mut cluster = replay(durable, KeyValue::default());
    let mut may_put = |name: &str, certificate: Option<CertificateId>, key: &'static str| {
        let sender = Sender::new(name.parse().unwrap(), certificate);
        let put = Command::Put { key: key.into(), value: "value".into() };
        cluster.input(1, Input::sender(sender));
        match cluster.ask(1, sender.principal.role(), Request::Propose(Proposal::Command(put.encode()))) {
            Reply::Done { .. } => true,
            Reply::Rejected(Rejection::Denied(_)) => false,
            other => panic!("{other:?}"),
        }
    };
    assert!(may_put("shop.client", None, "shop/open"));
    assert!(!may_put("shop.client", None, "config/limit"));
    assert!(!may_put("shop.client", Some(CERTIFICATE.parse().unwrap()), "shop/open"));
    assert!(!may_put("audit.client", None, "shop/open"));
    assert!(may_put("guest.client", None, "config/limit"));
    assert!(may_put("back.client", None, "config/limit"));
    assert!(!may_put("former.client", None, "config/limit"));
    assert!(!may_put("bob.operator", None, "config/limit"));
}

#[test]
fn client_file_is_read_with_all_of_its_parts() {
    let path = released("shop.client.pem");
    let file = ClientFile::read(&path).unwrap();
    assert_eq!(file.addresses, ["127.0.0.1:19391".parse().unwrap()]);
    assert_eq!(file.credentials.identity().cluster.as_str(), "prod");
    let sender = Sender::new("shop.client".parse().unwrap(), Some(CERTIFICATE.parse().unwrap()));
    assert_eq!(file.credentials.sender(), sender);
    assert_eq!(file.credentials.expires(), Some(1_798_536_407));

    let folder = TempDir::new().unwrap();
    let copy = folder.path().join("copy.pem");
    file.write(&copy).unwrap();
    assert_eq!(std::fs::read_to_string(copy).unwrap(), std::fs::read_to_string(path).unwrap());
}

/// Only the binary reads a position file, so it consumes from a node that runs on the released data with new certificates.
#[tokio::test]
async fn consume_resumes_at_the_position_in_the_file() {
    let data = copy_of("0.1.3/node");
    let folder = TempDir::new().unwrap();
    std::fs::copy(released("orders.position"), folder.path().join("orders.position")).unwrap();
    run(folder.path(), "certs --cluster prod --out certs --nodes 1").await;
    let config = format!(
        "cluster:
  node_id: 1
  bind_address: \"{}\"
  data_dir: {:?}
  tls: {{ ca: certs/ca.pem, cert: certs/node-1.pem, key: certs/node-1.key }}
  raft: {{ peers: [] }}
  partitioning: {{ replication_factor: 1 }}
",
        free_address(),
        data.path(),
    );
    std::fs::write(folder.path().join("node.yaml"), config).unwrap();
    let node = RaftNode::from_file(folder.path().join("node.yaml"), KeyValue::default()).await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), node.wait_ready()).await.unwrap().unwrap();
    let consume = "consume orders --config node.yaml --position orders.position --on-difference stop";
    assert_eq!(run(folder.path(), consume).await, "order 5\n");
    node.shutdown().await.unwrap();
}

/// Runs the binary in a directory, and returns its standard output.
async fn run(folder: &Path, arguments: &str) -> String {
    let mut process = Process::new(env!("CARGO_BIN_EXE_rivven-cluster"));
    process.current_dir(folder).args(arguments.split(' '));
    let output = tokio::task::spawn_blocking(move || process.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Replays a data directory, and checks everything that was written.
fn assert_content(folder: &Path) {
    let (durable, records) = recover(folder);
    assert_eq!(records, ORDERS);
    let cluster = replay(durable, KeyValue::default());
    assert_policy(&cluster);
    assert_group_positions(&cluster);
    let keys: Vec<String> = scan(&cluster, Range::all())
        .iter()
        .map(|(key, entry)| {
            format!("{}={} at {}", key.escape_ascii(), entry.value.escape_ascii(), entry.modified)
        })
        .collect();
    assert_eq!(keys, ["config/limit=10 at 10", "shop/open=yes at 16", "shop/owner=alice at 24"]);
}

fn assert_policy(cluster: &Cluster<KeyValue>) {
    let (_, policy) = cluster.nodes[&1].policy();
    let audit = [Grant::new(Access::Read, Resource::Key, "")];
    let shop = [
        Grant::new(Access::Read, Resource::Key, "config/"),
        Grant::new(Access::Read, Resource::Custom, "pages/"),
        Grant::new(Access::Write, Resource::Key, "shop/"),
        Grant::new(Access::Write, Resource::Topic, "orders"),
        Grant::new(Access::Write, Resource::Lock, "shop/"),
        Grant::new(Access::Write, Resource::Group, "billing"),
    ];
    let clients: Vec<_> = policy.clients().map(|(name, grants)| (name.to_string(), grants)).collect();
    assert_eq!(clients, [("audit.client".to_owned(), &audit[..]), ("shop.client".to_owned(), &shop[..])]);
    let revocations = [
        Revocation::Name("former.client".parse().unwrap()),
        Revocation::Name("bob.operator".parse().unwrap()),
        Revocation::Certificate(CERTIFICATE.parse().unwrap()),
    ];
    assert_eq!(policy.revocations().copied().collect::<Vec<_>>(), revocations);
}

/// The group has committed in a binary encoding what the position file has in JSON.
fn assert_group_positions(cluster: &Cluster<KeyValue>) {
    let keys = GroupKeys::new("billing", "orders");
    let committed: Vec<RecordPosition> = scan(cluster, keys.positions())
        .iter()
        .map(|(_, entry)| keys.decode_position(&entry.value).unwrap().unwrap())
        .collect();
    let found: Vec<_> = committed
        .iter()
        .map(|position| {
            (position.partition().topic.value(), position.partition().number, position.offset().value())
        })
        .collect();
    assert_eq!(found, [(9, 0, 3), (9, 1, 2)]);
    for position in &committed {
        assert_eq!(position.cluster().unwrap().value(), 128_132_669_250_014);
    }

    let file: serde_json::Value =
        serde_json::from_slice(&std::fs::read(released("orders.position")).unwrap()).unwrap();
    let in_file = ["0", "1"].map(|number| RecordPosition::deserialize(&file["logs"][number]).unwrap());
    assert_eq!(committed, in_file);
}

fn scan(cluster: &Cluster<KeyValue>, range: Range) -> Vec<(Bytes, Entry)> {
    let answer = cluster.nodes[&1].state_machine().query(&Query::Scan(Scan::of(range)).encode());
    decode_answer::<Page>(&answer).unwrap().unwrap().entries
}
