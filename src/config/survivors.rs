//! Looks for running nodes before a recovery or a restore, which would stop their cluster or send it commands.
//!
//! The search cannot find a first node that ran alone and without partitions, because its backup has no address.

use core::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::ClientError;
use crate::base::id::PeerName;
use crate::node::{LinkState, Status};
use crate::quic::{Client, ClientConfig, Credentials, Environment};

/// Time for which an address may be silent before it counts as free.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the first finding that `conflict_in` makes in the answer of a node. A node that rejects the request has no status.
///
/// A node with another CA does not count: it can neither be stopped nor take commands.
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
    let conflict = std::thread::scope(|scope| scope.spawn(search).join());
    conflict.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Checks whether a node is connected to a majority of its voters, including itself.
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
        requests.spawn(async move { (timeout(PROBE_TIMEOUT, client.status(&address)).await, address) });
    }
    let mut conflict = None;
    while conflict.is_none()
        && let Some(response) = requests.join_next().await
    {
        conflict = match response {
            Ok((Ok(Ok(status)), address)) => conflict_in(address, Some(&status)),
            Ok((Ok(Err(ClientError::Rejected(_))), address)) => conflict_in(address, None),
            _ => None,
        };
    }
    client.close();
    Ok(conflict)
}
