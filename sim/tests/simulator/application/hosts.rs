//! What the hosts of a simulation do to an application.

use std::assert_matches;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::state_machine::RestoreError;
use rivven_cluster::{ClientError, KeyValue, StateMachine};
use rivven_sim::application::{Host, Simulation, World};
use tokio::time::{Instant, sleep};

use super::{assert_says, key_value_node, millis, passes, seconds};

#[test]
fn pause_stops_spawned_tasks_but_not_their_clock() {
    passes(2, async |world: World| {
        let ticks = world.resource("ticks", [Vec::new(), Vec::new()]);
        let log = ticks.clone();
        world.start(async move |host: Host| {
            let log = log.clone();
            let began = Instant::now();
            let place = usize::from(host.id() == 2);
            let ticker = async move {
                loop {
                    sleep(millis(100)).await;
                    log.update(|log| log[place].push(began.elapsed().as_millis()));
                }
            };
            Ok(tokio::spawn(ticker).await?)
        });
        sleep(millis(150)).await;
        world.pause(1);
        sleep(millis(300)).await;
        world.resume(1);
        sleep(millis(120)).await;
        ticks.inspect(|ticks| assert_eq!(*ticks, [vec![100, 450, 550], vec![100, 200, 300, 400, 500]]));
        Ok(())
    });
}

#[test]
fn random_pause_strikes_between_a_check_and_its_call() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 1, "faults": [{ "id": 1, "begins": 150, "ends": 1150, "fault": { "pause": { "node": 1 } } }] }"#;
    Simulation::new(1).replay(plan).run(async |world: World| {
        let checks = world.resource("checks", Vec::new());
        let remote = checks.clone();
        world.start(async move |host: Host| {
            sleep(millis(200)).await;
            let checked_at = host.now();
            remote.call(move |checks| checks.push(checked_at)).await?;
            core::future::pending().await
        });
        let arrives = async { (checks.wait_for(|checks| checks.first().copied()).await, world.now()) };
        let ((), (checked_at, arrived_at)) = tokio::join!(biased; world.random_faults(seconds(2)), arrives);
        assert_eq!(checked_at, millis(200));
        assert!(arrived_at > millis(1150), "{arrived_at:?}");
        Ok(())
    });
}

#[test]
fn call_that_a_pause_holds_back_ends_with_its_process() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 2, "faults": [
        { "id": 1, "begins": 150, "ends": 1150, "fault": { "pause": { "node": 1 } } },
        { "id": 2, "begins": 150, "ends": 1150, "fault": { "pause": { "node": 2 } } },
        { "id": 3, "begins": 500, "ends": 500, "fault": { "restart": { "node": 2 } } }
    ] }"#;
    Simulation::new(2).replay(plan).run(async |world: World| {
        let calls = world.resource("calls", 0);
        let remote = calls.clone();
        world.start(async move |host: Host| {
            sleep(millis(200)).await;
            if host.now() == millis(200) {
                remote.call(|calls| *calls += 1).await?;
            }
            core::future::pending().await
        });
        let stops = async {
            sleep(millis(500)).await;
            world.restart(1).await;
        };
        tokio::join!(biased; world.random_faults(seconds(2)), stops);
        assert_eq!(calls.inspect(|calls| *calls), 0);
        Ok(())
    });
}

#[test]
fn order_in_which_an_exit_drops_tasks_is_no_nondeterminism() {
    struct Worker(u64);
    impl Drop for Worker {
        fn drop(&mut self) {
            tracing::info!("worker {} ends", self.0);
        }
    }
    passes(1, async |world: World| {
        world.start(async |_: Host| {
            for worker in (0..7).map(Worker) {
                tokio::spawn(async move {
                    let _worker = worker;
                    core::future::pending::<()>().await;
                });
            }
            Ok(())
        });
        sleep(seconds(2)).await;
        Ok(())
    });
}

#[test]
fn writes_succeed_in_virtual_time_and_survive_a_power_loss_of_all_hosts() {
    passes(3, async |world: World| {
        world.start(key_value_node);
        let client = world.client();
        for number in 0..50 {
            client.put("number", number.to_string()).await?;
        }
        for host in 1..=3 {
            world.power_loss(host);
        }
        assert_eq!(client.get("number").await?, Some("49".into()));
        Ok(())
    });
}

#[test]
fn crash_releases_nothing() {
    passes(1, async |world: World| {
        let starts = world.resource("starts", 0);
        let count = starts.clone();
        world.start(async move |host: Host| {
            let node = host.node(KeyValue::default()).await?;
            let is_first = count.inspect(|count| *count == 0);
            let _guard = if is_first { Some(node.client().lock("lock", seconds(60)).await?) } else { None };
            count.update(|count| *count += 1);
            Ok(node.stopped().await?)
        });
        starts.wait_for(|count| (*count == 1).then_some(())).await;
        world.crash(1);
        starts.wait_for(|count| (*count == 2).then_some(())).await;
        assert_eq!(world.client().lock_places("lock").await?.len(), 1);
        Ok(())
    });
}

#[test]
fn stopped_host_stays_down_and_a_process_that_returns_is_restarted() {
    passes(2, async |world: World| {
        let events = world.resource("events", Vec::new());
        let log = events.clone();
        world.start(async move |host: Host| {
            if host.id() == 2 {
                // It has no handler, so SIGTERM kills it.
                return core::future::pending().await;
            }
            if log.update(|log| {
                log.push("starts");
                log.len() == 1
            }) {
                return Err("the first start fails".into());
            }
            host.terminated().await;
            sleep(millis(50)).await;
            log.update(|log| log.push("exits"));
            Ok(())
        });
        events.wait_for(|log| (log.len() == 2).then_some(())).await;
        world.stop(1).await;
        world.stop(2).await;
        sleep(seconds(2)).await;
        events.inspect(|log| assert_eq!(*log, ["starts", "starts", "exits"]));
        world.restart(1).await;
        events.wait_for(|log| (log.len() == 4).then_some(())).await;
        Ok(())
    });
}

#[test]
fn call_of_an_isolated_host_times_out_and_runs_after_its_crash() {
    passes(1, async |world: World| {
        let database = world.resource("database", 0);
        let results = Arc::new(Mutex::new(Vec::new()));
        let remote = database.clone();
        let seen = Arc::clone(&results);
        world.isolate(1);
        world.start(async move |_: Host| {
            let mut calls = tokio::task::JoinSet::new();
            for _ in 0..10 {
                calls.spawn(remote.call(|count| *count += 1));
            }
            let results = calls.join_all().await;
            seen.lock().expect("no panic").extend(results);
            core::future::pending().await
        });
        sleep(seconds(3)).await;
        assert_eq!(results.lock().expect("no panic").iter().filter(|result| result.is_err()).count(), 10);
        world.crash(1);
        world.stop(1).await;
        assert_eq!(database.inspect(|count| *count), 0);
        world.heal();
        sleep(seconds(1)).await;
        assert!((1..=10).contains(&database.inspect(|count| *count)));
        Ok(())
    });
}

#[test]
fn minority_of_a_partition_cannot_write_but_reaches_resources() {
    passes(3, async |world: World| {
        let results = world.resource("results", Vec::new());
        let remote = results.clone();
        world.start(async move |host: Host| {
            let id = host.id();
            let node = host.node(KeyValue::default()).await?;
            sleep(seconds(4)).await;
            let is_written = node.client().with_timeout(seconds(2)).put("key", "").await.is_ok();
            remote.call(move |results| results.push((id, is_written))).await?;
            Ok(node.stopped().await?)
        });
        sleep(seconds(2)).await;
        world.partition([1]);
        let mut results = results.wait_for(|results| (results.len() == 3).then(|| results.clone())).await;
        results.sort_unstable();
        assert_eq!(results, [(1, false), (2, true), (3, true)]);
        Ok(())
    });
}

#[test]
fn process_restarts_its_node_and_acts_as_an_operator() {
    passes(2, async |world: World| {
        let done = world.resource("done", false);
        let flag = done.clone();
        world.start(async move |host: Host| {
            if host.id() == 2 {
                return key_value_node(host).await;
            }
            let node = host.node(KeyValue::default()).await.expect("the first start");
            node.client().put("key", "value").await.expect("a quorum");
            host.node(KeyValue::default()).await.expect_err("the node still runs");
            node.shutdown().await.expect("it stops");

            let node = host.node(KeyValue::default()).await.expect("the second start");
            assert_eq!(node.client().get("key").await, Ok(Some("value".into())));
            let operator = node.operator_client().await.expect("the simulation has a certificate");
            for leader in [1, 2].map(NodeId::new) {
                assert_eq!(operator.transfer_leadership(leader).await, Ok(leader));
            }
            let nowhere = operator.status(&"example.com:9093".parse()?).await;
            assert_matches!(nowhere, Err(ClientError::Unavailable(_)));
            flag.update(|flag| *flag = true);
            Ok(node.stopped().await?)
        });
        done.wait_for(|done| done.then_some(())).await;
        assert_eq!(world.operator_client().transfer_leadership(NodeId::new(1)).await, Ok(NodeId::new(1)));
        Ok(())
    });
}

/// The suffix of an [`Echo`] that fails to restore any snapshot.
const CANNOT_RESTORE: u64 = 99;

/// Answers each command with that command and a suffix.
struct Echo(u64);

impl StateMachine for Echo {
    fn apply(&mut self, _index: LogIndex, command: &[u8]) -> Bytes {
        [command, &self.0.to_le_bytes()].concat().into()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn restore(&mut self, _snapshot: &[u8]) -> Result<(), RestoreError> {
        if self.0 == CANNOT_RESTORE { Err(RestoreError("a field is missing".to_owned())) } else { Ok(()) }
    }
}

#[test]
fn command_that_looks_like_a_ticket_arrives_unchanged_and_may_be_repeated() {
    passes(1, async |world: World| {
        world.start(async |host: Host| Ok(host.node(Echo(0)).await?.stopped().await?));
        let client = world.client();
        let command = Bytes::from([1_u64, 2, 3].map(u64::to_le_bytes).concat());
        for _ in 0..2 {
            assert!(client.propose(command.clone()).await?.answer.starts_with(&command));
        }
        Ok(())
    });
}

#[test]
fn state_machine_that_differs_between_hosts_violates_an_invariant() {
    let failure = Simulation::new(2).seeds(0..1).try_run(async |world: World| {
        world.start(async |host: Host| Ok(host.node(Echo(host.id())).await?.stopped().await?));
        world.client().propose("hello".into()).await?;
        sleep(seconds(1)).await;
        Ok(())
    });
    assert_says(
        &failure.expect_err("the answers differ"),
        &["`state-machine-safety`", "another answer", "hello"],
    );
}

#[test]
fn snapshot_that_a_follower_cannot_restore_fails_the_test() {
    let simulation = Simulation::new(3).seeds(0..1).configure(|config| {
        config.limits.snapshot_entries = 10;
        config.limits.retained_entries = 0;
    });
    let failure = simulation.try_run(async |world: World| {
        world.start(async |host: Host| Ok(host.node(Echo(CANNOT_RESTORE)).await?.stopped().await?));
        sleep(seconds(2)).await;
        world.isolate(3);
        sleep(seconds(3)).await;
        let client = world.client();
        for _ in 0..50 {
            client.propose("hello".into()).await?;
        }
        world.heal();
        sleep(seconds(5)).await;
        Ok(())
    });
    assert_says(
        &failure.expect_err("node 3 cannot catch up"),
        &["node 3 cannot restore", "a field is missing"],
    );
}

/// The call waits for the cluster for longer than its lease lasts.
#[test]
fn lease_that_is_opened_before_the_hosts_start_is_valid() {
    passes(1, async |world: World| {
        let client = world.client();
        let opening = tokio::spawn(async move { client.lease(seconds(1)).await });
        sleep(seconds(2)).await;
        world.start(key_value_node);
        assert!(opening.await??.remaining().is_some());
        Ok(())
    });
}
