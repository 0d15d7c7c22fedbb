//! Three common bugs of applications. Each fails within the default 20 seeds, and its repair passes them.

use std::collections::BTreeSet;
use std::sync::Arc;

use rivven_cluster::client::{GroupSettings, NewTopic, PartitionSettings, ProducerSettings};
use rivven_cluster::partition::records::Record;
use rivven_cluster::state_machine::Context;
use rivven_cluster::{
    Client, ClientError, GroupConsumer, KeyValue, PartitionManager, Producer, RaftNode, Replicated, Typed,
};
use rivven_sim::application::{Host, Resource, Simulation, World};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Outcome, assert_says, millis, seconds};

/// Checks that the bug fails with this message, and that the repaired application passes.
#[track_caller]
fn assert_is_found(test: impl AsyncFn(World, bool) -> Outcome + Copy + Send + Sync + 'static, message: &str) {
    let failure = Simulation::new(3)
        .try_run(async move |world| test(world, false).await)
        .expect_err("the bug is found");
    println!("{failure}");
    assert_says(&failure, &[message, "random faults, it fails at"]);
    assert!(!failure.to_string().contains("not deterministic"), "{failure}");
    let summary =
        Simulation::new(3).try_run(async move |world| test(world, true).await).expect("the repair passes");
    assert_eq!(summary.nondeterminism(), None);
}

/// Repeats `work` after each error, until the node stops.
async fn keep_working(node: &RaftNode, work: impl AsyncFn() -> Outcome) -> Outcome {
    let retries = async {
        loop {
            if let Err(error) = work().await {
                tracing::warn!("starts again: {error}");
            }
            sleep(millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        stopped = node.stopped() => Ok(stopped?),
        never = retries => never,
    }
}

/// A database that rejects stale fencing tokens, if it gets them.
#[derive(Default)]
struct Reports {
    token: u64,
    last: u64,
}

impl Reports {
    fn fence(&mut self, token: u64) -> Result<&mut Reports, &'static str> {
        self.token = self.token.max(token);
        if token == self.token { Ok(self) } else { Err("stale token") }
    }

    fn write(&mut self, number: u64) {
        assert!(number > self.last, "report {number} is written after report {}", self.last);
        self.last = number;
    }
}

async fn write_reports(client: &Client, database: &Resource<Reports>, sends_token: bool) -> Outcome {
    let guard = client.lock("reports", seconds(2)).await?;
    let token = guard.token();
    let mut number = database.call(move |reports| reports.fence(token).map(|reports| reports.last)).await??;
    while guard.lease().remaining().is_some() {
        number += 1;
        if sends_token {
            database.call(move |reports| reports.fence(token).map(|reports| reports.write(number))).await??;
        } else {
            database.call(move |reports| reports.write(number)).await?;
        }
        sleep(millis(100)).await;
    }
    Ok(())
}

#[test]
fn write_without_its_fencing_token_is_found() {
    let test = async |world: World, is_repaired| {
        let database = world.resource("database", Reports::default());
        let remote = database.clone();
        world.start(async move |host: Host| {
            let node = host.node(KeyValue::default()).await?;
            keep_working(&node, async || write_reports(node.client(), &remote, is_repaired).await).await
        });
        world.random_faults(seconds(20)).await;
        let last = database.inspect(|reports| reports.last);
        database.wait_for(|reports| (reports.last > last).then_some(())).await;
        Ok(())
    };
    assert_is_found(test, "is written after report");
}

/// The IDs of the payments that were booked.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Payments(Vec<u64>);

impl Replicated for Payments {
    type Command = u64;
    /// How often the payment is booked.
    type Answer = usize;
    type Query = ();
    type Reply = usize;

    fn apply(&mut self, _context: &Context, payment: u64) -> usize {
        self.0.push(payment);
        self.0.iter().filter(|booked| **booked == payment).count()
    }

    fn query(&self, (): ()) -> usize {
        self.0.len()
    }
}

async fn book_payments(host: &Host, client: &Client, uses_session: bool) -> Outcome {
    let session = client.open_session(seconds(60)).await?;
    loop {
        let payment = host.random();
        let bookings = loop {
            if uses_session {
                break session.typed::<Payments>().apply(&payment).await?;
            }
            match client.typed::<Payments>().apply(&payment).await {
                Err(ClientError::Unknown(reason)) => tracing::warn!("retries payment {payment}: {reason}"),
                result => break result?,
            }
        };
        assert!(bookings == 1, "payment {payment} is booked {bookings} times");
        sleep(millis(100)).await;
    }
}

#[test]
fn retry_after_an_unknown_outcome_outside_a_session_is_found() {
    let test = async |world: World, is_repaired| {
        world.start(async move |host: Host| {
            let node = host.node(Typed::new(Payments::default())).await?;
            keep_working(&node, async || book_payments(&host, node.client(), is_repaired).await).await
        });
        world.random_faults(seconds(20)).await;
        sleep(seconds(3)).await;
        Ok(())
    };
    assert_is_found(test, "is booked 2 times");
}

async fn store_orders(client: &Client, database: &Resource<BTreeSet<u64>>, stores_first: bool) -> Outcome {
    let partitions = Arc::new(PartitionManager::open(client.clone(), PartitionSettings::default()).await?);
    let settings = GroupSettings { lifetime: seconds(2), ..GroupSettings::default() };
    let mut member = GroupConsumer::join(partitions, "billing", "orders", settings).await?;
    loop {
        let batch = member.next().await?;
        if !stores_first {
            member.commit().await?;
        }
        for order in batch.records.iter().map(|consumed| consumed.offset.value()) {
            sleep(millis(100)).await;
            let store = move |stored: &mut BTreeSet<u64>| {
                assert!(
                    order == 0 || stored.contains(&(order - 1)),
                    "order {} is skipped: it was never stored",
                    order - 1
                );
                stored.insert(order)
            };
            database.call(store).await?;
        }
    }
}

#[test]
fn consumer_that_commits_before_its_result_is_stored_is_found() {
    const ORDERS: usize = 100;
    let test = async |world: World, is_repaired| {
        let database = world.resource("database", BTreeSet::new());
        let remote = database.clone();
        world.start(async move |host: Host| {
            let node = host.node(KeyValue::default()).await?;
            keep_working(&node, async || store_orders(node.client(), &remote, is_repaired).await).await
        });
        let partitions =
            Arc::new(PartitionManager::open(world.client(), PartitionSettings::default()).await?);
        partitions.wait_for_nodes(3).await;
        partitions.create_topic(NewTopic::new("orders", 1)).await?;
        let producer = Producer::new(partitions, "orders", ProducerSettings::default());
        let order = async || producer.send(Record { key: None, value: "a bicycle".into() }).await;
        for _ in 0..ORDERS {
            order().await?;
        }
        world.random_faults(seconds(10)).await;
        while order().await.is_err() {}
        database.wait_for(|stored| (stored.len() > ORDERS).then_some(())).await;
        Ok(())
    };
    assert_is_found(test, "it was never stored");
}
