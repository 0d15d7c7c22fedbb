//! The kinds of faults, by name.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Cut, Fault};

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

// The order matters: `is_of_network`, `is_of`, `is_operation` and `is_procedure` each select a range of this list.
kinds! {
    Loss "loss",
    Duplication "duplication",
    Reordering "reordering",
    Delay "delay",
    Clog "clog",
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
    Recovery "recovery",
    Restore "restore",
    FounderEmptied "founder-emptied",
    FounderDamaged "founder-damaged",
    SplitBrain "split-brain",
    TwoNames "two-names",
    Relocation "relocation",
    JointRemoval "joint-removal",
    Clone "clone",
    Reassignments "reassignments",
    WallClock "wall-clock",
    Decay "decay",
    UnreadableState "unreadable-state",
    Divergence "divergence",
    Ailment "ailment",
    SlowMachine "slow-machine",
    Poison "poison",
    FailingRestore "failing-restore",
    WrongDatabase "wrong-database",
    Strike "strike",
    WrongFounder "wrong-founder",
    RollingRestart "rolling-restart",
    RollingUpgrade "rolling-upgrade",
    VolumeReplacement "volume-replacement",
    ScaleUp "scale-up",
    ScaleDown "scale-down",
}

impl FaultKind {
    /// Checks that the fault hits blocks of a disk, which only a store with files has.
    pub fn needs_blocks(self) -> bool {
        use FaultKind::{BitRot, Misdirection, ReadErrors, ReorderedWrites, TornWrites};
        matches!(self, TornWrites | ReorderedWrites | ReadErrors | Misdirection | BitRot)
    }

    /// Checks that the fault needs the files of a segment log.
    pub fn needs_segments(self) -> bool {
        matches!(self, FaultKind::DiskFills | FaultKind::Decay)
    }

    /// Returns whether a world supports the fault.
    ///
    /// Only the pure world has the faults that change whole messages, which TLS prevents between real sockets, and those that
    /// reach into a running process.
    pub fn is_of(self, world: WorldKind) -> bool {
        use FaultKind::{Clone, Decay, DiskFills, Divergence, Forgery, Misdelivery, SplitBrain};
        use FaultKind::{WallClock, WrongFounder, WrongProgram};
        let changes_messages = matches!(self, Misdelivery | Forgery);
        // This is a range in the order of declaration.
        let reaches_into_process = (Divergence..=WrongFounder).contains(&self);
        let has_only_pure_model =
            matches!(self, Clone | WallClock | WrongProgram | Decay | DiskFills | SplitBrain);
        let needs_pure_world = changes_messages || reaches_into_process || has_only_pure_model;
        world == WorldKind::Pure || !needs_pure_world
    }

    /// Checks that the fault is a procedure of the operations manual.
    pub fn is_procedure(self) -> bool {
        // The procedures are declared last.
        self >= FaultKind::RollingRestart
    }

    /// Checks that the fault is an action of an operator that no client may notice.
    pub fn is_graceful(self) -> bool {
        self == FaultKind::HandOver || (self.is_procedure() && self != FaultKind::VolumeReplacement)
    }

    /// Checks that the fault is a request of an operator to the cluster.
    pub fn is_request(self) -> bool {
        use FaultKind::{Demotion, HandOver, JointRemoval, Reassignments, Removal};
        matches!(self, Removal | Demotion | HandOver | JointRemoval | Reassignments)
    }

    /// Checks that the fault is an operation on the whole cluster. Such faults are not part of the bursts.
    pub fn is_operation(self) -> bool {
        // The operations are declared after all faults of the bursts.
        self >= FaultKind::Recovery
    }

    /// Checks that the fault hits only the network.
    pub fn is_of_network(self) -> bool {
        // The network faults are declared first.
        self < FaultKind::Forgery
    }

    /// Checks that the cluster has a voter less after the fault, permanently or for some time.
    pub fn takes_a_voter(self) -> bool {
        matches!(self, FaultKind::Removal | FaultKind::Demotion)
    }

    /// Checks that a node may be unable to serve even after the fault has ended.
    pub fn damages(self) -> bool {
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

/// The world that runs a scenario.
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
    /// Returns what happens to unsynced writes when this fault cuts the power.
    #[must_use]
    pub fn power_cut(&self) -> Cut {
        let kind = self.kind();
        if kind == FaultKind::TornWrites {
            Cut::Torn
        } else if kind == FaultKind::ReorderedWrites {
            Cut::Reordered
        } else {
            Cut::Lost
        }
    }
}
