//! The lineage of a cluster, which distinguishes it from every other cluster with the same name, CA and node IDs.
//!
//! ```text
//!   bootstrap ─► (ID, first generation) ─┬─ recover, restore ──────► (the same ID, a later generation)
//!                                        └─ with --independent ────► (another ID, a later generation)
//! ```
//!
//! A *generation* is a recovery epoch: the wall-clock time of a forced recovery or restore, and a random number. So the
//! generations of a cluster are unique and totally ordered, even if two surviving nodes are recovered, or one backup is
//! restored twice.
//!
//! A recovery also makes the log index *leap*: it skips ahead to the wall-clock time multiplied by [`INDEXES_PER_SECOND_MAX`],
//! which the lost log cannot have reached. The time of the last recovery can therefore be estimated from any later index.

use core::fmt;
use core::str::FromStr;
use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::{ClusterId, LogIndex, NodeId, PeerName};
use crate::base::rng::Seed;
use crate::base::sorted_map::SortedMap;
use crate::cluster_state::time::ClusterTime;
use crate::raft::MEMBERS_MAX;

/// Maximum number of generations in a [`Coexistence`]. When it is full, the earliest generation is dropped.
const COEXISTING_GENERATIONS_MAX: usize = 64;
/// Upper limit on the entries per second that a log grows by, on average over its life.
pub(crate) const INDEXES_PER_SECOND_MAX: u64 = 1 << 20;
/// Minimum distance by which a recovery makes the index and the term leap, in seconds of growth at their maximum rates. No
/// log grows that far without a recovery.
pub(crate) const LEAP_SECONDS_MIN: u64 = 1 << 20;
/// Upper limit on the node IDs per second that a cluster assigns, on average over its life.
const NODE_IDS_PER_SECOND_MAX: u64 = 10;
/// How long the survivor of a recovery keeps dialing the former members, in cluster time.
const FORMER_MEMBER_DIAL_DURATION: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The `seconds` of the generation that a bootstrap begins.
const BOOTSTRAP_SECONDS: u64 = 0;
/// Width of a cluster ID. It is less than 64 bits, so that the ID fits into the position of a consumer.
const CLUSTER_ID_BITS: u32 = 48;

/// The identity of a cluster: a random ID, and a generation that each recovery and restore raises.
///
/// See `docs/operate/disaster-recovery.md#split-brain`.
///
/// As text, it looks like `5f1c09a7e2d4.1798654321.8b02f6c1`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Lineage {
    cluster: ClusterId,
    generation: Generation,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Generation {
    /// Wall-clock time of the recovery or restore, in seconds since 1970. [`BOOTSTRAP_SECONDS`] if there was none.
    seconds: u64,
    /// Random number that distinguishes generations of the same second.
    nonce: u32,
}

/// The error of parsing a string that is not a [`Lineage`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("this is not the lineage of a cluster: copy the one that `status` shows")]
#[non_exhaustive]
pub struct LineageError;

/// How a generation began. If an operator runs both `recover` and `restore` before the node starts, the variant that is
/// declared later wins.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) enum Origin {
    Bootstrap,
    Recovery,
    /// A restore of a backup, which may be only a drill. A recovery from before the cluster had a lineage also counts as one.
    Restore,
}

/// The replicated part of a lineage, apart from the cluster ID: the recovery epoch, and how it began.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct GenerationInfo {
    pub(crate) generation: Generation,
    pub(crate) origin: Origin,
    #[serde(rename = "loss")]
    pub(crate) forced_recovery: Option<ForcedRecovery>,
}

/// The record of the last recovery or restore, with the members that it has removed.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct ForcedRecovery {
    /// The node from whose data the cluster was recovered.
    pub(crate) survivor: NodeId,
    /// Cluster time of the recovery.
    at: ClusterTime,
    /// The other members at that time, with their addresses.
    #[serde(rename = "former")]
    pub(crate) former_members: SortedMap<NodeId, PeerName>,
    /// Highest node ID that the lost log may have assigned, if the cluster assigns IDs itself.
    pub(crate) last_assigned: Option<NodeId>,
}

/// The record of split brains. It maps each later generation of this cluster to the members of the current generation that have
/// run at the same time as it. The later generation is then only a copy, and cannot supersede those members.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Coexistence(SortedMap<Generation, BTreeSet<NodeId>>);

/// The options of `recover` or `restore`, which are stored until the next start of the survivor begins the new generation.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct RecoveryOptions {
    pub(crate) origin: Origin,
    /// The new ID, if the operator asked for an independent cluster. `None` keeps the ID.
    pub(crate) new_id: Option<ClusterId>,
    /// The generation that has superseded the survivor, which the new generation must exceed. The default if there is none.
    pub(crate) after: Generation,
    /// The members at the end of the survivor's log.
    pub(crate) members: Vec<NodeId>,
}

/// A node has stopped, because its cluster was recovered or restored without it. Its data is intact.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[error(
    "the cluster was recovered or restored without this node: node {witness} knows the later generation {by}, and two clusters \
     must not run (split brain). The data is kept; run `join` to add this host to that cluster. If that cluster is a mistake, stop it, \
     and see `resume --help`"
)]
#[non_exhaustive]
pub struct Superseded {
    /// The lineage of the cluster that has taken over.
    pub by: Lineage,
    /// The node that has reported that lineage.
    pub witness: NodeId,
}

impl Lineage {
    pub(crate) fn new(cluster: ClusterId, generation: Generation) -> Lineage {
        Lineage { cluster, generation }
    }

    /// Returns the ID of the cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns whether this is the same cluster as `earlier`, in the same generation or a later one.
    #[must_use]
    pub fn continues(&self, earlier: &Lineage) -> bool {
        self.cluster == earlier.cluster && self.generation >= earlier.generation
    }

    /// Returns whether this is a cluster that `--independent` has made: it has another ID, and did not begin with a bootstrap.
    pub(crate) fn is_independent_of(&self, own_lineage: &Lineage) -> bool {
        let began_with_bootstrap = self.generation.seconds == BOOTSTRAP_SECONDS;
        self.cluster != own_lineage.cluster && !began_with_bootstrap
    }
}

impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Generation { seconds, nonce } = self.generation;
        write!(f, "{:012x}.{seconds}.{nonce:x}", self.cluster.value())
    }
}

impl FromStr for Lineage {
    type Err = LineageError;

    fn from_str(text: &str) -> Result<Lineage, LineageError> {
        let parse = || {
            let (cluster, generation) = text.trim().split_once('.')?;
            let (seconds, nonce) = generation.split_once('.')?;
            let generation =
                Generation { seconds: seconds.parse().ok()?, nonce: u32::from_str_radix(nonce, 16).ok()? };
            Some(Lineage { cluster: ClusterId::new(u64::from_str_radix(cluster, 16).ok()?), generation })
        };
        parse().ok_or(LineageError)
    }
}

impl Generation {
    /// Returns the wall-clock time of the recovery, in seconds since 1970. The recovery derives its new index and term from it.
    pub(crate) fn unix_seconds(self) -> u64 {
        self.seconds
    }
}

impl Coexistence {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the members that have run at the same time as `generation`.
    pub(crate) fn coexisting_members_of(&self, generation: Generation) -> impl Iterator<Item = NodeId> {
        static NO_MEMBERS: BTreeSet<NodeId> = BTreeSet::new();
        self.0.get(&generation).unwrap_or(&NO_MEMBERS).iter().copied()
    }

    /// Records that `members` have run at the same time as `generation`.
    pub(crate) fn record(&mut self, generation: Generation, members: impl IntoIterator<Item = NodeId>) {
        if self.0.len() >= COEXISTING_GENERATIONS_MAX && !self.0.contains_key(&generation) {
            self.0.pop_first();
        }
        self.0.entry(generation).or_default().extend(members);
    }
}

impl GenerationInfo {
    /// Returns the first recorded generation of a cluster, which the entry at `index` begins.
    ///
    /// A recovery before that entry has left no record, so it is detected by the leap of the index.
    pub(super) fn starting_at(index: LogIndex) -> GenerationInfo {
        let (origin, seconds) = match recovery_seconds_from_index(index) {
            Some(recovery_seconds) => (Origin::Restore, recovery_seconds),
            None => (Origin::Bootstrap, BOOTSTRAP_SECONDS),
        };
        GenerationInfo { generation: Generation { seconds, nonce: 0 }, origin, forced_recovery: None }
    }

    /// Returns the generation that a recovery begins if the log continues at `index`. It is later than every known
    /// generation, even if the wall clock is behind.
    pub(super) fn next_generation(
        &self,
        index: LogIndex,
        options: &RecoveryOptions,
        nonce: u32,
    ) -> Generation {
        let latest_known_generation = self.generation.max(options.after);
        let mut seconds = latest_known_generation.seconds.saturating_add(1);
        if let Some(recovery_seconds) = recovery_seconds_from_index(index) {
            seconds = seconds.max(recovery_seconds);
        }
        Generation { seconds, nonce }
    }
}

impl ForcedRecovery {
    /// Records a recovery. It inherits the former members of an earlier recovery, because they may still be running, too.
    pub(super) fn new(
        earlier_recovery: Option<ForcedRecovery>,
        survivor: NodeId,
        at: ClusterTime,
        mut former_members: SortedMap<NodeId, PeerName>,
        last_assigned: Option<NodeId>,
    ) -> ForcedRecovery {
        if let Some(earlier_recovery) = earlier_recovery {
            // At most `MEMBERS_MAX` are inherited: those with the highest IDs.
            let excess_count = earlier_recovery.former_members.len().saturating_sub(MEMBERS_MAX);
            former_members.extend(earlier_recovery.former_members.into_iter().skip(excess_count));
        }
        former_members.remove(&survivor);
        ForcedRecovery { survivor, at, former_members, last_assigned }
    }

    /// Returns the addresses of the former members if `node` is the survivor and the recovery is recent, and otherwise none.
    pub(crate) fn addresses_to_dial(
        &self,
        node: NodeId,
        now: ClusterTime,
    ) -> impl Iterator<Item = &PeerName> {
        let should_dial = node == self.survivor && now < self.at.after(FORMER_MEMBER_DIAL_DURATION);
        let addresses: Vec<&PeerName> =
            if should_dial { self.former_members.values().collect() } else { Vec::new() };
        addresses.into_iter()
    }
}

impl RecoveryOptions {
    /// Merges these options with those of a later `recover` or `restore` that ran before the node started.
    pub(crate) fn merge(self, later: RecoveryOptions) -> RecoveryOptions {
        RecoveryOptions {
            origin: self.origin.max(later.origin),
            new_id: later.new_id.or(self.new_id),
            after: self.after.max(later.after),
            members: [self.members, later.members].concat(),
        }
    }
}

pub(crate) fn random_cluster_id(seed: Seed) -> ClusterId {
    let random_bits = seed.stream("cluster id", 0).draw();
    ClusterId::new(random_bits >> (u64::BITS - CLUSTER_ID_BITS))
}

/// Returns the highest node ID that the log before the last recovery may have assigned. `None` if `index`, an index of the
/// current log, shows no recovery.
pub(crate) fn highest_node_id_of_lost_log(index: LogIndex) -> Option<NodeId> {
    let recovery_seconds = recovery_seconds_from_index(index)?;
    NodeId::new(recovery_seconds * NODE_IDS_PER_SECOND_MAX)
}

/// Estimates the time of the last recovery from a log index, in seconds since 1970. `None` if the index is too low to have leapt.
fn recovery_seconds_from_index(index: LogIndex) -> Option<u64> {
    let seconds = index.value() / INDEXES_PER_SECOND_MAX;
    let has_leapt = seconds >= LEAP_SECONDS_MIN;
    has_leapt.then_some(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survivor_searches_for_former_members_for_a_limited_time() {
        let [survivor, lost] = [1, 2].map(|id| NodeId::new(id).unwrap());
        let start = ClusterTime::default();
        let former_members = SortedMap::from([(lost, "node2:1".parse().unwrap())]);
        let forced_recovery = ForcedRecovery::new(None, survivor, start, former_members, None);
        assert_eq!(
            forced_recovery.addresses_to_dial(survivor, start.after(FORMER_MEMBER_DIAL_DURATION / 2)).count(),
            1
        );
        assert_eq!(
            forced_recovery.addresses_to_dial(survivor, start.after(FORMER_MEMBER_DIAL_DURATION)).count(),
            0
        );
    }

    #[test]
    fn lineage_round_trips_as_text_and_only_later_generations_continue_it() {
        let parse = |text: &str| text.parse::<Lineage>();
        let first = parse(" 00AB09a7e2d4.7.f\r\n").unwrap();
        assert_eq!(first.to_string(), "00ab09a7e2d4.7.f");
        let others = ["ab09a7e2d4.7.f", "ab09a7e2d4.7.10", "ab09a7e2d4.8.0", "ab09a7e2d4.7.e", "1.9.0"];
        assert_eq!(others.map(|it| parse(it).unwrap().continues(&first)), [true, true, true, false, false]);
        for wrong in ["", "ab.7", "ab.x.1", "ab.7.1.2"] {
            assert_eq!(parse(wrong), Err(LineageError), "{wrong}");
        }
    }
}
