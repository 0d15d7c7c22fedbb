//! The host names of the nodes: each node has a first name, a second name and, after a relocation, a new name.

use rivven_cluster::id::PeerName;

/// A host name of a node, valid or outdated.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Address {
    pub(crate) node: u64,
    variant: NameVariant,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum NameVariant {
    /// The original name.
    Original,
    /// An alias of the original name.
    Alias,
    /// The name after all nodes have moved to other addresses.
    Moved,
}

/// The names that are valid at one point of the run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Names {
    /// Whether some configuration files list peers by their second names.
    pub(crate) use_aliases: bool,
    /// Whether all nodes have moved.
    pub(crate) have_moved: bool,
    /// Whether each lookup takes some seconds, because one of two name servers is down.
    pub(crate) are_slow: bool,
    /// Whether the name service also has an earlier address of each node.
    pub(crate) are_stale: bool,
}

impl Names {
    /// Returns the name that a node advertises for itself.
    pub(crate) fn own(self, node: u64) -> Address {
        Address { node, variant: if self.have_moved { NameVariant::Moved } else { NameVariant::Original } }
    }

    /// Returns the name of a peer in the configuration file of `node`.
    pub(crate) fn name_in_config(self, node: u64, peer: u64) -> Address {
        // Half of all pairs of nodes know each other by their aliases.
        let is_alias = self.use_aliases && (node + peer) % 2 == 1;
        if is_alias { Address { node: peer, variant: NameVariant::Alias } } else { self.own(peer) }
    }

    /// Checks that the name resolves to a node at this time.
    pub(crate) fn resolves(self, address: Address) -> bool {
        match address.variant {
            NameVariant::Original | NameVariant::Alias => !self.have_moved,
            NameVariant::Moved => self.have_moved,
        }
    }
}

impl Address {
    /// Returns the host name with its port.
    pub(crate) fn name(self) -> PeerName {
        let Address { node, variant } = self;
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

    /// Parses a name that [`Address::name`] has built.
    pub(crate) fn of(name: &PeerName) -> Address {
        Address::parse(name).expect("a name that was made here")
    }

    /// Parses any name. Returns `None` if it is not that of a simulated host.
    pub(crate) fn parse(name: &PeerName) -> Option<Address> {
        let host = name.host().strip_prefix("node")?;
        let (node, variant) = match host.split_once('.') {
            Some((node, "second")) => (node, NameVariant::Alias),
            Some((node, _)) => (node, NameVariant::Moved),
            None => (host, NameVariant::Original),
        };
        Some(Address { node: node.parse().ok()?, variant })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_old_names_stop_resolving_after_a_move() {
        let two = Names { use_aliases: true, ..Names::default() };
        let moved = Names { have_moved: true, ..Names::default() };
        let addresses = [two.own(3), two.name_in_config(2, 3), moved.own(3)];
        for address in addresses {
            assert_eq!(Address::of(&address.name()), address);
        }
        assert_eq!(addresses.map(|address| two.resolves(address)), [true, true, false]);
        assert_eq!(addresses.map(|address| moved.resolves(address)), [false, false, true]);
    }
}
