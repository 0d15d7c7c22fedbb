//! The kinds of faults, their names and their classification.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{CrashMode, Fault};

/// Defines [`FaultKind`] with one variant for each variant of [`Fault`], from pairs of a variant and its name.
macro_rules! kinds {
    ($($kind:ident $name:literal,)*) => {
        /// A kind of fault. Each is described at the [`Fault`] of the same name.
        #[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
        #[serde(rename_all = "kebab-case")]
        #[expect(missing_docs, reason = "each is described at the fault of its name")]
        pub enum FaultKind { $($kind,)* }

        impl FaultKind {
            /// All kinds.
            pub const ALL: &[FaultKind] = &[$(FaultKind::$kind,)*];

            /// Returns the name of the kind in scenario files.
            pub fn name(self) -> &'static str {
                match self { $(FaultKind::$kind => $name,)* }
            }
        }

        impl Fault {
            /// Returns the kind of the fault.
            pub fn kind(&self) -> FaultKind {
                match self { $(Fault::$kind { .. } => FaultKind::$kind,)* }
            }
        }
    };
}

// The order matters, because some groups of kinds are selected by comparison.
kinds! {
    // Faults of the network: `is_network_fault`.
    Loss "loss",
    Duplication "duplication",
    Reordering "reordering",
    Delay "delay",
    Clog "clog", // A link holds its messages back.
    Corruption "corruption",
    Truncation "truncation",
    MtuBlackHole "mtu-black-hole",
    Partition "partition",
    OneWay "one-way",
    Bridge "bridge",
    Ring "ring",
    Isolation "isolation",
    Flapping "flapping",
    Misdelivery "misdelivery",
    Unreachable "unreachable",
    // Faults of single nodes, and simple requests of an operator.
    Forgery "forgery",
    PowerLoss "power-loss",
    TornWrites "torn-writes",
    ReorderedWrites "reordered-writes",
    Restart "restart",
    DiskWiped "disk-wiped",
    OldDisk "old-disk",
    WrongProgram "wrong-program",
    Pause "pause",
    ClockJump "clock-jump",
    ClockDrift "clock-drift",
    SlowSync "slow-sync",
    FailedSync "failed-sync",
    FullDisk "full-disk",
    DiskFills "disk-fills",
    ReadErrors "read-errors",
    Misdirection "misdirection",
    BitRot "bit-rot",
    Removal "removal",
    Demotion "demotion",
    HandOver "hand-over",
    // Incidents and procedures with a plan of their own: `is_operation`.
    Recovery "recovery",
    Restore "restore",
    FounderEmptied "founder-emptied", // The founder is the node that has bootstrapped the cluster.
    FounderDamaged "founder-damaged",
    SplitBrain "split-brain",
    TwoNames "two-names",
    Relocation "relocation",
    JointRemoval "joint-removal",
    Clone "clone",
    Reassignments "reassignments",
    WallClock "wall-clock",
    Decay "decay", // Stored records become corrupt on several nodes.
    UnreadableState "unreadable-state",
    Divergence "divergence",
    Ailment "ailment", // A gray failure.
    SlowMachine "slow-machine", // A slow state machine.
    Poison "poison",
    FailingRestore "failing-restore",
    WrongDatabase "wrong-database",
    Strike "strike", // A power loss or a lost message, aimed at one protocol step.
    WrongFounder "wrong-founder",
    RollingRestart "rolling-restart",
    RollingUpgrade "rolling-upgrade",
    VolumeReplacement "volume-replacement",
    ScaleUp "scale-up",
    ScaleDown "scale-down",
}

impl FaultKind {
    /// Returns whether the fault hits individual disk blocks, and so needs a store that writes files.
    pub fn needs_disk_blocks(self) -> bool {
        use FaultKind::{BitRot, Misdirection, ReadErrors, ReorderedWrites, TornWrites};
        matches!(self, TornWrites | ReorderedWrites | ReadErrors | Misdirection | BitRot)
    }

    /// Returns whether the fault needs a store that keeps its log in segment files.
    pub fn needs_segment_files(self) -> bool {
        matches!(self, FaultKind::DiskFills | FaultKind::Decay)
    }

    /// Returns whether a world can inject the fault. [`WorldKind::Pure`] can inject all of them.
    pub fn is_supported_in(self, world: WorldKind) -> bool {
        let is_prevented_by_tls = matches!(self, FaultKind::Misdelivery | FaultKind::Forgery);
        let needs_access_to_process = matches!(
            self,
            FaultKind::Divergence
                | FaultKind::Ailment
                | FaultKind::SlowMachine
                | FaultKind::Poison
                | FaultKind::FailingRestore
                | FaultKind::WrongDatabase
                | FaultKind::Strike
                | FaultKind::WrongFounder
        );
        let is_unimplemented_in_turmoil = matches!(
            self,
            FaultKind::Clone
                | FaultKind::WallClock
                | FaultKind::WrongProgram
                | FaultKind::Decay
                | FaultKind::DiskFills
                | FaultKind::SplitBrain
        );
        let needs_pure_world = is_prevented_by_tls || needs_access_to_process || is_unimplemented_in_turmoil;
        world == WorldKind::Pure || !needs_pure_world
    }

    /// Returns whether the fault is a routine maintenance procedure from the manual.
    pub fn is_procedure(self) -> bool {
        use FaultKind::{RollingRestart, RollingUpgrade, ScaleDown, ScaleUp, VolumeReplacement};
        matches!(self, RollingRestart | RollingUpgrade | VolumeReplacement | ScaleUp | ScaleDown)
    }

    /// Returns whether the fault is an operator's action that must be invisible to clients.
    pub fn is_graceful(self) -> bool {
        use FaultKind::{HandOver, RollingRestart, RollingUpgrade, ScaleDown, ScaleUp};
        matches!(self, HandOver | RollingRestart | RollingUpgrade | ScaleUp | ScaleDown)
    }

    /// Returns whether the fault is a request of an operator to the cluster.
    pub fn is_operator_request(self) -> bool {
        use FaultKind::{Demotion, HandOver, JointRemoval, Reassignments, Removal};
        matches!(self, Removal | Demotion | HandOver | JointRemoval | Reassignments)
    }

    /// Returns whether the fault is an *operation*: an incident or procedure that has a plan of its own, and is never drawn for a
    /// burst of random faults. It need not involve an operator.
    pub fn is_operation(self) -> bool {
        // The operations are declared last.
        self >= FaultKind::Recovery
    }

    /// Returns whether the fault hits only the network.
    pub fn is_network_fault(self) -> bool {
        // The network faults are declared first.
        self < FaultKind::Forgery
    }

    /// Returns whether the fault reduces the number of voters, permanently or for some time.
    pub fn reduces_voter_count(self) -> bool {
        matches!(self, FaultKind::Removal | FaultKind::Demotion)
    }

    /// Returns whether the fault destroys durable data, so that the node may be unable to serve even afterwards.
    pub fn destroys_durable_data(self) -> bool {
        use FaultKind::{BitRot, DiskWiped, Misdirection, OldDisk};
        matches!(self, DiskWiped | OldDisk | Misdirection | BitRot)
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for FaultKind {
    type Err = String;

    fn from_str(name: &str) -> Result<FaultKind, String> {
        FaultKind::ALL.iter().copied().find(|kind| kind.name() == name).ok_or_else(|| {
            let names: Vec<&str> = FaultKind::ALL.iter().map(|kind| kind.name()).collect();
            format!("unknown fault kind {name:?}; expected one of {}", names.join(", "))
        })
    }
}

/// The *world* that runs a scenario: the simulated network, clocks and disks.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum))]
#[serde(rename_all = "kebab-case")]
pub enum WorldKind {
    /// The sans-IO nodes and their stores, on an event queue.
    Pure,
    /// The production driver, QUIC and store, on simulated hosts.
    Turmoil,
}

impl fmt::Display for WorldKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            WorldKind::Pure => "pure",
            WorldKind::Turmoil => "turmoil",
        })
    }
}

impl Fault {
    /// Returns which unsynced writes survive if this fault cuts the power. [`CrashMode::Lost`] means that none do.
    #[must_use]
    pub fn power_loss_mode(&self) -> CrashMode {
        let kind = self.kind();
        if kind == FaultKind::TornWrites {
            CrashMode::Torn
        } else if kind == FaultKind::ReorderedWrites {
            CrashMode::Reordered
        } else {
            CrashMode::Lost
        }
    }
}
