//! Finds the events of `health --watch` by comparing each survey with the one before it.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::{BootId, NodeId};
use rivven_cluster::quic::ClusterHealth;

use super::problems::Finding;
use super::survey::{State, Survey};
use super::text::leadership;
use crate::members::role;

/// The problems that repeat what the events about the leader and the members say.
const IMPLIED: [&str; 5] = ["no_quorum", "no_leader", "node_down", "not_ready", "settling"];

/// What the earlier surveys have shown.
#[derive(Default)]
pub struct Changes {
    /// The text that says which node leads. `None` until a member has answered.
    leadership: Option<String>,
    members: BTreeMap<NodeId, Member>,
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

struct Member {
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
            let current = leadership(health);
            match &self.leadership {
                // The first answer only sets the baseline.
                None => events.clear(),
                Some(before) if *before != current => events.push(current.clone()),
                Some(_) => {}
            }
            self.leadership = Some(current);
        }
        let has_leader = survey.health.as_ref().is_ok_and(|health| health.leader.is_some());
        self.compare_problems(problems, has_leader, &mut events);
        events
    }

    fn compare_members(&mut self, health: &ClusterHealth, events: &mut Vec<String>) {
        let mut earlier = std::mem::take(&mut self.members);
        for member in &health.members {
            let node = member.node;
            let mut current = Member {
                // A change of the leader is an event of its own, so the leader counts as a voter.
                role: role(member.part, false),
                state: State::of(health, member),
                boot: member.status.as_ref().map(|status| status.boot),
            };
            match earlier.remove(&node) {
                None => events.push(format!("node {node} has become a member, as a {}", current.role)),
                Some(before) => {
                    current.boot = current.boot.or(before.boot);
                    if before.boot.is_some() && before.boot != current.boot {
                        events.push(format!("node {node} has restarted"));
                    }
                    if before.role != current.role {
                        events.push(format!(
                            "node {node} has changed from {} to {}",
                            before.role, current.role
                        ));
                    }
                    if before.state != current.state {
                        events.push(format!("node {node} is {}", current.state.name()));
                    }
                }
            }
            self.members.insert(node, current);
        }
        events.extend(earlier.keys().map(|node| format!("node {node} is no longer a member")));
    }

    /// Without a leader, most problems are invisible, so none counts as ended.
    fn compare_problems(&mut self, problems: &[Finding], has_leader: bool, events: &mut Vec<String>) {
        let listed = || problems.iter().filter(|problem| !IMPLIED.contains(&problem.kind));
        let mut current: BTreeSet<_> = listed().map(ProblemKey::of).collect();
        if let Some(before) = &self.problems {
            for problem in listed().filter(|problem| !before.contains(&ProblemKey::of(problem))) {
                events.push(format!("{}: {}", problem.kind, problem.message));
            }
            if !has_leader {
                current.extend(before);
            }
            for ProblemKey { kind, node } in before.difference(&current) {
                events.push(match node {
                    Some(node) => format!("{kind} of node {node} has ended"),
                    None => format!("{kind} has ended"),
                });
            }
        }
        self.problems = Some(current);
    }
}
