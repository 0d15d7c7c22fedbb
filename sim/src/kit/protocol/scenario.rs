//! The scenario of a run: its seed, number of nodes and fault plan, in a form that can be saved and edited.

use std::collections::BTreeSet;

use rivven_cluster::rng::Seed;
use serde::{Deserialize, Serialize};

use super::{FaultKind, Protocol};
use crate::kit::faults::{self, Window};
use crate::kit::search::shrink::Shrink;

/// Version of the file format.
const FORMAT_VERSION: u64 = 1;

/// Kinds of faults that the engine can simulate for any protocol.
pub const KINDS: &[FaultKind] = &[
    FaultKind::Loss,
    FaultKind::Duplication,
    FaultKind::Reordering,
    FaultKind::Delay,
    FaultKind::Clog,
    FaultKind::Partition,
    FaultKind::OneWay,
    FaultKind::Bridge,
    FaultKind::Ring,
    FaultKind::Isolation,
    FaultKind::Flapping,
    FaultKind::PowerLoss,
    FaultKind::TornWrites,
    FaultKind::ReorderedWrites,
    FaultKind::Restart,
    FaultKind::Pause,
    FaultKind::ClockJump,
    FaultKind::ClockDrift,
    FaultKind::SlowSync,
];

/// All data that determines a run of a protocol.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Scenario {
    /// Always [`FORMAT_VERSION`].
    format: u64,
    /// Seed for everything that the other fields do not determine, such as delays, losses and requests.
    pub seed: u64,
    /// Number of nodes. They are numbered from 1.
    pub nodes: u64,
    /// The fault plan: each fault with its start and end time.
    pub faults: Vec<Window>,
}

/// The text is not a valid scenario. Nothing was run.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    /// The text is not JSON, or its fields are not those of a scenario.
    #[error("not a scenario: {0}")]
    Syntax(#[from] serde_json::Error),
    /// The file has a format version that this simulator does not support.
    #[error("the scenario has format {0}, and this simulator reads format {FORMAT_VERSION}")]
    Format(u64),
    /// A value is outside its range.
    #[error("the scenario is invalid: {0}")]
    Invalid(String),
}

impl Scenario {
    /// Derives the number of nodes and the fault plan from a seed.
    ///
    /// # Panics
    ///
    /// If a range in the [setting](Protocol::setting) of the protocol is empty, or its phases are not in order.
    pub fn draw<P: Protocol>(protocol: &P, seed: u64) -> Scenario {
        let setting = protocol.setting();
        setting.assert_valid();
        let scenario_seed = Seed::new(seed).child("protocol scenario", 0);
        let node_count_min = *setting.nodes.start();
        let node_count_max = *setting.nodes.end();
        // `between` excludes its upper bound.
        let node_count = scenario_seed.stream("nodes", 0).between(node_count_min, node_count_max + 1);
        let tolerated_kinds: Vec<FaultKind> =
            KINDS.iter().copied().filter(|kind| protocol.survives(*kind)).collect();
        let fault_rng = scenario_seed.stream("faults", 0);
        let faults = faults::draw_burst_plan(fault_rng, &tolerated_kinds, node_count, setting.faults_until);
        Scenario { format: FORMAT_VERSION, seed, nodes: node_count, faults }
    }

    /// Parses and validates the output of [`to_text`](Scenario::to_text) or [`to_line`](Scenario::to_line).
    ///
    /// # Errors
    ///
    /// [`ScenarioError`], if the text is not a valid scenario for this protocol.
    pub fn parse<P: Protocol>(protocol: &P, text: &str) -> Result<Scenario, ScenarioError> {
        let scenario: Scenario = serde_json::from_str(text)?;
        if scenario.format != FORMAT_VERSION {
            return Err(ScenarioError::Format(scenario.format));
        }
        scenario.validate(protocol).map_err(ScenarioError::Invalid)?;
        Ok(scenario)
    }

    /// Returns the scenario as pretty-printed JSON.
    #[must_use]
    pub fn to_text(&self) -> String {
        serde_json::to_string_pretty(self).expect("a scenario has only plain fields")
    }

    /// Returns the scenario as JSON, on one line.
    #[must_use]
    pub fn to_line(&self) -> String {
        serde_json::to_string(self).expect("a scenario has only plain fields")
    }

    /// Returns the seed from which all seeds of the run are derived.
    pub(super) fn root_seed(&self) -> Seed {
        Seed::new(self.seed).child("protocol run", 0)
    }

    /// Checks the nodes and faults against the protocol's [setting](Protocol::setting), its simulation parameters.
    ///
    /// The error describes the first invalid value.
    fn validate<P: Protocol>(&self, protocol: &P) -> Result<(), String> {
        let setting = protocol.setting();
        if !setting.nodes.contains(&self.nodes) {
            return Err(format!("it has {} nodes, but the protocol allows {:?}", self.nodes, setting.nodes));
        }
        let latest_end_ms = setting.faults_until;
        let mut seen_ids = BTreeSet::new();
        for Window { id, begins, ends, fault } in &self.faults {
            let kind = fault.kind();
            if !KINDS.contains(&kind) {
                return Err(format!("fault {id}: {kind} is not supported for custom protocols"));
            }
            if let Some(node) = fault.nodes().into_iter().find(|node| !(1..=self.nodes).contains(node)) {
                return Err(format!("fault {id}: there is no node {node}"));
            }
            if !fault.has_valid_parameters() {
                return Err(format!("fault {id}: a number is outside its range"));
            }
            if begins >= ends || *ends > latest_end_ms {
                return Err(format!(
                    "fault {id} lasts from {begins} to {ends} ms; it must end by {latest_end_ms} ms"
                ));
            }
            let is_unique = seen_ids.insert(id);
            // The ID is multiplied into the 64-bit key of a random stream, which must not overflow.
            let is_too_large = *id > u64::from(u32::MAX);
            if !is_unique || is_too_large {
                return Err(format!("fault {id}: the ID is too large or not unique"));
            }
        }
        Ok(())
    }
}

impl Shrink for Scenario {
    const REDUCTIONS: &'static [fn(&Scenario) -> Option<Scenario>] = &[without_last_node];

    fn faults(&self) -> &[Window] {
        &self.faults
    }

    fn faults_mut(&mut self) -> &mut Vec<Window> {
        &mut self.faults
    }
}

/// Removes the node with the highest number, and the faults that name it. Returns `None` if it is the only node.
fn without_last_node(scenario: &Scenario) -> Option<Scenario> {
    if scenario.nodes <= 1 {
        return None;
    }
    let last_node = scenario.nodes;
    let mut smaller = scenario.clone();
    smaller.nodes -= 1;
    smaller.faults.retain(|window| !window.fault.nodes().contains(&last_node));
    Some(smaller)
}
