//! What a `TestCluster` promises to the tests of applications. These tests use its own settings.

use std::assert_matches;
use std::error::Error;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::client::{NewTopic, PartitionSettings, ProducerSettings, StartAt};
use rivven_cluster::id::LogIndex;
use rivven_cluster::partition::records::Record;
use rivven_cluster::quic::RaftNodeError;
use rivven_cluster::state_machine::{RestoreError, StateMachine};
use rivven_cluster::testing::{TestCluster, TestClusterBuilder, TestClusterError};
use rivven_cluster::{ClientError, Consumer, KeyValue, PartitionManager, Producer};

use crate::quic::harness::{poll, socket_address, status};

const HOUR: Duration = Duration::from_secs(3600);

type Outcome = Result<(), Box<dyn Error>>;

#[tokio::test]
async fn lock_passes_on_when_its_holder_is_isolated() -> Outcome {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    let holder = cluster.leader().await?;
    let operator = cluster.node(1).operator_client().await?;
    let other = holder % 3 + 1;
    let first = cluster.client(holder).lock("report", Duration::from_secs(2)).await?;

    cluster.isolate(holder).await?;
    assert_ne!(cluster.leader().await?, holder);
    first.lost().await;
    let second = cluster.client(other).lock("report", HOUR).await?;
    assert!(second.token() > first.token());
    cluster.client(other).put("owner", "second").await?;

    cluster.heal();
    cluster.wait_ready().await?;
    assert_eq!(cluster.client(holder).get("owner").await?, Some("second".into()));
    assert_eq!(operator.members().await?.members.len(), 3);
    Ok(())
}

#[tokio::test]
async fn stop_releases_a_dropped_lock_and_crash_does_not() -> Outcome {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    let stopped = cluster.client(1).lock("stopped", HOUR).await?;
    let crashed = cluster.client(2).lock("crashed", HOUR).await?;
    let client = cluster.client(2).clone();
    drop(crashed);
    cluster.crash(2).await?;
    drop(stopped);
    cluster.stop(1).await?;
    assert_eq!(client.get("key").await, Err(ClientError::Closed));

    cluster.restart(1).await?;
    assert_eq!(cluster.client(3).lock_places("stopped").await?.len(), 0);
    assert_eq!(cluster.client(3).lock_places("crashed").await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn keys_and_topics_survive_a_crash_of_all_nodes() -> Outcome {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    let partitions =
        Arc::new(PartitionManager::open(cluster.external_client()?, PartitionSettings::default()).await?);
    partitions.create_topic(NewTopic::new("orders", 1)).await?;
    let producer = Producer::new(Arc::clone(&partitions), "orders", ProducerSettings::default());
    producer.send(Record { key: None, value: "a bicycle".into() }).await?;
    cluster.client(1).put("color", "blue").await?;

    for id in 1..=3 {
        cluster.crash(id).await?;
        UdpSocket::bind(socket_address(&cluster, id)).expect_err("the port stays reserved");
    }
    for id in 1..=3 {
        cluster.restart(id).await?;
    }
    cluster.wait_ready().await?;
    assert_eq!(cluster.client(2).get("color").await?, Some("blue".into()));
    let mut consumer = Consumer::new(partitions, "orders", 0, StartAt::Earliest);
    assert_eq!(consumer.next_within(HOUR).await?[0].record.value, "a bicycle");
    Ok(())
}

#[tokio::test]
async fn node_that_an_application_owns_is_stopped_crashed_and_restarted() -> Outcome {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    let first = cluster.take(1);
    let second = cluster.take(2);
    let operators = [first.operator_client().await?, second.operator_client().await?];
    cluster.restart(1).await?;
    first.stopped().await?;
    cluster.crash(2).await?;
    second.stopped().await?;
    for (node, operator) in [first, second].into_iter().zip(operators) {
        assert_eq!(operator.get("key").await, Err(ClientError::Closed));
        assert!(matches!(node.operator_client().await, Err(RaftNodeError::Stopped)));
    }
    cluster.restart(2).await?;
    cluster.wait_ready().await?;
    for id in [1, 2] {
        assert_eq!(status(cluster.node(id)).await.boot.value(), 2);
    }
    Ok(())
}

#[tokio::test]
async fn isolation_outlasts_a_restart_and_includes_all_clients_of_the_node() -> Outcome {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    cluster.isolate(3).await?;
    cluster.restart(3).await?;
    for client in [cluster.client(3).clone(), cluster.node(3).operator_client().await?] {
        let status = client.with_timeout(Duration::from_secs(1)).status(&cluster.address(1)).await;
        assert_matches!(status, Err(ClientError::Unavailable(_)));
    }
    Ok(())
}

#[tokio::test]
async fn write_right_after_the_loss_of_the_leader_succeeds() -> Outcome {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    let external = cluster.external_client()?;
    for crashes in [false, true] {
        cluster.heal();
        cluster.wait_ready().await?;
        let leader = cluster.leader().await?;
        let clients = [external.clone(), cluster.client(leader % 3 + 1).clone()];
        for client in &clients {
            client.put("key", "before").await?;
        }
        if crashes {
            cluster.crash(leader).await?
        } else {
            cluster.isolate(leader).await?
        }
        for client in &clients {
            client.put("key", "after").await?;
        }
    }
    Ok(())
}

/// In a task, so the futures must be `Send`.
#[tokio::test]
async fn node_is_ready_after_any_number_of_restarts_even_if_they_are_cancelled() -> Outcome {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    let restarts = tokio::spawn(async move {
        for _ in 0..6 {
            cluster.stop(2).await?;
            let _ = tokio::time::timeout(Duration::ZERO, cluster.restart(2)).await;
            cluster.restart(2).await?;
            cluster.wait_ready().await?;
        }
        cluster.isolate(2).await?;
        cluster.crash(2).await?;
        cluster.shutdown().await
    });
    Ok(restarts.await??)
}

/// Panics at each command, and is slow to drop. Its clones of the `Arc` count its instances.
struct Faulty(Arc<()>);

impl StateMachine for Faulty {
    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        panic!("one of {} instances fails", Arc::strong_count(&self.0))
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn restore(&mut self, _snapshot: &[u8]) -> Result<(), RestoreError> {
        Ok(())
    }
}

impl Drop for Faulty {
    fn drop(&mut self) {
        std::thread::sleep(Duration::from_millis(800));
    }
}

#[tokio::test]
async fn crash_drops_the_state_machine_and_shutdown_reports_the_halt_of_a_taken_node() -> Outcome {
    let instances = Arc::new(());
    let counted = Arc::downgrade(&instances);
    let mut cluster = TestCluster::start(1, move || Faulty(counted.upgrade().unwrap())).await?;
    cluster.crash(1).await?;
    assert_eq!(Arc::strong_count(&instances), 1);

    cluster.restart(1).await?;
    let node = cluster.take(1);
    tokio::select! {
        _ = node.stopped() => {}
        _ = async { (node.client().propose("fail".into()).await, node.stopped().await) } => {}
    }
    let error = cluster.shutdown().await.unwrap_err().to_string();
    assert!(error.contains("instances fails"), "{error}");
    Ok(())
}

#[tokio::test]
async fn directory_is_deleted_with_the_cluster() -> Outcome {
    let cluster = TestCluster::start(1, KeyValue::default).await?;
    let directory = cluster.data_dir(1);
    assert!(directory.exists());
    drop(cluster);
    poll(async || directory.exists(), |exists| !exists).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn paused_clock_is_refused() {
    let error = TestCluster::start(1, KeyValue::default).await.unwrap_err();
    assert_matches!(error, TestClusterError::PausedClock, "{error}");
}

#[tokio::test]
async fn invalid_settings_are_refused_with_a_reason() {
    for nodes in [0, 65] {
        let error = TestCluster::start(nodes, KeyValue::default).await.unwrap_err();
        assert_eq!(error.to_string(), format!("a test cluster has 1 to 64 nodes, not {nodes}"));
    }
    let builder = TestCluster::builder(2).configure(|config| config.timing.heartbeat_interval = HOUR);
    let error = builder.start(|_| KeyValue::default()).await.unwrap_err();
    assert_matches!(error, TestClusterError::Node { id: 1, .. }, "{error}");
}

/// A state machine that puts the ID of its node into its answers, or only into its state.
struct Personal {
    node: u8,
    answers_with_it: bool,
    state: Bytes,
}

impl StateMachine for Personal {
    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        self.state = vec![self.node].into();
        if self.answers_with_it { self.state.clone() } else { Bytes::new() }
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        self.state.clone()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.state = Bytes::copy_from_slice(snapshot);
        Ok(())
    }
}

/// Returns a cluster all of whose nodes have applied one command differently.
async fn diverged(builder: TestClusterBuilder, answers_with_it: bool) -> Result<TestCluster, Box<dyn Error>> {
    let personal =
        move |id: u64| Personal { node: id.to_le_bytes()[0], answers_with_it, state: Bytes::new() };
    let cluster = builder.start(personal).await?;
    let index = cluster.client(1).propose("command".into()).await?.at.index;
    for id in 1..=2 {
        cluster.client(id).wait_applied(index).await?;
    }
    Ok(cluster)
}

#[tokio::test]
#[should_panic(expected = "has other answers between index")]
async fn answers_that_differ_fail_a_test_that_ends_at_once() {
    drop(diverged(TestCluster::builder(2), true).await.expect("it starts"));
}

#[tokio::test]
async fn states_that_differ_fail_the_shutdown_unless_that_is_allowed() -> Outcome {
    let result = diverged(TestCluster::builder(2), false).await?.shutdown().await;
    assert_matches!(result, Err(TestClusterError::Diverged { what, .. }) if what.contains("another state"));
    Ok(diverged(TestCluster::builder(2).allow_divergence(), true).await?.shutdown().await?)
}

/// Counts its commands, and loses that count when it restores a snapshot.
#[derive(Default)]
struct Forgetful(u8);

impl StateMachine for Forgetful {
    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        self.0 += 1;
        Bytes::new()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        vec![self.0].into()
    }

    fn restore(&mut self, _snapshot: &[u8]) -> Result<(), RestoreError> {
        Ok(())
    }
}

#[tokio::test]
async fn state_of_a_node_that_has_restored_a_snapshot_is_compared() -> Outcome {
    let builder = TestCluster::builder(2).configure(|config| config.limits.snapshot_entries = 20);
    let mut cluster = builder.start(|_| Forgetful::default()).await?;
    for _ in 0..100 {
        cluster.client(1).propose("command".into()).await?;
    }
    cluster.restart(2).await?;
    cluster.client(1).propose("command".into()).await?;
    let result = cluster.shutdown().await;
    assert_matches!(result, Err(TestClusterError::Diverged { what, .. }) if what.contains("another state"));
    Ok(())
}
