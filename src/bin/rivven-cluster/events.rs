//! Prints the events of a node, as text or JSON.

use std::sync::atomic::{AtomicBool, Ordering};

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Event;
use rivven_cluster::raft::{Membership, SoftState};
use rivven_cluster::swim;
use serde::Serialize;

use crate::clock::timestamp;
use crate::lines::EVENT_QUEUE;

/// An event with its time, in JSON.
#[derive(Serialize)]
struct TimestampedEvent<'a> {
    time: String,
    event: &'a Event,
}

/// Whether each line has a timestamp. Off by default, because existing scripts match whole lines, or decode each line as
/// an [`Event`].
static TIMESTAMPS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Adds a timestamp to all later lines.
pub fn enable_timestamps() {
    TIMESTAMPS_ENABLED.store(true, Ordering::Relaxed);
}

/// Prints a line of text.
pub fn print_line(line: &str) {
    let time_prefix =
        if TIMESTAMPS_ENABLED.load(Ordering::Relaxed) { timestamp() + " " } else { String::new() };
    EVENT_QUEUE.send(format!("{time_prefix}{line}\n").into_bytes());
}

/// Prints an event as JSON. Denied messages are left to the audit log, which has a rate limit.
pub fn print_json(event: &Event) {
    if matches!(event, Event::MessageDenied { .. }) {
        return;
    }
    let encode_result = if TIMESTAMPS_ENABLED.load(Ordering::Relaxed) {
        serde_json::to_string(&TimestampedEvent { time: timestamp(), event })
    } else {
        serde_json::to_string(event)
    };
    match encode_result {
        Ok(line) => EVENT_QUEUE.send(format!("{line}\n").into_bytes()),
        Err(error) => tracing::error!("cannot print an event: {error}"),
    }
}

/// Prints an event as text. Denied messages are left to the audit log, and the frequent metadata changes to the debug log.
pub fn print_text(event: &Event) {
    if !matches!(event, Event::MessageDenied { .. } | Event::Metadata { .. }) {
        print_line(&describe(event));
    }
}

fn describe(event: &Event) -> String {
    match event {
        Event::Formed { voters } => format!("the cluster has formed; its voters are {}", join_ids(voters)),
        Event::FormationRefused(refusal) => format!("operator action required: {refusal}"),
        Event::TakenIn => "this node has joined the cluster".to_owned(),
        Event::Membership(membership) => describe_membership(membership),
        // The role, the term or the known leader has changed.
        Event::Standing(soft_state) => describe_soft_state(soft_state),
        Event::Alarm { from, refusal: violation } => {
            format!("ALARM: node {from} violated the Raft protocol: {violation:?}")
        }
        Event::Halted { reason } => format!("halted: {reason}"),
        Event::SnapshotUnreadable { reason } => format!("the leader's snapshot cannot be read: {reason}"),
        Event::SnapshotPostponed { .. } => {
            "the disk is full, so this node accepts only deletions: delete keys or topics, or free some space"
                .to_owned()
        }
        Event::AddressConflict(conflict) => format!("operator action required: {conflict}"),
        Event::RecordsUnreadable { reason } => format!("ALARM: {reason}"),
        Event::RecordsRepaired { partition, offsets, from } => format!(
            "the damaged records from offset {} of partition {} of topic {} were repaired from node {from}",
            offsets.start, partition.number, partition.topic
        ),
        Event::SnapshotRepaired { at, .. } => format!("the damaged snapshot at index {at} was saved again"),
        Event::SnapshotUnrepaired { reason, .. } => format!("ALARM: the damaged snapshot stays: {reason}"),
        Event::Diverged(divergence) => format!("ALARM: {divergence}"),
        Event::StateUnreadable { at, reason } => {
            format!("ALARM: the state at index {at} cannot be decoded, so the log is not compacted: {reason}")
        }
        Event::StateNearLimit { bytes, limit } => {
            format!("ALARM: the state has {bytes} bytes, and no node accepts a snapshot above {limit}")
        }
        Event::SnapshotTooLarge { bytes, limit } => {
            format!("ALARM: the leader's snapshot has {bytes} bytes, but this node accepts {limit}")
        }
        Event::StateMachineBusy { duration, .. } => {
            format!("the state machine has been in one call for {} s", duration.as_secs())
        }
        Event::QueryPanicked { reason } => format!("a query panicked, and was rejected: {reason:?}"),
        Event::FetchingState(gap) => format!("{gap}, so this node fetches the state from its leader"),
        Event::StateFetched { bytes } => format!("the database has the state again, after {bytes} bytes"),
        Event::QueryFailed { reason } => format!("the database failed on a query: {reason:?}"),
        Event::DatabaseUnreadable { reader, reason, .. } => {
            format!("the database failed on {reader}: {reason:?}")
        }
        Event::ReaderDropped { reader, .. } => format!("ended {reader}, which retained too much"),
        // `rows` is the log index up to which the rows of the database are current.
        Event::DatabaseAdopted { rows: index, .. } => format!("continues with its database at index {index}"),
        Event::Problem(problem) => format!("ATTENTION: {problem}"),
        Event::ProblemEnded(problem) => format!("resolved: {problem}"),
        Event::Gossip(event) => describe_gossip(*event),
        Event::ManySeemGone => {
            "many nodes seem to have failed at once: they are fenced one at a time".to_owned()
        }
        Event::Metadata { at, .. } => format!("the metadata changed at {at}"),
        Event::Resigning { to, unfitness: reason_to_resign, .. } => match reason_to_resign {
            Some(reason) => format!("transfers its leadership to node {to}, because {reason}"),
            None => format!("transfers its leadership to node {to}, which has a higher priority"),
        },
        Event::MessageDenied { from } => format!("dropped a message of node {from}, which may not send it"),
        // The driver of the node has broken a rule of its contract.
        Event::DutyViolated { reason, .. } => reason.clone(),
        other => format!("{other:?}"),
    }
}

fn describe_soft_state(soft_state: &SoftState) -> String {
    let leadership = match soft_state.leader {
        Some(leader) => format!("node {leader} leads"),
        None => "no leader".to_owned(),
    };
    format!("{} in term {}; {leadership}", soft_state.role, soft_state.term)
}

fn describe_membership(membership: &Membership) -> String {
    let joint_suffix = if membership.is_joint() { ", jointly with the previous voters" } else { "" };
    let voters_text = format!("voters are {}{joint_suffix}", join_ids(membership.voters()));
    if membership.learners().is_empty() {
        return voters_text;
    }
    format!("{voters_text}; learners are {}", join_ids(membership.learners()))
}

fn join_ids<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    let ids: Vec<String> = nodes.into_iter().map(ToString::to_string).collect();
    ids.join(", ")
}

fn describe_gossip(event: swim::Event) -> String {
    let description = match event {
        swim::Event::Joined(node) => format!("node {node} has joined"),
        swim::Event::Rejoined(node) => format!("node {node} is back"),
        swim::Event::Suspected(node) => format!("node {node} does not answer"),
        swim::Event::Cleared(node) => format!("node {node} answers again"),
        swim::Event::Dead(node) => format!("node {node} is dead"),
        swim::Event::Left(node) => format!("node {node} has left"),
        swim::Event::Isolated => "this node is isolated: no member answers".to_owned(),
        swim::Event::Reconnected => "members answer again".to_owned(),
        // The value is the local health multiplier of Lifeguard, where 0 is healthy.
        swim::Event::HealthChanged(0) => "this node responds in time again".to_owned(),
        swim::Event::HealthChanged(score) => {
            format!("this node finds itself slow to respond: score {score} of 7 (0 is healthy)")
        }
        swim::Event::Converged(hash) => format!("all members agree on the membership ({hash:016x})"),
        swim::Event::Updated(node) => format!("node {node} has new metadata"),
        swim::Event::AddressChanged(node) => format!("node {node} is somewhere else: it has a new address"),
        swim::Event::IdConflict(node) => format!("two processes have the id {node}"),
        swim::Event::LinkDegraded(node) => format!("node {node} answers other members, but not this node"),
        swim::Event::ZoneUnreachable(zone) => format!(
            "many members stopped answering at once, the latest in zone {zone}: probably a network failure"
        ),
        swim::Event::BacklogHigh(update_count) => format!("{update_count} updates are waiting to be sent"),
        swim::Event::VersionMismatch(node) => format!("node {node} uses an incompatible protocol version"),
        swim::Event::Fenced => "another process with this node's id was started later".to_owned(),
        swim::Event::DialFailed(address, reason) => format!("cannot connect to {address}: {reason}"),
        other => format!("{other:?}"),
    };
    format!("gossip: {description}")
}
