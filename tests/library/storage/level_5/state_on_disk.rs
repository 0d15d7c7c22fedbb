//! A state on disk: the data directory `disk-store`, its database `state.redb`, and the backups of formats 2 and 4.
//!
//! The example `disk_store` executed `put tea green`, `add cups 2` and `put milk oat`, took a snapshot, and executed
//! `add cups 3` and `put milk ""`. It was stopped for `format-2-node.backup`. After a restart, it got the topic, and
//! `rivven-cluster backup` wrote `format-4-cluster.backup`. The other files are from after the final shutdown.

#[expect(clippy::duplicate_mod, reason = "the other copy is private to the tests of clusters")]
#[path = "../../../../examples/disk_store/store.rs"]
pub mod store;

use std::assert_matches;
use std::path::Path;

use rivven_cluster::driver::backup::verify_database;
use rivven_cluster::driver::redb;
use rivven_cluster::node::{Caller, Durable, Reply, Request};
use rivven_cluster::session::Proposal;
use rivven_cluster::state_machine::{Database as _, Stored};
use rivven_cluster::wire::codec;
use tempfile::TempDir;

use self::store::{Command, Store};
use super::{ORDERS, backup, open, recover, released, replay};
use crate::storage::released::copy_of;

#[test]
fn journal_keeps_the_replay_from_applying_a_command_twice() {
    let data = copy_of("0.1.3/disk-store");
    let folder = TempDir::new().unwrap();
    let database = folder.path().join("state.redb");
    std::fs::copy(released("state.redb"), &database).unwrap();
    assert_eq!(journal_numbers(&database), [0, 3, 5], "the stamp, and the last call of each commit");
    let (durable, records) = recover(data.path());
    assert_eq!(records, ORDERS);
    assert_eq!(durable.snapshot.as_ref().unwrap().at.index.value(), 14, "`add cups 3` is replayed");
    assert_state(durable, &database);
}

#[test]
fn backup_of_format_2_restores_the_rows() {
    let folder = restore("format-2-node.backup", 2);
    let (durable, records) = recover(&folder.path().join("data"));
    assert!(records.is_empty(), "{records:?}");
    assert_state(durable, &folder.path().join("state.redb"));
}

#[test]
fn backups_of_format_4_restore_the_rows_and_the_records() {
    for name in ["format-4-node.backup", "format-4-cluster.backup"] {
        let folder = restore(name, 4);
        let (durable, records) = recover(&folder.path().join("data"));
        assert_eq!(records, ORDERS, "{name}");
        assert_state(durable, &folder.path().join("state.redb"));
    }
}

fn store(database: &Path) -> Store {
    Store::new(redb::Database::create(database).unwrap()).unwrap()
}

/// Restores a backup into `data` and `state.redb` of a new directory.
fn restore(name: &str, format: u32) -> TempDir {
    let folder = TempDir::new().unwrap();
    let stored = Stored::open(store(&folder.path().join("state.redb"))).unwrap();
    backup(name, format).with_database(&stored).restore(&mut open(&folder.path().join("data"))).unwrap();
    folder
}

fn journal_numbers(database: &Path) -> Vec<u64> {
    let store = store(database);
    let view = store.view().unwrap();
    let records =
        std::iter::successors(view.journal(0).unwrap(), |(number, _)| view.journal(number + 1).unwrap());
    records.map(|(number, _)| number).collect()
}

fn rows(database: &Path) -> Vec<String> {
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.push(format!("{}={}", key.escape_ascii(), value.escape_ascii()));
        true
    };
    let store = store(database);
    store.view().unwrap().rows(None, &mut visit).unwrap();
    rows
}

/// Checks the rows, and that the node continues from them after its replay.
fn assert_state(durable: Durable, database: &Path) {
    assert_eq!(rows(database), ["cups=5", "tea=green"]);
    let stored = || Stored::open(store(database)).unwrap();
    assert_eq!(verify_database(&durable, &mut stored()).unwrap(), 13);
    let mut cluster = replay(durable, stored());
    let add = codec::encode(&Command::Add("cups".into(), 1));
    let reply = cluster.ask(1, Caller::Client, Request::Propose(Proposal::Command(add.into())));
    assert_matches!(&reply, Reply::Done { answer, .. } if answer == "6");
    let reply = cluster.ask(1, Caller::Client, Request::Query { query: "milk".into() });
    assert_matches!(&reply, Reply::Answer { answer, .. } if answer.is_empty());
}
