//! Chooses the node for the next request.
//!
//! A client sticks to the node that answered last. It moves on from a node that cannot serve, even if that node
//! responds.

use core::time::Duration;
use std::collections::BTreeSet;

use crate::base::id::PeerName;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::{Members, Rejection};

/// Time for which the node in the process of the client gets no queries after it could not answer one.
const LOCAL_BACKOFF: Duration = Duration::from_secs(5);

/// Time for which a node that could not be reached is tried only after all others.
const AVOID_TIME: Duration = Duration::from_secs(5);

/// Time for which redirects to a node that could not be reached are ignored. The redirecting node has not noticed yet
/// that the leader has stopped.
const REDIRECT_IGNORE_TIME: Duration = Duration::from_secs(1);

/// The addresses that a client knows, and its choice of the node for the next request.
///
/// The client sticks to the node that answered last, and follows redirects to the leader. For five seconds after it
/// failed to reach a node, it tries that node last. It fails over to the configured addresses, and to those of the
/// [members](Self::set_members).
#[derive(Clone, Debug)]
#[doc(alias = "NodeSelector")]
pub struct Nodes {
    /// The configured addresses, followed by those of the other members.
    addresses: Vec<PeerName>,
    /// Number of configured addresses.
    configured_count: usize,
    /// Addresses of the members, once they are known.
    members: Vec<PeerName>,
    /// Node in the process of the client.
    local_address: Option<PeerName>,
    /// Time from which the local node gets queries again, after it could not answer one.
    local_retry_at: Instant,
    /// Node that answered last, or that another one named as the leader.
    preferred: Option<PeerName>,
    /// Index of the next address to try while no node is preferred.
    next_index: usize,
    /// Time until which each node that could not be reached is avoided.
    avoided_until: SortedMap<PeerName, Instant>,
    /// Nodes that were last avoided because they refused the client's certificate. Only those that are still avoided count.
    refusing_certificate: BTreeSet<PeerName>,
    /// Nodes whose last answer was that they have halted or have no cluster.
    out_of_service: BTreeSet<PeerName>,
}

impl Nodes {
    /// Creates the list. The first request goes to the first address.
    #[must_use]
    pub fn new(addresses: Vec<PeerName>) -> Nodes {
        Nodes {
            configured_count: addresses.len(),
            addresses,
            members: Vec::new(),
            local_address: None,
            local_retry_at: Instant::ORIGIN,
            preferred: None,
            next_index: 0,
            avoided_until: SortedMap::new(),
            refusing_certificate: BTreeSet::new(),
            out_of_service: BTreeSet::new(),
        }
    }

    /// Replaces the addresses that the client has learned. The configured ones stay.
    ///
    /// [`Call`](super::Call) does this with each answer to [`Request::Members`](crate::node::Request::Members).
    pub fn set_members(&mut self, members: &Members) {
        self.addresses.truncate(self.configured_count);
        self.members = members.members.iter().filter_map(|member| member.address.clone()).collect();
        for address in &self.members {
            if !self.addresses.contains(address) {
                self.addresses.push(address.clone());
            }
        }
        self.out_of_service.retain(|address| self.addresses.contains(address));
    }

    /// Sets the node that runs in the client's process.
    ///
    /// It gets the first attempt of each query, because any node can answer queries.
    pub fn set_own(&mut self, address: PeerName) {
        self.local_address = Some(address);
    }

    /// Returns the node in the process of the client, unless it could not answer a short time ago.
    pub(super) fn local_address(&self, now: Instant) -> Option<PeerName> {
        if now >= self.local_retry_at { self.local_address.clone() } else { None }
    }

    /// Sends queries elsewhere for some time: the node in the process of the client has lost the cluster.
    pub(super) fn avoid_local(&mut self, now: Instant) {
        self.local_retry_at = now + LOCAL_BACKOFF;
    }

    /// Sets the node that gets the next request; `None` selects the next address.
    pub fn prefer(&mut self, address: Option<PeerName>) {
        self.preferred = address;
    }

    /// Returns the number of addresses.
    pub(super) fn address_count(&self) -> usize {
        self.addresses.len()
    }

    /// Returns whether `predicate` holds for a majority of all addresses, or of the members' addresses. The second case
    /// allows for configured addresses that are out of date.
    pub(crate) fn is_majority(&self, predicate: impl Fn(&PeerName) -> bool) -> bool {
        let holds_for_most = |addresses: &[PeerName]| {
            addresses.iter().filter(|address| predicate(address)).count() * 2 > addresses.len()
        };
        holds_for_most(&self.addresses) || holds_for_most(&self.members)
    }

    /// Returns the preferred node, or the next one that did not fail a short time ago, or else the next one.
    ///
    /// No node is avoided while all others are out of service.
    pub(super) fn choose(&mut self, now: Instant) -> Option<PeerName> {
        if let Some(preferred) = &self.preferred {
            return Some(preferred.clone());
        }
        self.avoided_until.retain(|_, until| *until > now);
        let address_count = self.addresses.len();
        let mut indexes = (0..address_count).map(|step| self.next_index.wrapping_add(step) % address_count);
        let may_serve =
            |address| !self.avoided_until.contains_key(address) && !self.out_of_service.contains(address);
        let has_alternative = self.addresses.iter().any(may_serve);
        let is_avoided =
            |index: &usize| has_alternative && self.avoided_until.contains_key(&self.addresses[*index]);
        let index = indexes.find(|index| !is_avoided(index))?;
        self.next_index = index + 1;
        Some(self.addresses[index].clone())
    }

    /// Avoids a node that could not be reached.
    pub(super) fn avoid(&mut self, now: Instant, address: &PeerName) {
        self.preferred = None;
        self.avoided_until.insert(address.clone(), now + AVOID_TIME);
        self.refusing_certificate.remove(address);
    }

    /// Avoids a node that has refused the client's certificate. Once most nodes have, none of them is avoided.
    ///
    /// Concurrent requests skip the nodes that have refused one of them, so no single request may see that majority.
    pub(super) fn avoid_refusing(&mut self, now: Instant, address: &PeerName) {
        self.avoid(now, address);
        self.refusing_certificate.insert(address.clone());
        self.refusing_certificate
            .retain(|address| self.avoided_until.get(address).is_some_and(|until| *until > now));
        if self.is_majority(|address| self.refusing_certificate.contains(address)) {
            self.avoided_until.retain(|address, _| !self.refusing_certificate.contains(address));
        }
    }

    /// Stops avoiding a node.
    pub(super) fn stop_avoiding(&mut self, address: &PeerName) {
        self.avoided_until.remove(address);
    }

    /// Sticks to a node that has answered.
    pub(super) fn stick_to(&mut self, address: &PeerName) {
        if !self.avoided_until.is_empty() {
            self.avoided_until.remove(address);
        }
        self.out_of_service.remove(address);
        if self.preferred.as_ref() != Some(address) {
            self.preferred = Some(address.clone());
        }
    }

    /// Follows the hint of a rejection by the node at `sent_to`. Returns whether another attempt can succeed.
    pub(super) fn follow_rejection(
        &mut self,
        now: Instant,
        rejection: &Rejection,
        sent_to: &PeerName,
        is_proposal: bool,
    ) -> bool {
        if matches!(rejection, Rejection::NotFormed | Rejection::Halted) && self.addresses.contains(sent_to) {
            self.out_of_service.insert(sent_to.clone());
        } else {
            self.out_of_service.remove(sent_to);
        }
        match rejection {
            Rejection::NotLeader { address, .. } => {
                let has_just_failed = |leader: &PeerName| {
                    // The node failed at `until - AVOID_TIME`. This tests `failed_at + REDIRECT_IGNORE_TIME > now`.
                    self.avoided_until
                        .get(leader)
                        .is_some_and(|until| *until + REDIRECT_IGNORE_TIME > now + AVOID_TIME)
                };
                // A redirect to the address that has just rejected the request does not help.
                self.preferred = match address {
                    Some(leader) if leader != sent_to && !has_just_failed(leader) => Some(leader.clone()),
                    Some(_) | None => None,
                };
            }
            // A node that is cut off from the others cannot confirm reads, and another one can.
            Rejection::NotFormed | Rejection::Halted | Rejection::Unconfirmed => self.preferred = None,
            // All nodes answer reads, and only the leader takes commands.
            Rejection::Busy if !is_proposal => self.preferred = None,
            Rejection::Busy | Rejection::HandingOver => {}
            Rejection::TooLarge { .. }
            | Rejection::Empty
            | Rejection::Forbidden
            | Rejection::Change(_)
            | Rejection::NoMajority
            | Rejection::NotCaughtUp(_)
            | Rejection::Forgotten
            | Rejection::NoPartitions
            | Rejection::Unregistered(_)
            | Rejection::NotRecorded(_)
            | Rejection::YoungerCluster { .. }
            | Rejection::DiskFull
            | Rejection::QueryPanicked(_)
            | Rejection::Denied(_)
            | Rejection::OnlyCopy(_)
            | Rejection::NoSuccessor
            | Rejection::StillLeads => return false,
        }
        true
    }
}
