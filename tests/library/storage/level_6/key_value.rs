//! The key-value store with exact grants, ended sessions and a trimmed partition.
//!
//! Three producers wrote `order 0` to `order 2`, and an operator deleted the first record. The operator restricted
//! `shop.client` to `lock=shop`, `topic=orders` and `key:config/`, ended the session that held that lock, and set `color`.
//! After the snapshot of `node`, the operator granted `key=open`, withdrew `key:config/`, and ended a session of `till.client`
//! with `--unsafe`. Then `shop.client` set `open`, and the running cluster was saved in `cluster.backup`.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::StateMachine as _;
use rivven_cluster::access::{Access, Grant, Resource};
use rivven_cluster::driver::Storage as _;
use rivven_cluster::kv::{KeyValue, Page, Query, Range, Scan, decode_answer};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::records;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::session::SessionSelector;
use tempfile::TempDir;

use super::{backup, node_directory, open, replay, start};
use crate::storage::released::copy_of;

#[test]
fn stores_are_replayed_with_their_grants_keys_and_records() {
    for name in ["0.1.4/node", "0.1.4/recovered", "0.1.4/survivor"] {
        assert_content(copy_of(name).path());
    }
}

#[test]
fn backup_restores_the_grants_keys_and_records() {
    let data = TempDir::new().unwrap();
    backup("cluster.backup").restore(&mut open(data.path(), 1)).unwrap();
    assert_content(data.path());
}

#[test]
fn tombstone_keeps_the_sequence_number_of_the_deleted_batch() {
    let tombstones = logs(copy_of("0.1.4/node").path()).tombstones;
    let [tombstone] = &tombstones[..] else { panic!("{tombstones:?}") };
    assert_eq!((tombstone.first.value(), tombstone.count), (0, 1));
    assert_eq!(tombstone.stamp.unwrap().sequence, 0);
}

#[tokio::test]
async fn ended_session_keeps_its_lock_until_it_expires() {
    let data = copy_of("0.1.4/node");
    let directory = node_directory(data.path());
    let node = start(directory.path()).await;
    let operator = node.operator_client().await.unwrap();
    let sessions = operator.sessions(SessionSelector::All).await.unwrap();
    let [session] = &sessions[..] else { panic!("{sessions:?}") };
    assert_eq!(session.owner, Some("shop.client".parse().unwrap()));
    assert_eq!(session.lifetime, Duration::from_secs(600));
    assert!(session.is_ended);
    let [lock] = &session.places[..] else { panic!("{session:?}") };
    assert_eq!(lock.name, "shop");
    node.shutdown().await.unwrap();
}

/// Replays a data directory, and checks the records, the policy and the keys.
fn assert_content(data: &Path) {
    let batches = logs(data).batches;
    assert_eq!(batches[0].first.value(), 1);
    let records = batches.iter().flat_map(|batch| records::decode(&batch.records, batch.count).unwrap());
    let values: Vec<Bytes> = records.map(|record| record.value).collect();
    assert_eq!(values, ["order 1", "order 2"]);

    let cluster = replay(data, KeyValue::default());
    let (_, policy) = cluster.nodes[&1].policy();
    let shop = [
        Grant::exact(Access::Write, Resource::Lock, "shop"),
        Grant::exact(Access::Write, Resource::Topic, "orders"),
        Grant::exact(Access::Write, Resource::Key, "open"),
    ];
    let clients: Vec<_> = policy.clients().map(|(name, grants)| (name.to_string(), grants)).collect();
    assert_eq!(clients, [("shop.client".to_owned(), &shop[..])]);

    let answer = cluster.nodes[&1].state_machine().query(&Query::Scan(Scan::of(Range::all())).encode());
    let entries = decode_answer::<Page>(&answer).unwrap().unwrap().entries;
    let keys: Vec<String> = entries
        .iter()
        .map(|(key, entry)| format!("{}={}", key.escape_ascii(), entry.value.escape_ascii()))
        .collect();
    assert_eq!(keys, ["color=blue", "open=yes"]);
}

/// The two logs of the only partition.
#[derive(Default)]
struct Logs {
    batches: Vec<Batch>,
    tombstones: Vec<Batch>,
}

fn logs(data: &Path) -> Logs {
    let mut storage = open(data, 1);
    let mut logs = Logs::default();
    for (partition, log) in storage.recover().unwrap().logs.iter() {
        let read = Read { partition, from: log.start(), until: log.end(), bytes: usize::MAX };
        let batches = storage.read(&read).unwrap();
        match partition.tombstones_of() {
            Some(_) => logs.tombstones.extend(batches),
            None => logs.batches.extend(batches),
        }
    }
    logs
}
