//! (Ours) Everything that the simulator excuses or avoids, each with its reason.
//!
//! A checker that stops, a fault that is spared and an operator who waits all hide bugs. So none may exist without a variant
//! here. Its ground is a sentence of the manual, which a test looks up, or work that is still open and will remove it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::kit::faults::FaultKind;

/// Why the simulator may make an exemption.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Ground {
    /// The promise ends there.
    Manual {
        /// The page of the manual.
        page: &'static str,
        /// What it says.
        sentence: &'static str,
    },
    /// The promise holds, and is not checked until this work is done.
    Open(&'static str),
}

impl fmt::Display for Ground {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ground::Manual { page, .. } => write!(f, "see {page}.md"),
            Ground::Open(work) => write!(f, "open: {work}"),
        }
    }
}

const OPERATIONS: Ground = Ground::Open("operations in the middle of other faults");
const WIDER_RULES: Ground = Ground::Open("rules that also hold in this case");

const fn manual(page: &'static str, sentence: &'static str) -> Ground {
    Ground::Manual { page, sentence }
}

macro_rules! exemptions {
    ($($name:ident $words:literal $ground:expr,)*) => {
        /// A case that the simulator does not judge, or does not let arise.
        #[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
        #[non_exhaustive]
        pub enum Exemption { $(#[doc = $words] $name,)* }

        impl Exemption {
            /// All exemptions.
            pub const ALL: &[Exemption] = &[$(Exemption::$name,)*];

            /// Returns why the simulator may make it.
            pub fn ground(self) -> Ground {
                match self { $(Exemption::$name => $ground,)* }
            }
        }

        impl fmt::Display for Exemption {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $(Exemption::$name => $words,)* })
            }
        }
    };
}

// The names are keys in the JSON of saved sweeps, so they never change.
exemptions! {
    RevertedDisk "a disk loses synced data unnoticed, and most rules end"
        manual("limits", "The disk reverts to an older, consistent state, or loses the last batch within 20 ms of writing it."),
    ClonedHost "two processes share an ID, and most rules end"
        manual("membership", "Two processes with the same ID and certificate usually result from a cloned host."),
    LostWrites "writes beyond the log of a survivor may be lost"
        manual("backups", "Writes that are not in the backup are lost."),
    SteadyClocks "clocks are steady under lease reads"
        manual("limits", "Lease reads need clocks with bounded drift."),
    WrongWallClock "a wall clock is wrong only briefly"
        manual("limits", "Time-based retention needs correct wall clocks."),
    OldFeatureLevel "nodes at an earlier feature level lack features"
        manual("upgrading", "New features stay off until the cluster's *feature level* is raised"),
    DeposedLeader "a node is ready by the word of a deposed leader"
        manual("operating", "a leader failover does not make the other nodes unready"),
    NoSpareReplica "an operator stops a node that a partition needs"
        manual("operating", "add one, or accept the outage once `health` succeeds"),
    FounderMissing "a cluster cannot form beside a lasting fault"
        manual("consensus", "**All founding nodes must be running** until the cluster has formed"),
    StrandedNewcomer "a joining node knows only lost nodes"
        manual("operating", "list at least one running member in the new node's `raft.peers`"),
    TooFewReplicas "a call fails whose topic lacks healthy replicas"
        manual("partitions", "While the ISR has fewer than `min_in_sync` members, no record is committed."),
    CutOffFromLeader "a call fails that needs a replica which the Raft leader cannot reach"
        manual("partitions", "A node that has lost only its link to that leader is therefore fenced, too."),
    LateHalt "a faulty leader halts late, and the others get time to recover"
        manual("consensus", "The leader or the connection was lost."),
    LostBeforeDiscovery "a client's only node fails before it has named the members" WIDER_RULES,
    NotIdempotent "a change of the leader leaves an outcome unknown without `acks=all`"
        manual("partitions", "With the other settings, it does not repeat a batch that may have been written, for example when the leader changes."),
    SerialBatches "below level 5, a record times out behind others that wait for a slow follower"
        manual("upgrading", "With a slow follower in the ISR, the commit times of its batches add up, and a record can exceed its timeout."),
    TopicDeleted "a call fails whose topic is deleted"
        manual("partitions", "Deleting a topic fails the calls that wait for it."),
    AskedNodeIsDown "a call fails that asks a faulty or stopped node"
        manual("operating", "no response within `--timeout`"),
    RemovedCaller "a call fails on the client of a removed node"
        manual("embedding", "The client of a removed node is denied"),
    SessionsFull "a client gets no session"
        manual("consensus", "A full table rejects new sessions."),
    RecordsMayBeLost "records that the winner of an unclean election lacks are lost, and may be processed twice"
        manual("partitions", "An *unclean election* chooses a replica that may lack committed records, and those records are lost."),
    LostNodesStayAway "a lost node without a lineage never returns, nor one in the turmoil world"
        manual("limits", "Below feature level 6, the lost nodes must stay away."),
    SplitBrain "a second bootstrap without a founding record is judged briefly, by one rule"
        manual("limits", "Without a founding record, only timing prevents a second bootstrap."),
    FounderWipedInCalm "a founder without a founding record is wiped only while all members run"
        manual("limits", "Without a founding record, only timing prevents a second bootstrap."),
    QuorumWiped "a run ends whose founder was wiped before two other nodes voted"
        manual("troubleshooting", "If a majority of the voters is lost for good, the cluster does not recover by itself."),
    MinorityDamaged "the world undoes damage that a start finds on a majority, or in the last copy"
        manual("limits", "Votes, log entries or headers are lost or corrupted on a majority of the nodes before any of them is repaired."),
    DamagedNodeExcused "a node with a damaged disk may quarantine its store, or refuse to start"
        manual("damage", "Only damage that may affect its Raft state makes it"),
    PreparedOperation "an operation gets all nodes, or a period without faults" OPERATIONS,
    WrongProgramSnapshot "a wrong program saves a snapshot, and most rules end" OPERATIONS,
    SoundReleases "nodes of earlier releases meet no disk fault or maintenance" OPERATIONS,
    BackupsAvoidLoss "a run with a loss of data takes no backup of the running cluster" OPERATIONS,
    SurvivorLacksState "a survivor that had no state to keep, or no room for it, ends the run"
        manual("state_on_disk", "A node whose database is empty or an incomplete copy cannot continue alone."),
    SpaceAdded "an operator adds space for a state that the quorum awaits, if its estimate does not fit"
        manual("state_on_disk", "For rows, that is an estimate: the receiver reads them once more, and assumes that additional rows take twice their size."),
    QuorumFetches "calls fail while a large state that the quorum awaits crosses a slow link"
        manual("troubleshooting", "Nothing commits until a voter has fetched its state."),
    UnboundedStorage "memory has no bound" WIDER_RULES,
    AccessSuspended "a client without access is denied, loses its lease, or does not learn an outcome"
        manual("access", "A write that was in flight can end with an unknown outcome."),
    OutdatedPolicy "a node with a slow disk denies records after the access has returned"
        manual("access", "Each node checks other requests, open watches and waiting consumers against the policy at the end of its own log."),
    ForgeryDropped "a node that has halted or restores a snapshot drops a forged message without counting it"
        manual("limits", "A node drops messages that are malformed or contradict what it knows"),
    CarefulClients "clients replace ageing sessions, and the barriers of failed rounds" WIDER_RULES,
    UnevenClocks "timing is not judged after a clock has jumped or drifted" WIDER_RULES,
    LargeRun "records and topics are not judged among thousands of partitions" WIDER_RULES,
    IncompleteLog "a result is not judged that depends on an unseen entry or an eviction" WIDER_RULES,
    CalmHosts "on trial, background jobs are short, and no node is replaced by its image" WIDER_RULES,
    EndsWhenServed "a run that is not on trial ends after two seconds of service" WIDER_RULES,
    PlacementLeftAlone "topics have three replicas, and stay in place, during a procedure" WIDER_RULES,
    OwnerlessLease "at level 5, a restricted client loses a lease from before access control"
        manual("upgrading", "Restricting a client ends the leases that it opened below level 5."),
}

impl Exemption {
    /// Returns the exemptions that follow from the plan of a run.
    pub(super) fn of_plan(scenario: &Scenario) -> impl Iterator<Item = Exemption> {
        use FaultKind::{Decay, FounderDamaged, FounderEmptied, Recovery, Restore, WallClock, WrongFounder};
        let shape = &scenario.shape;
        let has =
            |is_it: fn(FaultKind) -> bool| scenario.faults.iter().any(|window| is_it(window.fault.kind()));
        let is_prepared = |kind: FaultKind| {
            kind.is_procedure() || kind == WrongFounder || (Recovery..=FaultKind::Divergence).contains(&kind)
        };
        let wipes_founder = has(|kind| matches!(kind, FounderEmptied | FounderDamaged));
        let is_turmoil = scenario.world == WorldKind::Turmoil;
        let has_records = shape.beat_interval > 0;
        let all = [
            (Exemption::SteadyClocks, shape.lease_reads),
            (Exemption::WrongWallClock, has(|kind| kind == WallClock)),
            (Exemption::OldFeatureLevel, shape.upgrade_at > 0),
            (Exemption::LostNodesStayAway, has(|kind| matches!(kind, Recovery | Restore)) && is_turmoil),
            (Exemption::FounderWipedInCalm, wipes_founder && !shape.has_founding_record),
            (Exemption::PreparedOperation, has(is_prepared) && shape.trial != Some(Trial::Graceful)),
            (Exemption::MinorityDamaged, has(|kind| kind.damages() || kind == Decay)),
            (Exemption::UnboundedStorage, true),
            (Exemption::CarefulClients, true),
            (Exemption::UnevenClocks, !scenario.has_even_clocks()),
            (Exemption::LargeRun, shape.is_crowded()),
            (Exemption::CalmHosts, shape.trial.is_some()),
            (Exemption::EndsWhenServed, shape.ends_early && shape.trial.is_none()),
            (Exemption::PlacementLeftAlone, has_records && has(FaultKind::is_procedure)),
        ];
        all.into_iter().filter(|(_, applies)| *applies).map(|(exemption, _)| exemption)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the manual is read")]
    fn manual_has_each_sentence() {
        for exemption in Exemption::ALL {
            let Ground::Manual { page, sentence } = exemption.ground() else { continue };
            let path = format!("{}/../src/guide/{page}.md", env!("CARGO_MANIFEST_DIR"));
            let text =
                std::fs::read_to_string(path).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(text.contains(sentence), "{page}.md does not say: {sentence}");
        }
    }
}
