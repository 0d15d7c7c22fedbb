//! The lineage of a cluster, which tells it from every other one with the same name, CA and node IDs.
//!
//! ```text
//!   bootstrap ─► (ID, first generation) ─┬─ recover, restore ──────► (the same ID, a later generation)
//!                                        └─ with --independent ────► (another ID, a later generation)
//! ```
//!
//! A generation is the wall-clock time of its recovery and a random number. So the generations of a cluster are unique and
//! totally ordered, even if two survivors are recovered, or one backup is restored twice.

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

/// Maximum number of generations in a [`Coexistence`]. The earliest one makes room for another.
const COEXISTING_GENERATIONS_MAX: usize = 64;
/// Upper limit on the entries per second that a log grows by, on average over its life.
pub(crate) const INDEXES_PER_SECOND: u64 = 1 << 20;
/// A recovery makes the index and the term leap beyond any that the lost log can have, by at least this many seconds of
/// growth. No log reaches that index without a recovery.
pub(crate) const LEAP_SECONDS_MIN: u64 = 1 << 20;
/// Upper limit on the node IDs per second that a cluster assigns, on average over its life.
const NODE_IDS_PER_SECOND_MAX: u64 = 10;
/// Cluster time for which the survivor of a recovery dials the former members.
const FORMER_MEMBER_DIAL_TIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);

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
    /// Wall-clock time of the recovery or restore, in seconds since 1970. It is 0 in the generation of the bootstrap.
    seconds: u64,
    /// Random number that distinguishes generations of the same second.
    nonce: u32,
}

/// A text is not a [`Lineage`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("this is not the lineage of a cluster: copy the one that `status` shows")]
#[non_exhaustive]
pub struct LineageError;

/// How a generation began. If an operator runs both `recover` and `restore` before the node starts, the greater variant counts.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) enum Origin {
    Bootstrap,
    Recovery,
    /// A restore, which may be a drill, or a loss before the cluster had a lineage.
    Restore,
}

/// The replicated part of a lineage, apart from the cluster ID: the recovery epoch, and how it began.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct GenerationInfo {
    pub(crate) generation: Generation,
    pub(crate) origin: Origin,
    pub(crate) forced_recovery: Option<ForcedRecovery>,
}

/// The nodes that the last recovery or restore has left behind.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct ForcedRecovery {
    /// The node from whose data the cluster was recovered.
    pub(crate) survivor: NodeId,
    /// Cluster time of the recovery.
    at: ClusterTime,
    /// The other members at that time, with their addresses.
    pub(crate) former_members: SortedMap<NodeId, PeerName>,
    /// Highest ID that the lost log may have assigned, if the cluster assigns IDs itself.
    pub(crate) last_assigned: Option<NodeId>,
}

/// The record of split brains: later generations of this cluster, each with the members of this generation that have run at the
/// same time as it, and whose places it therefore cannot take.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Coexistence(SortedMap<Generation, BTreeSet<NodeId>>);

/// The options of `recover` or `restore`, which are stored until the next start of the survivor begins the new generation.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Succession {
    pub(crate) origin: Origin,
    /// The new ID, if the operator asked for an independent cluster. `None` keeps the ID.
    pub(crate) new_id: Option<ClusterId>,
    /// A generation that the new one must exceed: the one that superseded the survivor, if any did.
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
    /// The node that has reported it.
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
        let began_with_bootstrap = self.generation.seconds == 0;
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
    pub(crate) fn seconds(self) -> u64 {
        self.seconds
    }
}

impl Coexistence {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the members that have run beside a generation.
    pub(crate) fn members_beside(&self, generation: Generation) -> impl Iterator<Item = NodeId> {
        static NO_MEMBERS: BTreeSet<NodeId> = BTreeSet::new();
        self.0.get(&generation).unwrap_or(&NO_MEMBERS).iter().copied()
    }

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
    /// An earlier recovery has left no record, but it shows in an index that has leapt.
    pub(super) fn starting_at(index: LogIndex) -> GenerationInfo {
        let recovery_seconds = recovery_seconds_from_index(index);
        GenerationInfo {
            generation: Generation { seconds: recovery_seconds.unwrap_or_default(), nonce: 0 },
            origin: if recovery_seconds.is_some() { Origin::Restore } else { Origin::Bootstrap },
            forced_recovery: None,
        }
    }

    /// Returns the generation of a log that continues at `index`.
    pub(super) fn next_generation(&self, index: LogIndex, succession: &Succession, nonce: u32) -> Generation {
        let latest_known_seconds = self.generation.max(succession.after).seconds;
        let recovery_seconds = recovery_seconds_from_index(index).unwrap_or_default();
        Generation { seconds: latest_known_seconds.saturating_add(1).max(recovery_seconds), nonce }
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
            let excess_count = earlier_recovery.former_members.len().saturating_sub(MEMBERS_MAX);
            former_members.extend(earlier_recovery.former_members.into_iter().skip(excess_count));
        }
        former_members.remove(&survivor);
        ForcedRecovery { survivor, at, former_members, last_assigned }
    }

    /// Returns the addresses at which `node` looks for former members.
    pub(crate) fn addresses_to_dial(
        &self,
        node: NodeId,
        now: ClusterTime,
    ) -> impl Iterator<Item = &PeerName> {
        let is_searching = node == self.survivor && now < self.at.after(FORMER_MEMBER_DIAL_TIME);
        let addresses: Vec<&PeerName> =
            if is_searching { self.former_members.values().collect() } else { Vec::new() };
        addresses.into_iter()
    }
}

impl Succession {
    /// Merges these options with those of a later `recover` or `restore` that ran before the node started.
    pub(crate) fn followed_by(self, later: Succession) -> Succession {
        Succession {
            origin: self.origin.max(later.origin),
            new_id: later.new_id.or(self.new_id),
            after: self.after.max(later.after),
            members: [self.members, later.members].concat(),
        }
    }
}

/// Draws the ID of a cluster. It has 48 bits, so that the position of a consumer has room for it.
pub(crate) fn random_cluster_id(seed: Seed) -> ClusterId {
    ClusterId::new(seed.stream("cluster id", 0).draw() >> 16)
}

/// Returns the highest node ID that a lost log may have assigned, if the log at `index` continues after a loss.
pub(crate) fn highest_id_of_lost_log(index: LogIndex) -> Option<NodeId> {
    NodeId::new(recovery_seconds_from_index(index)? * NODE_IDS_PER_SECOND_MAX)
}

/// Returns the time of the last recovery in seconds since 1970, as estimated from an index of the log. A recovery makes the index
/// leap to at least its time multiplied by [`INDEXES_PER_SECOND`]. `None` if the index is too low to follow a recovery.
fn recovery_seconds_from_index(index: LogIndex) -> Option<u64> {
    let seconds = index.value() / INDEXES_PER_SECOND;
    (seconds >= LEAP_SECONDS_MIN).then_some(seconds)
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
            forced_recovery.addresses_to_dial(survivor, start.after(FORMER_MEMBER_DIAL_TIME / 2)).count(),
            1
        );
        assert_eq!(
            forced_recovery.addresses_to_dial(survivor, start.after(FORMER_MEMBER_DIAL_TIME)).count(),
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
