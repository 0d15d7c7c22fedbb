//! Short-lived certificates and a new CA, under clients that tolerate no error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rivven_cluster::client::{GroupSettings, NewTopic, PartitionSettings, ProducerSettings};
use rivven_cluster::kv::Range;
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::proto::partition::records::Record;
use rivven_cluster::{Client, GroupConsumer, PartitionManager, Producer};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::Site;

const ROUNDS: u32 = 20;
const ROUND: Duration = Duration::from_secs(15);
const LEASE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(5);
/// The key and the record with which the readers end.
const LAST: &str = "last";

/// Tasks, each of which returns what it has counted, and how often.
type Tasks = JoinSet<(&'static str, usize)>;

/// Repeats a call until the sender of `running` is dropped.
fn repeat<F: Future<Output = ()> + Send>(
    tasks: &mut Tasks,
    (name, running): (&'static str, &watch::Sender<()>),
    call: impl Fn() -> F + Send + 'static,
) {
    let running = running.subscribe();
    tasks.spawn(async move {
        let mut count = 0;
        while running.has_changed().is_ok() {
            call().await;
            count += 1;
            tokio::time::sleep(PAUSE).await;
        }
        (name, count)
    });
}

fn producer(partitions: &Arc<PartitionManager>, acks: Acks) -> Arc<Producer> {
    Arc::new(Producer::new(
        partitions.clone(),
        "orders",
        ProducerSettings { acks, ..ProducerSettings::default() },
    ))
}

fn start_writers(client: &Client, partitions: &Arc<PartitionManager>, running: &watch::Sender<()>) -> Tasks {
    let mut tasks = Tasks::new();
    for writer in 0..16 {
        let client = client.clone();
        repeat(&mut tasks, ("keys", running), move || {
            let client = client.clone();
            async move { _ = client.put(format!("shop/{writer}"), "x").await.expect("a write") }
        });
    }
    for acks in [Acks::All, Acks::Leader] {
        let producer = producer(partitions, acks);
        let client = client.clone();
        repeat(&mut tasks, ("records", running), move || {
            let producer = producer.clone();
            async move { _ = producer.send(Record { key: None, value: "x".into() }).await.expect("a record") }
        });
        repeat(&mut tasks, ("locks", running), move || {
            let client = client.clone();
            async move {
                client.lock("contended", LEASE).await.expect("a lock").release().await.expect("a release")
            }
        });
    }
    tasks
}

async fn start_readers(client: &Client, partitions: &Arc<PartitionManager>) -> Tasks {
    let mut tasks = Tasks::new();
    let mut watch = client.watch(Range::prefix("shop/"), None).await.expect("a watch");
    tasks.spawn(async move {
        let mut keys = Vec::new();
        while keys.last() != Some(&format!("shop/{LAST}").into()) {
            keys.extend(watch.next().await.expect("changes").changes.into_iter().map(|change| change.key));
        }
        ("watched", keys.len() - 1)
    });
    let joined = GroupConsumer::join(partitions.clone(), "billing", "orders", GroupSettings::default()).await;
    let mut member = joined.expect("a group");
    tasks.spawn(async move {
        let mut values = Vec::new();
        while values.last() != Some(&LAST.into()) {
            values
                .extend(member.next().await.expect("records").records.into_iter().map(|it| it.record.value));
        }
        ("consumed", values.len() - 1)
    });
    tasks
}

fn renew_all(site: &Site, authority: &str) {
    for (name, node) in [("node-1", 1), ("node-2", 2), ("node-3", 3), ("shop.client", 1)] {
        site.succeeds(&format!("access issue {name} --ttl 30s --authority {authority} --config {node}.yaml"));
    }
}

/// Renews all certificates in each round, and takes one step of the replacement of the CA in each of the three in the middle.
#[tokio::test(flavor = "multi_thread")]
async fn five_minutes_of_renewals_and_a_new_ca_disturb_no_call() {
    let site = Site::start();
    site.succeeds("certs --cluster prod --out new --nodes 1");
    renew_all(&site, ".");
    let client = site.client("shop.client");
    let running = watch::Sender::new(());
    let partitions = PartitionManager::open(client.clone(), PartitionSettings::default()).await;
    let partitions = Arc::new(partitions.expect("the metadata"));
    partitions.create_topic(NewTopic::new("orders", 1)).await.expect("a topic");
    let mut losses = JoinSet::new();
    for number in 0..20 {
        let guard = client.lock(&format!("held-{number}"), LEASE).await.expect("a lock");
        losses.spawn(async move { guard.lost().await });
    }
    let readers = start_readers(&client, &partitions).await;
    let writers = start_writers(&client, &partitions, &running);

    let middle = ROUNDS / 2;
    for number in 0..ROUNDS {
        let began = Instant::now();
        if number + 1 == middle {
            site.write("ca.pem", &(site.read("ca.pem") + &site.read("new/ca.pem")));
        } else if number == middle + 1 {
            site.write("ca.pem", &site.read("new/ca.pem"));
        }
        renew_all(&site, if number < middle { "." } else { "new" });
        sleep(ROUND.saturating_sub(began.elapsed()));
    }

    drop(running);
    let written = writers.join_all().await;
    client.put(format!("shop/{LAST}"), "x").await.expect("a write");
    producer(&partitions, Acks::All).send(Record { key: None, value: LAST.into() }).await.expect("a record");
    let mut counts = BTreeMap::<_, usize>::new();
    for (name, count) in written.into_iter().chain(readers.join_all().await) {
        assert!(count > 0, "{name}");
        *counts.entry(name).or_default() += count;
    }
    println!("{counts:?}");
    assert_eq!((counts["keys"], counts["records"]), (counts["watched"], counts["consumed"]));
    assert!(losses.try_join_next().is_none(), "a lock was lost");
}
