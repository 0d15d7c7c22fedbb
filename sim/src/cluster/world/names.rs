//! The host names of the nodes: each node has an original name, an alias and, after all nodes have moved, a new name.

use rivven_cluster::id::PeerName;

/// The address under which a node is dialed, valid or outdated. It is a host name, never an IP address.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Address {
    pub(crate) host: u64,
    variant: NameVariant,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum NameVariant {
    /// `node1`.
    Original,
    /// `node1.second`, which is valid as long as the original name.
    Alias,
    /// `node1.moved`, the only valid name after all nodes have moved.
    Moved,
}

/// The state of the simulated DNS: which names are in use, and how they resolve. The default is the start of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Names {
    /// Whether some configuration files list peers by their aliases.
    pub(crate) use_aliases: bool,
    /// Whether all nodes have moved.
    pub(crate) are_nodes_relocated: bool,
    /// Whether each lookup takes some seconds, because one of two name servers is down.
    pub(crate) are_lookups_slow: bool,
    /// Whether each name also resolves to an old IP address of its node.
    pub(crate) has_stale_records: bool,
}

impl Names {
    /// Returns the address that a node advertises for itself.
    pub(crate) fn address_advertised_by(self, node: u64) -> Address {
        Address {
            host: node,
            variant: if self.are_nodes_relocated { NameVariant::Moved } else { NameVariant::Original },
        }
    }

    /// Returns the address of `peer` in the configuration file of `node`.
    pub(crate) fn name_in_config(self, node: u64, peer: u64) -> Address {
        // Half of all pairs of nodes know each other by their aliases.
        let is_alias = self.use_aliases && (node + peer) % 2 == 1;
        if is_alias {
            Address { host: peer, variant: NameVariant::Alias }
        } else {
            self.address_advertised_by(peer)
        }
    }

    /// Checks whether an address resolves to its node at this time.
    pub(crate) fn resolves(self, address: Address) -> bool {
        match address.variant {
            NameVariant::Original | NameVariant::Alias => !self.are_nodes_relocated,
            NameVariant::Moved => self.are_nodes_relocated,
        }
    }
}

impl Address {
    /// Returns the host name with its port.
    pub(crate) fn to_peer_name(self) -> PeerName {
        let Address { host: node, variant } = self;
        let name = match variant {
            NameVariant::Original => format!("node{node}:9093"),
            NameVariant::Alias => format!("node{node}.second:9093"),
            NameVariant::Moved => format!("node{node}.moved:9093"),
        };
        name.parse().expect("a sound name")
    }

    /// Checks whether this is the alias of a node.
    pub(crate) fn is_alias(self) -> bool {
        self.variant == NameVariant::Alias
    }

    /// Parses a name that [`Address::name`] has built. Panics on any other.
    pub(crate) fn of(name: &PeerName) -> Address {
        Address::parse(name).expect("a name that was made here")
    }

    /// Parses any name. Returns `None` if it is not that of a simulated host.
    pub(crate) fn parse(name: &PeerName) -> Option<Address> {
        let after_prefix = name.host().strip_prefix("node")?;
        let (node_digits, variant) = match after_prefix.split_once('.') {
            Some((digits, "second")) => (digits, NameVariant::Alias),
            Some((digits, _)) => (digits, NameVariant::Moved),
            None => (after_prefix, NameVariant::Original),
        };
        Some(Address { host: node_digits.parse().ok()?, variant })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_old_names_stop_resolving_after_a_move() {
        let aliased = Names { use_aliases: true, ..Names::default() };
        let moved = Names { are_nodes_relocated: true, ..Names::default() };
        let addresses =
            [aliased.address_advertised_by(3), aliased.name_in_config(2, 3), moved.address_advertised_by(3)];
        for address in addresses {
            assert_eq!(Address::of(&address.to_peer_name()), address);
        }
        assert_eq!(addresses.map(|address| aliased.resolves(address)), [true, true, false]);
        assert_eq!(addresses.map(|address| moved.resolves(address)), [false, false, true]);
    }
}
