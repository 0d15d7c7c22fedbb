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

/// Time for which the *local* node, which runs in the client's process, gets no queries after it has failed to answer one.
const LOCAL_BACKOFF: Duration = Duration::from_secs(5);

/// Time for which a node that could not be reached is *avoided*: it is tried only if no other node is usable.
const AVOID_DURATION: Duration = Duration::from_secs(5);

/// Time for which redirects to a node that could not be reached are ignored. The redirecting node has not noticed yet
/// that the leader has stopped.
const REDIRECT_IGNORE_DURATION: Duration = Duration::from_secs(1);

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
    /// Number of configured addresses at the start of `addresses`.
    configured_count: usize,
    /// Addresses of the cluster's members. Empty until they are known.
    member_addresses: Vec<PeerName>,
    /// Address of the local node, if there is one.
    local_address: Option<PeerName>,
    /// Time from which the local node gets queries again, after it could not answer one.
    local_retry_at: Instant,
    /// Node that answered last, or that another one named as the leader.
    preferred: Option<PeerName>,
    /// Index of the next address to try while no node is preferred.
    next_index: usize,
    /// Time of the last failure of each avoided node. Entries older than [`AVOID_DURATION`] are removed lazily.
    avoided_since: SortedMap<PeerName, Instant>,
    /// Nodes whose last failure was a refusal of the client's certificate. A node that is no longer avoided is removed lazily.
    nodes_refusing_certificate: BTreeSet<PeerName>,
    /// Nodes whose last answer was that they have halted or have not joined a cluster yet.
    out_of_service: BTreeSet<PeerName>,
}

impl Nodes {
    /// Creates the list. The first request goes to the first address.
    #[must_use]
    pub fn new(addresses: Vec<PeerName>) -> Nodes {
        Nodes {
            configured_count: addresses.len(),
            addresses,
            member_addresses: Vec::new(),
            local_address: None,
            local_retry_at: Instant::ORIGIN,
            preferred: None,
            next_index: 0,
            avoided_since: SortedMap::new(),
            nodes_refusing_certificate: BTreeSet::new(),
            out_of_service: BTreeSet::new(),
        }
    }

    /// Replaces the addresses that the client has learned. The configured ones stay.
    ///
    /// [`Call`](super::Call) does this with each answer to [`Request::Members`](crate::node::Request::Members).
    pub fn set_members(&mut self, members: &Members) {
        self.addresses.truncate(self.configured_count);
        self.member_addresses = members.members.iter().filter_map(|member| member.address.clone()).collect();
        for address in &self.member_addresses {
            if !self.addresses.contains(address) {
                self.addresses.push(address.clone());
            }
        }
        self.out_of_service.retain(|address| self.addresses.contains(address));
    }

    /// Sets the local node, which runs in the client's process.
    ///
    /// It gets the first attempt of each query, because any node can answer queries.
    pub fn set_own(&mut self, address: PeerName) {
        self.local_address = Some(address);
    }

    /// Returns the address of the local node, unless there is none or it has failed within [`LOCAL_BACKOFF`].
    pub(super) fn usable_local_address(&self, now: Instant) -> Option<PeerName> {
        if now >= self.local_retry_at { self.local_address.clone() } else { None }
    }

    /// Sends queries to other nodes for [`LOCAL_BACKOFF`], because the local node has failed to answer one.
    pub(super) fn back_off_from_local_node(&mut self, now: Instant) {
        self.local_retry_at = now + LOCAL_BACKOFF;
    }

    /// Sets the node that gets the next request; `None` selects the next address.
    pub fn prefer(&mut self, address: Option<PeerName>) {
        self.preferred = address;
    }

    /// Returns the number of known addresses, configured and learned.
    pub(super) fn address_count(&self) -> usize {
        self.addresses.len()
    }

    /// Returns whether `predicate` holds for a majority of all addresses, or of the members' addresses. The members alone
    /// suffice, because configured addresses may be out of date.
    pub(crate) fn is_majority(&self, predicate: impl Fn(&PeerName) -> bool) -> bool {
        let holds_for_majority = |addresses: &[PeerName]| {
            let matching_count = addresses.iter().filter(|address| predicate(address)).count();
            matching_count > addresses.len() / 2
        };
        holds_for_majority(&self.addresses) || holds_for_majority(&self.member_addresses)
    }

    /// Returns the preferred node, or else the next node in round-robin order. Returns `None` if there are no addresses.
    ///
    /// Avoided nodes are skipped, unless every node is avoided or out of service.
    pub(super) fn choose(&mut self, now: Instant) -> Option<PeerName> {
        if let Some(preferred) = &self.preferred {
            return Some(preferred.clone());
        }
        self.avoided_since.retain(|_, failed_at| now < *failed_at + AVOID_DURATION);
        let is_avoided = |address: &PeerName| self.avoided_since.contains_key(address);
        let has_usable_node = self
            .addresses
            .iter()
            .any(|address| !is_avoided(address) && !self.out_of_service.contains(address));
        for skipped_count in 0..self.addresses.len() {
            let index = (self.next_index + skipped_count) % self.addresses.len();
            let address = &self.addresses[index];
            if has_usable_node && is_avoided(address) {
                continue;
            }
            self.next_index = index + 1;
            return Some(address.clone());
        }
        None
    }

    /// Avoids a node that could not be reached.
    pub(super) fn avoid(&mut self, now: Instant, address: &PeerName) {
        self.preferred = None;
        self.avoided_since.insert(address.clone(), now);
        self.nodes_refusing_certificate.remove(address);
    }

    /// Avoids a node that has refused the client's certificate, unless a majority of the nodes has refused it.
    ///
    /// A request fails with a denial only after a majority has refused that very request. It might never reach a majority if it
    /// skipped the nodes that have refused concurrent requests.
    pub(super) fn record_certificate_refusal(&mut self, now: Instant, address: &PeerName) {
        self.avoid(now, address);
        self.nodes_refusing_certificate.insert(address.clone());
        let is_still_avoided = |node: &PeerName| {
            self.avoided_since.get(node).is_some_and(|failed_at| now < *failed_at + AVOID_DURATION)
        };
        self.nodes_refusing_certificate.retain(is_still_avoided);
        if self.is_majority(|node| self.nodes_refusing_certificate.contains(node)) {
            self.avoided_since.retain(|node, _| !self.nodes_refusing_certificate.contains(node));
        }
    }

    pub(super) fn stop_avoiding(&mut self, address: &PeerName) {
        self.avoided_since.remove(address);
    }

    /// Prefers a node that has answered, and forgets its failures.
    pub(super) fn record_success(&mut self, address: &PeerName) {
        self.avoided_since.remove(address);
        self.out_of_service.remove(address);
        if self.preferred.as_ref() != Some(address) {
            self.preferred = Some(address.clone());
        }
    }

    /// Updates the preferred node after the node at `sent_to` has rejected a request. Returns whether another attempt can succeed.
    ///
    /// `is_proposal` says whether the request is a proposal, which only the leader accepts.
    pub(super) fn handle_rejection(
        &mut self,
        now: Instant,
        rejection: &Rejection,
        sent_to: &PeerName,
        is_proposal: bool,
    ) -> bool {
        // `NotFormed` comes from a node that has not joined a cluster yet.
        let is_out_of_service = matches!(rejection, Rejection::NotFormed | Rejection::Halted);
        if is_out_of_service && self.addresses.contains(sent_to) {
            self.out_of_service.insert(sent_to.clone());
        } else {
            self.out_of_service.remove(sent_to);
        }
        match rejection {
            Rejection::NotLeader { address: leader_address, .. } => {
                let has_just_failed = |leader: &PeerName| {
                    self.avoided_since
                        .get(leader)
                        .is_some_and(|failed_at| now < *failed_at + REDIRECT_IGNORE_DURATION)
                };
                // A redirect to the address that has just rejected the request does not help.
                self.preferred = match leader_address {
                    Some(leader) if leader != sent_to && !has_just_failed(leader) => Some(leader.clone()),
                    Some(_) | None => None,
                };
            }
            // This node cannot serve, but another one may. `Unconfirmed` comes from a node that is cut off and cannot confirm reads.
            Rejection::NotFormed | Rejection::Halted | Rejection::Unconfirmed => self.preferred = None,
            // Another node can answer a read, but a proposal has to be retried at the same leader.
            Rejection::Busy if !is_proposal => self.preferred = None,
            // The client retries at the same node. `HandingOver` means that a leadership transfer is in progress.
            Rejection::Busy | Rejection::HandingOver => {}
            // These rejections are final.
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
