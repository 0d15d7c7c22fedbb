//! Scenarios, which define a run as data that can be saved, edited and replayed.
//!
//! [`Scenario::draw`] generates a scenario from a seed, and shrinking removes faults from it. The scenario keeps its
//! seed, which still determines what the clients do and the details of each fault.
//!
//! A scenario's *shape* is the size, timing and load of its cluster. Its *fault plan* is a list of *windows*, each of which
//! is a fault with a start and an end. A *trial* is a run in which every call must succeed. Times are in milliseconds,
//! unless their names say otherwise.
//!
//! The *pure world* drives sans-IO nodes, and the *turmoil world* runs them over QUIC. Scenario files and their errors
//! call an initial member a *founder*, and a joining node a *newcomer*.

pub mod conditions;
mod draw;
pub mod kind;
mod scales;
pub mod shape;
mod times;

use std::collections::BTreeSet;

use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::Seed;
use serde::{Deserialize, Serialize};

use self::conditions::Trial;
use self::kind::{Kind, Scale};
use self::shape::{LEASE_DRIFT_PPM_MAX, NODES_MAX, NODES_MAX_LARGE, Shape};
use crate::cluster::faults;
pub use crate::kit::faults::WorldKind;
use crate::kit::faults::{Fault, FaultKind, Window};

/// The version of the scenario file format. Other versions are rejected.
pub const SCENARIO_FORMAT: u64 = 1;

/// Longest time in a scenario, in milliseconds: one hour.
const TIME_MAX_MS: u64 = shape::NEVER_MS;
/// Largest ID of a fault.
const FAULT_ID_MAX: u64 = 3_600_000;

/// The complete definition of a run: a seed, a world, a shape and a fault plan.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Scenario {
    /// The version of the file format, [`SCENARIO_FORMAT`].
    pub format: u64,
    /// The seed for all random choices during the run.
    pub seed: u64,
    /// The world that runs the scenario.
    pub world: WorldKind,
    /// The size, timing and load of the cluster.
    pub shape: Shape,
    /// The fault plan.
    pub faults: Vec<Window>,
}

/// An error from [`Scenario::parse`].
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    /// The file is not a scenario.
    #[error("not a scenario: {0}")]
    Syntax(#[from] serde_json::Error),
    /// The file uses a format version that this build does not support.
    #[error("the scenario has format {found}, but this build supports only format {SCENARIO_FORMAT}")]
    Format {
        /// Format of the file.
        found: u64,
    },
    /// The values of the scenario contradict each other or are out of range.
    #[error("the scenario is invalid: {0}")]
    Senseless(String),
}

impl Scenario {
    /// Generates the scenario for a seed.
    pub fn draw(seed: u64, world: WorldKind) -> Scenario {
        Scenario::draw_without(seed, world, &BTreeSet::new())
    }

    /// Generates the scenario for a seed, excluding the given kinds of faults.
    pub fn draw_without(seed: u64, world: WorldKind, excluded_faults: &BTreeSet<FaultKind>) -> Scenario {
        Scenario::draw_sized(seed, world, None, excluded_faults)
    }

    /// Like [`Scenario::draw_without`], with `node_count` nodes. If it is `None`, the seed determines their number.
    ///
    /// If the seed's [`Kind`] needs another number of nodes, the scenario is a short run instead.
    ///
    /// # Panics
    ///
    /// Panics if `node_count` is 0, or above [`Scenario::nodes_max`].
    pub fn draw_sized(
        seed: u64,
        world: WorldKind,
        node_count: Option<u64>,
        excluded_faults: &BTreeSet<FaultKind>,
    ) -> Scenario {
        assert!(
            node_count.is_none_or(|node_count| (1..=Scenario::nodes_max(world)).contains(&node_count)),
            "{node_count:?} nodes"
        );
        // The variant selects a case within the kind of run, such as the procedure that an operator follows.
        let (kind, variant) = Kind::with_variant_for_seed(seed, world);
        let mut scenario = Scenario::draw_of_kind(seed, world, kind, variant, node_count, excluded_faults);
        if node_count.is_some_and(|node_count| node_count != scenario.shape.nodes) {
            scenario = Scenario::draw_of_kind(seed, world, Kind::Short, variant, node_count, excluded_faults);
        }
        scenario.faults.retain(|window| !excluded_faults.contains(&window.fault.kind()));
        scenario
    }

    /// Returns the largest number of nodes that a world can run.
    pub fn nodes_max(world: WorldKind) -> u64 {
        // The turmoil world has no large runs. Its largest cluster has `NODES_MAX` nodes and one that a scale-up adds.
        if world == WorldKind::Pure { NODES_MAX_LARGE } else { NODES_MAX + 1 }
    }

    /// Draws the shape and the faults. Each aspect has its own random stream, whose name must not change.
    fn draw_of_kind(
        seed: u64,
        world: WorldKind,
        kind: Kind,
        variant: u64,
        node_count: Option<u64>,
        excluded_faults: &BTreeSet<FaultKind>,
    ) -> Scenario {
        let seed_for_drawing = scenario_seed(seed);
        // Each name has only one stream, whose index is 0.
        let stream = |name: &str| seed_for_drawing.stream(name, 0);
        let scale = Scale::draw(kind, &mut stream("scale"));
        let mut shape = Shape::draw(&mut stream("shape"), scale, node_count);
        shape.adapt_to(kind, variant, scale);
        // Only the turmoil world has DNS lookups.
        if world == WorldKind::Turmoil {
            shape.draw_dns_and_certificates(&mut stream("hosts"));
        }
        if kind == Kind::Large {
            shape.enlarge(variant, &mut stream("size"));
        } else if shape.is_large() {
            // The caller has asked for many nodes.
            shape.configure_large_cluster(shape.nodes);
        } else if kind == Kind::Everything {
            shape.enable_everything(&mut stream("everything"));
        }
        shape.draw_conditions(&mut stream("conditions"));
        // An ordinary run resembles production.
        if scale == Scale::Ordinary {
            shape.use_production_defaults(&mut stream("defaults"));
        } else {
            shape.lower_limits(&mut stream("limits"));
        }
        let mut fault_plan = faults::draw_plan(stream("fault plan"), world, &shape, excluded_faults);
        let rng = &mut stream("operation");
        match kind {
            Kind::Operation => faults::add_operation(variant, rng, world, &mut shape, &mut fault_plan),
            Kind::Maintenance => faults::add_maintenance(variant, rng, world, &mut shape, &mut fault_plan),
            Kind::Everything => faults::add_combined_operations(rng, world, &mut shape, &mut fault_plan),
            Kind::Short | Kind::Lasting | Kind::Graceful | Kind::Long | Kind::Redb | Kind::Large => {}
        }
        shape.draw_features(&mut stream("features"), kind, world);
        faults::add_state_machine_faults(
            kind,
            &mut stream("state machine"),
            world,
            &mut shape,
            &mut fault_plan,
        );
        faults::add_database(kind, &mut stream("database"), world, &mut shape, &mut fault_plan);
        faults::add_space_limits_and_fetches(
            kind,
            &mut stream("scarcity"),
            world,
            &mut shape,
            &mut fault_plan,
        );
        faults::add_final_faults(kind, seed_for_drawing, world, &mut shape, &mut fault_plan);
        // An *embedder* is an application that embeds a node, uses that node's client, and shuts it down under load.
        shape.has_embedder = match shape.trial {
            Some(Trial::Graceful) => true,
            // The embedder's node may have a lasting fault, and then need not serve its own client.
            Some(Trial::Lasting) => false,
            None => !shape.is_large() && stream("embedder").chance(1, 8),
        };
        if shape.lease_reads {
            limit_clock_faults(&mut fault_plan);
        }
        Scenario { format: SCENARIO_FORMAT, seed, world, shape, faults: fault_plan }
    }

    /// Creates a scenario for the pure world from `tape`, the input of a fuzzer.
    ///
    /// The first two bytes are the seed, the next sixteen determine the shape, and the rest determine the faults. The
    /// run takes a few simulated seconds and ends with its faults, so
    /// [`Rule::Liveness`](crate::cluster::checkers::Rule::Liveness) must be ignored.
    pub fn of_tape(tape: &[u8]) -> Scenario {
        let (seed_bytes, remaining_bytes) = tape.split_at(tape.len().min(2));
        let (shape_bytes, fault_bytes) = remaining_bytes.split_at(remaining_bytes.len().min(16));
        // The seed is big-endian, and may have fewer than two bytes.
        let seed = seed_bytes.iter().fold(0, |value, byte| (value << 8) | u64::from(*byte));
        let seed_for_drawing = scenario_seed(seed);
        // A stream `behind` some bytes takes its first draws from them, and is random after that.
        let mut shape = Shape::draw_for_fuzzer(&mut seed_for_drawing.stream("shape", 0).behind(shape_bytes));
        shape.lower_limits(&mut seed_for_drawing.stream("limits", 0));
        let faults =
            faults::draw_plan_from_tape(seed_for_drawing.stream("fault plan", 0).behind(fault_bytes), &shape);
        Scenario { format: SCENARIO_FORMAT, seed, world: WorldKind::Pure, shape, faults }
    }

    /// Returns the seed from which the run derives all its random streams.
    pub fn root(&self) -> Seed {
        Seed::new(self.seed).child("run", 0)
    }

    /// Parses a scenario file.
    ///
    /// # Errors
    ///
    /// Returns an error if the text is not a scenario, has an unsupported format version, or contains invalid values.
    pub fn parse(text: &str) -> Result<Scenario, ScenarioError> {
        #[derive(Deserialize)]
        struct Header {
            format: u64,
        }
        let Header { format } = serde_json::from_str(text)?;
        if format != SCENARIO_FORMAT {
            return Err(ScenarioError::Format { found: format });
        }
        let scenario: Scenario = serde_json::from_str(text)?;
        scenario.check()?;
        Ok(scenario)
    }

    /// Serializes the scenario as indented JSON, which [`Scenario::parse`] reads.
    pub fn to_text(&self) -> String {
        serde_json::to_string_pretty(self).expect("a scenario has only plain fields")
    }

    /// Serializes the scenario as one line of JSON.
    pub fn to_line(&self) -> String {
        serde_json::to_string(self).expect("a scenario has only plain fields")
    }

    fn check(&self) -> Result<(), ScenarioError> {
        self.check_shape()?;
        self.check_faults()
    }

    fn check_shape(&self) -> Result<(), ScenarioError> {
        let shape = &self.shape;
        let nodes_max = Scenario::nodes_max(self.world);
        if !(1..=nodes_max).contains(&shape.nodes) {
            return invalid(format!("{} nodes; there can be 1 to {nodes_max}", shape.nodes));
        }
        if shape.newcomers >= shape.nodes {
            return invalid(format!(
                "{} newcomers of {} nodes: at least one node must be a founder",
                shape.newcomers, shape.nodes
            ));
        }
        // Successors are the nodes that join the survivor of a forced recovery. A survivor of 0 means that there is none.
        let lacks_survivor = shape.successors > 0 && shape.survivor == 0;
        if shape.successors > shape.newcomers || lacks_survivor {
            return invalid("successors are newcomers, and join a node that is there".to_owned());
        }
        if let Err(error) = shape.timing().validate() {
            return invalid(error.to_string());
        }
        if let Some((knob, min)) = shape.knob_below_minimum() {
            return invalid(format!("the knob {knob:?} must be at least {min}"));
        }
        // The think time of clients, and the latencies of messages and of writes, as half-open ranges.
        let time_ranges = [shape.think, shape.message_micros, shape.write_micros];
        if let Some((low, high)) = time_ranges.into_iter().find(|(low, high)| low >= high) {
            return invalid(format!("the range from {low} to {high} is empty"));
        }
        let phase_ends = [shape.faults_until, shape.quorum_until, shape.work_until, shape.ends];
        if !phase_ends.is_sorted() {
            return invalid("faults_until, quorum_until, work_until and ends must not decrease".to_owned());
        }
        // One in `slow_write_in` writes is slow, and takes up to `slow_write`.
        let must_be_positive =
            [shape.clients, shape.shared_keys, shape.slow_write_in, shape.slow_write, shape.value_bytes_max];
        if must_be_positive.contains(&0) {
            return invalid("a count or size in the shape is zero".to_owned());
        }
        self.check_upper_limits()
    }

    fn check_upper_limits(&self) -> Result<(), ScenarioError> {
        let shape = &self.shape;
        let Shape {
            think: (_, think_time_max), patience: client_timeout, distance: remote_site_delay, ..
        } = *shape;
        let times_ms = [
            shape.replace_after,
            shape.election_max,
            client_timeout,
            think_time_max,
            shape.slow_write,
            remote_site_delay,
            shape.ends,
        ];
        if times_ms.into_iter().any(|time_ms| time_ms > TIME_MAX_MS) {
            return invalid(format!("a time in the shape is longer than {TIME_MAX_MS} ms"));
        }
        let delays = [shape.message_micros, shape.write_micros];
        let has_excessive_delay = delays.into_iter().any(|(_, max_micros)| max_micros > TIME_MAX_MS * 1000);
        // The pace is a factor by which clients lengthen their pauses.
        if has_excessive_delay || shape.clients > 1000 || shape.pace > 1000 {
            return invalid(
                "more than 1000 clients, a pace above 1000, or a delay longer than an hour".to_owned(),
            );
        }
        if shape.coordinators > 1000 || shape.explorers > 1000 {
            return invalid(
                "more than 1000 clients that take locks, watch keys or explore the API".to_owned(),
            );
        }
        if shape.group_members > 100 || shape.stall_micros > 1_000_000 || shape.record_bytes_max > 1_000_000 {
            return invalid(
                "more than 100 group members, a stall above a second, or records above 1 MB".to_owned(),
            );
        }
        // `waiting` limits the number of pending requests.
        if shape.record_limits.is_some_and(|limits| limits.unwritten_bytes == 0 || limits.waiting == 0) {
            return invalid("a limit for records is zero".to_owned());
        }
        if shape.value_bytes_max > 1_000_000 {
            return invalid("values may be longer than a command".to_owned());
        }
        Ok(())
    }

    fn check_faults(&self) -> Result<(), ScenarioError> {
        let shape = &self.shape;
        let mut seen_ids = BTreeSet::new();
        for window in &self.faults {
            let unknown_node =
                window.fault.nodes().into_iter().find(|node| !(1..=shape.nodes).contains(node));
            if let Some(node) = unknown_node {
                return invalid(format!("fault {} names node {node}, which is not there", window.id));
            }
            let fault_kind = window.fault.kind();
            if !fault_kind.can_be_injected_in(self.world, shape) {
                return invalid(format!("fault {}: this world or store has no {fault_kind}", window.id));
            }
            if window.ends > TIME_MAX_MS || window.id > FAULT_ID_MAX || !window.fault.has_valid_parameters() {
                return invalid(format!("fault {} has a number that is out of its range", window.id));
            }
            if shape.trial == Some(Trial::Graceful) && !fault_kind.is_graceful() {
                return invalid(format!("fault {}: a graceful trial has no {fault_kind}", window.id));
            }
            if shape.lease_reads && !is_safe_for_read_leases(&window.fault) {
                return invalid(format!("fault {}: leases for reads need a steadier clock", window.id));
            }
            let removed_member_count = if let Fault::JointRemoval { nodes } = &window.fault {
                nodes.len()
            } else if fault_kind == FaultKind::ScaleDown {
                1
            } else {
                0
            };
            if to_u64(removed_member_count) >= shape.initial_member_count() {
                return invalid(format!("fault {} removes all founders", window.id));
            }
            let is_duplicate = !seen_ids.insert(window.id);
            if window.begins >= window.ends || is_duplicate {
                return invalid(format!("fault {} ends before it begins, or is there twice", window.id));
            }
        }
        Ok(())
    }
}

/// Returns the seed from which a scenario is drawn. The run itself uses [`Scenario::root`].
fn scenario_seed(seed: u64) -> Seed {
    Seed::new(seed).child("scenario", 0)
}

/// Limits clock faults to what read leases tolerate.
fn limit_clock_faults(faults: &mut Vec<Window>) {
    for window in faults.iter_mut() {
        if let Fault::ClockDrift { ppm, .. } = &mut window.fault {
            // The plan draws drifts of up to ten times `LEASE_DRIFT_PPM_MAX`.
            *ppm /= 10;
        }
    }
    faults.retain(|window| is_safe_for_read_leases(&window.fault));
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other faults leave clocks alone")]
fn is_safe_for_read_leases(fault: &Fault) -> bool {
    match fault {
        Fault::ClockJump { .. } => false,
        Fault::ClockDrift { ppm, .. } => ppm.abs() <= LEASE_DRIFT_PPM_MAX,
        _ => true,
    }
}

fn invalid(reason: String) -> Result<(), ScenarioError> {
    Err(ScenarioError::Senseless(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenario_round_trips_through_serialization() {
        for seed in 0..20 {
            let scenario = Scenario::draw(seed, WorldKind::Pure);
            assert_eq!(Scenario::parse(&scenario.to_text()).unwrap(), scenario);
        }
    }

    #[test]
    fn some_seeds_use_the_coordination_workload() {
        let texts = (0..100).map(|seed| Scenario::draw(seed, WorldKind::Pure).to_line());
        let count = texts.filter(|text| text.contains("coordinators")).count();
        assert!((15..45).contains(&count), "{count} of 100");
    }

    #[test]
    fn requested_size_is_exact_and_valid() {
        for (seed, nodes) in (0..400).zip([1, 2, 3, 4, 7, 9, 12].into_iter().cycle()) {
            let scenario = Scenario::draw_sized(seed, WorldKind::Pure, Some(nodes), &BTreeSet::new());
            assert_eq!(scenario.shape.nodes, nodes, "seed {seed}");
            assert!(scenario.check().is_ok(), "seed {seed}: {:?}", scenario.check());
        }
    }

    #[test]
    fn some_seeds_run_the_defaults_of_production_with_a_distant_node() {
        let shapes = (0..200).map(|seed| Scenario::draw(seed, WorldKind::Pure).shape);
        let shape =
            shapes.into_iter().find(|it| it.distance > 0 && it.has_partitions()).expect("one of so many");
        assert_eq!((shape.timing(), shape.limits(), shape.flow()), Default::default());
        assert_eq!(shape.partitioning(1, 1).map(|it| (it.settings, it.replicas)), Some(Default::default()));
        assert!(shape.has_default_methods && shape.knobs.is_empty());
    }

    #[test]
    fn some_seeds_use_lease_reads_and_steady_clocks() {
        let scenarios: Vec<Scenario> = (0..100).map(|seed| Scenario::draw(seed, WorldKind::Pure)).collect();
        let (with_leases, without_leases): (Vec<Scenario>, Vec<Scenario>) =
            scenarios.into_iter().partition(|scenario| scenario.shape.lease_reads);
        assert!((15..50).contains(&with_leases.len()), "{} of 100", with_leases.len());
        let is_safe =
            |scenario: &Scenario| scenario.faults.iter().all(|window| is_safe_for_read_leases(&window.fault));
        assert!(with_leases.iter().all(is_safe));
        let unsafe_one = without_leases.into_iter().find(|scenario| !is_safe(scenario));
        let mut scenario = unsafe_one.expect("other clocks jump and drift");
        scenario.shape.lease_reads = true;
        assert!(Scenario::parse(&scenario.to_text()).unwrap_err().to_string().contains("steadier clock"));
    }

    #[test]
    fn invalid_scenario_is_rejected_with_a_reason() {
        let text = Scenario::draw(1, WorldKind::Pure).to_text();
        let refused = |from: &str, to: &str| {
            assert!(text.contains(from), "{from}");
            Scenario::parse(&text.replacen(from, to, 1)).unwrap_err().to_string()
        };
        assert!(refused("\"format\": 1", "\"format\": 9").contains("format 9"));
        assert!(refused("\"seed\": 1", "\"seed\": \"x\"").contains("line"));
        assert!(refused("\"nodes\": ", "\"nodes\": 9999").contains("nodes"));
        let with = |fault: &str| {
            let window = format!("{{\"id\": 1, \"begins\": 1, \"ends\": 2, \"fault\": {fault}}}");
            let mut scenario = Scenario::draw(1, WorldKind::Pure);
            scenario.faults.clear();
            let text = scenario.to_text().replacen("\"faults\": []", &format!("\"faults\": [{window}]"), 1);
            Scenario::parse(&text).unwrap_err().to_string()
        };
        assert!(with(r#"{"clock-drift": {"node": 1, "ppm": -1000000}}"#).contains("range"));
        assert!(with(r#"{"slow-sync": {"node": 1, "most": 0}}"#).contains("range"));
        assert!(with(r#"{"restart": {"node": 77}}"#).contains("node 77"));
    }
}
