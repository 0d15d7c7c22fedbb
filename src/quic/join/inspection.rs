//! The inspection that precedes a join: it changes nothing, and consumes no use of the token.
//!
//! ```text
//!   joining node                                                 any member
//!      ─── its join request, and a random number ──────────────►  is the token valid?
//!      ◄── that number, in a datagram to the advertised address ─
//!      ◄── the member that it would replace, and the settings ───
//! ```
//!
//! The datagram goes to the node's own port, from which the node has sent nothing. So it passes NAT and firewalls only if
//! the connections of the members will.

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
use crate::quic::connection::socket::bind;
use crate::quic::{Client, TokenError};

/// Time limit for the answer of the leader, and for each round of DNS lookups. A lookup continues after it.
const STEP_TIMEOUT: Duration = Duration::from_millis(1800);
/// Time without a message after which a voter is reported as silent.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of addresses of a name that get a datagram.
const ADDRESSES_MAX: usize = 8;

/// The random number by which a joining node recognizes its datagram.
pub(super) type Nonce = [u8; 16];

#[derive(Deserialize, Serialize)]
pub(super) struct InspectionRequest {
    pub(super) join_request: JoinRequest,
    pub(super) nonce: Nonce,
}

/// What a member has found out about a joining node.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Inspection {
    /// The addresses to which the member has sent the datagram, or why it has not.
    pub(super) probed_addresses: Result<Vec<SocketAddr>, String>,
    /// The member that the node would replace.
    pub(crate) replaced_member: Option<ReplacedMember>,
    /// The voters that the leader has not heard lately.
    pub(crate) silent: Vec<NodeId>,
    /// The member's settings that differ from the defaults, and do not depend on the host.
    pub(crate) settings: Vec<Setting>,
}

/// Inspects a joining node that has proved possession of its keys.
pub(super) async fn inspect(
    mut joiner: JoiningNode,
    nonce: Nonce,
    client: &Client,
    settings: Vec<Setting>,
) -> Result<Inspection, JoinOutcome> {
    // Asks the leader for the member that the node would replace, without admitting the node.
    let preview_join = async |joiner: &JoiningNode| match client.preview_join(joiner.clone()).await {
        Ok(replaced_member) => Ok(replaced_member),
        Err(TokenError::Refused(refusal)) => Err(JoinOutcome::Refused(refusal)),
        Err(TokenError::Client(_) | TokenError::Credentials(_) | TokenError::OtherAuthority(_)) => {
            Err(JoinOutcome::no_leader())
        }
    };
    // No name is resolved and no datagram sent without a valid token.
    let mut replaced_member = preview_join(&joiner).await?;
    let Ok(Ok(members)) = timeout(STEP_TIMEOUT, client.members()).await else {
        return Err(JoinOutcome::no_leader());
    };
    let dns_timeout_outcome = |_| JoinOutcome::Wait("the member is waiting for its name server".to_owned());
    let addresses =
        timeout(STEP_TIMEOUT, client.resolve(&joiner.address)).await.map_err(dns_timeout_outcome)?;
    if replaced_member.is_none()
        && let Ok(addresses) = &addresses
    {
        let alias_lookup =
            timeout(STEP_TIMEOUT, find_member_by_alias(&joiner.address, addresses, &members, client));
        if let Some(member) = alias_lookup.await.map_err(dns_timeout_outcome)? {
            joiner.replaces = Some(member);
        }
        replaced_member = preview_join(&joiner).await?;
    }
    let voters = members.members.iter().filter(|member| member.part != Part::Learner);
    let silent = voters
        .filter(|member| member.silent.is_some_and(|silent_for| silent_for >= SILENCE_MAX))
        .map(|member| member.node)
        .collect();
    let probed_addresses = addresses.and_then(|addresses| send_probes(addresses, &nonce));
    Ok(Inspection { probed_addresses, replaced_member, silent, settings })
}

/// Finds the member whose address is the same in another spelling: a name for an IP address, or a name with its domain.
/// Of several, it returns the one with the highest ID.
///
/// Other names are never compared: with stale DNS records, those of different hosts can have the same address.
async fn find_member_by_alias(
    joiner_address: &PeerName,
    joiner_socket_addresses: &[SocketAddr],
    members: &Members,
    client: &Client,
) -> Option<NodeId> {
    let mut lookups = JoinSet::new();
    for member in &members.members {
        if let Some(member_address) = member.address.clone()
            && may_be_alias(&member_address, joiner_address)
        {
            let client = client.clone();
            let node = member.node;
            lookups.spawn(async move { (node, client.resolve(&member_address).await.unwrap_or_default()) });
        }
    }
    let mut matching_members = Vec::new();
    for (node, socket_addresses) in lookups.join_all().await {
        if socket_addresses.iter().any(|member_address| joiner_socket_addresses.contains(member_address)) {
            matching_members.push(node);
        }
    }
    matching_members.into_iter().max()
}

/// Checks whether two addresses may be spellings of the same one: only one is an IP address, or one adds a domain to the other.
fn may_be_alias(first: &PeerName, second: &PeerName) -> bool {
    let adds_domain =
        |long: &PeerName, short: &PeerName| long.host().starts_with(&format!("{}.", short.host()));
    let is_one_an_ip_address = first.has_name() != second.has_name();
    let may_be_same_host = is_one_an_ip_address || adds_domain(first, second) || adds_domain(second, first);
    may_be_same_host && first.port() == second.port()
}

fn bind_nonblocking(address: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = bind(address, Type::DGRAM)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Sends the nonce to the addresses of a joining node, and returns those to which it was sent.
fn send_probes(mut addresses: Vec<SocketAddr>, nonce: &Nonce) -> Result<Vec<SocketAddr>, String> {
    addresses.truncate(ADDRESSES_MAX);
    let socket = bind_nonblocking((Ipv6Addr::UNSPECIFIED, 0).into())
        .map_err(|error| format!("it has no socket: {error}"))?;
    let is_dual_stack = socket.local_addr().is_ok_and(|local| local.is_ipv6());
    for address in &addresses {
        let destination = match address {
            SocketAddr::V4(address) if is_dual_stack => {
                (address.ip().to_ipv6_mapped(), address.port()).into()
            }
            SocketAddr::V4(_) | SocketAddr::V6(_) => *address,
        };
        // An address without a route is reported like a silent one.
        let _ = socket.send_to(nonce, destination);
    }
    Ok(addresses)
}

/// The port of a joining node, which waits for the datagram.
#[cfg(feature = "config-base")]
pub(super) struct ProbeListener {
    bind_address: SocketAddr,
    socket: std::io::Result<tokio::net::UdpSocket>,
}

#[cfg(feature = "config-base")]
impl ProbeListener {
    /// Time for which the datagram may arrive after the answer.
    const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(300);

    pub(super) fn open(bind_address: SocketAddr) -> ProbeListener {
        let socket = bind_nonblocking(bind_address).and_then(tokio::net::UdpSocket::from_std);
        ProbeListener { bind_address, socket }
    }

    /// Checks that the member's datagram to `advertised_address` has arrived.
    pub(super) async fn verify(
        self,
        advertised_address: &PeerName,
        inspection: &Inspection,
        nonce: &Nonce,
    ) -> Result<(), super::JoinError> {
        use super::{JoinError, JoinRefusal};

        // If the port is in use and the member to be replaced is not silent, that member presumably still runs here.
        let socket = self.socket.map_err(|error| match &inspection.replaced_member {
            Some(replaced_member)
                if error.kind() == std::io::ErrorKind::AddrInUse
                    && !inspection.silent.contains(&replaced_member.node) =>
            {
                JoinRefusal::StillAnswers(replaced_member.node).into()
            }
            Some(_) | None => JoinError::Listen(self.bind_address, error),
        })?;
        let nonce_arrival = async {
            // The extra byte tells a longer datagram from the nonce.
            let mut datagram = [0; size_of::<Nonce>() + 1];
            while let Ok(length) = socket.recv(&mut datagram).await {
                if datagram[..length] == *nonce {
                    break;
                }
            }
        };
        let reason = match &inspection.probed_addresses {
            Ok(addresses) => {
                if timeout(ProbeListener::ARRIVAL_TIMEOUT, nonce_arrival).await.is_ok() {
                    return Ok(());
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
