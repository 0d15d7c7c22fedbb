//! Finds the events of `health --watch` by comparing each survey with the one before it.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::{BootId, NodeId};
use rivven_cluster::quic::ClusterHealth;

use super::problems::Finding;
use super::survey::{MemberState, Survey};
use super::text::describe_leadership;
use crate::members::role;

/// The problems that repeat what the events about the leader and the members say.
const REDUNDANT_KINDS: [&str; 5] = ["no_quorum", "no_leader", "node_down", "not_ready", "settling"];

/// What the earlier surveys have shown.
#[derive(Default)]
pub struct ChangeTracker {
    /// The text that says which node leads. `None` until a member has answered.
    leadership: Option<String>,
    members: BTreeMap<NodeId, MemberSummary>,
    /// `None` before the first survey.
    finding_keys: Option<BTreeSet<FindingKey>>,
}

/// What identifies a problem from one survey to the next.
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
    boot_id: Option<BootId>,
}

impl ChangeTracker {
    /// Returns what has happened since the last call.
    pub fn update(&mut self, survey: &Survey, findings: &[Finding]) -> Vec<String> {
        let mut events = Vec::new();
        if let Ok(health) = &survey.health {
            self.compare_members(health, &mut events);
            let current_leadership = describe_leadership(health);
            match &self.leadership {
                // The first answer only sets the baseline.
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
            let mut current_member = MemberSummary {
                // A change of the leader is an event of its own, so the leader counts as a voter.
                role: role(member.part, false),
                state: MemberState::of(health, member),
                boot_id: member.status.as_ref().map(|status| status.boot),
            };
            match previous_members.remove(&node) {
                None => events.push(format!("node {node} has become a member, as a {}", current_member.role)),
                Some(previous_member) => {
                    current_member.boot_id = current_member.boot_id.or(previous_member.boot_id);
                    if previous_member.boot_id.is_some() && previous_member.boot_id != current_member.boot_id
                    {
                        events.push(format!("node {node} has restarted"));
                    }
                    if previous_member.role != current_member.role {
                        events.push(format!(
                            "node {node} has changed from {} to {}",
                            previous_member.role, current_member.role
                        ));
                    }
                    if previous_member.state != current_member.state {
                        events.push(format!("node {node} is {}", current_member.state.name()));
                    }
                }
            }
            self.members.insert(node, current_member);
        }
        events.extend(previous_members.keys().map(|node| format!("node {node} is no longer a member")));
    }

    /// Without a leader, most problems are invisible, so none counts as ended.
    fn compare_findings(&mut self, findings: &[Finding], has_leader: bool, events: &mut Vec<String>) {
        let explicit_problems = || findings.iter().filter(|finding| !REDUNDANT_KINDS.contains(&finding.kind));
        let mut current_keys: BTreeSet<_> = explicit_problems().map(FindingKey::of).collect();
        if let Some(previous_keys) = &self.finding_keys {
            for finding in
                explicit_problems().filter(|finding| !previous_keys.contains(&FindingKey::of(finding)))
            {
                events.push(format!("{}: {}", finding.kind, finding.message));
            }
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
