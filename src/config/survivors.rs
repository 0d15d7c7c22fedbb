//! Looks for running nodes before a restore, which would stop their cluster or send it commands.

use core::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::ClientError;
use crate::base::id::PeerName;
use crate::quic::{Client, ClientConfig, Credentials, Environment};

/// Time for which an address may be silent before it counts as free.
const PATIENCE: Duration = Duration::from_secs(2);

/// Returns an address at which a member of a cluster answers, or `target` if any node answers there.
///
/// A node with another CA does not count: it can neither be stopped nor take commands.
pub(super) fn find_running(
    credentials: &Credentials,
    mut addresses: Vec<PeerName>,
    target: &PeerName,
) -> std::io::Result<Option<PeerName>> {
    addresses.extend((!addresses.contains(target)).then(|| target.clone()));
    let search = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let found = runtime.block_on(first_to_answer(credentials, addresses, target));
        // A DNS lookup may still be blocked.
        runtime.shutdown_background();
        found
    };
    let found = std::thread::scope(|scope| scope.spawn(search).join());
    found.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

async fn first_to_answer(
    credentials: &Credentials,
    addresses: Vec<PeerName>,
    target: &PeerName,
) -> std::io::Result<Option<PeerName>> {
    let config = ClientConfig { addresses: addresses.clone(), timeout: PATIENCE };
    let client =
        Client::open(&Environment::for_client()?, credentials, config).map_err(std::io::Error::other)?;
    let mut asked = JoinSet::new();
    for address in addresses {
        let (client, is_target) = (client.clone(), address == *target);
        asked.spawn(async move {
            let answers = match timeout(PATIENCE, client.status(&address)).await {
                // A node that was started again with an empty disk belongs to no cluster.
                Ok(Ok(status)) => is_target || status.formation.cluster().is_some(),
                Ok(Err(error)) => matches!(error, ClientError::Rejected(_)),
                Err(_) => false,
            };
            answers.then_some(address)
        });
    }
    let mut found = None;
    while found.is_none()
        && let Some(answer) = asked.join_next().await
    {
        found = answer.ok().flatten();
    }
    client.close();
    Ok(found)
}
