//! The operator of the turmoil world: the production client with an operator's certificate.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Members, Part};
use rivven_cluster::partition::metadata::Outcome;
use rivven_cluster::quic::{Client, ClientError};
use rivven_cluster::raft::Step;
use rivven_cluster::rng::Stream;

use super::clock::sim_nanos;
use super::phases::End;
use super::plan::NodeFaults;
use crate::checkers::Checkers;
use crate::faults::{Fault, Window};
use crate::runtime::lock::lock;
use crate::workload::admin::move_replicas;

/// Interval between the requests.
const INTERVAL: Duration = Duration::from_millis(150);

/// An operator and the fault of the plan that it carries out.
pub(super) struct Operator {
    pub(super) client: Client,
    pub(super) window: Window,
    pub(super) node_faults: Arc<Mutex<NodeFaults>>,
    pub(super) checkers: Arc<Mutex<Checkers>>,
    pub(super) choices: Stream,
    /// End of the requests to remove several voters.
    pub(super) until: End,
}

impl Operator {
    /// Requests the change of the fault until it is done or the fault ends.
    pub(super) async fn work(mut self) {
        let now = sim_nanos() / 1_000_000;
        tokio::time::sleep(Duration::from_millis(self.window.begins.saturating_sub(now))).await;
        let ends = if let Fault::JointRemoval { nodes } = &self.window.fault {
            lock(&self.checkers).wants_removed(nodes);
            self.until.clone()
        } else {
            End::at(self.window.ends)
        };
        while !ends.is_over() {
            if self.window.fault == Fault::Reassignments {
                self.move_replicas().await;
                continue;
            }
            if let Ok(true) = ask(&self.client, &self.window.fault).await {
                return self.count();
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn count(&self) {
        lock(&lock(&self.node_faults).effects).count(self.window.id, self.window.fault.kind());
    }

    /// Requests the next reassignment, or the end of one.
    async fn move_replicas(&mut self) {
        if let Ok((_, metadata)) = self.client.metadata().await
            && let Some(command) = move_replicas(&metadata, &mut self.choices)
            && let Ok(ordered) = self.client.propose_metadata(command).await
            && ordered.answer == Ok(Outcome::Changed)
        {
            self.count();
        }
        tokio::time::sleep(Duration::from_millis(self.choices.between(20, 400))).await;
    }
}

/// Requests the change of a fault. Returns `true` if the change is done.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "most faults are no operations, and the rest is not possible now"
)]
async fn ask(client: &Client, fault: &Fault) -> Result<bool, ClientError> {
    let members = client.members().await?;
    let part =
        |node: NodeId| members.members.iter().find(|member| member.node == node).map(|found| found.part);
    if let Fault::JointRemoval { nodes } = fault {
        let members = nodes.iter().copied().filter_map(NodeId::new).filter(|node| part(*node).is_some());
        let steps: Vec<Step> = members.map(Step::Remove).collect();
        return if steps.is_empty() { Ok(true) } else { client.change_members(steps).await.map(|_| true) };
    }
    let Some(node) = fault.target().and_then(NodeId::new) else { return Ok(false) };
    let steps = match fault {
        Fault::HandOver { .. } => {
            if part(node) != Some(Part::Voter) || members.leader == Some(node) {
                return Ok(false);
            }
            return client.transfer_leadership(Some(node)).await.map(|_| true);
        }
        Fault::Removal { .. } if part(node).is_some() => removal(&members, node),
        Fault::Demotion { .. } if part(node) == Some(Part::Voter) => demotion(&members, node),
        _ => return Ok(false),
    };
    if steps.is_empty() {
        return Ok(false);
    }
    client.change_members(steps).await.map(|_| true)
}

fn of(members: &Members, part: Part) -> impl Iterator<Item = NodeId> {
    members.members.iter().filter(move |member| member.part == part).map(|member| member.node)
}

fn removal(members: &Members, node: NodeId) -> Vec<Step> {
    let learner = of(members, Part::Learner).find(|learner| *learner != node);
    [Step::Remove(node)].into_iter().chain(learner.map(Step::Promote)).collect()
}

fn demotion(members: &Members, node: NodeId) -> Vec<Step> {
    let voters = of(members, Part::Voter).count();
    let another = of(members, Part::Voter).find(|voter| *voter > node).filter(|_| voters >= 5);
    if voters < 3 {
        return Vec::new();
    }
    [Step::Demote(node)].into_iter().chain(another.map(Step::Demote)).collect()
}
