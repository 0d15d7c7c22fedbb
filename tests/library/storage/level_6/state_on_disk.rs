//! Backups of two other running clusters with a state on disk, one for each copy method.
//!
//! For `rows.backup`, the example `disk_store` executed `put tea green` and `add cups 5`. For `file.backup`, the database in
//! [`notes`] applied `milk` and `tea`.

use std::path::Path;

use bytes::Bytes;
use rivven_cluster::driver::backup::verify_database;
use rivven_cluster::driver::redb;
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::state_machine::Stored;
use tempfile::TempDir;

use super::{backup, notes, open, recover, replay};
use crate::cluster::Cluster;
use crate::storage::level_5::state_on_disk::store::Store;

#[test]
fn backup_of_rows_restores_the_database() {
    let directory = TempDir::new().unwrap();
    let database = redb::Database::create(directory.path().join("state.redb")).unwrap();
    let stored = Stored::open(Store::new(database).unwrap()).unwrap();
    let mut cluster = restore("rows.backup", stored, directory.path());
    assert_eq!(query(&mut cluster, "tea"), "green");
    assert_eq!(query(&mut cluster, "cups"), "5");
}

#[test]
fn backup_of_a_file_restores_the_database() {
    let directory = TempDir::new().unwrap();
    let mut cluster = restore("file.backup", notes::open(directory.path()), directory.path());
    assert_eq!(query(&mut cluster, ""), "milk,tea");
}

/// Restores a backup, verifies the database, and starts the node.
fn restore(name: &str, mut stored: Stored, directory: &Path) -> Cluster<Stored> {
    let data = directory.join("data");
    backup(name).with_database(&stored).restore(&mut open(&data, 1)).unwrap();
    verify_database(&recover(&data), &mut stored).unwrap();
    replay(&data, stored)
}

fn query(cluster: &mut Cluster<Stored>, query: &'static str) -> Bytes {
    match cluster.ask(1, Caller::Client, Request::Query { query: query.into() }) {
        Reply::Answer { answer, .. } => answer,
        other => panic!("{other:?}"),
    }
}
