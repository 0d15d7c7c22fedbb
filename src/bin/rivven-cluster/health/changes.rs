//! Finds the events of `health --watch` by comparing each survey with the one before it.
//!
//! A [`Survey`] is one poll of the cluster's health, and a [`Finding`] is a problem that it shows.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::{BootId, NodeId};
use rivven_cluster::quic::ClusterHealth;

use super::problems::Finding;
use super::survey::{MemberState, Survey};
use super::text::describe_leadership;
use crate::members::describe_role;

/// Kinds of findings that get no event, because the events about the leader and the members say the same.
const REDUNDANT_KINDS: [&str; 5] = ["no_quorum", "no_leader", "node_down", "not_ready", "settling"];

/// Remembers the previous survey, to compare the next one with it.
#[derive(Default)]
pub struct ChangeTracker {
    /// The text that says which node leads. `None` until a member has answered.
    leadership: Option<String>,
    members: BTreeMap<NodeId, MemberSummary>,
    /// The findings that have not ended yet. `None` before the first survey.
    finding_keys: Option<BTreeSet<FindingKey>>,
}

/// What identifies a finding from one survey to the next.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct FindingKey {
    kind: &'static str,
    node: Option<NodeId>,
}

impl FindingKey {
    fn of(finding: &Finding) -> FindingKey {
        FindingKey { kind: finding.kind, node: finding.node }
    }
}

struct MemberSummary {
    role: &'static str,
    state: MemberState,
    /// Changes with each restart. `None` until the member has answered.
    boot_id: Option<BootId>,
}

impl ChangeTracker {
    /// Returns a line of text for each change since the last call.
    pub fn update(&mut self, survey: &Survey, findings: &[Finding]) -> Vec<String> {
        let mut events = Vec::new();
        if let Ok(health) = &survey.health {
            self.compare_members(health, &mut events);
            let current_leadership = describe_leadership(health);
            match &self.leadership {
                // The first answer only sets the baseline, so its members are not reported as new.
                None => events.clear(),
                Some(previous_leadership) if *previous_leadership != current_leadership => {
                    events.push(current_leadership.clone())
                }
                Some(_) => {}
            }
            self.leadership = Some(current_leadership);
        }
        let has_leader = survey.health.as_ref().is_ok_and(|health| health.leader.is_some());
        self.compare_findings(findings, has_leader, &mut events);
        events
    }

    fn compare_members(&mut self, health: &ClusterHealth, events: &mut Vec<String>) {
        let mut previous_members = std::mem::take(&mut self.members);
        for member in &health.members {
            let node = member.node;
            // A change of the leader is an event of its own, so the leader counts as a voter.
            let is_leader = false;
            let mut current = MemberSummary {
                role: describe_role(member.part, is_leader),
                state: MemberState::of(health, member),
                boot_id: member.status.as_ref().map(|status| status.boot),
            };
            match previous_members.remove(&node) {
                None => events.push(format!("node {node} has become a member, as a {}", current.role)),
                Some(previous) => {
                    // A member that is down keeps its last boot ID, so that its restart is detected.
                    current.boot_id = current.boot_id.or(previous.boot_id);
                    if previous.boot_id.is_some() && previous.boot_id != current.boot_id {
                        events.push(format!("node {node} has restarted"));
                    }
                    if previous.role != current.role {
                        events.push(format!(
                            "node {node} has changed from {} to {}",
                            previous.role, current.role
                        ));
                    }
                    if previous.state != current.state {
                        events.push(format!("node {node} is {}", current.state.name()));
                    }
                }
            }
            self.members.insert(node, current);
        }
        events.extend(previous_members.keys().map(|node| format!("node {node} is no longer a member")));
    }

    /// Adds an event for each finding that has appeared or ended.
    fn compare_findings(&mut self, findings: &[Finding], has_leader: bool, events: &mut Vec<String>) {
        let tracked_findings: Vec<&Finding> =
            findings.iter().filter(|finding| !REDUNDANT_KINDS.contains(&finding.kind)).collect();
        let mut current_keys: BTreeSet<_> = tracked_findings.iter().copied().map(FindingKey::of).collect();
        if let Some(previous_keys) = &self.finding_keys {
            for finding in tracked_findings {
                if !previous_keys.contains(&FindingKey::of(finding)) {
                    events.push(format!("{}: {}", finding.kind, finding.message));
                }
            }
            // Without a leader, most problems are invisible, so none counts as ended.
            if !has_leader {
                current_keys.extend(previous_keys);
            }
            for FindingKey { kind, node } in previous_keys.difference(&current_keys) {
                events.push(match node {
                    Some(node) => format!("{kind} of node {node} has ended"),
                    None => format!("{kind} has ended"),
                });
            }
        }
        self.finding_keys = Some(current_keys);
    }
}
