//! Finds the events of `health --watch` by comparing each survey with the one before it.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::{BootId, NodeId};
use rivven_cluster::quic::ClusterHealth;

use super::problems::Finding;
use super::survey::{State, Survey};
use super::text::leadership;
use crate::members::role;

/// The problems that repeat what the events about the leader and the members say.
const IMPLIED_PROBLEM_KINDS: [&str; 5] = ["no_quorum", "no_leader", "node_down", "not_ready", "settling"];

/// What the earlier surveys have shown.
#[derive(Default)]
pub struct Changes {
    /// The text that says which node leads. `None` until a member has answered.
    leadership: Option<String>,
    members: BTreeMap<NodeId, MemberSummary>,
    /// `None` before the first survey.
    problems: Option<BTreeSet<ProblemKey>>,
}

/// What identifies a problem from one survey to the next.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct ProblemKey {
    kind: &'static str,
    node: Option<NodeId>,
}

impl ProblemKey {
    fn of(problem: &Finding) -> ProblemKey {
        ProblemKey { kind: problem.kind, node: problem.node }
    }
}

struct MemberSummary {
    role: &'static str,
    state: State,
    boot: Option<BootId>,
}

impl Changes {
    /// Returns what has happened since the last call.
    pub fn update(&mut self, survey: &Survey, problems: &[Finding]) -> Vec<String> {
        let mut events = Vec::new();
        if let Ok(health) = &survey.health {
            self.compare_members(health, &mut events);
            let current_leadership = leadership(health);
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
        self.compare_problems(problems, has_leader, &mut events);
        events
    }

    fn compare_members(&mut self, health: &ClusterHealth, events: &mut Vec<String>) {
        let mut previous_members = std::mem::take(&mut self.members);
        for member in &health.members {
            let node = member.node;
            let mut current_member = MemberSummary {
                // A change of the leader is an event of its own, so the leader counts as a voter.
                role: role(member.part, false),
                state: State::of(health, member),
                boot: member.status.as_ref().map(|status| status.boot),
            };
            match previous_members.remove(&node) {
                None => events.push(format!("node {node} has become a member, as a {}", current_member.role)),
                Some(previous_member) => {
                    current_member.boot = current_member.boot.or(previous_member.boot);
                    if previous_member.boot.is_some() && previous_member.boot != current_member.boot {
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
    fn compare_problems(&mut self, problems: &[Finding], has_leader: bool, events: &mut Vec<String>) {
        let explicit_problems =
            || problems.iter().filter(|problem| !IMPLIED_PROBLEM_KINDS.contains(&problem.kind));
        let mut current_keys: BTreeSet<_> = explicit_problems().map(ProblemKey::of).collect();
        if let Some(previous_keys) = &self.problems {
            for problem in
                explicit_problems().filter(|problem| !previous_keys.contains(&ProblemKey::of(problem)))
            {
                events.push(format!("{}: {}", problem.kind, problem.message));
            }
            if !has_leader {
                current_keys.extend(previous_keys);
            }
            for ProblemKey { kind, node } in previous_keys.difference(&current_keys) {
                events.push(match node {
                    Some(node) => format!("{kind} of node {node} has ended"),
                    None => format!("{kind} has ended"),
                });
            }
        }
        self.problems = Some(current_keys);
    }
}
