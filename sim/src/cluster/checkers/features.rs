//! (Ours, not from a paper) No node receives a message that it cannot decode, and no upgrade locks a member out.
//!
//! A node that was rolled back is exempt. It is expected to halt, and the messages that it receives until then were
//! meant for its newer version. A new node that runs an earlier version cannot join either.
//!
//! A new cluster must also begin at the latest feature level (`FEATURE_LEVEL`), and at the latest *version* of the application's
//! state machine.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::node::Message;
use rivven_cluster::partition::metadata::{FEATURE_LEVEL, FEATURE_LEVEL_FIRST};
use rivven_cluster::raft::Content;
use rivven_cluster::session::{command_in, time_in};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::StateMachine as _;

use super::{Rule, Verdict, violated};
use crate::cluster::app::Application;
use crate::cluster::scenario::Scenario;

/// The first part of a run, in which the initial level is checked. A member that restarts in it forgets that its cluster is new.
const STARTUP_PERIOD: Duration = Duration::from_millis(1500);

/// Lowest feature level at which a node forwards several proposals in one message.
const BATCHED_FORWARDS_LEVEL: u16 = 2;

/// Remembers the feature levels of the nodes.
#[derive(Default)]
pub struct Features {
    supported_levels: SortedMap<u64, SupportedLevels>,
    /// Nodes that have been members.
    members: BTreeSet<u64>,
    /// Cluster time before which every command must run at the latest level and version; `None` if that is not checked.
    initial_level_checked_until: Option<Duration>,
    /// Latest version of the state machine that all initial members support.
    initial_version: u16,
}

/// The feature level that the process of a node supports, and the highest that the node ever supported.
struct SupportedLevels {
    current: u16,
    highest: u16,
}

impl SupportedLevels {
    fn is_rolled_back(&self) -> bool {
        self.highest > self.current
    }
}

/// Returns the lowest feature level at which a message may be sent.
pub fn required_level_of(message: &Message) -> u16 {
    match message {
        Message::Forwards { .. } => BATCHED_FORWARDS_LEVEL,
        Message::Formation(_)
        | Message::Raft(_)
        | Message::Forward { .. }
        | Message::Forwarded { .. }
        | Message::Transfer(_)
        | Message::ReadIndex(_)
        | Message::ReadIndexAt { .. }
        | Message::Announce { .. }
        | Message::Notice { .. }
        | Message::Meet { .. }
        | Message::Dismissed { .. }
        | Message::Beat(_)
        | Message::Alterations(_)
        | Message::Records(_) => FEATURE_LEVEL_FIRST,
    }
}

impl Features {
    /// Creates the checker for a scenario.
    pub fn of(Scenario { shape, faults, .. }: &Scenario, app: &impl Application) -> Features {
        // Upgrades of the application begin after a third of the time with faults.
        let upgrades_begin_at = Duration::from_millis(shape.faults_until / 3);
        let is_upgraded_early = app.releases() > 1 && upgrades_begin_at < STARTUP_PERIOD;
        // A fault that begins at time 0 restarts no node.
        let has_early_fault = faults
            .iter()
            .any(|window| window.begins > 0 && Duration::from_millis(window.begins) < STARTUP_PERIOD);
        // The time of the rolling upgrade is 0 if all nodes start on the current release.
        let starts_on_earlier_release = shape.upgrade_at > 0;
        let is_checked = !starts_on_earlier_release && !is_upgraded_early && !has_early_fault;
        let election_timeout_min = Duration::from_millis(shape.election_min);
        let initial_level_checked_until = is_checked.then_some(election_timeout_min);
        let first_release = 1;
        let initial_version = *app.machine_of(first_release).rules().versions().end();
        Features { initial_level_checked_until, initial_version, ..Features::default() }
    }

    /// Returns whether the level of the first commands is checked.
    pub(super) fn checks_initial_level(&self) -> bool {
        self.initial_level_checked_until.is_some()
    }

    /// Checks that a new cluster runs its first commands at the latest level and version.
    ///
    /// `level` and `version` are those before the entry, and `now` is the simulated time.
    pub fn on_commit(&self, content: Option<&Content>, level: u16, version: u16, now: Duration) -> Verdict {
        let is_below_latest = level < FEATURE_LEVEL || version < self.initial_version;
        if !is_below_latest || now >= STARTUP_PERIOD {
            return Ok(());
        }
        let Some(Content::Command(payload)) = content else { return Ok(()) };
        let is_client_command = command_in(payload).is_some();
        if is_client_command
            && let Some(cluster_time) = time_in(payload)
            && let Some(checked_until) = self.initial_level_checked_until
            && cluster_time.elapsed() < checked_until
        {
            return violated(
                Rule::Features,
                format!("a new cluster executes a command at level {level} and version {version}"),
            );
        }
        Ok(())
    }

    /// Records the feature level that a new process of `node` supports.
    pub fn on_start(&mut self, node: u64, supported_level: u16) {
        let highest = match self.supported_levels.get(&node) {
            Some(previous) => previous.highest.max(supported_level),
            None => supported_level,
        };
        self.supported_levels.insert(node, SupportedLevels { current: supported_level, highest });
    }

    /// Checks whether the process of `node` supports the latest feature level.
    pub fn supports_latest_level(&self, node: u64) -> bool {
        self.supported_levels.get(&node).is_some_and(|levels| levels.current == FEATURE_LEVEL)
    }

    /// Checks whether the process of `node` supports this feature level.
    pub fn supports_level(&self, node: u64, level: u16) -> bool {
        self.supported_levels.get(&node).is_some_and(|levels| levels.current >= level)
    }

    /// Checks that `node`, which has not halted, supports the feature level of its state.
    pub fn check_level(&self, node: u64, level: u16) -> Verdict {
        let Some(levels) = self.supported_levels.get(&node) else { return Ok(()) };
        let supported_level = levels.current;
        if supported_level >= level {
            return Ok(());
        }
        violated(
            Rule::Features,
            format!("node {node} supports level {supported_level}, and runs at level {level}"),
        )
    }

    /// Records that `node` has become a member.
    pub fn on_join(&mut self, node: u64) {
        self.members.insert(node);
    }

    /// Checks that `node` supports a message that it receives.
    pub fn on_receive(&self, node: u64, message: &Message) -> Verdict {
        let Some(levels) = self.supported_levels.get(&node) else { return Ok(()) };
        let supported_level = levels.current;
        let required_level = required_level_of(message);
        if required_level <= supported_level || levels.is_rolled_back() {
            return Ok(());
        }
        let description = format!(
            "node {node} understands level {supported_level} and is sent what came with level {required_level}"
        );
        violated(Rule::Features, description)
    }

    /// Checks a report of `node` that the cluster uses a feature level that it does not support.
    pub fn check_unsupported_level_report(&self, node: u64) -> Verdict {
        let is_rolled_back = self.supported_levels.get(&node).is_some_and(SupportedLevels::is_rolled_back);
        if is_rolled_back || !self.members.contains(&node) {
            return Ok(());
        }
        violated(Rule::Features, format!("the level was raised over the head of node {node}"))
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::id::Term;

    use super::*;

    #[test]
    fn unsupported_message_is_a_violation_unless_the_receiver_was_rolled_back() {
        let message = Message::Forwards { term: Term::new(1), wanted: Vec::new() };
        let later_level = 2;
        let mut checker = Features::default();
        checker.on_start(1, FEATURE_LEVEL_FIRST);
        assert_eq!(checker.check_unsupported_level_report(1), Ok(()), "it is new");
        checker.on_join(1);
        assert!(checker.on_receive(1, &message).is_err());
        assert!(checker.check_unsupported_level_report(1).is_err());
        checker.on_start(1, later_level);
        assert_eq!(checker.on_receive(1, &message), Ok(()));
        assert!(checker.check_unsupported_level_report(1).is_err(), "it understands everything");
        checker.on_start(1, FEATURE_LEVEL_FIRST);
        assert_eq!(
            (checker.on_receive(1, &message), checker.check_unsupported_level_report(1)),
            (Ok(()), Ok(()))
        );
    }
}
