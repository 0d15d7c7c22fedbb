//! The manual's recipes for retries and fencing. Each runs under a scripted fault, which breaks the obvious alternative.

use std::error::Error;

use rivven_cluster::kv::{Operation, Range, Test, Transaction};
use rivven_cluster::session::{Release, SessionSelector};
use rivven_cluster::{Client, ClientError, KeyValue};
use rivven_sim::application::{Host, Simulation, World};
use serde_json::json;
use tokio::time::sleep;

use super::{Outcome, assert_says, millis, seconds};

/// Starts a node on each host, and returns a client once the cluster has all of its features.
async fn start_cluster(world: &World) -> Result<Client, Box<dyn Error>> {
    world.start(async |host: Host| Ok(host.node(KeyValue::default()).await?.stopped().await?));
    let client = world.client();
    let session = client.open_session(seconds(60)).await?;
    let operator = world.operator_client();
    while operator.end_sessions(SessionSelector::Id(session.id()), Release::AtExpiry).await.is_err() {
        sleep(millis(100)).await;
    }
    Ok(client)
}

/// Number of payments on slow disks. A slow sync takes a random time, so a single one could commit too early.
const SLOW_PAYMENTS: u64 = 8;
/// Time in milliseconds for which the disks are slow during each of them.
const SLOW_PERIOD: u64 = 100;

/// Returns a simulation in which each period of `random_faults` slows down all disks, and does nothing else.
fn with_slow_disks() -> Simulation {
    let mut faults = Vec::new();
    for payment in 0..SLOW_PAYMENTS {
        for node in 1..=3 {
            faults.push(json!({
                "id": faults.len() + 1,
                "begins": payment * SLOW_PERIOD,
                "ends": (payment + 1) * SLOW_PERIOD,
                "fault": { "slow-sync": { "node": node, "most": 2000 } },
            }));
        }
    }
    Simulation::new(3).replay(&json!({ "format": 1, "seed": 0, "hosts": 3, "faults": faults }).to_string())
}

/// How a client sends a write, and what it does after an unknown outcome.
#[derive(Clone, Copy)]
enum Retry {
    WithCondition,
    AfterRead,
    AfterEndOfSession,
    AfterReadInSession,
}

/// Checks that each payment is applied once, whether its first attempt commits late or never.
async fn pay_despite_timeouts(world: World, retry: Retry) -> Outcome {
    let client = start_cluster(&world).await?;
    let mut unknown = 0;
    for payment in 0..SLOW_PAYMENTS {
        let slow_disks = world.random_faults(millis(SLOW_PERIOD));
        unknown += u64::from(pay(&client, format!("late/{payment}"), retry, slow_disks).await?);
    }
    assert!(unknown > 0, "slow disks must cause an unknown outcome");

    let leader = client.members().await?.leader.ok_or("there is no leader")?;
    let lost_leader = async { world.partition([leader.value()]) };
    let was_unknown = pay(&client, "lost".to_owned(), retry, lost_leader).await?;
    assert!(was_unknown, "a leader without a quorum must cause an unknown outcome");
    Ok(())
}

/// Writes a key during a fault, and checks its version. Returns whether the first attempt had an unknown outcome.
async fn pay(
    client: &Client,
    key: String,
    retry: Retry,
    fault: impl Future<Output = ()>,
) -> Result<bool, Box<dyn Error>> {
    let hasty = client.with_timeout(millis(200));
    // This waits for the disks to recover, and connects the client to the leader.
    client.put("probe", "").await?;
    let session = hasty.open_session(seconds(600)).await?;
    let write = Transaction::new().then(Operation::put(key.clone(), "paid"));
    let conditional = write.clone().when(key.clone(), Test::Absent);
    let attempt = async {
        sleep(millis(10)).await;
        match retry {
            Retry::WithCondition => hasty.transact(&conditional).await,
            Retry::AfterRead => hasty.transact(&write).await,
            Retry::AfterEndOfSession | Retry::AfterReadInSession => session.transact(&write).await,
        }
    };
    let ((), outcome) = tokio::join!(fault, attempt);

    if outcome.is_err() {
        match retry {
            Retry::WithCondition => while client.transact(&conditional).await.is_err() {},
            Retry::AfterRead => {
                if client.get(key.clone()).await?.is_none() {
                    client.transact(&write).await?;
                }
            }
            Retry::AfterEndOfSession => {
                while session.end().await.is_err() {}
                if client.get(key.clone()).await?.is_none() {
                    client.open_session(seconds(600)).await?.transact(&write).await?;
                }
            }
            Retry::AfterReadInSession => {
                if client.get(key.clone()).await?.is_none() {
                    let _ = session.transact(&write).await;
                }
            }
        }
    }

    // Any attempt that is still in the log commits before this write.
    client.put("probe", "").await?;
    let count = client.version(key.clone()).await?;
    assert!(count == 1, "payment {key} is applied {count} times");
    Ok(matches!(outcome, Err(ClientError::Unknown(_))))
}

#[test]
fn retry_with_a_condition_applies_a_write_once() {
    with_slow_disks().run(async |world| pay_despite_timeouts(world, Retry::WithCondition).await);
}

#[test]
fn retry_after_a_read_applies_a_write_twice() {
    let result = with_slow_disks().try_run(async |world| pay_despite_timeouts(world, Retry::AfterRead).await);
    assert_says(&result.expect_err("the read overtakes the write"), &["is applied 2 times"]);
}

#[test]
fn retry_after_the_end_of_the_session_and_a_read_applies_a_write_once() {
    with_slow_disks().run(async |world| pay_despite_timeouts(world, Retry::AfterEndOfSession).await);
}

#[test]
fn retry_after_a_read_in_an_open_session_applies_a_write_twice() {
    let result =
        with_slow_disks().try_run(async |world| pay_despite_timeouts(world, Retry::AfterReadInSession).await);
    assert_says(&result.expect_err("the read overtakes the write"), &["is applied 2 times"]);
}

/// Returns a simulation for a test that fixes the order of all steps itself.
fn scripted() -> Simulation {
    Simulation::new(1).seeds(0..1)
}

/// The requests that carry a fencing token.
#[derive(Clone, Copy)]
enum Fenced {
    ReadsAndWrites,
    Writes,
}

/// A counter outside the cluster. Its methods return `None` for a stale token.
#[derive(Default)]
struct Counter {
    token: u64,
    value: u64,
}

impl Counter {
    fn read(&mut self, token: u64, fenced: Fenced) -> Option<u64> {
        match fenced {
            Fenced::ReadsAndWrites => self.access(token).copied(),
            Fenced::Writes => Some(self.value),
        }
    }

    fn write(&mut self, token: u64, value: u64) -> Option<()> {
        *self.access(token)? = value;
        Some(())
    }

    fn access(&mut self, token: u64) -> Option<&mut u64> {
        self.token = self.token.max(token);
        (token == self.token).then_some(&mut self.value)
    }
}

/// Two holders increment a counter. The write of the first arrives between the read and the write of the second.
async fn increment_across_a_failover(world: World, fenced: Fenced) -> Outcome {
    let client = start_cluster(&world).await?;
    let counter = world.resource("counter", Counter::default());
    let prepare_increment = async |token| -> Result<_, Box<dyn Error>> {
        let value = counter.call(move |counter| counter.read(token, fenced)).await?.ok_or("stale token")?;
        Ok(move |counter: &mut Counter| counter.write(token, value + 1))
    };

    let failing = world.client();
    let first = failing.lock("counter", seconds(3)).await?;
    let late_write = prepare_increment(first.token()).await?;
    failing.close();

    let second = client.lock("counter", seconds(3)).await?;
    let write = prepare_increment(second.token()).await?;
    let is_late_write_accepted = counter.call(late_write).await?.is_some();
    counter.call(write).await?.ok_or("the write of the holder is rejected")?;

    let accepted = 1 + u64::from(is_late_write_accepted);
    let value = counter.inspect(|counter| counter.value);
    assert!(value == accepted, "the counter is {value} after {accepted} increments");
    Ok(())
}

#[test]
fn token_on_reads_and_writes_fences_a_read_modify_write() {
    scripted().run(async |world| increment_across_a_failover(world, Fenced::ReadsAndWrites).await);
}

#[test]
fn token_only_on_writes_loses_an_update() {
    let result = scripted().try_run(async |world| increment_across_a_failover(world, Fenced::Writes).await);
    assert_says(&result.expect_err("the late write is accepted"), &["the counter is 1 after 2 increments"]);
}

/// How a lock is broken.
#[derive(Clone, Copy)]
enum Break {
    EndSession(Release),
    DeleteKey,
}

/// The holder of a broken lock writes through its session, after its successor has written.
async fn write_under_a_broken_lock(world: World, method: Break) -> Outcome {
    let client = start_cluster(&world).await?;
    let operator = world.operator_client();
    let write = |text: &'static str| Transaction::new().then(Operation::put("report", text));

    let first = client.lock("report", seconds(3)).await?;
    match method {
        Break::EndSession(release) => {
            operator.end_sessions(SessionSelector::Id(first.lease().session().id()), release).await?;
        }
        Break::DeleteKey => {
            for (key, _) in operator.range(Range::prefix("rivven/lock/")).await? {
                operator.delete(key).await?;
            }
        }
    }
    let second = client.lock("report", seconds(3)).await?;
    second.lease().session().transact(&write("second")).await?;
    let late = first.lease().session().transact(&write("first")).await;

    assert_eq!(client.get("report").await?, Some("second".into()), "the successor is overwritten");
    assert_eq!(late, Err(ClientError::SessionExpired));
    first.lost().await;
    Ok(())
}

#[test]
fn ending_the_session_of_a_lock_fences_its_holder() {
    for release in [Release::AtExpiry, Release::UnsafeImmediate] {
        scripted().run(async move |world| write_under_a_broken_lock(world, Break::EndSession(release)).await);
    }
}

#[test]
fn deleting_the_key_of_a_lock_does_not_fence_its_holder() {
    let result = scripted().try_run(async |world| write_under_a_broken_lock(world, Break::DeleteKey).await);
    assert_says(&result.expect_err("the session is still open"), &["the successor is overwritten"]);
}

#[test]
fn lease_survives_renewals_that_take_longer_than_a_quarter_of_its_ttl() {
    let late = json!({ "id": 1, "begins": 0, "ends": 20_000, "fault": { "delay": { "most": 120 } } });
    let plan = json!({ "format": 1, "seed": 0, "hosts": 3, "faults": [late] });
    Simulation::new(3).replay(&plan.to_string()).run(async |world| {
        let client = start_cluster(&world).await?;
        let lease = client.lease(seconds(1)).await?;
        let before = client.metadata().await?.0.value();
        tokio::select! {
            biased;
            () = lease.lost() => return Err("the lease is lost".into()),
            () = world.random_faults(seconds(20)) => {}
        }
        let entries = client.metadata().await?.0.value() - before;
        assert!(entries < 100, "{entries} entries, instead of about four in each TTL");
        Ok(())
    });
}
