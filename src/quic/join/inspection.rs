//! An *inspection* is the dry run that precedes a join. It changes nothing, and does not count as a use of the token.
//!
//! ```text
//!   joining node                                                 any member
//!      ─── its join request, and a random number ──────────────►  is the token valid?
//!      ◄── that number, in a datagram to the advertised address ─
//!      ◄── the member that it would replace, and the settings ───
//! ```
//!
//! The datagram is called the *probe*. It goes to the port on which the joining node will listen, and from which that node has
//! sent nothing yet. So the probe passes NAT and firewalls only if connections from the members will pass them, too.

use core::time::Duration;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};

use serde::{Deserialize, Serialize};
use socket2::Type;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{JoinOutcome, JoinRequest, Setting};
use crate::base::id::{NodeId, PeerName};
use crate::cluster_state::enrollment::{JoiningNode, ReplacedMember};
use crate::node::{Members, Part};
use crate::quic::connection::socket::{EPHEMERAL_PORT, bind};
use crate::quic::{Client, TokenError};

/// Time limit for fetching the member list, and for each round of DNS lookups. A lookup that times out continues in the
/// background.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1800);
/// Time without a message after which a voter is reported as silent.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of addresses that are probed if the joining node's name resolves to many.
const PROBED_ADDRESSES_MAX: usize = 8;

/// The content of the probe: a random number by which the joining node recognizes it.
pub(super) type Nonce = [u8; 16];

#[derive(Deserialize, Serialize)]
pub(super) struct InspectionRequest {
    pub(super) join_request: JoinRequest,
    pub(super) nonce: Nonce,
}

/// What a member has found out about a joining node.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Inspection {
    /// The addresses to which the member has sent the probe, or why it could not, as a clause for an error message.
    pub(super) probed_addresses: Result<Vec<SocketAddr>, String>,
    /// The member that the node would replace.
    pub(crate) replaced_member: Option<ReplacedMember>,
    /// The voters from which the leader has received nothing for [`SILENCE_MAX`].
    pub(crate) silent: Vec<NodeId>,
    /// The member's settings that differ from the defaults, and do not depend on the host.
    pub(crate) settings: Vec<Setting>,
}

/// Inspects a joining node that has proved possession of its keys. An error is the response that the node gets instead.
pub(super) async fn inspect(
    mut joiner: JoiningNode,
    nonce: Nonce,
    client: &Client,
    settings: Vec<Setting>,
) -> Result<Inspection, JoinOutcome> {
    // The preview also validates the token, so no name is resolved and no probe sent without a valid one.
    let mut replaced_member = preview_join(client, &joiner).await?;
    let Ok(Ok(member_list)) = timeout(LOOKUP_TIMEOUT, client.members()).await else {
        // The request has failed or timed out.
        return Err(JoinOutcome::no_leader());
    };
    let resolution = with_dns_timeout(client.resolve(&joiner.address)).await?;
    if replaced_member.is_none()
        && let Ok(socket_addresses) = &resolution
    {
        // No member has exactly the node's address, but one may have an alias of it.
        let alias_lookup = find_member_by_alias(&joiner.address, socket_addresses, &member_list, client);
        if let Some(member_id) = with_dns_timeout(alias_lookup).await? {
            joiner.replaces = Some(member_id);
        }
        replaced_member = preview_join(client, &joiner).await?;
    }
    let probed_addresses = resolution.and_then(|socket_addresses| send_probes(socket_addresses, &nonce));
    Ok(Inspection { probed_addresses, replaced_member, silent: silent_voters(&member_list), settings })
}

/// Asks which member the node would replace, without admitting the node.
async fn preview_join(client: &Client, joiner: &JoiningNode) -> Result<Option<ReplacedMember>, JoinOutcome> {
    match client.preview_join(joiner.clone()).await {
        Ok(replaced_member) => Ok(replaced_member),
        Err(TokenError::Refused(refusal)) => Err(JoinOutcome::Refused(refusal)),
        Err(TokenError::Client(_) | TokenError::Credentials(_) | TokenError::OtherAuthority(_)) => {
            Err(JoinOutcome::no_leader())
        }
    }
}

/// Awaits a DNS lookup. If it takes too long, the error asks the joining node to retry.
async fn with_dns_timeout<T>(lookup: impl Future<Output = T>) -> Result<T, JoinOutcome> {
    timeout(LOOKUP_TIMEOUT, lookup)
        .await
        .map_err(|_| JoinOutcome::Wait("the member is waiting for its name server".to_owned()))
}

fn silent_voters(member_list: &Members) -> Vec<NodeId> {
    let mut silent_voters = Vec::new();
    for member in &member_list.members {
        let is_voter = member.part != Part::Learner;
        let is_silent = member.silent.is_some_and(|silent_for| silent_for >= SILENCE_MAX);
        if is_voter && is_silent {
            silent_voters.push(member.node);
        }
    }
    silent_voters
}

/// Finds the member whose address is an [alias](may_be_alias) of `joiner_address`, and resolves to one of the same socket
/// addresses. If several members match, returns the highest ID.
///
/// Unrelated names are never compared, because stale DNS records can give two hosts the same IP address.
async fn find_member_by_alias(
    joiner_address: &PeerName,
    joiner_socket_addresses: &[SocketAddr],
    member_list: &Members,
    client: &Client,
) -> Option<NodeId> {
    let mut lookups = JoinSet::new();
    for member in &member_list.members {
        if let Some(member_address) = member.address.clone()
            && may_be_alias(&member_address, joiner_address)
        {
            let client = client.clone();
            let member_id = member.node;
            lookups.spawn(async move { (member_id, client.resolve(&member_address).await) });
        }
    }
    let mut matching_ids = Vec::new();
    for (member_id, resolution) in lookups.join_all().await {
        if let Ok(socket_addresses) = resolution
            && socket_addresses.iter().any(|address| joiner_socket_addresses.contains(address))
        {
            matching_ids.push(member_id);
        }
    }
    matching_ids.into_iter().max()
}

/// Checks whether two addresses may denote the same port of one host: an IP address and a DNS name, or a name without and with
/// its domain.
fn may_be_alias(first: &PeerName, second: &PeerName) -> bool {
    let adds_domain =
        |long: &PeerName, short: &PeerName| long.host().starts_with(&format!("{}.", short.host()));
    let is_dns_name = PeerName::has_name;
    let is_name_and_ip_address = is_dns_name(first) != is_dns_name(second);
    let may_be_same_host = is_name_and_ip_address || adds_domain(first, second) || adds_domain(second, first);
    may_be_same_host && first.port() == second.port()
}

fn bind_nonblocking(address: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = bind(address, Type::DGRAM)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Sends the nonce to the addresses of a joining node, and returns the value of [`Inspection::probed_addresses`].
fn send_probes(mut addresses: Vec<SocketAddr>, nonce: &Nonce) -> Result<Vec<SocketAddr>, String> {
    addresses.truncate(PROBED_ADDRESSES_MAX);
    let socket = bind_nonblocking((Ipv6Addr::UNSPECIFIED, EPHEMERAL_PORT).into())
        .map_err(|error| format!("it has no socket: {error}"))?;
    // On a host without IPv6, `bind` falls back to an IPv4 socket.
    let is_dual_stack = socket.local_addr().is_ok_and(|local| local.is_ipv6());
    for address in &addresses {
        let destination = match address {
            SocketAddr::V4(address) if is_dual_stack => {
                (address.ip().to_ipv6_mapped(), address.port()).into()
            }
            SocketAddr::V4(_) | SocketAddr::V6(_) => *address,
        };
        // If sending fails, the joining node reports that the probe has not arrived.
        let _ = socket.send_to(nonce, destination);
    }
    Ok(addresses)
}

/// The socket on which a joining node waits for the probe.
#[cfg(feature = "config-base")]
pub(super) struct ProbeListener {
    bind_address: SocketAddr,
    /// A failure to bind is kept for [`verify`](Self::verify), because the inspection may show which member occupies the port.
    socket: std::io::Result<tokio::net::UdpSocket>,
}

#[cfg(feature = "config-base")]
impl ProbeListener {
    /// Time to wait for the probe after the member's response has arrived.
    const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(300);

    pub(super) fn open(bind_address: SocketAddr) -> ProbeListener {
        let socket = bind_nonblocking(bind_address).and_then(tokio::net::UdpSocket::from_std);
        ProbeListener { bind_address, socket }
    }

    /// Checks that the member's probe of `advertised_address` has arrived.
    ///
    /// If it has not, the error is `TooLate`, which makes the caller retry until its timeout expires.
    pub(super) async fn verify(
        self,
        advertised_address: &PeerName,
        inspection: &Inspection,
        nonce: &Nonce,
    ) -> Result<(), super::JoinError> {
        use super::{JoinError, JoinRefusal};

        let socket = match self.socket {
            Ok(socket) => socket,
            Err(error) => {
                if error.kind() == std::io::ErrorKind::AddrInUse
                    && let Some(replaced_member) = &inspection.replaced_member
                    && !inspection.silent.contains(&replaced_member.node)
                {
                    // The leader still hears from the member to be replaced, so that member presumably runs on this port.
                    return Err(JoinRefusal::StillAnswers(replaced_member.node).into());
                }
                return Err(JoinError::Listen(self.bind_address, error));
            }
        };
        let nonce_arrival = async {
            // Without the extra byte, a longer datagram could be truncated to the nonce.
            let mut datagram = [0; size_of::<Nonce>() + 1];
            loop {
                let length = socket.recv(&mut datagram).await?;
                if datagram[..length] == *nonce {
                    return Ok(());
                }
            }
        };
        let reason = match &inspection.probed_addresses {
            Ok(addresses) => {
                if let Ok(receive_result) = timeout(ProbeListener::ARRIVAL_TIMEOUT, nonce_arrival).await {
                    return receive_result.map_err(JoinError::Socket);
                }
                let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
                format!("its UDP datagram to {} does not arrive", addresses.join(" and "))
            }
            Err(reason) => reason.clone(),
        };
        Err(JoinError::TooLate(format!(
            "the member cannot reach this host at {advertised_address} ({reason}): pass an address that it can reach to --address, \
             and open that port"
        )))
    }
}

#[cfg(all(test, feature = "config-base"))]
mod tests {
    use super::*;

    /// Method: the listener sends to a socket that is connected elsewhere, so its next receive fails with `ECONNREFUSED`.
    #[tokio::test]
    async fn receive_error_is_not_the_arrival_of_the_probe() {
        let refusing_socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let refusing_address = refusing_socket.local_addr().unwrap();
        refusing_socket.connect(refusing_address).unwrap();
        let listener = ProbeListener::open("127.0.0.1:0".parse().unwrap());
        let socket = listener.socket.as_ref().unwrap();
        socket.connect(refusing_address).await.unwrap();
        socket.send(b"refused").await.unwrap();

        let address = socket.local_addr().unwrap();
        let inspection = Inspection {
            probed_addresses: Ok(vec![address]),
            replaced_member: None,
            silent: Vec::new(),
            settings: Vec::new(),
        };
        let result = listener.verify(&address.to_string().parse().unwrap(), &inspection, &[7; 16]).await;
        assert!(result.is_err());
    }
}
