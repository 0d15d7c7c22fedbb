//! The operator of the pure world: requests changes of the membership from the leader until they are done.

use rivven_cluster::id::RequestId;
use rivven_cluster::node::{Caller, Input, Request};
use rivven_cluster::raft::{Membership, Role, Step};

use super::addresses::node_id;
use super::event::Event;
use super::{MILLISECOND, World};
use crate::faults::Fault;
use crate::workload::app::Application;

/// Interval between the requests, in nanoseconds.
const INTERVAL: u64 = 150 * MILLISECOND;
/// First request ID of the operator. No client waits for the answers.
const REQUESTS: u64 = 1 << 60;

impl<A: Application> World<A> {
    /// Requests the change of a fault from each leader, and repeats the request until the change is done or the fault
    /// ends. The removal of several voters has no such limit: it is requested until it is done.
    pub(super) fn operate(&mut self, place: usize) {
        let window = self.scenario.faults[place].clone();
        let lasts = !matches!(window.fault, Fault::JointRemoval { .. });
        if lasts && self.now >= window.ends * MILLISECOND {
            return;
        }
        let leaders: Vec<u64> =
            (1..=self.scenario.shape.nodes).filter(|node| self.is_led_by(*node)).collect();
        for leader in leaders {
            let Some(membership) = self.members_of(leader) else { continue };
            match request_for(&window.fault, leader, &membership) {
                Some(request) => {
                    if let Fault::JointRemoval { nodes } = &window.fault {
                        self.checkers.wants_removed(nodes);
                    }
                    self.asked.insert(place);
                    let id = RequestId::new(REQUESTS + window.id);
                    self.deliver(leader, Input::Request { id, from: Caller::Operator, request });
                }
                None if self.asked.contains(&place) => {
                    self.effects.count(window.id, window.fault.kind());
                    return;
                }
                None => {}
            }
        }
        self.queue.push(self.now + INTERVAL, Event::Operate { place });
    }

    fn is_led_by(&self, node: u64) -> bool {
        let host = &self.hosts[usize::try_from(node - 1).unwrap_or_default()];
        let standing = host.process.as_ref().and_then(|process| process.standing());
        host.waiting.is_none() && standing.is_some_and(|standing| standing.role == Role::Leader)
    }

    pub(super) fn members_of(&self, node: u64) -> Option<Membership> {
        let host = &self.hosts[usize::try_from(node - 1).unwrap_or_default()];
        host.process.as_ref()?.membership().cloned()
    }
}

/// Returns the request that is still needed, or `None` if the change is done or makes no sense.
fn request_for(fault: &Fault, leader: u64, membership: &Membership) -> Option<Request> {
    if let Fault::HandOver { node } = fault {
        let wanted = *node != leader && membership.voters().contains(&node_id(*node));
        return wanted.then(|| Request::HandOver { to: Some(node_id(*node)) });
    }
    if let Fault::Removal { node } = fault {
        let mut steps = vec![Step::Remove(node_id(*node))];
        let learner = membership.learners().iter().find(|learner| **learner != node_id(*node));
        steps.extend(learner.map(|learner| Step::Promote(*learner)));
        return membership.contains(node_id(*node)).then_some(Request::ChangeMembers(steps));
    }
    if let Fault::JointRemoval { nodes } = fault {
        let members = nodes.iter().map(|node| node_id(*node)).filter(|node| membership.contains(*node));
        let steps: Vec<Step> = members.map(Step::Remove).collect();
        return (!steps.is_empty()).then_some(Request::ChangeMembers(steps));
    }
    let Fault::Demotion { node } = fault else { return None };
    if !membership.voters().contains(&node_id(*node)) || membership.voters().len() < 3 {
        return None;
    }
    let mut steps = vec![Step::Demote(node_id(*node))];
    let another = membership.voters().iter().find(|voter| **voter > node_id(*node));
    if membership.voters().len() >= 5 {
        steps.extend(another.map(|voter| Step::Demote(*voter)));
    }
    Some(Request::ChangeMembers(steps))
}
