//! Random faults outlast the timeouts of production: they cause each error of a call, and expose missing fences.

use std::error::Error;
use std::sync::Arc;

use rivven_cluster::client::{GroupSettings, NewTopic, PartitionSettings, ProducerSettings, StartAt};
use rivven_cluster::kv::{Range, Transaction};
use rivven_cluster::partition::records::Record;
use rivven_cluster::{Client, Consumer, GroupConsumer, KeyValue, PartitionManager, Producer};
use rivven_sim::application::{Host, Resource, Simulation, World};
use tokio::time::sleep;

use super::{Outcome, key_value_node, millis, seconds};

/// Repeats `work` after each error, which it logs with the name of its variant.
async fn repeat(name: &str, work: impl AsyncFn() -> Outcome) -> ! {
    loop {
        if let Err(error) = work().await {
            tracing::warn!("{name}: {error:?}");
        }
        sleep(millis(500)).await;
    }
}

async fn open_orders(client: &Client) -> Result<Arc<PartitionManager>, Box<dyn Error>> {
    let partitions = Arc::new(PartitionManager::open(client.clone(), PartitionSettings::default()).await?);
    partitions.wait_for_nodes(3).await;
    partitions.create_topic(NewTopic::new("orders", 1)).await?;
    Ok(partitions)
}

async fn produce(client: &Client) -> Outcome {
    let producer = Arc::new(Producer::new(open_orders(client).await?, "orders", ProducerSettings::default()));
    loop {
        let producer = Arc::clone(&producer);
        tokio::spawn(async move {
            if let Err(error) = producer.send(Record { key: None, value: "a bicycle".into() }).await {
                tracing::warn!("send: {error:?}");
            }
        });
        sleep(millis(500)).await;
    }
}

/// A database that only notes the writes which it should reject.
#[derive(Default)]
struct Unfenced {
    token: u64,
    writes: u64,
}

impl Unfenced {
    fn write(&mut self, token: u64) {
        if token < self.token {
            tracing::warn!("a stale write");
        }
        self.token = self.token.max(token);
        self.writes += 1;
    }
}

/// Checks that a quarter of the default seeds let a stale owner write, if each host runs `work` beside its node.
fn assert_exposes_stale_writes(
    work: impl AsyncFn(&Client, &Resource<Unfenced>) -> Outcome + Copy + Send + Sync + 'static,
) {
    let summary = Simulation::new(3).sometimes("a stale write").try_run(async move |world: World| {
        let database = world.resource("database", Unfenced::default());
        let remote = database.clone();
        world.start(async move |host: Host| {
            let node = host.node(KeyValue::default()).await?;
            tokio::select! {
                biased;
                stopped = node.stopped() => Ok(stopped?),
                never = repeat("work", async || work(node.client(), &remote).await) => never,
            }
        });
        world.random_faults(seconds(20)).await;
        let writes = database.inspect(|database| database.writes);
        database.wait_for(|database| (database.writes > writes + 2).then_some(())).await;
        Ok(())
    });
    let summary = summary.expect("it recovers");
    println!("{summary}");
    assert!(summary.seeds_with("a stale write") >= Some(5), "{summary}");
}

#[test]
fn holder_of_a_lock_with_the_advised_ttl_writes_after_its_successor() {
    assert_exposes_stale_writes(async |client, database| {
        let guard = client.lock("orders", seconds(10)).await?;
        let token = guard.token();
        while guard.lease().remaining().is_some() {
            database.call(move |database| database.write(token)).await?;
            sleep(millis(200)).await;
        }
        Ok(())
    });
}

#[test]
fn member_of_a_group_with_default_settings_writes_after_its_successor() {
    assert_exposes_stale_writes(async |client, database| {
        let consume = async {
            let partitions = open_orders(client).await?;
            let mut member =
                GroupConsumer::join(partitions, "billing", "orders", GroupSettings::default()).await?;
            loop {
                let token = member.next().await?.token.value();
                database.call(move |database| database.write(token)).await?;
            }
        };
        tokio::select! {
            biased;
            result = consume => result,
            result = produce(client) => result,
        }
    });
}

/// Makes every kind of call, until its process ends.
async fn call_everything(host: Host) -> Outcome {
    let client = host.client();
    let lock = async || {
        let lease = client.lease(seconds(10)).await?;
        let guard = lease.lock("orders").await?;
        sleep(seconds(3)).await;
        guard.release().await?;
        Ok(())
    };
    let session = async || {
        let session = client.open_session(seconds(10)).await?;
        loop {
            sleep(seconds(1)).await;
            session.transact(&Transaction::new()).await?;
        }
    };
    let watch = async || {
        let mut watch = client.watch(Range::prefix("key"), None).await?;
        loop {
            if let Err(error @ rivven_cluster::ClientError::Refused(_)) = watch.next().await {
                return Err(error.into());
            }
        }
    };
    let consume = async || {
        let mut consumer = Consumer::new(open_orders(&client).await?, "orders", 0, StartAt::Earliest);
        loop {
            consumer.next().await?;
        }
    };
    let group = async || {
        let partitions = open_orders(&client).await?;
        let mut member =
            GroupConsumer::join(partitions, "billing", "orders", GroupSettings::default()).await?;
        loop {
            if member.next().await.is_ok() {
                // A slow handler, during which the member's lease can expire.
                sleep(seconds(20)).await;
                member.commit().await?;
            }
        }
    };
    tokio::select! {
        biased;
        never = repeat("put", async || Ok(client.put(format!("key {}", host.random()), vec![7; 1500]).await.map(drop)?)) => never,
        never = repeat("get", async || Ok(client.get("key").await.map(drop)?)) => never,
        never = repeat("lock", lock) => never,
        never = repeat("session", session) => never,
        never = repeat("watch", watch) => never,
        never = repeat("open", async || produce(&client).await) => never,
        never = repeat("consume", consume) => never,
        never = repeat("group", group) => never,
    }
}

#[test]
fn default_seeds_cause_each_error_that_a_fault_can_cause() {
    let errors = [
        "put: Unknown",
        "put: Unavailable",
        "put: Rejected(DiskFull",
        "get: Unavailable",
        "lock: LeaseLost",
        "session: SessionExpired",
        "watch: Refused(Compacted",
        "send: Unknown",
        "send: TooLate",
        "consume: TooLate",
        "group: Lost",
    ];
    errors.into_iter().fold(Simulation::new(3), Simulation::sometimes).run(async |world: World| {
        world.start(key_value_node);
        world.host("first", call_everything);
        world.host("second", call_everything);
        world.random_faults(seconds(60)).await;
        sleep(seconds(3)).await;
        Ok(())
    });
}
