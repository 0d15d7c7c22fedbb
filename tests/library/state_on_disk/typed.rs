//! A typed state that moves from memory to disk, and the typed client of its database.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rivven_cluster::client::{NewTopic, PartitionSettings};
use rivven_cluster::driver::backup::{Backup, BackupError, back_up};
use rivven_cluster::driver::{Owner, SegmentStorage, SystemFolder};
use rivven_cluster::kv::WithMap;
use rivven_cluster::state_machine::{
    Context, Database, DatabaseApi, DatabaseResult, JournalChange, QueryContext, Rules, Stored, View,
};
use rivven_cluster::testing::TestCluster;
use rivven_cluster::wire::codec;
use rivven_cluster::{KeyValue, PartitionManager, Replicated, Typed};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::store;
use super::store::{Command, Store};
use crate::cluster::id;

/// A sum in memory.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Sum(i64);

impl Replicated for Sum {
    type Command = i64;
    type Answer = ();
    type Query = ();
    type Reply = i64;

    fn rules() -> Rules {
        Rules::new("sum", 1..=1)
    }

    fn apply(&mut self, _: &Context, amount: i64) {
        self.0 += amount;
    }

    fn query(&self, (): ()) -> i64 {
        self.0
    }
}

/// The same sum in a database, which begins at 100.
struct StoredSum(Store);

impl DatabaseApi for StoredSum {
    type Command = i64;
    type Answer = ();
    type Query = ();
    type Reply = i64;

    fn api_rules() -> Rules {
        <Sum as Replicated>::rules()
    }
}

impl Database for StoredSum {
    fn rules(&self) -> Rules {
        StoredSum::api_rules()
    }

    fn initialize(&mut self) -> DatabaseResult<()> {
        self.insert(b"sum", b"100")
    }

    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        StoredSum::serve_command(context, command, |amount| {
            self.0.apply(context, &codec::encode(&Command::Add("sum".into(), amount))).map(drop)
        })
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.0.insert(key, value)
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        self.0.clear()
    }

    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        self.0.commit(journal, sync)
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(SumView(self.0.view()?)))
    }
}

struct SumView(Box<dyn View>);

impl View for SumView {
    fn query(&self, context: &QueryContext, query: &[u8]) -> DatabaseResult<Bytes> {
        StoredSum::serve_query(query, |()| Ok(str::from_utf8(&self.0.query(context, b"sum")?)?.parse()?))
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        self.0.rows(after, visit)
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        self.0.journal(from)
    }
}

fn open(folder: &TempDir) -> Stored {
    Stored::open(StoredSum(store(folder, "sum"))).unwrap()
}

#[tokio::test]
async fn typed_client_reaches_the_initial_data_with_and_without_the_map() {
    let [plain, mapped] = [(); 2].map(|()| TempDir::new().unwrap());
    let plain = TestCluster::start(1, move || open(&plain)).await.unwrap();
    let mapped = TestCluster::start(1, move || WithMap::new(open(&mapped))).await.unwrap();
    for cluster in [plain, mapped] {
        let sum = cluster.client(1).database::<StoredSum>();
        sum.apply(&5).await.unwrap();
        assert_eq!(sum.query(&()).await.unwrap(), 105);
        cluster.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn backup_moves_a_state_to_disk_with_its_keys_topics_and_policy() {
    let builder = TestCluster::builder(1).configure(|config| config.limits.snapshot_entries = 10);
    let mut cluster = builder.start(|_| WithMap::new(Typed::<Sum>::default())).await.unwrap();
    cluster.client(1).put("color", "blue").await.unwrap();
    let partitions =
        PartitionManager::open(cluster.client(1).clone(), PartitionSettings::default()).await.unwrap();
    partitions
        .create_topic(NewTopic { replicas: Some(1), min_in_sync: Some(1), ..NewTopic::new("orders", 1) })
        .await
        .unwrap();
    let operator = cluster.node(1).operator_client().await.unwrap();
    operator.restrict("shop.client".parse().unwrap(), Vec::new()).await.unwrap();
    let policy = operator.policy().await.unwrap();
    for _ in 0..15 {
        cluster.client(1).typed::<Sum>().apply(&1).await.unwrap();
    }
    cluster.stop(1).await.unwrap();
    let owner = Owner { cluster: "test".parse().unwrap(), node: id(1) };
    let data = cluster.data_dir(1);
    let log = |data: &Path| SegmentStorage::open(SystemFolder::claim(data).unwrap(), &owner, 1).unwrap();
    let mut file = Vec::new();
    let folder = Arc::new(TempDir::new().unwrap());
    back_up(&mut log(&data), &owner, &mut file).unwrap();
    std::fs::remove_dir_all(&data).unwrap();

    let backup = || Backup::open(&file[..], &owner).unwrap();
    assert!(matches!(
        backup().for_machine(&mut WithMap::new(open(&folder))),
        Err(BackupError::Unloadable(_))
    ));
    assert!(matches!(backup().for_machine(&mut KeyValue::default()), Err(BackupError::Unloadable(_))));
    let importing =
        Stored::open_with_import(StoredSum(store(&folder, "sum")), Typed::<Sum>::default(), |new, old, _| {
            new.insert(b"sum", old.state().0.to_string().as_bytes())
        });
    backup().for_machine(&mut WithMap::new(importing.unwrap())).unwrap().restore(&mut log(&data)).unwrap();
    let failing =
        Stored::open_with_import(StoredSum(store(&folder, "sum")), Typed::<Sum>::default(), |_, _, _| {
            Err("this must leave the database as it is".into())
        });
    let mut other = log(&folder.path().join("other"));
    backup().for_machine(&mut WithMap::new(failing.unwrap())).unwrap().restore(&mut other).unwrap_err();

    cluster.deploy(move |_| WithMap::new(open(&folder)));
    cluster.restart(1).await.unwrap();
    cluster.client(1).database::<StoredSum>().apply(&2).await.unwrap();
    assert_eq!(cluster.client(1).database::<StoredSum>().query(&()).await.unwrap(), 17);
    assert_eq!(cluster.client(1).get("color").await.unwrap().unwrap(), "blue");
    assert_eq!(cluster.client(1).metadata().await.unwrap().1.topics().count(), 1);
    assert_eq!(cluster.node(1).operator_client().await.unwrap().policy().await.unwrap(), policy);
    cluster.shutdown().await.unwrap();
}
