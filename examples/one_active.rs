//! An active/standby service: leader election, failover and fencing tokens.
//!
//! ```text
//! cargo run --release --example one_active
//! ```
//!
//! The active instance sends its fencing token with every write, and the storage rejects stale tokens. A deposed
//! instance therefore cannot corrupt the data, even before it notices the failover. The example runs three instances,
//! each with its own node, in one process.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::{Client, ClientError, RaftConfig, RaftNode};
use tokio::sync::watch;
use tokio::time::sleep;

/// Stands in for an external database. It stores the fencing token and the instance of the last write.
struct Storage(watch::Sender<(u64, u64)>);

impl Storage {
    /// Accepts a write unless an earlier write had a higher token.
    fn write(&self, token: u64, instance: u64) -> bool {
        self.0.send_if_modified(|last| {
            let is_accepted = token >= last.0;
            *last = (*last).max((token, instance));
            is_accepted
        })
    }
}

/// Waits until the instance is elected, and then writes until it loses its lease or is fenced.
async fn serve(instance: u64, client: &Client, storage: &Storage) -> Result<(), ClientError> {
    let lease = client.lease(Duration::from_secs(2)).await?;
    let elected = lease.elect("reports", instance.to_string()).await?;
    println!("instance {instance} is active with fencing token {}", elected.token());
    let work = async {
        while storage.write(elected.token(), instance) {
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! { () = work => {}, () = lease.lost() => {} }
    Err(ClientError::LeaseLost)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let storage = Arc::new(Storage(watch::Sender::new((0, 0))));
    let mut nodes = BTreeMap::new();
    for node_id in 1..=3 {
        let peers = (1..=3).filter(|peer| *peer != node_id).collect();
        let config = RaftConfig { node_id, peers, base_port: 24_200, ..RaftConfig::default() };
        let node = RaftNode::new(config).await?;
        let (client, storage) = (node.client().clone(), storage.clone());
        tokio::spawn(async move {
            while let Err(error) = serve(node_id, &client, &storage).await {
                println!("instance {node_id} campaigns again: {error}");
            }
        });
        nodes.insert(node_id, node);
    }

    let mut writes = storage.0.subscribe();
    let (old_token, first) = *writes.wait_for(|(token, _)| *token > 0).await?;
    println!("stopping the node of instance {first}");
    nodes.remove(&first).ok_or("no such instance")?.shutdown().await?;
    let (_, second) = *writes.wait_for(|(token, _)| *token > old_token).await?;
    assert_ne!(first, second);
    assert!(!storage.write(old_token, first), "a write with a stale token must be rejected");
    println!("instance {second} has taken over");
    for node in nodes.into_values() {
        node.shutdown().await?;
    }
    Ok(())
}
