//! SWIM §4.2: a node's view of a member never regresses. (Ours: at the end, all running nodes see each other.)
//!
//! Suspicions during the run are not checked, because they are only hints.

use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim::{State, Swim};

use super::{Rule, Verdict, broken};

/// Remembers the view that each node has of each member.
#[derive(Default)]
pub struct Gossip {
    /// Epoch and state, by observer and member.
    held: SortedMap<(u64, NodeId), (u64, State)>,
    /// Nodes whose boot number is durable.
    booted: BTreeSet<u64>,
    /// Nodes that have gossiped since their last check.
    busy: BTreeSet<u64>,
    /// Nodes whose wall clocks were wrong. They may restart with a lower epoch if no peer accepts theirs.
    misled: BTreeSet<u64>,
}

impl Gossip {
    /// Records that a process of `node` started. It knows no other member.
    pub fn started(&mut self, node: u64) {
        self.held.retain(|(by, _), _| *by != node);
        self.booted.remove(&node);
        self.busy.remove(&node);
    }

    /// Records that the wall clock of `node` becomes wrong or right again.
    pub fn misled(&mut self, node: u64) {
        self.misled.insert(node);
    }

    /// Records that a batch of `node` is durable. The first one contains its boot number.
    pub fn written(&mut self, node: u64) {
        self.booted.insert(node);
    }

    /// Records that `node` has sent gossip or reported an event of it.
    pub fn stirs(&mut self, node: u64) {
        self.busy.insert(node);
    }

    /// Checks that `node` gossips only after its boot number is durable.
    pub fn says(&mut self, node: u64) -> Verdict {
        self.stirs(node);
        if self.booted.contains(&node) {
            return Ok(());
        }
        broken(Rule::Gossip, format!("node {node} gossips before its boot number is durable"))
    }

    /// Checks the members that `node` knows.
    pub fn settled(&mut self, node: u64, swim: &Swim) -> Verdict {
        if !self.busy.remove(&node) {
            return Ok(());
        }
        for member in swim.members() {
            let id = member.record.id;
            let epoch = member.record.epoch.value();
            let now = (epoch, member.state);
            let Some(before) = self.held.insert((node, id), now) else { continue };
            let (previous_epoch, previous_state) = before;
            let returns = !previous_state.is_live() && member.state.is_live();
            if id.value() == node && self.misled.contains(&node) {
                continue;
            }
            if now < before || (returns && epoch == previous_epoch) {
                let what = format!("node {node} held node {id} as {before:?}, then as {now:?}");
                return broken(Rule::Gossip, what);
            }
        }
        Ok(())
    }

    /// Returns a pair of these nodes of which the first does not consider the second live.
    pub fn blind(&self, nodes: &BTreeSet<u64>) -> Option<(u64, u64)> {
        let holds = |by: u64, of: u64| {
            let held = NodeId::new(of).and_then(|of| self.held.get(&(by, of)));
            held.is_some_and(|(_, state)| state.is_live())
        };
        let mut pairs =
            nodes.iter().flat_map(|by| nodes.iter().filter(move |of| *of != by).map(|of| (*by, *of)));
        pairs.find(|(by, of)| !holds(*by, *of))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rivven_cluster::rng::Seed;
    use rivven_cluster::swim::{Config, Start, WallSeconds};
    use rivven_cluster::time::Instant;

    fn member(wall: u32) -> Swim {
        let id = NodeId::new(1).unwrap();
        let cluster = "demo".parse().unwrap();
        let config = Config::new(id, cluster, "10.0.0.1:7946".parse().unwrap(), 1);
        let start = Start { wall: WallSeconds(wall), remembered: None, seed: Seed::new(1) };
        Swim::start(config, start, Instant::ORIGIN).unwrap()
    }

    #[test]
    fn gossip_before_the_first_write_or_with_a_regressed_epoch_is_a_violation() {
        let mut gossip = Gossip::default();
        assert!(gossip.says(1).is_err());
        gossip.written(1);
        assert_eq!(gossip.says(1), Ok(()));
        assert_eq!(gossip.settled(1, &member(7)), Ok(()));
        gossip.stirs(1);
        assert!(gossip.settled(1, &member(6)).is_err(), "its epoch went back");
        gossip.started(1);
        assert!(gossip.says(1).is_err(), "a new process has a new boot number");
    }

    #[test]
    fn member_that_does_not_see_a_live_peer_is_reported() {
        let mut gossip = Gossip::default();
        gossip.held.insert((1, NodeId::new(2).unwrap()), (1, State::Alive));
        gossip.held.insert((2, NodeId::new(1).unwrap()), (1, State::Dead));
        assert_eq!(gossip.blind(&BTreeSet::from([1])), None);
        assert_eq!(gossip.blind(&BTreeSet::from([1, 2])), Some((2, 1)));
    }
}
