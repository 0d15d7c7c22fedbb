//! Serves requests that address the node itself instead of its state machine: see [`extension`].

use crate::application::access::Sender;
use crate::application::state_machine::{RulesInForce, StateMachine};
use crate::base::id::{LogIndex, RequestId};
use crate::cluster_state::session::Proposal;
use crate::node::compat::{self, NodeRequest};
use crate::node::membership::changes::enrolling::{answer_enrollment, pending_joins};
use crate::node::requests::replies::ReadRequest;
use crate::node::{Health, MachineStatus, Node, NotReady, Rejection, Reply, Request};
use crate::partition::metadata::Command;

impl Request {
    /// Creates a request that makes a node take a snapshot immediately. Only operators and members may send it.
    #[must_use]
    pub fn snapshot() -> Request {
        NodeRequest::Snapshot.into()
    }

    /// Creates a request that proposes a change of the cluster metadata.
    pub(crate) fn metadata(command: Command) -> Request {
        Request::Propose(Proposal::Metadata(Box::new(command)))
    }

    /// Creates a request that limits the [scrub](crate::guide::damage#scrub) of a node until it restarts.
    ///
    /// The default is 8 MiB per second, and 0 disables the scrub. Only operators and members may send the request.
    #[must_use]
    pub fn scrub_rate(bytes_per_second: u64) -> Request {
        NodeRequest::ScrubRate(bytes_per_second).into()
    }
}

impl<S: StateMachine> Node<S> {
    /// Serves a request to the node itself. `request` is `None` if it comes from a later release.
    pub(in crate::node) fn handle_node_request(
        &mut self,
        id: RequestId,
        sender: &Sender,
        request: Option<NodeRequest>,
    ) {
        let reply = match request {
            None => self.answer_with(&()),
            Some(
                NodeRequest::RoomIsBack
                | NodeRequest::Exported(..)
                | NodeRequest::Executed { .. }
                | NodeRequest::Audited(_)
                | NodeRequest::NotRun
                | NodeRequest::Tended(_)
                | NodeRequest::Served(_)
                | NodeRequest::DatabaseFailed
                | NodeRequest::Sender(_)
                | NodeRequest::Again(..)
                | NodeRequest::UpkeepDone(_),
            ) => self.cx.reject(Rejection::Forbidden),
            Some(NodeRequest::ScrubRate(rate)) => {
                self.state.repair.set_scrub_rate(self.cx.now, rate);
                self.answer_with(&())
            }
            Some(request) if self.cx.raft.is_none() && request != NodeRequest::Machine => {
                self.cx.reject(Rejection::NotFormed)
            }
            Some(NodeRequest::Applied(index)) => return self.await_index(id, index),
            Some(NodeRequest::Policy) => return self.handle_query(id, ReadRequest::Policy),
            Some(NodeRequest::ChangePolicy(change)) => return self.change_policy(id, sender, change),
            Some(NodeRequest::Export(key, request)) => {
                return self.state.exports.handle_request(&mut self.cx, id, key, request);
            }
            Some(NodeRequest::Enroll(order)) => {
                let active = self.state.tracker.active_members(&self.cx);
                answer_enrollment(&mut self.cx, &active, order)
            }
            Some(request @ (NodeRequest::Machine | NodeRequest::Snapshot)) => {
                if request == NodeRequest::Snapshot {
                    self.order_snapshot();
                }
                self.answer_with(&(self.machine_status(), self.health().to_fields()))
            }
        };
        self.cx.reply(id, reply);
    }

    fn answer_with(&self, answer: &impl serde::Serialize) -> Reply {
        Reply::Answer { applied: self.cx.applied, answer: compat::encode(answer) }
    }

    /// Returns the node's readiness, and the problems that [`Node::status`] does not report.
    #[must_use]
    pub fn health(&self) -> Health {
        let fetching = self.state.fetch.progress().filter(|_| self.cx.raft.is_some());
        Health {
            ready: self.readiness(),
            unreadable_state: self.state.snapshots.unreadable,
            apply_lag: self.state.executor.lag(&self.cx),
            state_bytes: self.state.audits.state_bytes(),
            is_state_near_limit: self.state.audits.is_near_limit(&self.cx),
            state_bytes_fetched: fetching.map(|(_, bytes)| bytes),
            state_bytes_sent: self.cx.state_bytes_sent,
            problems: self.state.diagnosis.problems(&self.cx),
            write_time: self.state.diagnosis.write_time(&self.cx),
            pending_joins: pending_joins(&self.cx),
            integrity: self.state.repair.integrity(),
        }
    }

    pub(in crate::node) fn readiness(&self) -> Result<(), NotReady> {
        if let Some(halt) = &self.halted {
            return Err(NotReady::Halted(halt.clone()));
        }
        if self.state.leaving.since.is_some() {
            return Err(NotReady::ShuttingDown);
        }
        let fetching = self.state.fetch.progress().filter(|_| self.cx.raft.is_some());
        let lacks = fetching.map(|(gap, bytes)| NotReady::FetchingState { gap, bytes });
        let hangs = self.cx.is_stalled().then_some(NotReady::DiskHung);
        match hangs.or_else(|| self.state.snapshots.refusal()).or(lacks) {
            Some(reason) => Err(reason),
            None => self.state.readiness.check(&self.cx, self.accepts_only_deletions()),
        }
    }

    /// Returns the name and active version of the cluster's state machine, or `None` if the log has recorded none.
    #[must_use]
    #[doc(alias = "active_version")]
    pub fn rules_in_force(&self) -> Option<&RulesInForce> {
        self.cx.cluster_state.rules()
    }

    /// Returns the status of the state machine: its versions, its progress, and any divergence from the leader.
    #[must_use]
    #[doc(alias = "state_machine_status")]
    pub fn machine_status(&self) -> MachineStatus {
        MachineStatus {
            rules: self.state.programs.own.clone(),
            in_force: self.cx.cluster_state.rules().cloned(),
            waits_for: self.state.programs.members_without_next_rules(&self.cx),
            difference: self.state.comparison.difference.clone(),
            applied: self.cx.applied,
            snapshot: self.cx.snapshot.as_ref().map_or(LogIndex::default(), |latest| latest.at.index),
            address_conflicts: self.cx.cluster_state.directory().conflicts(),
        }
    }
}

impl Health {
    /// Decodes the reply to [`NodeRequest::Machine`]; `None` if the node runs an earlier version, or has rejected the request
    /// for a reason that says nothing about its health.
    #[cfg(any(test, feature = "quic-core"))]
    pub(crate) fn of_reply(reply: &Reply) -> Option<Health> {
        // Earlier releases reject the request until they belong to a cluster.
        if *reply == Reply::Rejected(Rejection::NotFormed) {
            let ready = Err::<(), _>(NotReady::NoCluster);
            return Health::from_fields(
                &compat::Fields::default().with(&ready).with(&()).with(&None::<LogIndex>),
            );
        }
        let Reply::Answer { answer, .. } = reply else { return None };
        let (_, fields): (MachineStatus, _) = compat::decode(answer)?;
        Health::from_fields(&fields)
    }
}
