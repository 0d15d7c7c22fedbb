//! Seeds: the DNS names or IP addresses through which a member joins, and finds unknown parts of its cluster.
//!
//! One name can stand for many members, and these may have formed separate clusters. So each address of a name counts
//! by itself: it is *lost* while no live member is known there, and [healing](super::heal) pings it. Names are resolved
//! again for as long as the member runs, because their addresses change.
//!
//! | Stage | What the member does |
//! |---|---|
//! | It knows no other member yet. | It resolves each seed, and sends a join request to up to 8 of its addresses. It retries after 250 ms, and backs off to about 8 s. |
//! | It has joined. | Every 5 s, with probability 10 / n in a cluster of n members, it may ping up to 8 lost addresses of one seed. It first resolves the names that were last resolved more than 30 s ago. |
//!
//! Groups that started apart therefore merge once they can reach each other and a seed of one group leads to the other.
//! That typically takes a few seconds, or up to 35 s more if the DNS records have to be read again. Of a name with more
//! than 64 addresses, each lookup keeps a random sample. Addresses of a family that the member does not listen on are
//! skipped.

use core::net::SocketAddr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::member::is_same_address;
use super::table::{MemberIndex, Table, random_position};
use crate::base::id::{NodeId, PeerName};
use crate::base::rng::Stream;
use crate::base::time::Instant;

/// Maximum number of addresses that are kept for one name. Each lookup keeps a new random sample of a longer answer.
const ADDRESSES_MAX: usize = 64;
/// Maximum number of addresses of one name that are contacted at a time.
const CONTACTED_AT_ONCE_MAX: usize = 8;
/// Minimum time before a member that has joined resolves a name again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);

/// A seed, and what is known about its addresses.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Seed {
    pub(super) name: PeerName,
    /// Whether the name is an IP address, so that a second lookup has the same result.
    is_literal: bool,
    /// Addresses from the last successful lookup, without this member's own. `None` until a lookup has succeeded.
    contacts: Option<Vec<Contact>>,
    /// Time at which the last lookup began.
    requested_at: Option<Instant>,
}

/// One address of a seed.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Contact {
    address: SocketAddr,
    /// Member that last answered at `address`, if any has.
    member: Option<NodeId>,
}

impl Contact {
    /// Checks that no live member is known at this address.
    fn is_lost(&self, table: &Table) -> bool {
        let Some(index) = self.member_index(table) else { return true };
        !table.entry(index).state.is_live()
    }

    /// Checks that the member that answered here advertises this address in the member table.
    fn is_advertised(&self, table: &Table) -> bool {
        let Some(index) = self.member_index(table) else { return false };
        is_same_address(table.address(index), self.address)
    }

    fn member_index(&self, table: &Table) -> Option<MemberIndex> {
        table.find(self.member?)
    }
}

impl Seed {
    pub(super) fn new(name: &PeerName) -> Seed {
        let is_literal = name.as_str().parse::<SocketAddr>().is_ok();
        Seed { name: name.clone(), is_literal, contacts: None, requested_at: None }
    }

    /// Checks whether a lookup is useful: the name is a DNS name, or has not been resolved yet.
    pub(super) fn may_resolve_to_new_addresses(&self) -> bool {
        !self.is_literal || self.contacts.is_none()
    }

    pub(super) fn is_lookup_due(&self, now: Instant) -> bool {
        self.may_resolve_to_new_addresses()
            && self.requested_at.is_none_or(|requested_at| now >= requested_at + RESOLVE_INTERVAL)
    }

    /// Records that a lookup begins, and returns the name to resolve.
    pub(super) fn begin_lookup(&mut self, now: Instant) -> PeerName {
        self.requested_at = Some(now);
        self.name.clone()
    }

    /// Stores the result of a lookup.
    ///
    /// The member that answered at an address is remembered only if it advertises that address. Otherwise the address is
    /// lost again: the member may have moved, or a load balancer there may lead to another member the next time.
    pub(super) fn set_addresses(
        &mut self,
        mut addresses: Vec<SocketAddr>,
        own_address: SocketAddr,
        table: &Table,
        rng: &mut Stream,
    ) {
        addresses.retain(|address| !is_same_address(*address, own_address));
        let previous_contacts = self.contacts.take().unwrap_or_default();
        let to_contact = |address| {
            let advertised_contact = previous_contacts
                .iter()
                .find(|previous| previous.address == address && previous.is_advertised(table));
            advertised_contact.copied().unwrap_or(Contact { address, member: None })
        };
        self.contacts = Some(sample(addresses, ADDRESSES_MAX, rng).into_iter().map(to_contact).collect());
    }

    /// Records that `responder` answered at `address`.
    pub(super) fn record_responder(&mut self, address: SocketAddr, responder: NodeId) {
        let Some(contacts) = &mut self.contacts else { return };
        for contact in contacts {
            if is_same_address(contact.address, address) {
                contact.member = Some(responder);
            }
        }
    }

    /// Checks whether the seed has an address at which no live member is known.
    pub(super) fn has_lost_address(&self, table: &Table) -> bool {
        self.resolved_contacts().iter().any(|contact| contact.is_lost(table))
    }

    /// Returns up to [`CONTACTED_AT_ONCE_MAX`] random addresses at which no live member is known.
    pub(super) fn sample_addresses_without_live_member(
        &self,
        table: &Table,
        rng: &mut Stream,
    ) -> Vec<SocketAddr> {
        let lost_contacts = self.resolved_contacts().iter().filter(|contact| contact.is_lost(table));
        sample(lost_contacts.map(|contact| contact.address).collect(), CONTACTED_AT_ONCE_MAX, rng)
    }

    /// Returns the contacts from the last successful lookup, or none before the first.
    fn resolved_contacts(&self) -> &[Contact] {
        self.contacts.as_deref().unwrap_or_default()
    }
}

/// Returns at most `count_max` of the addresses, chosen at random.
///
/// A prefix would be biased, because resolvers sort the addresses of the caller's own network to the front (RFC 6724).
fn sample(mut addresses: Vec<SocketAddr>, count_max: usize, rng: &mut Stream) -> Vec<SocketAddr> {
    if addresses.len() > count_max {
        // A partial Fisher-Yates shuffle.
        for position in 0..count_max {
            let chosen_position = position + random_position(rng, addresses.len() - position);
            addresses.swap(position, chosen_position);
        }
        addresses.truncate(count_max);
    }
    addresses
}
