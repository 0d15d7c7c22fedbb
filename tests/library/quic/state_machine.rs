//! State machines of one's own over real connections: typed commands, the map beside them, and clusters without it.

use std::assert_matches;
use std::time::Duration;

use rivven_cluster::client::ClientError;
use rivven_cluster::kv::WithMap;
use rivven_cluster::node::Rejection;
use rivven_cluster::quic::RaftNode;
use rivven_cluster::state_machine::{Context, Rules, StateMachine};
use rivven_cluster::typed::{Replicated, Typed};
use serde::{Deserialize, Serialize};

use crate::quic::harness::builder;

/// A sum. Its second version can be reset.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Sum(u64);

#[derive(Deserialize, Serialize)]
enum Command {
    Add(u64),
    Reset,
}

impl Replicated for Sum {
    type Command = Command;
    type Answer = u64;
    type Query = ();
    type Reply = u64;

    fn rules() -> Rules {
        Rules::new("sum", 1..=2)
    }

    fn needs(command: &Command) -> u16 {
        match command {
            Command::Add(_) => 1,
            Command::Reset => 2,
        }
    }

    fn apply(&mut self, _context: &Context, command: Command) -> u64 {
        match command {
            Command::Add(more) => self.0 += more,
            Command::Reset => self.0 = 0,
        }
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

async fn start<S: StateMachine + Send + 'static>(machine: fn() -> S) -> RaftNode {
    builder(1).start(move |_| machine()).await.expect("it starts").take(1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn typed_commands_and_locks_work_in_one_cluster() {
    let node = start(|| WithMap::new(Typed::new(Sum::default()))).await;
    let client = node.client();
    assert_eq!(client.typed::<Sum>().apply(&Command::Add(5)).await, Ok(5));
    let session = client.open_session(Duration::from_secs(30)).await.unwrap();
    assert_eq!(session.typed::<Sum>().apply(&Command::Add(1)).await, Ok(6));
    let lock = client.lock("sum", Duration::from_secs(10)).await.unwrap();
    client.put("key", "value").await.unwrap();
    // It waits until the second version is in force.
    assert_eq!(client.typed::<Sum>().apply(&Command::Reset).await, Ok(0));
    lock.release().await.unwrap();
    assert_eq!(client.typed::<Sum>().query(&()).await, Ok(0));
    assert_eq!(client.get("key").await.unwrap().as_deref(), Some(&b"value"[..]));
    let address = node.status().await.unwrap().address;
    let snapshot = client.snapshot(&address).await.unwrap();
    let status = client.state_machine_status(&address).await.unwrap().unwrap();
    assert!(status.snapshot >= snapshot && snapshot.value() > 5, "{status:?}");
    assert_eq!((status.in_force.map(|rules| rules.version), status.difference), (Some(2), None));
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_without_the_key_value_store_rejects_its_commands_without_effect() {
    let node = start(|| Typed::new(Sum::default())).await;
    let client = node.client();
    client.typed::<Sum>().apply(&Command::Add(5)).await.unwrap();
    assert_eq!(client.put("key", "value").await, Err(ClientError::NoMap));
    assert_eq!(client.delete("key").await, Err(ClientError::NoMap));
    // A key that looks like a query is read with a command.
    let query = rivven_cluster::kv::Query::Version("key".into()).encode();
    assert_eq!(client.get(query).await, Err(ClientError::NoMap));
    let lock = client.lock("sum", Duration::from_secs(10)).await;
    assert_eq!(lock.err(), Some(ClientError::NoMap));
    assert_eq!(client.typed::<Sum>().query(&()).await, Ok(5));
    node.shutdown().await.unwrap();
}

/// A list whose queries name a position without checking it, and whose items bincode cannot decode.
#[derive(Clone, Default, Deserialize, Serialize)]
struct List(Vec<serde_json::Value>);

#[derive(Deserialize, Serialize)]
enum Read {
    At(usize),
    /// Waits while the item at this position is 0.
    WhenSet(usize),
    /// Waits while the list is empty, and then reads this position.
    Later(usize),
}

impl Replicated for List {
    type Command = u64;
    type Answer = ();
    type Query = Read;
    type Reply = Option<u64>;

    fn apply(&mut self, _context: &Context, item: u64) {
        self.0.push(item.into());
    }

    fn query(&self, read: Read) -> Option<u64> {
        match read {
            Read::At(position) => self.0[position].as_u64(),
            Read::WhenSet(position) => self.0.get(position)?.as_u64(),
            Read::Later(position) => self.0.first().and_then(|_| self.0[position].as_u64()),
        }
    }

    fn waits(&self, read: &Read) -> bool {
        match read {
            Read::At(_) => false,
            Read::WhenSet(position) => self.0[*position] == 0,
            Read::Later(_) => self.0.is_empty(),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_that_panics_fails_alone_and_is_not_retried() {
    let node = start(|| Typed::new(List::default())).await;
    let list = node.client().typed::<List>();
    let is_rejected = |result: Result<Option<u64>, ClientError>| matches!(result, Err(ClientError::Rejected(Rejection::QueryPanicked(text))) if text.contains("out of bounds"));
    let before = node.status().await.unwrap().stats.rejected;
    assert!(is_rejected(list.query(&Read::At(5)).await));
    assert_eq!(node.status().await.unwrap().stats.rejected, before + 1);
    assert!(is_rejected(list.watch(&Read::WhenSet(5)).await));
    let (waited, applied) = tokio::join!(list.watch(&Read::Later(5)), async {
        // A later query is answered after the first one has begun to wait.
        assert!(is_rejected(list.query(&Read::At(0)).await));
        list.apply(&7).await
    });
    assert!(is_rejected(waited) && applied.is_ok());
    assert_eq!(list.query(&Read::At(0)).await, Ok(Some(7)));
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requested_snapshot_fails_if_the_state_cannot_be_decoded() {
    let node = start(|| Typed::new(List::default())).await;
    node.client().typed::<List>().apply(&7).await.unwrap();
    let address = node.status().await.unwrap().address;
    assert_matches!(node.client().snapshot(&address).await, Err(ClientError::StateUnreadable(_)));
    assert!(node.client().health(&address).await.unwrap().unwrap().unreadable_state.is_some());
    node.shutdown().await.unwrap();
}
