//! A replicated store with its own state machine, in version 2.
//!
//! ```text
//! cargo run --release --example store
//! ```
//!
//! The example defines a state, its commands and its queries, and runs three nodes in one process. They communicate
//! over QUIC with mutual TLS, and each has its own log on disk. In production, each node runs in its own process and
//! starts with `RaftNode::from_file`.
//!
//! Version 2 adds a command and fixes a bug. During a rolling upgrade, old and new binaries apply the same log, so the
//! fix applies only to commands after the point at which the cluster activates version 2.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use rivven_cluster::kv::WithMap;
use rivven_cluster::state_machine::{Context, Rules};
use rivven_cluster::testing::TestCluster;
use rivven_cluster::{Replicated, Typed};
use serde::{Deserialize, Serialize};

/// The replicated state. A `BTreeMap` has a deterministic order and encoding.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Store(BTreeMap<String, String>);

/// Commands change the state, and go through the Raft log. New variants must be added at the end.
#[derive(Deserialize, Serialize)]
enum Command {
    Set {
        key: String,
        value: String,
    },
    Append {
        key: String,
        more: String,
    },
    /// Added in version 2.
    Delete {
        key: String,
    },
}

/// Queries read the state. Any node can answer them, and they add no log entry.
#[derive(Deserialize, Serialize)]
enum Query {
    Get { key: String },
    Count,
}

impl Replicated for Store {
    type Command = Command;
    /// The previous value of the key.
    type Answer = Option<String>;
    type Query = Query;
    type Reply = Option<String>;

    fn rules() -> Rules {
        Rules::new("store", 1..=2)
    }

    fn needs(command: &Command) -> u16 {
        match command {
            Command::Set { .. } | Command::Append { .. } => 1,
            Command::Delete { .. } => 2,
        }
    }

    /// On a full disk, only deletions are accepted.
    fn grows(&self, command: &Command) -> bool {
        !matches!(command, Command::Delete { .. })
    }

    fn apply(&mut self, context: &Context, command: Command) -> Option<String> {
        match command {
            Command::Set { key, value } => self.0.insert(key, value),
            Command::Append { key, more } => {
                let before = self.0.get(&key).cloned();
                // The bug of version 1 was to omit the comma.
                let comma = if context.version >= 2 && before.is_some() { ", " } else { "" };
                self.0.entry(key).or_default().push_str(&format!("{comma}{more}"));
                before
            }
            Command::Delete { key } => self.0.remove(&key),
        }
    }

    fn query(&self, query: Query) -> Option<String> {
        match query {
            Query::Get { key } => self.0.get(&key).cloned(),
            Query::Count => Some(self.0.len().to_string()),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // `WithMap` adds the built-in key-value store, which locks and elections need.
    let cluster = TestCluster::start(3, || WithMap::new(Typed::new(Store::default()))).await?;

    // In a session, a command is applied exactly once, even if the client retries it.
    let session = cluster.client(1).open_session(Duration::from_secs(60)).await?;
    let store = session.typed::<Store>();
    for (key, value) in [("tea", "green"), ("coffee", "black"), ("water", "still")] {
        store.apply(&Command::Set { key: key.into(), value: value.into() }).await?;
    }
    // This command needs version 2, so the client retries it until that version is active.
    let previous = store.apply(&Command::Delete { key: "water".into() }).await?;
    println!("deleted water, which was {previous:?}");
    let lock = cluster.client(2).lock("kettle", Duration::from_secs(10)).await?;
    store.apply(&Command::Append { key: "tea".into(), more: "hot".into() }).await?;
    lock.release().await?;

    // Queries are linearizable: every node sees all writes that were acknowledged before the query.
    for number in 1..=3 {
        let store = cluster.client(number).typed::<Store>();
        let tea = store.query(&Query::Get { key: "tea".into() }).await?;
        let count = store.query(&Query::Count).await?;
        println!("node {number}: tea is {tea:?}, {} keys", count.unwrap_or_default());
        assert_eq!(tea.as_deref(), Some("green, hot"));
    }

    Ok(cluster.shutdown().await?)
}
