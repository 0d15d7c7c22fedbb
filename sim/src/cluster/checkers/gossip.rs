//! SWIM §4.2: a node's view of a member never regresses. (Ours: at the end, all running nodes see each other.)
//!
//! Suspicions during the run are not checked, because they are only hints.
//!
//! A node also gossips only after its *boot number*, which tells its processes apart, is durable.

use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim::{State, Swim};

use super::{Rule, Verdict, violated};

/// Remembers the view that each node has of each member.
#[derive(Default)]
pub struct Gossip {
    /// The last checked view, by observer and member.
    views: SortedMap<(u64, NodeId), View>,
    /// Nodes whose boot number is durable.
    nodes_with_durable_boot: BTreeSet<u64>,
    /// Nodes that have gossiped since their last check.
    unchecked_nodes: BTreeSet<u64>,
    /// Nodes whose wall clocks have ever been wrong. Such a node may lower its own epoch if no peer accepts it.
    nodes_with_clock_fault: BTreeSet<u64>,
}

/// What a node believes of a member. Views are ordered by epoch, and then by state: alive, suspect, dead, left.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct View {
    /// SWIM's incarnation number, extended by the time at which the member started.
    epoch: u64,
    state: State,
}

impl View {
    /// Returns whether the view is older than `previous`, or revives the member without a higher epoch.
    fn regresses_from(self, previous: View) -> bool {
        let is_revived = !previous.state.is_live() && self.state.is_live();
        self < previous || (is_revived && self.epoch == previous.epoch)
    }
}

impl Gossip {
    /// Records that a process of `node` started. It knows no other member.
    pub fn on_start(&mut self, node: u64) {
        self.views.retain(|(observer, _), _| *observer != node);
        self.nodes_with_durable_boot.remove(&node);
        self.unchecked_nodes.remove(&node);
    }

    /// Records that a fault of the wall clock of `node` begins or ends. The node stays marked after the end.
    pub fn on_wall_clock_change(&mut self, node: u64) {
        self.nodes_with_clock_fault.insert(node);
    }

    /// Records that a write of `node` is durable. The first write of a process contains its boot number.
    pub fn on_written(&mut self, node: u64) {
        self.nodes_with_durable_boot.insert(node);
    }

    /// Records that the views of `node` may have changed, because it has sent gossip or reported a SWIM event.
    pub fn mark_views_changed(&mut self, node: u64) {
        self.unchecked_nodes.insert(node);
    }

    /// Checks that `node` gossips only after its boot number is durable.
    pub fn on_send(&mut self, node: u64) -> Verdict {
        self.mark_views_changed(node);
        if self.nodes_with_durable_boot.contains(&node) {
            return Ok(());
        }
        violated(Rule::Gossip, format!("node {node} gossips before its boot number is durable"))
    }

    /// Checks that no view of `node` has regressed, once the node has returned all outputs of a step.
    pub fn on_outputs_drained(&mut self, node: u64, swim: &Swim) -> Verdict {
        let has_gossiped = self.unchecked_nodes.remove(&node);
        if !has_gossiped {
            return Ok(());
        }
        for member in swim.members() {
            let id = member.record.id;
            let current = View { epoch: member.record.epoch.value(), state: member.state };
            let Some(previous) = self.views.insert((node, id), current) else { continue };
            let is_own_view = id.value() == node;
            if is_own_view && self.nodes_with_clock_fault.contains(&node) {
                continue;
            }
            if current.regresses_from(previous) {
                let previous_view = (previous.epoch, previous.state);
                let view = (current.epoch, current.state);
                let description =
                    format!("node {node} held node {id} as {previous_view:?}, then as {view:?}");
                return violated(Rule::Gossip, description);
            }
        }
        Ok(())
    }

    /// Returns `(observer, member)` for two of these nodes, if the observer does not consider the member live.
    pub fn missing_live_view(&self, nodes: &BTreeSet<u64>) -> Option<(u64, u64)> {
        let is_live = |observer: u64, member: u64| {
            let view = NodeId::new(member).and_then(|member| self.views.get(&(observer, member)));
            view.is_some_and(|view| view.state.is_live())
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
        assert_eq!(gossip.on_outputs_drained(1, &member(7)), Ok(()));
        gossip.mark_views_changed(1);
        assert!(gossip.on_outputs_drained(1, &member(6)).is_err(), "its epoch went back");
        gossip.on_start(1);
        assert!(gossip.on_send(1).is_err(), "a new process has a new boot number");
    }

    #[test]
    fn member_that_does_not_see_a_live_peer_is_reported() {
        let mut gossip = Gossip::default();
        gossip.views.insert((1, NodeId::new(2).unwrap()), View { epoch: 1, state: State::Alive });
        gossip.views.insert((2, NodeId::new(1).unwrap()), View { epoch: 1, state: State::Dead });
        assert_eq!(gossip.missing_live_view(&BTreeSet::from([1])), None);
        assert_eq!(gossip.missing_live_view(&BTreeSet::from([1, 2])), Some((2, 1)));
    }
}
