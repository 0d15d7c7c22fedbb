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
    views: SortedMap<(u64, NodeId), (u64, State)>,
    /// Nodes whose boot number is durable.
    nodes_with_durable_boot: BTreeSet<u64>,
    /// Nodes that have gossiped since their last check.
    unchecked_nodes: BTreeSet<u64>,
    /// Nodes whose wall clocks were wrong. They may restart with a lower epoch if no peer accepts theirs.
    nodes_with_clock_fault: BTreeSet<u64>,
}

impl Gossip {
    /// Records that a process of `node` started. It knows no other member.
    pub fn on_start(&mut self, node: u64) {
        self.views.retain(|(observer, _), _| *observer != node);
        self.nodes_with_durable_boot.remove(&node);
        self.unchecked_nodes.remove(&node);
    }

    /// Records that the wall clock of `node` becomes wrong or right again.
    pub fn on_wall_clock_change(&mut self, node: u64) {
        self.nodes_with_clock_fault.insert(node);
    }

    /// Records that a batch of `node` is durable. The first one contains its boot number.
    pub fn on_written(&mut self, node: u64) {
        self.nodes_with_durable_boot.insert(node);
    }

    /// Records that `node` has sent gossip or reported an event of it.
    pub fn mark_unchecked(&mut self, node: u64) {
        self.unchecked_nodes.insert(node);
    }

    /// Checks that `node` gossips only after its boot number is durable.
    pub fn on_send(&mut self, node: u64) -> Verdict {
        self.mark_unchecked(node);
        if self.nodes_with_durable_boot.contains(&node) {
            return Ok(());
        }
        broken(Rule::Gossip, format!("node {node} gossips before its boot number is durable"))
    }

    /// Checks the members that `node` knows.
    pub fn on_drained(&mut self, node: u64, swim: &Swim) -> Verdict {
        let has_gossiped = self.unchecked_nodes.remove(&node);
        if !has_gossiped {
            return Ok(());
        }
        for member in swim.members() {
            let id = member.record.id;
            let epoch = member.record.epoch.value();
            let view = (epoch, member.state);
            let Some(previous_view) = self.views.insert((node, id), view) else { continue };
            let (previous_epoch, previous_state) = previous_view;
            let is_revived = !previous_state.is_live() && member.state.is_live();
            if id.value() == node && self.nodes_with_clock_fault.contains(&node) {
                continue;
            }
            // Views are ordered by epoch, and then by state: alive, suspect, dead, left.
            if view < previous_view || (is_revived && epoch == previous_epoch) {
                let description =
                    format!("node {node} held node {id} as {previous_view:?}, then as {view:?}");
                return broken(Rule::Gossip, description);
            }
        }
        Ok(())
    }

    /// Returns a pair of these nodes of which the first does not consider the second live.
    pub fn missing_live_view(&self, nodes: &BTreeSet<u64>) -> Option<(u64, u64)> {
        let is_live = |observer: u64, member: u64| {
            let view = NodeId::new(member).and_then(|member| self.views.get(&(observer, member)));
            view.is_some_and(|(_, state)| state.is_live())
        };
        for &observer in nodes {
            for &member in nodes {
                if member != observer && !is_live(observer, member) {
                    return Some((observer, member));
                }
            }
        }
        None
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
        assert!(gossip.on_send(1).is_err());
        gossip.on_written(1);
        assert_eq!(gossip.on_send(1), Ok(()));
        assert_eq!(gossip.on_drained(1, &member(7)), Ok(()));
        gossip.mark_unchecked(1);
        assert!(gossip.on_drained(1, &member(6)).is_err(), "its epoch went back");
        gossip.on_start(1);
        assert!(gossip.on_send(1).is_err(), "a new process has a new boot number");
    }

    #[test]
    fn member_that_does_not_see_a_live_peer_is_reported() {
        let mut gossip = Gossip::default();
        gossip.views.insert((1, NodeId::new(2).unwrap()), (1, State::Alive));
        gossip.views.insert((2, NodeId::new(1).unwrap()), (1, State::Dead));
        assert_eq!(gossip.missing_live_view(&BTreeSet::from([1])), None);
        assert_eq!(gossip.missing_live_view(&BTreeSet::from([1, 2])), Some((2, 1)));
    }
}
