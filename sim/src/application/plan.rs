//! [`Plan`]: the random faults of a run, and the JSON file that stores them.
//!
//! The times in a plan count only while [`World::random_faults`](super::World::random_faults) runs. So the plan does not depend
//! on how long the scripted parts of a test take, and it stays valid when shrinking changes them.

use core::num::NonZeroU16;

use rivven_cluster::primitives::{to_u64, to_usize};
use serde::{Deserialize, Serialize};

use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::report::Lane;
use crate::kit::search::shrink::Shrink;

/// Version of the file format.
const FORMAT_VERSION: u64 = 1;
/// The lowest ID of a scripted fault, which the test asks for explicitly. Random faults have lower IDs.
pub(super) const FIRST_SCRIPTED_ID: u64 = 1_000_000_000;

/// The end time of a fault that lasts until the test ends it.
pub(super) const OPEN_ENDED: u64 = u64::MAX;

/// The faults that stop a process or cut it off. Most bugs of applications need one, so most faults are of these kinds.
/// A kind that is listed several times is drawn more often.
pub(super) const PRIMARY_KINDS: [FaultKind; 11] = {
    use FaultKind::{Isolation, Pause, PowerLoss, Restart, RollingRestart, Unreachable};
    [
        Isolation,
        Isolation,
        Unreachable,
        Pause,
        Pause,
        Restart,
        Restart,
        PowerLoss,
        PowerLoss,
        PowerLoss,
        RollingRestart,
    ]
};
/// The faults that are drawn less often. Raft and leases must tolerate them, so none affects a clock or loses synced data.
pub(super) const SECONDARY_KINDS: [FaultKind; 15] = {
    use FaultKind::{Bridge, Clog, Delay, DiskFills, Duplication, FailedSync, Flapping, FullDisk, Loss};
    use FaultKind::{OneWay, Partition, ReorderedWrites, Reordering, SlowSync, TornWrites};
    [
        Loss,
        Duplication,
        Reordering,
        Delay,
        Clog,
        Partition,
        OneWay,
        Bridge,
        Flapping,
        TornWrites,
        ReorderedWrites,
        SlowSync,
        FailedSync,
        FullDisk,
        DiskFills,
    ]
};

/// A seed and its random faults.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Plan {
    /// Version of the file format.
    format: u64,
    pub(super) seed: u64,
    /// Number of hosts that the simulation was created with. Their IDs are 1 to `hosts`.
    hosts: u64,
    /// Names of the hosts that the test has added, in the order of their IDs, which begin at `hosts + 1`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    added_hosts: Vec<String>,
    /// Maximum number of changes that a node keeps for watches during the random faults. `None` keeps the default limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) history: Option<NonZeroU16>,
    /// The faults. A [`Window`] is a fault with its ID and the times at which it begins and ends.
    pub(super) faults: Vec<Window>,
}

/// The reason why a text is not a plan for this simulation.
#[derive(Debug, thiserror::Error)]
pub(super) enum PlanError {
    #[error("{0}; use the JSON file that a failure names")]
    Syntax(#[from] serde_json::Error),
    #[error("it has format {0}, but this version reads only format {FORMAT_VERSION}")]
    Format(u64),
    #[error("it is for {found} hosts, but the simulation has {expected}")]
    Hosts { found: u64, expected: u64 },
    #[error("fault {id} {problem}; correct it or remove it")]
    Fault { id: u64, problem: String },
}

impl Plan {
    pub(super) fn empty(seed: u64, host_count: u64) -> Plan {
        Plan {
            format: FORMAT_VERSION,
            seed,
            hosts: host_count,
            added_hosts: Vec::new(),
            history: None,
            faults: Vec::new(),
        }
    }

    /// Parses the plan of a simulation with this number of hosts, and warns of unknown fields in its faults.
    pub(super) fn parse(text: &str, host_count: u64) -> Result<Plan, PlanError> {
        // The version is read first, because a file of another version may have other fields.
        #[derive(Deserialize)]
        struct Header {
            format: u64,
        }
        // Some editors begin a file with a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        let Header { format } = serde_json::from_str(text)?;
        if format != FORMAT_VERSION {
            return Err(PlanError::Format(format));
        }
        let (plan, unknown_fields) = Plan::deserialize_with_unknown_fields(text)?;
        if plan.hosts != host_count {
            return Err(PlanError::Hosts { found: plan.hosts, expected: host_count });
        }
        let total_host_count = host_count + to_u64(plan.added_hosts.len());
        for (index, window) in plan.faults.iter().enumerate() {
            let is_duplicate = plan.faults[..index].iter().any(|earlier| earlier.id == window.id);
            let problem = if is_duplicate {
                Some("has the ID of another one".to_owned())
            } else {
                describe_invalid_fault(window, total_host_count)
            };
            if let Some(problem) = problem {
                return Err(PlanError::Fault { id: window.id, problem });
            }
        }
        for field in unknown_fields {
            eprintln!("warning: the unknown field {field} of the plan is ignored");
        }
        Ok(plan)
    }

    /// Returns the plan, and the paths of the JSON fields that were ignored.
    fn deserialize_with_unknown_fields(text: &str) -> Result<(Plan, Vec<String>), serde_json::Error> {
        let mut json = serde_json::Deserializer::from_str(text);
        let mut unknown_fields = Vec::new();
        let plan = serde_ignored::deserialize(&mut json, |field| unknown_fields.push(field.to_string()))?;
        json.end()?;
        Ok((plan, unknown_fields))
    }

    pub(super) fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a plan consists of numbers and names") + "\n"
    }

    /// Records the name of a host that the test has added. It replaces the name that a replayed plan has for that host.
    pub(super) fn record_host_name(&mut self, host: u64, name: &str) {
        let first_added_host = self.hosts + 1;
        let index = to_usize(host - first_added_host);
        match self.added_hosts.get_mut(index) {
            Some(planned_name) => name.clone_into(planned_name),
            None => self.added_hosts.push(name.to_owned()),
        }
    }

    /// Returns the name of an actor as the subject of a message, such as "host 2" or "the test".
    ///
    /// An actor is identified by its [`Lane`], which is its row in the timeline.
    pub(super) fn describe_actor(&self, actor: Lane) -> String {
        match actor {
            Lane::Application(host) | Lane::Node(host) => match self.added_host_name(host) {
                Some(name) => format!("host {host} ({name})"),
                None => format!("host {host}"),
            },
            Lane::Resource(name) => format!("the resource `{name}`"),
            Lane::Test => "the test".to_owned(),
            Lane::Client(_) | Lane::Clients | Lane::World => "the simulator".to_owned(),
        }
    }

    /// Returns the label of a lane in the log. The program of an added host is labelled with the name of that host.
    pub(super) fn lane_label(&self, lane: Lane) -> String {
        if let Lane::Application(host) = lane
            && let Some(name) = self.added_host_name(host)
        {
            return name.to_owned();
        }
        lane.to_string()
    }

    /// Describes a fault. Its `Display` prints every host as "node N", which this replaces by the name of an added host.
    pub(super) fn describe_fault(&self, fault: &Fault) -> String {
        // The trailing space makes sure that a delimiter follows each number, so that "node 1" does not match "node 12".
        let mut text = format!("{fault} ");
        let mut legend = String::new();
        for host in fault.nodes() {
            let Some(name) = self.added_host_name(host) else { continue };
            let node_reference = |delimiter: char| format!("node {host}{delimiter}");
            match [' ', ','].into_iter().find(|delimiter| text.contains(&node_reference(*delimiter))) {
                Some(delimiter) => {
                    text = text.replacen(&node_reference(delimiter), &format!("{name}{delimiter}"), 1)
                }
                // The number occurs only in a list of nodes, so it is explained at the end.
                None => legend += &format!("; {host} is {name}"),
            }
        }
        format!("{}{legend}", text.trim_end())
    }

    /// Describes the limit of the changes that are kept for watches, if the plan sets one.
    pub(super) fn describe_watch_history_limit(&self) -> Option<String> {
        self.history.map(|change_count| format!("watches fall behind after {change_count} changes"))
    }

    fn added_host_name(&self, host: u64) -> Option<&str> {
        let first_added_host = self.hosts + 1;
        if host < first_added_host {
            return None;
        }
        self.added_hosts.get(to_usize(host - first_added_host)).map(String::as_str)
    }
}

/// Checks whether the test has asked for a fault explicitly. All other faults are random.
pub(super) fn is_scripted(window: &Window) -> bool {
    window.id >= FIRST_SCRIPTED_ID
}

/// Describes why a fault is invalid in a simulation with this number of hosts, if it is.
fn describe_invalid_fault(window: &Window, host_count: u64) -> Option<String> {
    let Window { begins, ends, fault, .. } = window;
    let kind = fault.kind();
    if !PRIMARY_KINDS.contains(&kind) && !SECONDARY_KINDS.contains(&kind) {
        return Some(format!("is of the kind {kind}, which is not simulated for applications"));
    }
    if let Some(host) = fault.nodes().into_iter().find(|host| !(1..=host_count).contains(host)) {
        return Some(format!("names host {host}, but the simulation has hosts 1 to {host_count}"));
    }
    if ends < begins {
        return Some("ends before it begins".to_owned());
    }
    // A plan has only random faults.
    let is_id_too_high = is_scripted(window);
    if !fault.has_valid_parameters() || is_id_too_high {
        return Some("has a number that is out of range".to_owned());
    }
    None
}

impl Shrink for Plan {
    const REDUCTIONS: &'static [fn(&Plan) -> Option<Plan>] = &[without_watch_history_limit];

    fn faults(&self) -> &[Window] {
        &self.faults
    }

    fn faults_mut(&mut self) -> &mut Vec<Window> {
        &mut self.faults
    }
}

/// A step of shrinking that always applies: it returns to the default limit of the changes that are kept for watches.
fn without_watch_history_limit(plan: &Plan) -> Option<Plan> {
    Some(Plan { history: None, ..plan.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_however_it_was_saved_and_a_wrong_plan_is_explained() {
        let text = r#"{ "format": 1, "seed": 7, "hosts": 3, "faults": [{ "id": 2, "begins": 10, "ends": 20, "fault": { "pause": { "node": 3 } } }] }"#;
        let faults = vec![Window { id: 2, begins: 10, ends: 20, fault: Fault::Pause { node: 3 } }];
        assert_eq!(
            Plan::parse(&format!("\u{feff}{text}\r\n"), 3).unwrap(),
            Plan { faults, ..Plan::empty(7, 3) }
        );
        for (right, wrong, complaint) in [
            ("\"format\": 1", "\"format\": 2", "format 2"),
            ("\"node\": 3", "\"node\": 4", "fault 2 names host 4"),
            ("\"hosts\": 3", "\"hosts\": 5", "it is for 5 hosts"),
            ("pause", "bit-rot", "of the kind bit-rot"),
            ("\"ends\": 20", "\"ends\": 9", "ends before it begins"),
            ("\"seed\"", "\"sead\"", "unknown field `sead`"),
        ] {
            let error = Plan::parse(&text.replace(right, wrong), 3).unwrap_err().to_string();
            assert!(error.contains(complaint), "{error}");
        }
    }

    #[test]
    fn unknown_fields_of_a_fault_are_named() {
        let text = r#"{ "format": 1, "seed": 7, "hosts": 3, "faults": [{ "id": 2, "begins": 10, "ends": 20, "end": 30, "fault": { "pause": { "node": 3, "nodes": [1] } } }] }"#;
        let (_, unknown_fields) = Plan::deserialize_with_unknown_fields(text).unwrap();
        assert_eq!(unknown_fields, ["faults.0.end", "faults.0.fault.nodes"]);
        assert!(Plan::parse(text, 3).is_ok());
    }
}
