//! Adds a cluster operation, such as a recovery or a restore, to a fault plan.
//!
//! The operation is generated from its own random stream, after the other faults. Faults that would make it impossible
//! are removed, such as a wiped disk when only one node will remain, or a network partition while the initial member
//! searches for its cluster.
//!
//! | Kind | What happens | Required behavior |
//! |---|---|---|
//! | `recovery` | All nodes but one are lost. That node is force-recovered, and new nodes join it. In the pure world, the lost nodes return. | It serves all data that it held, and the lost nodes stop. |
//! | `restore` | A node is backed up, all nodes are lost, and the backup is restored. | It serves all data in the backup, and lost nodes that return stop. |
//! | `founder-emptied` | The only initial member restarts with an empty disk and its original configuration. With a founding record, that happens at any time. | No second cluster forms. |
//! | `founder-damaged` | The same, with a damaged disk. | The node rejoins its cluster. |
//! | `split-brain` | The only initial member is cut off, loses its disk, and bootstraps a second cluster (pure world). | Once they meet, only one cluster accepts writes. |
//! | `two-names` | Some nodes list a peer under a name other than its advertised one. | All nodes connect. |
//! | `relocation` | All nodes stop and restart at new addresses. | All nodes connect. |
//! | `joint-removal` | One membership change removes several voters, often including the leader. | The change succeeds. |
//! | `clone` | A stopped host is copied, and both copies run (pure world). | No node panics. |
//! | `reassignments` | Reassignments are continuously started, replaced and canceled. | Enough complete copies remain. |
//! | `wall-clock` | Wall clocks are briefly wrong by minutes to years (pure world). | Retention deletes no record early. |
//!
//! After a recovery or a restore, the checkers continue from the committed entries and records that the surviving node
//! held. They do not require any other data to survive. Locks, transactions, watches and registers are checked on both
//! branches of the log.
//!
//! A *founding record* is a file that allows a node to bootstrap a cluster, so a node that has lost its disk cannot do so
//! again. The *pure world* drives sans-IO nodes, and the *turmoil world* runs them over QUIC. The [`Shape`] holds the
//! parameters of a run, and a [`Window`] is a fault with its start and end. Times are in milliseconds from the start of the
//! run. `rng.between` excludes its upper bound.

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::Stream;

use crate::cluster::scenario::WorldKind;
use crate::cluster::scenario::kind::VARIANT_COUNT;
use crate::cluster::scenario::shape::{DISABLED, NODES_MAX, Shape};
use crate::kit::faults::{Fault, FaultKind, Window};

/// ID of the first fault of an operation. The random faults have lower IDs.
const FIRST_FAULT_ID: u64 = 1001;
/// The node that bootstraps a cluster with a single initial member.
const INITIAL_MEMBER: u64 = 1;
/// Time between the restarts of a node before its backup, in milliseconds.
const RESTART_INTERVAL_MS: u64 = 500;
/// Time by which all nodes have joined, in milliseconds.
pub(super) const ALL_JOINED_BY_MS: u64 = 14_000;
/// Time without faults in which all joining nodes become voters, in milliseconds.
const PROMOTION_MS: u64 = 7000;
/// Time after its start in which the initial member finds its cluster, or bootstraps another one, in milliseconds.
const BOOTSTRAP_MS: u64 = 6000;
/// Time that an operation should have between its start and the end of the faults, in milliseconds.
const OPERATION_MS: u64 = 16_000;
/// Interval between two gossip probes in a run that needs gossip, in milliseconds.
pub(super) const FAST_GOSSIP_PERIOD_MS: u64 = 200;
/// Longest time that a wall clock is wrong, in milliseconds.
const WRONG_CLOCK_MS_MAX: u64 = 3500;
/// Largest error of a wall clock, in seconds.
const WALL_CLOCK_ERROR_SECONDS_MAX: u64 = 250_000_000;

/// Adds one operation, and adapts the shape to its needs.
///
/// `variant_number` selects the operation. It is a number below [`VARIANT_COUNT`] that the seed determines.
#[expect(clippy::wildcard_enum_match_arm, reason = "only the reassignments are left")]
pub fn add_operation(
    variant_number: u64,
    rng: &mut Stream,
    world: WorldKind,
    shape: &mut Shape,
    faults: &mut Vec<Window>,
) {
    // The operations of the table above are consecutive variants of `FaultKind`.
    let is_possible = |kind: &FaultKind| {
        (FaultKind::Recovery..=FaultKind::WallClock).contains(kind) && kind.is_supported_in(world)
    };
    // A loss of data concerns every feature, so these two are listed twice, and get twice as many runs.
    let double_weight_kinds = [FaultKind::Recovery, FaultKind::Restore];
    let kinds: Vec<FaultKind> =
        FaultKind::ALL.iter().copied().chain(double_weight_kinds).filter(is_possible).collect();
    // Each entry of the list gets an equal share of the variant numbers.
    let kind_index = to_usize(variant_number * to_u64(kinds.len()) / VARIANT_COUNT);
    let Some(kind) = kinds.get(kind_index) else { return };
    let mut plan = Plan::new(rng, shape, faults);
    match kind {
        FaultKind::Recovery => plan.add_recovery(),
        FaultKind::Restore => plan.add_restore(),
        FaultKind::FounderEmptied => {
            plan.add_initial_member_disk_loss(Fault::FounderEmptied { node: INITIAL_MEMBER }, world)
        }
        FaultKind::FounderDamaged => {
            plan.add_initial_member_disk_loss(Fault::FounderDamaged { node: INITIAL_MEMBER }, world)
        }
        FaultKind::SplitBrain => plan.add_split_brain(),
        FaultKind::TwoNames => plan.add_mismatched_peer_names(),
        FaultKind::Relocation => plan.add_relocation(),
        FaultKind::JointRemoval => plan.add_joint_removal(),
        FaultKind::Clone => plan.add_cloned_host(),
        FaultKind::WallClock => plan.add_wrong_wall_clocks(),
        // Only `FaultKind::Reassignments` is left.
        _ => plan.add_reassignments(),
    }
}

/// A fault plan and a shape, to which operations are added.
pub(super) struct Plan<'a> {
    pub(super) rng: &'a mut Stream,
    pub(super) shape: &'a mut Shape,
    pub(super) faults: &'a mut Vec<Window>,
    /// ID of the next fault that is added.
    next_id: u64,
}

impl<'a> Plan<'a> {
    pub(super) fn new(rng: &'a mut Stream, shape: &'a mut Shape, faults: &'a mut Vec<Window>) -> Plan<'a> {
        Plan { rng, shape, faults, next_id: FIRST_FAULT_ID }
    }

    /// Sets the ID of the first fault that is added. Each module has its own range of IDs.
    pub(super) fn numbered_from(self, first_id: u64) -> Plan<'a> {
        Plan { next_id: first_id, ..self }
    }

    /// Adds a fault with the next free ID.
    pub(super) fn add(&mut self, start_ms: u64, end_ms: u64, fault: Fault) {
        self.faults.push(Window { id: self.next_id, begins: start_ms, ends: end_ms, fault });
        self.next_id += 1;
    }

    /// Draws the ID of a node.
    pub(super) fn random_node(&mut self) -> u64 {
        self.rng.between(1, self.shape.nodes + 1)
    }

    /// Ensures a minimum number of initial members. Adds nodes, or turns joining nodes (`newcomers`) into initial members.
    pub(super) fn ensure_initial_members(&mut self, count_min: u64) {
        let missing_count = count_min.saturating_sub(self.shape.initial_member_count());
        self.shape.nodes = (self.shape.nodes + missing_count).min(NODES_MAX);
        self.shape.newcomers = self.shape.newcomers.min(self.shape.nodes - count_min);
    }

    /// Ensures that one node bootstraps the cluster, and at least two others join it.
    fn use_single_initial_member(&mut self) {
        self.shape.nodes = self.shape.nodes.max(3);
        self.shape.newcomers = self.shape.nodes - 1;
        self.disable_voter_replacement();
    }

    /// Keeps the cluster from replacing an unreachable voter with a standby learner.
    pub(super) fn disable_voter_replacement(&mut self) {
        self.shape.replace_after = DISABLED;
    }

    /// Removes the faults that damage, remove or demote a node, for an operation that needs all nodes.
    ///
    /// Also removes the *lasting* faults, which begin after the fault phase has ended at `faults_until`.
    pub(super) fn remove_node_loss_faults(&mut self) {
        let faults_end_ms = self.shape.faults_until;
        self.faults.retain(|window| {
            let kind = window.fault.kind();
            let loses_node = kind.destroys_durable_data() || kind.reduces_voter_count();
            let is_lasting = window.begins >= faults_end_ms && !kind.is_procedure();
            !loses_node && !is_lasting
        });
    }

    /// Draws the start of an operation, at least [`OPERATION_MS`] before the faults end. If they end too soon for that, the
    /// start is within a second of `earliest_ms`.
    fn random_start_ms(&mut self, earliest_ms: u64, latest_ms: u64) -> u64 {
        let latest_fitting_ms = latest_ms.min(self.shape.faults_until.saturating_sub(OPERATION_MS));
        self.rng.between(earliest_ms, latest_fitting_ms.max(earliest_ms + 1000))
    }

    /// Extends the fault phase beyond this time, unless it ends later anyway.
    fn extend_faults_beyond(&mut self, end_ms: u64) {
        self.shape.end_faults_at(self.shape.faults_until.max(end_ms + 1));
    }

    /// Removes the faults that overlap this period, including its bounds.
    pub(super) fn remove_faults_in(&mut self, start_ms: u64, end_ms: u64) {
        self.faults.retain(|window| window.ends < start_ms || window.begins > end_ms);
    }

    /// Removes the faults that have not ended before this time.
    pub(super) fn remove_faults_from(&mut self, start_ms: u64) {
        self.faults.retain(|window| window.ends < start_ms);
    }

    /// Lets `survivor` restart alone at `restart_ms` (`goes_on_at`), and adds up to two new nodes (`successors`) that join it.
    fn add_survivor_and_joiners(&mut self, survivor: u64, restart_ms: u64) {
        let joiner_count = self.rng.below(3).min(NODES_MAX - self.shape.nodes);
        self.shape.nodes += joiner_count;
        self.shape.newcomers += joiner_count;
        self.shape.successors = joiner_count;
        self.shape.survivor = survivor;
        self.shape.goes_on_at = restart_ms;
        self.extend_faults_beyond(restart_ms + 4000);
    }

    fn add_recovery(&mut self) {
        self.ensure_initial_members(3);
        self.remove_node_loss_faults();
        let start_ms = self.random_start_ms(ALL_JOINED_BY_MS, 22_000);
        let end_ms = start_ms + self.rng.between(500, 3000);
        self.remove_faults_in(start_ms - 500, end_ms + 2000);
        let node = self.random_node();
        self.add(start_ms, end_ms, Fault::Recovery { node });
        self.add_survivor_and_joiners(node, end_ms);
    }

    /// Backs a node up at the start of the fault. At its end, all nodes are lost and the backup is restored.
    fn add_restore(&mut self) {
        self.ensure_initial_members(3);
        self.remove_node_loss_faults();
        let start_ms = self.random_start_ms(ALL_JOINED_BY_MS, 20_000);
        let end_ms = start_ms + self.rng.between(2000, self.shape.faults_until / 4);
        let node = self.random_node();
        // The node restarts a few times before it is backed up.
        let restart_count = self.rng.below(6);
        self.remove_faults_in(start_ms - RESTART_INTERVAL_MS * (restart_count + 1), start_ms + 1000);
        self.remove_faults_in(end_ms - 500, end_ms + 2000);
        for restart_number in 1..=restart_count {
            let kill_ms = start_ms - RESTART_INTERVAL_MS * restart_number;
            self.add(kill_ms, kill_ms + 50, Fault::Restart { node });
        }
        self.add(start_ms, end_ms, Fault::Restore { node });
        self.add_survivor_and_joiners(node, end_ms);
    }

    /// Adds `fault`, which wipes or damages the disk of the only initial member (the *founder*).
    fn add_initial_member_disk_loss(&mut self, fault: Fault, world: WorldKind) {
        self.use_single_initial_member();
        self.remove_node_loss_faults();
        let start_ms = self.random_start_ms(ALL_JOINED_BY_MS + 2000, 25_000);
        // The random start time doubles as a draw: two thirds of the runs in the pure world have a founding record.
        let has_founding_record = world == WorldKind::Pure && !start_ms.is_multiple_of(3);
        if has_founding_record {
            self.add_disk_loss_with_founding_record(fault);
            return;
        }
        let end_ms = start_ms + BOOTSTRAP_MS;
        self.remove_faults_in(start_ms - 1000, end_ms + BOOTSTRAP_MS);
        self.extend_faults_beyond(end_ms + BOOTSTRAP_MS);
        // An upgrade restarts the peers, which must stay reachable while the initial member searches for its cluster.
        self.shape.cancel_upgrade();
        if world == WorldKind::Turmoil && self.rng.chance(3, 4) {
            self.stall_initial_member(start_ms);
        }
        self.add(start_ms, end_ms, fault);
    }

    /// Gives the initial member a founding record, and adds `fault` at any time. In two of three cases, the other nodes
    /// cannot answer it for a while.
    fn add_disk_loss_with_founding_record(&mut self, fault: Fault) {
        self.shape.has_founding_record = true;
        let start_ms = self.rng.between(1, self.shape.faults_until * 3 / 5);
        let end_ms = self.shape.faults_until - 1;
        let silence_end_ms = start_ms + self.rng.between(500, 4000);
        match self.rng.below(3) {
            // The initial member is cut off.
            0 => self.add(start_ms, silence_end_ms, Fault::Partition { island: vec![INITIAL_MEMBER] }),
            // All other nodes are paused.
            1 => {
                for node in INITIAL_MEMBER + 1..=self.shape.nodes {
                    self.add(start_ms, silence_end_ms, Fault::Pause { node });
                }
            }
            // The other nodes can answer.
            _ => {}
        }
        self.add(start_ms, end_ms, fault);
    }

    /// Delays the initial member's last packets before it loses its disk, by clogging its links and pausing it. That
    /// inflates its peers' round-trip estimates, and with them QUIC's timeouts.
    fn stall_initial_member(&mut self, disk_loss_ms: u64) {
        self.remove_faults_in(disk_loss_ms - 2400, disk_loss_ms);
        for peer in INITIAL_MEMBER + 1..=self.shape.nodes {
            self.add(disk_loss_ms - 1400, disk_loss_ms, Fault::Clog { from: INITIAL_MEMBER, to: peer });
        }
        self.add(disk_loss_ms - 800, disk_loss_ms, Fault::Pause { node: INITIAL_MEMBER });
    }

    fn add_split_brain(&mut self) {
        self.use_single_initial_member();
        self.remove_node_loss_faults();
        let start_ms = self.random_start_ms(ALL_JOINED_BY_MS, 18_000);
        self.remove_faults_from(start_ms - PROMOTION_MS);
        self.extend_faults_beyond(start_ms + 15_000);
        self.shape.cancel_upgrade();
        self.shape.cancel_workload_pause();
        self.add(start_ms, start_ms + 3000, Fault::Partition { island: vec![INITIAL_MEMBER] });
        self.add(start_ms, self.shape.faults_until - 1, Fault::SplitBrain { node: INITIAL_MEMBER });
    }

    pub(super) fn add_mismatched_peer_names(&mut self) {
        self.ensure_initial_members(2);
        self.add(0, self.shape.faults_until - 1, Fault::TwoNames);
    }

    fn add_relocation(&mut self) {
        if self.rng.chance(1, 2) {
            self.use_single_initial_member();
        } else {
            self.ensure_initial_members(2);
        }
        self.remove_node_loss_faults();
        // With gossip, the members would find each other in another way.
        self.shape.gossip_period = DISABLED;
        let start_ms = self.random_start_ms(ALL_JOINED_BY_MS, 25_000);
        let end_ms = start_ms + self.rng.between(300, 2000);
        self.remove_faults_in(start_ms - 500, end_ms + 1000);
        self.add(start_ms, end_ms, Fault::Relocation);
    }

    fn add_joint_removal(&mut self) {
        self.ensure_initial_members(5);
        self.remove_node_loss_faults();
        self.disable_voter_replacement();
        // No operator transfers the leadership, so a removed leader must choose its successor itself.
        self.faults.retain(|window| window.fault.kind() != FaultKind::HandOver);
        let initial_member_count = self.shape.initial_member_count();
        let removed_count = self.rng.between(2, initial_member_count - 1);
        // The removed nodes have consecutive IDs, which wrap around after the last initial member.
        let first_index = self.rng.below(initial_member_count);
        let nodes = (first_index..first_index + removed_count)
            .map(|index| index % initial_member_count + 1)
            .collect();
        let start_ms = self.random_start_ms(ALL_JOINED_BY_MS, 25_000);
        self.extend_faults_beyond(start_ms + 6000);
        self.add(start_ms, start_ms + 5000, Fault::JointRemoval { nodes });
    }

    fn add_cloned_host(&mut self) {
        self.ensure_initial_members(3);
        self.remove_node_loss_faults();
        let start_ms = self.random_start_ms(ALL_JOINED_BY_MS, 25_000);
        let end_ms = start_ms + self.rng.between(3000, 8000);
        let node = self.rng.between(1, self.shape.initial_member_count() + 1);
        self.remove_faults_in(start_ms - 500, end_ms + 1000);
        self.extend_faults_beyond(end_ms + 1000);
        self.shape.gossip_period = FAST_GOSSIP_PERIOD_MS;
        self.add(start_ms, end_ms, Fault::Clone { node });
    }

    /// Ensures that the cluster has topics with replicated partitions.
    pub(super) fn ensure_partitions(&mut self) {
        if !self.shape.has_partitions() {
            // A nonzero heartbeat interval switches partitions on. It is longer with the defaults of production.
            self.shape.beat_interval = if self.shape.has_defaults { 1000 } else { 100 };
        }
    }

    /// Sets wall clocks wrong, one at a time. Monotonic clocks stay right, because the checker needs them to measure
    /// ages.
    fn add_wrong_wall_clocks(&mut self) {
        self.ensure_partitions();
        self.faults
            .retain(|window| !matches!(window.fault.kind(), FaultKind::ClockJump | FaultKind::ClockDrift));
        // A node trusts its wall clock only after its second reading, at about 10 s. The first fault may begin before that.
        let mut start_ms = self.rng.between(6000, 14_000);
        while start_ms + WRONG_CLOCK_MS_MAX < self.shape.faults_until {
            let end_ms = start_ms + self.rng.between(200, WRONG_CLOCK_MS_MAX);
            let node = self.random_node();
            let error_seconds =
                i64::try_from(self.rng.between(100, WALL_CLOCK_ERROR_SECONDS_MAX)).expect("the maximum fits");
            let seconds_ahead = if self.rng.chance(1, 2) { error_seconds } else { -error_seconds };
            self.add(start_ms, end_ms, Fault::WallClock { node, ahead: seconds_ahead });
            start_ms = end_ms + self.rng.between(200, 4000);
        }
    }

    fn add_reassignments(&mut self) {
        self.ensure_initial_members(4);
        self.ensure_partitions();
        let start_ms = self.random_start_ms(6000, 20_000);
        let end_ms = start_ms + self.rng.between(5000, 12_000);
        self.add(start_ms, end_ms, Fault::Reassignments);
    }
}
