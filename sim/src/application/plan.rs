//! The random faults of a run: how they are drawn from its seed, and their file.
//!
//! The times in a plan count only while [`World::random_faults`](super::World::random_faults) runs. So the plan does not depend
//! on how long the scripted parts of a test take, and it stays valid when shrinking changes them.

use core::ops::Range;

use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::Stream;
use serde::{Deserialize, Serialize};

use crate::kit::faults::bursts::{self, collide};
use crate::kit::faults::{Fault, FaultKind, Window, WorldKind};
use crate::kit::runtime::choice::pick;
use crate::kit::search::shrink::Shrink;

/// Version of the file format.
const FORMAT: u64 = 1;
/// IDs from this one on belong to scripted faults.
pub(super) const FIRST_SCRIPTED: u64 = 1_000_000_000;

/// The faults that take an application away from the others. Most bugs of applications need one, so most faults are of these kinds.
const OF_PROCESSES: [FaultKind; 7] = {
    use FaultKind::{Isolation, Pause, PowerLoss, Restart, RollingRestart};
    [Isolation, Isolation, Pause, Pause, Restart, PowerLoss, RollingRestart]
};
/// The other faults. Raft and leases tolerate all of them, so there is no fault of a clock and none that loses synced data.
const OTHERS: [FaultKind; 14] = {
    use FaultKind::{Bridge, Clog, Delay, Duplication, FailedSync, Flapping, FullDisk, Loss};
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
    ]
};

/// A seed and its random faults.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Plan {
    format: u64,
    pub(super) seed: u64,
    hosts: u64,
    pub(super) faults: Vec<Window>,
}

/// The reason why a text is not a plan for this simulation.
#[derive(Debug, thiserror::Error)]
pub(super) enum PlanError {
    #[error("{0}; use the JSON file that a failure names")]
    Syntax(#[from] serde_json::Error),
    #[error("it has format {0}, but this version reads only format {FORMAT}")]
    Format(u64),
    #[error("it is for {found} hosts, but the simulation has {expected}")]
    Hosts { found: u64, expected: u64 },
    #[error("fault {id} {problem}; correct it or remove it")]
    Fault { id: u64, problem: String },
}

impl Plan {
    pub(super) fn empty(seed: u64, hosts: u64) -> Plan {
        Plan { format: FORMAT, seed, hosts, faults: Vec::new() }
    }

    /// Parses the plan of a simulation with this number of hosts.
    pub(super) fn parse(text: &str, hosts: u64) -> Result<Plan, PlanError> {
        #[derive(Deserialize)]
        struct Header {
            format: u64,
        }
        let text = text.trim_start_matches('\u{feff}');
        let Header { format } = serde_json::from_str(text)?;
        if format != FORMAT {
            return Err(PlanError::Format(format));
        }
        let plan: Plan = serde_json::from_str(text)?;
        if plan.hosts != hosts {
            return Err(PlanError::Hosts { found: plan.hosts, expected: hosts });
        }
        for (place, window) in plan.faults.iter().enumerate() {
            let is_duplicate = plan.faults[..place].iter().any(|other| other.id == window.id);
            let problem = if is_duplicate {
                Some("has the ID of another one".to_owned())
            } else {
                problem_of(window, hosts)
            };
            if let Some(problem) = problem {
                return Err(PlanError::Fault { id: window.id, problem });
            }
        }
        Ok(plan)
    }

    pub(super) fn to_text(&self) -> String {
        serde_json::to_string_pretty(self).expect("a plan consists of numbers and names") + "\n"
    }

    /// Adds random faults that begin and end within a period.
    pub(super) fn draw(&mut self, mut stream: Stream, period: Range<u64>) {
        let hosts = self.hosts;
        let source = bursts::Plan::new(WorldKind::Turmoil, hosts, hosts, period.end);
        let others = source.kinds(|kind| OTHERS.contains(&kind));
        let gap_max = *pick(&mut stream, &[800, 2000, 4000]);
        // A successor can take over from a faulty host only while the others have a quorum.
        let spares_quorum = hosts >= 3 && stream.chance(2, 3);
        let mut begins = period.start + stream.below(gap_max.min((period.end - period.start) / 2 + 1));
        // The faults that a new one can collide with.
        let mut recent: Vec<Window> = Vec::new();
        while begins < period.end {
            recent.retain(|window| window.ends + 1000 > begins);
            let kinds = if stream.chance(2, 3) { &OF_PROCESSES[..] } else { &others };
            let kind = *pick(&mut stream, kinds);
            let longest = ((period.end - period.start) / 2).clamp(15_000, 120_000);
            let (least, most) = *pick(&mut stream, &[(5, 150), (150, 2000), (2000, 6000), (4000, longest)]);
            let ends = (begins + stream.between(least, most)).min(period.end);
            let (first, count) =
                (stream.below(hosts), if stream.chance(1, 8) { stream.between(1, hosts + 1) } else { 1 });
            for host in (first..first + count).map(|place| place % hosts + 1) {
                let fault = if kind == FaultKind::RollingRestart {
                    Fault::RollingRestart
                } else {
                    source.draw(&mut stream, kind, host)
                };
                let window = Window { id: to_u64(self.faults.len()) + 1, begins, ends, fault };
                let collides = recent.iter().any(|other| collide(other, &window));
                if !collides && (!spares_quorum || leaves_quorum(&recent, &window, hosts)) {
                    recent.push(window.clone());
                    self.faults.push(window);
                }
            }
            begins += stream.between(50, gap_max);
        }
    }
}

/// Checks that a fault and those that overlap it name only a minority of the hosts.
fn leaves_quorum(others: &[Window], window: &Window, hosts: u64) -> bool {
    let overlapping = others.iter().filter(|other| other.ends > window.begins).chain([window]);
    let mut victims = Vec::from_iter(overlapping.flat_map(|other| other.fault.victims()));
    victims.sort_unstable();
    victims.dedup();
    2 * to_u64(victims.len()) < hosts
}

fn problem_of(Window { id, begins, ends, fault }: &Window, hosts: u64) -> Option<String> {
    let kind = fault.kind();
    if !OF_PROCESSES.contains(&kind) && !OTHERS.contains(&kind) {
        return Some(format!("is of the kind {kind}, which is not simulated for applications"));
    }
    if let Some(host) = fault.nodes().into_iter().find(|host| !(1..=hosts).contains(host)) {
        return Some(format!("names host {host}, but the simulation has hosts 1 to {hosts}"));
    }
    if ends < begins {
        return Some("ends before it begins".to_owned());
    }
    (!fault.has_sound_sizes() || *id >= FIRST_SCRIPTED)
        .then(|| "has a number that is out of range".to_owned())
}

impl Shrink for Plan {
    const REDUCTIONS: &'static [fn(&Plan) -> Option<Plan>] = &[];

    fn faults(&self) -> &[Window] {
        &self.faults
    }

    fn faults_mut(&mut self) -> &mut Vec<Window> {
        &mut self.faults
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rivven_cluster::rng::Seed;

    use super::*;

    #[test]
    fn drawn_plans_have_every_kind_stay_in_their_period_and_can_be_read_back() {
        let mut kinds = BTreeSet::new();
        for (seed, hosts) in (0..300).zip((1..=5).cycle()) {
            let mut plan = Plan::empty(seed, hosts);
            plan.draw(Seed::new(seed).stream("faults", 0), 7000..27_000);
            assert!(plan.faults.iter().all(|window| window.begins >= 7000 && window.ends <= 27_000));
            assert_eq!(Plan::parse(&plan.to_text(), hosts).unwrap(), plan);
            kinds.extend(plan.faults.iter().map(|window| window.fault.kind()));
        }
        assert_eq!(kinds, OF_PROCESSES.into_iter().chain(OTHERS).collect());
    }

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
}
