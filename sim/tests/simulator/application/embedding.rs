//! Applications that show faults at the boundary between a node and its process. Each test fails with a mutant that names it.

use std::sync::Arc;

use rivven_cluster::client::{NewTopic, PartitionSettings, ProducerSettings};
use rivven_cluster::partition::records::Record;
use rivven_cluster::{ClientError, KeyValue, PartitionManager, Producer};
use rivven_sim::application::{Host, Simulation, World};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{millis, seconds};

/// Each process sends records when it receives SIGTERM, and shuts its node down while some are in flight and others wait.
#[test]
fn records_in_flight_complete() {
    Simulation::new(3).seeds(0..2).run(async |world: World| {
        let ready = world.resource("ready", 0);
        let count = ready.clone();
        world.start(async move |host: Host| {
            let terminated = host.terminated();
            let node = host.node(KeyValue::default()).await?;
            let partitions =
                Arc::new(PartitionManager::open(node.client().clone(), PartitionSettings::default()).await?);
            partitions.wait_for_nodes(3).await;
            partitions.create_topic(NewTopic::new("orders", 4)).await?;
            let producer = Arc::new(Producer::new(partitions, "orders", ProducerSettings::default()));
            count.update(|count| *count += 1);
            terminated.await;
            let mut sends = JoinSet::new();
            for number in 0..100 {
                let producer = Arc::clone(&producer);
                let record = Record { key: Some(number.to_string().into()), value: vec![7; 20_000].into() };
                sends.spawn(
                    async move { producer.send(record).await.expect("a record in flight is written") },
                );
            }
            sleep(millis(1)).await;
            node.shutdown().await?;
            sends.join_all().await;
            Ok(())
        });
        ready.wait_for(|count| (*count == 3).then_some(())).await;
        world.stop(1 + world.random() % 3).await;
        Ok(())
    });
}

/// The holder of a lock with a long lease receives SIGTERM, three times. Its guard is dropped before the shutdown, or during it.
#[test]
fn lock_passes_on_at_a_shutdown() {
    Simulation::new(3).seeds(0..2).run(async |world: World| {
        let holders = world.resource("holders", Vec::new());
        let log = holders.clone();
        world.start(async move |host: Host| {
            let id = host.id();
            let node = host.node(KeyValue::default()).await?;
            let log = log.clone();
            let client = node.client().clone();
            let is_cancelled = log.clone();
            let work = tokio::spawn(async move {
                let guard = client.lock("work", seconds(60)).await?;
                log.update(|log| log.push(id));
                guard.lost().await;
                Ok::<(), ClientError>(())
            });
            host.terminated().await;
            if is_cancelled.inspect(|log| log.len() == 2) {
                work.abort();
            }
            Ok(node.shutdown().await?)
        });
        for round in 0..3 {
            let holder = timeout(seconds(10), holders.wait_for(|log| log.get(round).copied())).await;
            world.restart(holder.expect("the lock passes on long before its lease expires")).await;
            sleep(seconds(2)).await;
        }
        Ok(())
    });
}

/// Background tasks retry every error but `Closed`, and the process waits for them.
#[test]
fn retry_loops_end_at_a_shutdown() {
    Simulation::new(3).seeds(0..2).run(async |world: World| {
        world.start(async |host: Host| {
            let node = host.node(KeyValue::default()).await?;
            let mut tasks = JoinSet::new();
            for writes in [false, true] {
                let client = node.client().clone();
                tasks.spawn(async move {
                    let call = async || {
                        if writes {
                            client.put("key", "").await.map(drop)
                        } else {
                            client.get("key").await.map(drop)
                        }
                    };
                    while call().await != Err(ClientError::Closed) {
                        sleep(millis(100)).await;
                    }
                });
            }
            host.terminated().await;
            node.shutdown().await?;
            tasks.join_all().await;
            Ok(())
        });
        sleep(seconds(2)).await;
        world.stop(1).await;
        Ok(())
    });
}

/// A participant waits for the other one to leave a barrier, and its host is cut off.
#[test]
fn wait_to_leave_a_barrier_ends_with_the_lease() {
    Simulation::new(3).seeds(0..1).run(async |world: World| {
        let left = world.resource("left", None);
        let result = left.clone();
        world.start(async move |host: Host| {
            let node = host.node(KeyValue::default()).await?;
            if host.id() == 1 {
                let guard = node.client().lease(seconds(2)).await?.barrier("round", 2).await?;
                let outcome = guard.leave().await;
                result.update(|left| *left = Some(outcome));
            }
            Ok(node.stopped().await?)
        });
        let _stays = world.client().lease(seconds(60)).await?.barrier("round", 2).await?;
        sleep(millis(200)).await;
        world.isolate(1);
        sleep(seconds(2)).await;
        assert_eq!(left.inspect(Clone::clone), Some(Err(ClientError::LeaseLost)));
        Ok(())
    });
}
