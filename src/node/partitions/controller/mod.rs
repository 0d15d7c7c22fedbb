//! The partition controller in a node. It runs as long as the node is the Raft leader.
//!
//! ```text
//!   heartbeats ──────────────────┐
//!   swim, raft ─► observations ──┼─► controller ─► commands ─┬─► raft
//!   metadata ────────────────────┘                           │
//!   ISR changes (alterations) ───────────────────────────────┘
//! ```

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, RequestId};
use crate::base::time::Instant;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::session::Ordered;
use crate::node::api::start_error::RACK_BYTES_MAX;
use crate::node::context::Context;
use crate::node::context::work::Work;
use crate::node::membership::changes::enrolling::superseded_learners;
use crate::node::parts::Part;
use crate::node::protocol::job::JobId;
use crate::node::protocol::request::NodeReply;
use crate::node::{Event, Rejection, Reply};
use crate::partition::controller::{
    Controller, DiskQuery, DiskReport, FitnessReport, Heartbeat, Hint, Life, NodeObservation, Repairs,
};
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Alteration, Command};
use crate::raft::SoftState;
use crate::swim;

/// Maximum number of ISR changes that are accepted from one message.
const ALTERATIONS_MAX: usize = 10_000;

/// Runs the controller. In each periodic *review*, the controller reconciles the metadata with the state of the nodes.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct ControllerHost {
    /// `None` unless this node leads, and has partitioning.
    controller: Option<Controller>,
    next_review_at: Option<Instant>,
    /// Whether the circuit breaker was open at the last review, because many nodes seemed to have failed at once.
    is_circuit_breaker_open: bool,
    /// The background job that searches for replica moves which repair the placement.
    search_job: Option<JobId>,
}

impl ControllerHost {
    /// Passes a heartbeat to the controller. A node can send heartbeats only for itself.
    ///
    /// If this node leads, but it or the sender runs without partitioning, the controller is not responsible. The sender's
    /// registration is then returned for the caller to handle.
    pub(in crate::node) fn handle_heartbeat(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        heartbeat: Heartbeat,
    ) -> Option<Registration> {
        let metadata = cx.cluster_state.metadata();
        let registration = &heartbeat.registration;
        let is_rack_too_long = registration.rack.as_ref().is_some_and(|rack| rack.len() > RACK_BYTES_MAX);
        if registration.node != from || is_rack_too_long {
            return None;
        }
        // A node without partitioning registers with a weight of zero.
        let sender_has_partitioning = registration.weight > 0;
        if sender_has_partitioning && let Some(controller) = &mut self.controller {
            controller.hear(cx.now, heartbeat, metadata);
            return None;
        }
        cx.is_leader().then_some(heartbeat.registration)
    }

    /// Proposes the *alterations*, or ISR changes, that the leader of their partitions requests.
    pub(in crate::node) fn propose_isr_changes(
        &self,
        cx: &mut Context,
        from: NodeId,
        mut alterations: Vec<Alteration>,
    ) {
        alterations.truncate(ALTERATIONS_MAX);
        alterations.retain(|alteration| alteration.leader == from);
        if self.controller.is_some() && !alterations.is_empty() {
            cx.propose_metadata(Command::AlterPartitions(alterations));
        }
    }

    /// Takes the controller's requests for the disk space of nodes, each with its recipient.
    pub(in crate::node) fn take_disk_queries(&mut self) -> Vec<(NodeId, DiskQuery)> {
        self.controller.as_mut().map(Controller::take_disk_queries).unwrap_or_default()
    }

    pub(in crate::node) fn handle_disk_report(&mut self, cx: &Context, from: NodeId, report: DiskReport) {
        if let Some(controller) = &mut self.controller {
            controller.handle_disk_report(cx.now, from, report, cx.metadata());
        }
    }

    /// Reviews the placement soon, because the replication factor of a topic has changed.
    pub(in crate::node) fn on_replication_factor_change(&mut self, cx: &Context) {
        if let Some(controller) = &mut self.controller {
            controller.restart_repair_search(cx.now);
        }
    }

    /// Returns the reply that lists the controller's replica moves.
    pub(in crate::node) fn list_moves(&self, cx: &mut Context) -> Reply {
        match &self.controller {
            Some(controller) => {
                cx.encode_node_reply(&NodeReply::Moves(&controller.list_moves(cx.metadata())))
            }
            None => cx.rejection_reply(rejection_without_controller(cx)),
        }
    }

    /// Answers an operator's request about the state of a node in the controller's view.
    pub(in crate::node) fn explain_node_state(&self, cx: &mut Context, id: RequestId, node: NodeId) {
        let reply = match &self.controller {
            Some(controller) => {
                let metadata = cx.cluster_state.metadata();
                let explanation =
                    controller.explain(cx.now, node, metadata, &|any_node| observe_node(cx, any_node));
                Reply::Explained(Box::new(explanation))
            }
            None => cx.rejection_reply(rejection_without_controller(cx)),
        };
        cx.reply(id, reply);
    }

    /// Takes the background job that searches for *repairs*, the replica moves that fix the placement, if the controller needs one.
    pub(in crate::node) fn take_repair_search(&mut self, cx: &Context) -> Option<Work> {
        let controller = self.controller.as_mut()?;
        // This call shows that the driver runs background jobs, so reviews need not search inline any more.
        controller.delegate_repair_searches();
        let search = controller.take_repair_search(cx.metadata())?;
        let job = self.search_job?;
        Some(Work::Plan(job, Box::new(search)))
    }

    /// Passes the result of a search to the controller, unless it was requested in an earlier leadership.
    pub(in crate::node) fn handle_repairs(&mut self, job: JobId, repairs: Repairs) {
        if self.search_job == Some(job) {
            self.search_job = None;
            self.controller.as_mut().expect("a search ends with its controller").handle_repairs(repairs);
        }
    }
}

impl Part for ControllerHost {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.next_review_at
    }

    /// Runs a review if one is due: compares the cluster with the metadata, and proposes the commands that are missing.
    fn handle_timeout(&mut self, cx: &mut Context) {
        let Some(controller) = &mut self.controller else { return };
        let is_due = self.next_review_at.is_some_and(|due_at| due_at <= cx.now);
        if !is_due {
            return;
        }
        controller.postpone_retries(cx.now, cx.applied);
        let commit_index = cx.indexes().map_or(cx.applied, |indexes| indexes.commit);
        controller.record_apply_lag(cx.now, cx.applied, commit_index);
        // A node is superseded if another node has taken its place.
        controller.set_superseded(superseded_learners(cx));
        controller.record_fitness(cx.now, &|node| fitness_report(cx, node));
        let metadata = cx.cluster_state.metadata();
        let review = controller.review(cx.now, metadata, &|node| observe_node(cx, node));
        self.next_review_at = Some(cx.now.next_periodic_run(controller.interval()));
        if controller.wants_repair_search() && self.search_job.is_none() {
            self.search_job = Some(JobId::started_at(cx.now));
        }
        let was_circuit_breaker_open = self.is_circuit_breaker_open;
        self.is_circuit_breaker_open = review.is_braking;
        if self.is_circuit_breaker_open && !was_circuit_breaker_open {
            cx.emit_event(Event::ManySeemGone);
        }
        for command in review.commands {
            cx.propose_metadata(command);
        }
        controller.record_appended(cx.last_index());
    }

    /// Starts the controller when this node becomes the leader, and stops it when another node does.
    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        let settings = cx.config.partitioning.as_ref().map(|partitioning| partitioning.settings);
        *self = ControllerHost::default();
        if cx.is_leader()
            && let Some(settings) = settings
        {
            let mut controller = Controller::start(settings, cx.now);
            // Each replica move waits until its nodes have reported their disk space.
            controller.enable_disk_queries();
            if cx.driver.runs_jobs {
                controller.delegate_repair_searches();
            }
            self.next_review_at = Some(cx.now + controller.interval());
            self.controller = Some(controller);
        }
    }

    /// Passes a committed command to the controller, with its result and its changes to the metadata.
    fn handle_metadata_applied(&mut self, cx: &mut Context, applied_command: &Ordered) {
        let metadata = cx.cluster_state.metadata();
        let Ordered { command, answer: result, deltas, .. } = applied_command;
        if let Some(controller) = &mut self.controller {
            controller.note(cx.now, command, result, deltas, metadata);
        }
    }
}

/// Returns why this node has no controller.
fn rejection_without_controller(cx: &Context) -> Rejection {
    if cx.raft.is_none() {
        Rejection::NotFormed
    } else if cx.config.partitioning.is_none() {
        Rejection::NoPartitions
    } else {
        cx.not_leader_rejection()
    }
}

/// Returns a node's *fitness* to lead partitions: how long it would take for a command, by its own report.
fn fitness_report(cx: &Context, node: NodeId) -> FitnessReport {
    let fitness = cx.fitness_of(node);
    // Nodes are compared without load.
    let queued_commands = 0;
    FitnessReport {
        lacks_state: cx.is_fetching_state(node),
        delay: fitness.delay(queued_commands),
        takeover_delay_max: fitness.takeover_delay_max(&cx.config.timing, queued_commands),
    }
}

/// Returns what Raft, the directory and gossip know of a node, apart from its own heartbeats.
fn observe_node(cx: &Context, node: NodeId) -> NodeObservation {
    let is_member = cx.is_member(node);
    let gossip_member = cx.swim.as_deref().and_then(|swim| swim.member(node));
    let gossip_hint = gossip_member.map(|member| Hint {
        boot: member.record.boot,
        life: match member.state {
            swim::State::Alive => Life::Alive,
            swim::State::Suspect => Life::Suspect,
            swim::State::Dead => Life::Dead,
            swim::State::Left => Life::Left,
        },
    });
    let disk_token = cx.listing_of(node).and_then(Listing::claimed_disk_token);
    NodeObservation { is_member, token: disk_token, hint: gossip_hint }
}

#[cfg(test)]
mod tests;
