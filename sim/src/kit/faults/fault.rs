//! The faults, and the window in which one is injected.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::targeted::{Transition, Victim};

/// Maximum number of nodes in the largest simulations.
///
/// The keys of some random streams pack a node number with other numbers, and would collide with more nodes.
pub const NODES_MAX_LARGE: u64 = 60;

/// A fault. Nodes are numbered from 1, shares are per thousand, and times are in milliseconds.
///
/// The names of the variants and their fields are also those in scenario files.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// A share of all messages is lost.
    Loss {
        /// Share of the messages, per thousand.
        permille: u64,
    },
    /// A share of all messages arrives twice.
    Duplication {
        /// Share of the messages, per thousand.
        permille: u64,
    },
    /// A share of all messages is delayed, so that later ones overtake them.
    Reordering {
        /// Share of the messages, per thousand.
        permille: u64,
        /// Longest delay, in milliseconds.
        most: u64,
    },
    /// Every message is delayed.
    Delay {
        /// Longest delay, in milliseconds.
        most: u64,
    },
    /// Messages from one node to another are held back until the fault ends. FoundationDB calls this a clogged link.
    Clog {
        /// The sender.
        from: u64,
        /// The receiver.
        to: u64,
    },
    /// A share of all messages arrives with changed bytes.
    Corruption {
        /// Share of the messages, per thousand.
        permille: u64,
    },
    /// A share of all messages arrives truncated.
    Truncation {
        /// Share of the messages, per thousand.
        permille: u64,
    },
    /// Large messages from and to one node are lost.
    MtuBlackHole {
        /// Largest message that gets through, in bytes.
        bytes: u64,
        /// The node.
        node: u64,
    },
    /// A network partition separates these nodes from the others.
    Partition {
        /// The nodes on one side.
        island: Vec<u64>,
    },
    /// Messages from one node to another are lost. The other direction works.
    OneWay {
        /// The sender.
        from: u64,
        /// The receiver.
        to: u64,
    },
    /// Two halves of the cluster reach each other only through one node.
    Bridge {
        /// The node between the halves.
        bridge: u64,
        /// The nodes of one half. The remaining nodes are the other half.
        left: Vec<u64>,
    },
    /// Each node reaches only the node before it and the one after it.
    Ring,
    /// One node reaches no other host, not even clients.
    Isolation {
        /// The node.
        node: u64,
    },
    /// The path between two nodes breaks and heals repeatedly.
    Flapping {
        /// One end of the path.
        first: u64,
        /// The other end.
        second: u64,
        /// Duration of each broken phase and of each working phase, in milliseconds.
        period: u64,
    },
    /// Clients cannot reach a node, but the other nodes can.
    Unreachable {
        /// The node.
        node: u64,
    },
    /// A share of the messages between nodes also reaches a third node.
    Misdelivery {
        /// Share of the messages, per thousand.
        permille: u64,
    },
    /// A Byzantine fault: besides its normal messages, one node sends messages that no correct node sends.
    Forgery {
        /// The faulty node.
        node: u64,
    },
    /// A node loses power, and all unsynced writes.
    PowerLoss {
        /// The node.
        node: u64,
    },
    /// A node loses power. Of each unsynced write, any subset of the blocks survives.
    TornWrites {
        /// The node.
        node: u64,
    },
    /// A node loses power. Later unsynced writes may survive although earlier ones are lost.
    ReorderedWrites {
        /// The node.
        node: u64,
    },
    /// The process of a node is killed, and starts again when the fault ends. Its writes survive.
    Restart {
        /// The node.
        node: u64,
    },
    /// The process of a node is killed, and its disk is wiped.
    DiskWiped {
        /// The node.
        node: u64,
    },
    /// The process of a node is killed, and its disk is rolled back to an earlier state.
    OldDisk {
        /// The node.
        node: u64,
        /// Age of that state, in milliseconds.
        age: u64,
    },
    /// A node is restarted with the binary of another application, and with its own again when the fault ends.
    WrongProgram {
        /// The node.
        node: u64,
    },
    /// The process of a node pauses.
    Pause {
        /// The node.
        node: u64,
    },
    /// The monotonic clock of a node jumps forward when the fault starts.
    ClockJump {
        /// The node.
        node: u64,
        /// Size of the jump, in milliseconds.
        ahead: u64,
    },
    /// The monotonic clock of a node runs too fast or too slow.
    ClockDrift {
        /// The node.
        node: u64,
        /// Drift in parts per million; negative if the clock is too slow.
        ppm: i64,
    },
    /// The disk of a node is slow.
    SlowSync {
        /// The node.
        node: u64,
        /// Longest time of a sync, in milliseconds.
        most: u64,
    },
    /// The next sync of a node's disk fails, and its data does not become durable.
    FailedSync {
        /// The node.
        node: u64,
    },
    /// Every write to the disk of a node fails for lack of space.
    FullDisk {
        /// The node.
        node: u64,
    },
    /// The files of a node cannot grow any more. Deleting data frees space.
    DiskFills {
        /// The node.
        node: u64,
    },
    /// Reads from a node's disk fail.
    ReadErrors {
        /// The node.
        node: u64,
    },
    /// A misdirected write: a write to a node's disk lands at the wrong position.
    Misdirection {
        /// The node.
        node: u64,
    },
    /// A node's disk decays: bits flip permanently, or a sector becomes unreadable.
    BitRot {
        /// The node.
        node: u64,
    },
    /// An operator removes a member, and promotes a learner in its place, if there is one.
    Removal {
        /// The member.
        node: u64,
    },
    /// An operator demotes a voter to a learner. If enough voters remain, the operator demotes a second one.
    Demotion {
        /// The voter.
        node: u64,
    },
    /// An operator transfers leadership to a node.
    HandOver {
        /// The node.
        node: u64,
    },
    /// All nodes but one are permanently lost. When the fault ends, the survivor is stopped, recovered and restarted.
    Recovery {
        /// The node that remains.
        node: u64,
    },
    /// A node is stopped and backed up. When the fault ends, all nodes are permanently lost, and the backup is
    /// restored.
    Restore {
        /// The node that is backed up.
        node: u64,
    },
    /// The founding node, which bootstrapped the cluster, restarts with an empty disk and its original configuration, which lists no peers.
    FounderEmptied {
        /// The founding node.
        node: u64,
    },
    /// The founding node restarts with a damaged disk and its original configuration, which lists no peers.
    FounderDamaged {
        /// The founding node.
        node: u64,
    },
    /// The founding node restarts with an empty disk while a partition isolates it, and bootstraps a second cluster. The
    /// run ends with the fault.
    SplitBrain {
        /// The founding node.
        node: u64,
    },
    /// The configuration files of some nodes list peers under other names than the peers use for themselves.
    TwoNames,
    /// All nodes stop. When the fault ends, they restart and are reachable only at new addresses.
    Relocation,
    /// An operator removes several voters in one membership change, and retries until it succeeds.
    JointRemoval {
        /// The voters.
        nodes: Vec<u64>,
    },
    /// The host of a stopped node is cloned, and both copies run until the fault ends.
    Clone {
        /// The node ID that both copies use.
        node: u64,
    },
    /// An operator constantly starts, replaces and cancels reassignments of partitions.
    Reassignments,
    /// The wall clock of a node is wrong during the fault.
    WallClock {
        /// The node.
        node: u64,
        /// Error in seconds: positive if the clock is ahead, negative if it is behind.
        ahead: i64,
    },
    /// Records and their headers decay on several nodes while they run. Each record stays intact on one or two of them.
    Decay,
    /// The application's state cannot be decoded from its own snapshots until the fault ends.
    UnreadableState,
    /// The state machine of a node returns wrong results for some commands.
    Divergence {
        /// The node.
        node: u64,
    },
    /// A gray failure: a node keeps running but is impaired, which the cluster must report or work around.
    Ailment {
        /// The node.
        node: u64,
        /// The kind of gray failure.
        what: Ailment,
    },
    /// The state machine of a node is slow. This has an effect only if the state machine runs on its own thread.
    SlowMachine {
        /// The node.
        node: u64,
        /// Time for each command, in milliseconds.
        command: u64,
        /// Longest time for a query or a snapshot, in milliseconds.
        query: u64,
    },
    /// A poison pill: a client sends a command on which the state machine panics or fails, until a corrected binary is deployed.
    Poison,
    /// The state machine of a node cannot restore the snapshots of its leader.
    FailingRestore {
        /// The node.
        node: u64,
    },
    /// At the end of the fault, a node restarts with a wrong database, unless another node has lost its state.
    WrongDatabase {
        /// The node.
        node: u64,
        /// What replaces its database.
        by: Substitute,
    },
    /// A targeted fault: at one step of a [`Transition`], a host briefly loses power or a message is lost.
    ///
    /// It hits at most once.
    Strike {
        /// The transition.
        transition: Transition,
        /// Number of steps of the transition, on any nodes, that pass before the fault hits.
        step: u64,
        /// What is hit.
        victim: Victim,
    },
    /// An initial member starts with another state or binary than its peers. It later restarts correctly, on an empty
    /// disk.
    WrongFounder {
        /// The node.
        node: u64,
        /// Whether its binary differs. Otherwise, its initial state does.
        has_other_program: bool,
    },
    /// An operator shuts each node down gracefully and starts it again.
    RollingRestart,
    /// An operator upgrades each node, and then raises the feature level.
    RollingUpgrade,
    /// An operator replaces the volumes of these hosts, one by one. Each host joins again with a token, under a new ID.
    VolumeReplacement {
        /// The hosts.
        nodes: Vec<u64>,
    },
    /// An operator adds a node with a token, and rebalances the partitions.
    ScaleUp,
    /// An operator drains a node and removes it.
    ScaleDown {
        /// The host of the node.
        node: u64,
    },
}

impl Fault {
    /// Returns the single node whose process, clock, disk or membership the fault affects.
    ///
    /// Returns `None` for a fault of messages, even if it names a node, and for a fault that names no single node.
    pub fn target(&self) -> Option<u64> {
        match self {
            Fault::PowerLoss { node }
            | Fault::TornWrites { node }
            | Fault::ReorderedWrites { node }
            | Fault::Restart { node }
            | Fault::DiskWiped { node }
            | Fault::OldDisk { node, .. }
            | Fault::Pause { node }
            | Fault::ClockJump { node, .. }
            | Fault::ClockDrift { node, .. }
            | Fault::SlowSync { node, .. }
            | Fault::FailedSync { node }
            | Fault::FullDisk { node }
            | Fault::ReadErrors { node }
            | Fault::Misdirection { node }
            | Fault::BitRot { node }
            | Fault::Removal { node }
            | Fault::Demotion { node }
            | Fault::HandOver { node }
            | Fault::Recovery { node }
            | Fault::Restore { node }
            | Fault::FounderEmptied { node }
            | Fault::FounderDamaged { node }
            | Fault::SplitBrain { node }
            | Fault::WallClock { node, .. }
            | Fault::WrongProgram { node }
            | Fault::DiskFills { node }
            | Fault::Divergence { node }
            | Fault::Ailment { node, .. }
            | Fault::SlowMachine { node, .. }
            | Fault::FailingRestore { node }
            | Fault::WrongDatabase { node, .. }
            | Fault::WrongFounder { node, .. }
            | Fault::ScaleDown { node }
            | Fault::Clone { node } => Some(*node),
            Fault::Loss { .. }
            | Fault::Duplication { .. }
            | Fault::Reordering { .. }
            | Fault::Delay { .. }
            | Fault::Clog { .. }
            | Fault::Corruption { .. }
            | Fault::Truncation { .. }
            | Fault::MtuBlackHole { .. }
            | Fault::Partition { .. }
            | Fault::OneWay { .. }
            | Fault::Bridge { .. }
            | Fault::Ring
            | Fault::Isolation { .. }
            | Fault::Flapping { .. }
            | Fault::Misdelivery { .. }
            | Fault::Unreachable { .. }
            | Fault::Forgery { .. }
            | Fault::TwoNames
            | Fault::Relocation
            | Fault::JointRemoval { .. }
            | Fault::Decay
            | Fault::UnreadableState
            | Fault::Poison
            | Fault::Strike { .. }
            | Fault::RollingRestart
            | Fault::RollingUpgrade
            | Fault::VolumeReplacement { .. }
            | Fault::ScaleUp
            | Fault::Reassignments => None,
        }
    }

    /// Returns `true` if all parameters are in range. Does not check that the nodes exist.
    #[must_use]
    #[expect(clippy::wildcard_enum_match_arm, reason = "the parameters of all other faults have no limits")]
    pub fn has_valid_parameters(&self) -> bool {
        const DURATION_MAX_MS: u64 = 60 * 60 * 1000;
        // A drift of -1,000,000 ppm would stop the clock.
        const DRIFT_MAX_PPM: i64 = 900_000;
        match self {
            Fault::Loss { permille }
            | Fault::Duplication { permille }
            | Fault::Corruption { permille }
            | Fault::Truncation { permille }
            | Fault::Misdelivery { permille } => *permille <= 1000,
            Fault::Reordering { permille, most: delay_max_ms } => {
                *permille <= 1000 && *delay_max_ms <= DURATION_MAX_MS
            }
            Fault::Delay { most: delay_max_ms } => *delay_max_ms <= DURATION_MAX_MS,
            Fault::SlowMachine { command: command_ms, query: query_max_ms, .. } => {
                *command_ms <= DURATION_MAX_MS && (1..=DURATION_MAX_MS).contains(query_max_ms)
            }
            Fault::Flapping { period: period_ms, .. } => (1..=DURATION_MAX_MS).contains(period_ms),
            Fault::OldDisk { age: age_ms, .. } => (1..=DURATION_MAX_MS).contains(age_ms),
            Fault::ClockJump { ahead: jump_ms, .. } => *jump_ms <= DURATION_MAX_MS,
            Fault::ClockDrift { ppm, .. } => (-DRIFT_MAX_PPM..=DRIFT_MAX_PPM).contains(ppm),
            Fault::SlowSync { most: delay_max_ms, .. } => (1..=DURATION_MAX_MS).contains(delay_max_ms),
            _ => true,
        }
    }

    /// Returns the nodes that count as faulty, for example to decide whether a quorum is healthy.
    ///
    /// These are the [nodes that the fault names](Self::nodes), but only one end of a faulty path.
    pub fn victims(&self) -> Vec<u64> {
        if let Fault::Clog { from: node, .. }
        | Fault::OneWay { from: node, .. }
        | Fault::Flapping { first: node, .. } = self
        {
            return vec![*node];
        }
        self.nodes()
    }

    /// Returns all nodes that the fault names.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others name their target or no node")]
    pub fn nodes(&self) -> Vec<u64> {
        match self {
            Fault::Clog { from, to } | Fault::OneWay { from, to } => vec![*from, *to],
            Fault::Partition { island } => island.clone(),
            Fault::JointRemoval { nodes } | Fault::VolumeReplacement { nodes } => nodes.clone(),
            Fault::Bridge { bridge, left } => left.iter().copied().chain([*bridge]).collect(),
            Fault::Flapping { first, second, .. } => vec![*first, *second],
            Fault::MtuBlackHole { node, .. }
            | Fault::Isolation { node }
            | Fault::Unreachable { node }
            | Fault::Forgery { node } => vec![*node],
            _ => self.target().into_iter().collect(),
        }
    }
}

/// A fault with its start and end, in milliseconds from the start of the run.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Window {
    /// ID in the plan. It seeds the random draws of the fault, so shrinking a plan never renumbers its faults.
    pub id: u64,
    /// Start of the fault, in milliseconds.
    pub begins: u64,
    /// End of the fault, in milliseconds.
    pub ends: u64,
    /// The fault.
    pub fault: Fault,
}

/// A kind of gray failure: one host, or every host, keeps running but is impaired.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ailment {
    /// The disk of the host completes no write.
    HungDisk,
    /// On all hosts, a sync takes longer than the shortest election timeout. The leader is restarted.
    SlowDisks,
    /// The host is behind a NAT: it can connect to other hosts, but they cannot connect to it.
    Nat,
    /// The gossip port of the host is closed.
    ClosedGossipPort,
    /// The node receives heartbeats, but neither entries nor snapshots.
    Starved,
    /// The node restarts, and for a while its DNS name resolves to another node. Connections that reach that node
    /// stay open afterwards.
    StaleName,
}

impl Ailment {
    /// All gray failures.
    pub const ALL: [Ailment; 6] = [
        Ailment::HungDisk,
        Ailment::SlowDisks,
        Ailment::Nat,
        Ailment::ClosedGossipPort,
        Ailment::Starved,
        Ailment::StaleName,
    ];
}

impl fmt::Display for Ailment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Ailment::HungDisk => "has a hung disk",
            Ailment::SlowDisks => "has a slow disk, like all others",
            Ailment::Nat => "accepts no connections",
            Ailment::ClosedGossipPort => "has a closed gossip port",
            Ailment::Starved => "receives no entries",
            Ailment::StaleName => "has a name that leads to another node",
        })
    }
}

/// What replaces the database of a node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Substitute {
    /// An empty database.
    Empty,
    /// A copy of the node's own database from the beginning of the fault.
    Stale,
    /// A database of another cluster.
    Foreign,
}

/// The crash mode: how a process ends, and which of its unsynced writes survive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CrashMode {
    /// Only the process ends. Its completed writes stay in the page cache, where a later power loss can destroy them.
    Killed,
    /// The power fails, and all unsynced writes are lost.
    Lost,
    /// The power fails, and any subset of the sectors of each unsynced write survives.
    Torn,
    /// The power fails, and any subset of the unsynced writes survives.
    Reordered,
}
