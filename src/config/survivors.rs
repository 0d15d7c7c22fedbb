//! Looks for nodes that still run, before a forced recovery or a restore.
//!
//! The recovered node would halt the cluster of such a node, or send commands to it. The search cannot find a node that
//! ran alone and without partitions since its cluster was bootstrapped, because its backup contains no address.

use core::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::ClientError;
use crate::base::id::PeerName;
use crate::node::{LinkState, Status};
use crate::quic::{Client, ClientConfig, Credentials, Environment};

/// Time to wait for a response. After it, no node is assumed to run at the address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests the status of the node at each address, and returns the first conflict that `conflict_in` reports.
///
/// `conflict_in` receives `None` instead of a status if the node has rejected the request. A node with another CA is
/// ignored, because the recovered node cannot connect to it.
pub(super) fn find_conflict<T: Send>(
    credentials: &Credentials,
    addresses: Vec<PeerName>,
    conflict_in: impl Fn(PeerName, Option<&Status>) -> Option<T> + Sync,
) -> std::io::Result<Option<T>> {
    if addresses.is_empty() {
        return Ok(None);
    }
    let search = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let conflict = runtime.block_on(probe_addresses(credentials, addresses, &conflict_in));
        // A DNS lookup may still be blocked.
        runtime.shutdown_background();
        conflict
    };
    // The caller may be inside a runtime, where `block_on` panics, so the search has its own thread.
    let thread_result = std::thread::scope(|scope| scope.spawn(search).join());
    thread_result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns whether a node is connected to a majority of the voters. It counts as connected to itself.
pub(super) fn reaches_quorum(status: &Status) -> bool {
    let Some(raft) = &status.raft else { return false };
    let connected_peers = status.peers.iter().filter(|peer| matches!(peer.state, LinkState::Up { .. }));
    let reached_nodes: Vec<_> = connected_peers.filter_map(|peer| peer.node).chain([status.node]).collect();
    let reached_voter_count = raft.voters.iter().filter(|voter| reached_nodes.contains(voter)).count();
    reached_voter_count > raft.voters.len() / 2
}

async fn probe_addresses<T>(
    credentials: &Credentials,
    addresses: Vec<PeerName>,
    conflict_in: impl Fn(PeerName, Option<&Status>) -> Option<T>,
) -> std::io::Result<Option<T>> {
    let config = ClientConfig { addresses: addresses.clone(), timeout: PROBE_TIMEOUT };
    let client =
        Client::open(&Environment::for_client()?, credentials, config).map_err(std::io::Error::other)?;
    let mut requests = JoinSet::new();
    for address in addresses {
        let client = client.clone();
        requests.spawn(async move {
            let response = timeout(PROBE_TIMEOUT, client.status(&address)).await;
            (address, response)
        });
    }
    let mut conflict = None;
    while conflict.is_none()
        && let Some(task_result) = requests.join_next().await
    {
        // A task that has panicked or timed out has found no node.
        let Ok((address, Ok(response))) = task_result else { continue };
        conflict = match response {
            Ok(status) => conflict_in(address, Some(&status)),
            Err(ClientError::Rejected(_)) => conflict_in(address, None),
            Err(_) => None,
        };
    }
    client.close();
    Ok(conflict)
}
