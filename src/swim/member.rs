//! State of one member, and the rules that decide which claim about it wins.
//!
//! A *claim* says that a member has some state as of some [`Epoch`]. The epoch extends the paper's incarnation number by
//! a *generation*, the start time of the member's process.
//!
//! Claims are ordered by epoch, and within one epoch as Alive < Suspect < Dead < Left. In general, a claim is accepted
//! only if it is strictly greater than the known state. Four rules deliberately differ from the paper (SWIM §4.2):
//!
//! * In the paper, a Dead claim overrides everything, regardless of its incarnation number. Here a Dead claim with a
//!   lower epoch than the known one is ignored. Otherwise a stale claim from one side of a network partition would kill
//!   a live member.
//! * A Dead claim about a member that is considered alive is not accepted directly. In a connected network the
//!   suspicion arrives seconds before the Dead claim. A receiver that has not seen the suspicion was therefore
//!   probably on the other side of a partition, so it first gives the accused member a chance to refute the claim (see
//!   [`sync`](super::sync)).
//! * A claim about an unknown member is not ignored. A suspicion shows that the local table is incomplete. A Dead claim
//!   is stored, so that older Alive claims cannot revive the member.
//! * Left is final for the generation that announced it: no Alive claim of that generation revives the member.

use core::fmt;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::epoch::Epoch;
use crate::base::id::NodeId;

/// State of a member in the local table.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum State {
    /// The member is believed to respond to probes.
    Alive,
    /// The member failed a probe. It still counts as live until the suspicion times out.
    Suspect,
    /// The member did not refute the suspicion in time. It can rejoin with a higher epoch.
    Dead,
    /// The member left gracefully. It can rejoin only with a higher generation, as after a restart.
    Left,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Alive => "alive",
            State::Suspect => "suspect",
            State::Dead => "dead",
            State::Left => "left",
        })
    }
}

impl State {
    /// Returns whether the state is [`Alive`](State::Alive) or [`Suspect`](State::Suspect).
    #[must_use]
    pub const fn is_live(self) -> bool {
        matches!(self, State::Alive | State::Suspect)
    }
}

/// Record that a member publishes about itself, as of one epoch.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Record {
    /// ID of the member.
    pub id: NodeId,
    /// Epoch of this record.
    pub epoch: Epoch,
    /// Address that the member advertises.
    pub address: SocketAddr,
    /// Boot number, which differs on every start and so identifies the process that published the record.
    pub boot: u32,
    /// Failure domain of the member.
    pub zone: u16,
    /// Version of the member's metadata; 0 if it has none.
    pub metadata_version: u32,
    /// Hash of the member's metadata.
    pub metadata_hash: u32,
}

impl Record {
    /// Returns the placeholder for a member that is known only from a Dead or Left claim. Its other fields are unknown, and 0.
    pub(super) fn without_address(id: NodeId, epoch: Epoch) -> Record {
        Record {
            id,
            epoch,
            address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, NO_PORT)),
            boot: 0,
            zone: NO_ZONE,
            metadata_version: NO_METADATA_VERSION,
            metadata_hash: 0,
        }
    }

    pub(super) fn has_address(&self) -> bool {
        self.address.port() != NO_PORT
    }
}

/// Port of a member whose address is unknown.
pub(super) const NO_PORT: u16 = 0;
/// [`Record::zone`] of a member that has no failure domain.
pub(super) const NO_ZONE: u16 = 0;
/// [`Record::metadata_version`] of a member that has published no metadata.
pub(super) const NO_METADATA_VERSION: u32 = 0;

/// Claim about the state of a member.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) enum Claim {
    /// The member is alive. Only the member itself can create this claim.
    Alive,
    /// A probe got no answer.
    Suspect,
    /// A suspicion timed out.
    Dead,
    /// The member announces that it leaves.
    Left,
}

/// Decision about a claim.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Verdict {
    /// The claim is outdated or already known.
    Ignore,
    /// The claim wins: its state and epoch replace the known ones.
    Accept,
    /// The member is already a suspect with this epoch. The claim may confirm the suspicion, which shortens its timeout
    /// (Lifeguard §4.2).
    Confirm,
    /// The claim reports the death of a member that is alive in the local table. The member may refute it first.
    Doubt,
    /// The claim suspects an unknown member, so the local table is incomplete.
    Incomplete,
}

/// Decides about a claim. `known` is the member's state and epoch in the local table, or `None` if it has no entry.
pub(super) fn evaluate_claim(claim: Claim, claimed_epoch: Epoch, known: Option<(State, Epoch)>) -> Verdict {
    let Some((known_state, known_epoch)) = known else {
        return if claim == Claim::Suspect { Verdict::Incomplete } else { Verdict::Accept };
    };
    let is_newer = claimed_epoch > known_epoch;
    let is_same_or_newer = claimed_epoch >= known_epoch;
    let accept_if = |claim_wins| if claim_wins { Verdict::Accept } else { Verdict::Ignore };
    match (claim, known_state) {
        (Claim::Alive, State::Alive | State::Suspect | State::Dead) => accept_if(is_newer),
        (Claim::Alive, State::Left) => accept_if(claimed_epoch.generation() > known_epoch.generation()),

        (Claim::Suspect, State::Alive) => accept_if(is_same_or_newer),
        (Claim::Suspect, State::Suspect) if claimed_epoch == known_epoch => Verdict::Confirm,
        (Claim::Suspect, State::Suspect | State::Dead) => accept_if(is_newer),
        (Claim::Suspect, State::Left) => Verdict::Ignore,

        (Claim::Dead, State::Alive) if is_same_or_newer => Verdict::Doubt,
        (Claim::Dead, State::Suspect) => accept_if(is_same_or_newer),
        (Claim::Dead, State::Dead) => accept_if(is_newer),
        (Claim::Dead, State::Alive | State::Left) => Verdict::Ignore,

        (Claim::Left, State::Alive | State::Suspect | State::Dead) => accept_if(is_same_or_newer),
        (Claim::Left, State::Left) => accept_if(is_newer),
    }
}

/// Socket address in 18 bytes, where a `SocketAddr` takes 32. An IPv4 address is stored in its IPv4-mapped form.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct CompactAddress {
    pub(super) ip: [u8; 16],
    pub(super) port: u16,
}

impl CompactAddress {
    pub(super) fn of(address: SocketAddr) -> CompactAddress {
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        CompactAddress { ip: ip.octets(), port: address.port() }
    }

    /// Returns the address. An IPv4-mapped IPv6 address becomes an IPv4 address.
    pub(super) fn to_socket_addr(self) -> SocketAddr {
        SocketAddr::new(Ipv6Addr::from(self.ip).to_canonical(), self.port)
    }
}

/// Compares two addresses. An IPv4 address equals its IPv4-mapped IPv6 form, which a dual-stack socket reports.
pub(super) fn is_same_address(one: SocketAddr, other: SocketAddr) -> bool {
    CompactAddress::of(one) == CompactAddress::of(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(generation: u64, incarnation: u64) -> Epoch {
        Epoch::new(generation << 32 | incarnation)
    }

    /// Every cell of the override table: the claim, what is held, and what becomes of a claim that is
    /// older, equal, newer in the same generation, and newer by a generation.
    #[test]
    fn every_cell_of_the_override_table() {
        use Claim as C;
        use State as S;
        use Verdict::{Accept, Confirm, Doubt, Ignore};
        let table = [
            (C::Alive, S::Alive, [Ignore, Ignore, Accept, Accept]),
            (C::Alive, S::Suspect, [Ignore, Ignore, Accept, Accept]),
            (C::Alive, S::Dead, [Ignore, Ignore, Accept, Accept]),
            (C::Alive, S::Left, [Ignore, Ignore, Ignore, Accept]),
            (C::Suspect, S::Alive, [Ignore, Accept, Accept, Accept]),
            (C::Suspect, S::Suspect, [Ignore, Confirm, Accept, Accept]),
            (C::Suspect, S::Dead, [Ignore, Ignore, Accept, Accept]),
            (C::Suspect, S::Left, [Ignore, Ignore, Ignore, Ignore]),
            (C::Dead, S::Alive, [Ignore, Doubt, Doubt, Doubt]),
            (C::Dead, S::Suspect, [Ignore, Accept, Accept, Accept]),
            (C::Dead, S::Dead, [Ignore, Ignore, Accept, Accept]),
            (C::Dead, S::Left, [Ignore, Ignore, Ignore, Ignore]),
            (C::Left, S::Alive, [Ignore, Accept, Accept, Accept]),
            (C::Left, S::Suspect, [Ignore, Accept, Accept, Accept]),
            (C::Left, S::Dead, [Ignore, Accept, Accept, Accept]),
            (C::Left, S::Left, [Ignore, Ignore, Accept, Accept]),
        ];
        let known = epoch(5, 5);
        for (claim, state, expected) in table {
            let claimed_epoch = [epoch(5, 4), known, epoch(5, 6), epoch(6, 0)];
            let verdicts =
                claimed_epoch.map(|claimed_epoch| evaluate_claim(claim, claimed_epoch, Some((state, known))));
            assert_eq!(verdicts, expected, "{claim:?} about a member that is held {state:?}");
        }
        let strangers =
            [C::Alive, C::Suspect, C::Dead, C::Left].map(|claim| evaluate_claim(claim, known, None));
        assert_eq!(strangers, [Accept, Verdict::Incomplete, Accept, Accept]);
    }

    #[test]
    fn ipv4_and_ipv6_addresses_round_trip() {
        for text in ["10.1.2.3:7946", "[2001:db8::1]:1"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(CompactAddress::of(address).to_socket_addr(), address);
        }
    }
}
