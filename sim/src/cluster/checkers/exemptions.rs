//! (Ours) Everything that the simulator excuses or avoids, each with its reason.
//!
//! An *exemption* is a check that is skipped, a fault that is not injected, or a simulated operator who waits for a safe moment.
//! Each can hide bugs, so each needs a variant of [`Exemption`] and a [`Justification`], which a test looks up in the manual.
//!
//! Only the pages on guarantees, limits and compatibility can restrict a promise. Any other exemption is a weakness of the
//! product or of the simulator, and must be listed as a known issue until it is fixed.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::cluster::scenario::conditions::{Program, Trial};
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::kit::faults::FaultKind;

/// Why the simulator may make an exemption.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Justification {
    /// The manual makes no promise for this case.
    Manual {
        /// The path of the page in `docs`, without `.md`.
        page: &'static str,
        /// The words of that page that exclude the case.
        sentence: &'static str,
    },
    /// The promise holds, and is not checked until the known issue with this title is fixed.
    KnownIssue(&'static str),
}

impl fmt::Display for Justification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Justification::Manual { page, .. } => write!(f, "see docs/{page}.md"),
            Justification::KnownIssue(issue) => write!(f, "open: {issue}"),
        }
    }
}

// The known issues that justify several exemptions.
const ISOLATED_OPERATIONS: Justification =
    Justification::KnownIssue("Most cluster operations are not simulated amid other faults");
const SUSPENDED_INVARIANTS: Justification =
    Justification::KnownIssue("Some invariants are suspended where the promise still holds");
const SECOND_BOOTSTRAP: Justification =
    Justification::KnownIssue("Without `init`, only timing prevents a second bootstrap");

// Each of these functions quotes one page of the manual.
const fn guarantee(sentence: &'static str) -> Justification {
    Justification::Manual { page: "guarantees", sentence }
}

const fn limit(sentence: &'static str) -> Justification {
    Justification::Manual { page: "limits", sentence }
}

const fn compatibility(sentence: &'static str) -> Justification {
    Justification::Manual { page: "reference/compatibility", sentence }
}

macro_rules! exemptions {
    ($($name:ident $description:literal $justification:expr,)*) => {
        /// A case that the simulator does not check, or does not let arise.
        #[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
        #[non_exhaustive]
        pub enum Exemption { $(#[doc = $description] $name,)* }

        impl Exemption {
            /// All exemptions.
            pub const ALL: &[Exemption] = &[$(Exemption::$name,)*];

            /// Returns the justification of this exemption.
            pub fn justification(self) -> Justification {
                match self { $(Exemption::$name => $justification,)* }
            }
        }

        impl fmt::Display for Exemption {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $(Exemption::$name => $description,)* })
            }
        }
    };
}

// Each line has the name of an exemption, its description and its justification.
// The names are keys in the JSON of saved sweeps, so they never change.
//
// Terms in the descriptions:
// - A *founder* is an initial member, and a *founding record* is the marker on its disk that allows it to bootstrap a cluster.
// - A *survivor* is the node with which a forced recovery continues. A *lineage* is a cluster ID with its recovery generation.
// - A run *on trial* is in liveness mode, in which every call of every program must succeed.
// - A *procedure* is a planned operation, such as a rolling upgrade. A *level* is a feature level.
// - A *rule* is an invariant. Rules *end* when the checkers stop enforcing them, and *judged* means checked.
// - A *wrong program* is the binary of another application. Other *programs* are simulated clients.
// - The *turmoil world* runs the nodes with tokio and QUIC on the simulated network of the `turmoil` crate.
exemptions! {
    RevertedDisk "a disk loses synced data unnoticed, and most rules end"
        guarantee("A disk reverts to an older state unnoticed, or loses its last write within 20 ms of the sync."),
    ClonedHost "two processes share an ID, and most rules end" SUSPENDED_INVARIANTS,
    LostWrites "writes beyond the log of a survivor may be lost"
        guarantee("lose the writes that the surviving node or the backup lacks"),
    SteadyClocks "clocks are steady under lease reads"
        guarantee("Lease reads need clocks with bounded drift."),
    WrongWallClock "a wall clock is wrong only briefly"
        guarantee("Time-based retention needs correct wall clocks."),
    OldFeatureLevel "nodes at an earlier feature level lack features"
        compatibility("New features stay off"),
    DeposedLeader "a node is ready by the word of a deposed leader" SUSPENDED_INVARIANTS,
    NoSpareReplica "an operator stops a node that a partition needs"
        limit("A topic needs more replicas than `min_in_sync` to accept writes"),
    FounderMissing "a cluster cannot form without one of its founders"
        limit("all initial members must be running until the cluster has formed"),
    StrandedNewcomer "a joining node knows only lost nodes"
        limit("A joining node needs the address of a running member."),
    TooFewReplicas "a call fails whose topic lacks healthy replicas" SUSPENDED_INVARIANTS,
    LateHalt "a faulty leader halts late, and the others get time to recover" SUSPENDED_INVARIANTS,
    LostBeforeDiscovery "a client's only node fails before it has named the members"
        Justification::KnownIssue("A client is stranded if its only address fails before it has learned the members"),
    NotIdempotent "a change of the leader leaves an outcome unknown without `acks=all`"
        guarantee("a leader change can lose a record or leave its outcome unknown"),
    SerialBatches "below level 5, a record times out behind others that wait for a slow follower"
        compatibility("A producer has one batch of a partition in flight, so a slow follower can make records time out."),
    TopicDeleted "a call fails whose topic is deleted"
        guarantee("fails a call whose topic is deleted"),
    AskedNodeIsDown "a call fails that asks a faulty or stopped node"
        guarantee("or that addresses one particular node which is down, faulty or cut off"),
    RemovedCaller "a call fails on the client of a removed node"
        guarantee("including the client of a removed node"),
    SessionsFull "a client gets no session"
        limit("A full session table rejects new sessions."),
    RecordsMayBeLost "records that the winner of an unclean election lacks are lost, and may be processed twice"
        guarantee("loses the records that the elected replica lacks"),
    LostNodesStayAway "a lost node without a lineage never returns, nor one in the turmoil world" SUSPENDED_INVARIANTS,
    SplitBrain "a second bootstrap without a founding record is judged briefly, by one rule" SECOND_BOOTSTRAP,
    FounderWipedInCalm "a founder without a founding record is wiped only while all members run" SECOND_BOOTSTRAP,
    QuorumWiped "a run ends whose founder was wiped before two other nodes voted"
        guarantee("If a majority of the voters is lost for good, the cluster does not recover by itself."),
    MinorityDamaged "the world undoes damage that a start finds on a majority, or in the last copy"
        guarantee("Raft state is destroyed on a majority of the voters, or a record on all in-sync replicas, before it is repaired."),
    DamagedNodeExcused "a node with a damaged disk may quarantine its store, or refuse to start"
        guarantee("A node whose damaged disk may have lost Raft state stays out of the cluster"),
    PreparedOperation "an operation gets all nodes, or a period without faults" ISOLATED_OPERATIONS,
    WrongProgramSnapshot "a wrong program waits until the log names the right one, or its snapshot ends most rules"
        Justification::KnownIssue("A wrong binary can save a snapshot in the directory of a new node"),
    SoundReleases "nodes of earlier releases meet no disk fault or maintenance" ISOLATED_OPERATIONS,
    BackupsAvoidLoss "a run with a loss of data takes no backup of the running cluster" ISOLATED_OPERATIONS,
    SurvivorLacksState "a node without its state is not backed up, and as a survivor it ends the run"
        Justification::KnownIssue("A node that is short of space deletes its on-disk state before it has the new copy"),
    SpaceAdded "an operator adds space for a state that the quorum awaits, if its estimate does not fit"
        Justification::KnownIssue("A node can refuse an on-disk state that would fit"),
    QuorumFetches "calls fail while a large state that the quorum awaits crosses a slow link"
        guarantee("Commands and queries need a quorum of voters that run, reach each other and have their state."),
    UnboundedStorage "memory has no bound" SUSPENDED_INVARIANTS,
    AccessSuspended "a client without access is denied, loses its lease, or does not learn an outcome"
        guarantee("Such a client can lose its leases, and a write in flight can end with an unknown outcome."),
    OutdatedPolicy "a node with a slow disk denies records after the access has returned"
        Justification::KnownIssue("A node with a slow disk applies a policy change late"),
    ForgeryDropped "a node that has halted, lags or lacks its state drops a forged message without counting it" SUSPENDED_INVARIANTS,
    CarefulClients "clients replace ageing sessions, and the barriers of failed rounds" SUSPENDED_INVARIANTS,
    UnevenClocks "a lease or a promise ends early during which a clock has jumped or drifted" SUSPENDED_INVARIANTS,
    RecordAges "the ages of records are not judged after a clock fault, or in the turmoil world" SUSPENDED_INVARIANTS,
    SlowProgress "a cluster gets more time to settle while a transfer advances, or a job is delayed" SUSPENDED_INVARIANTS,
    DefaultTimeouts "with the defaults, a busy run with topics gets a producer's timeout, and a plan that needs a lost node or leader gets two of its own" SUSPENDED_INVARIANTS,
    LargeRun "records and topics are not judged among thousands of partitions" SUSPENDED_INVARIANTS,
    IncompleteLog "a result is not judged that depends on an unseen entry or an eviction" SUSPENDED_INVARIANTS,
    CalmHosts "on trial, hosts are fast enough for their timeouts, and no node is replaced by its image" SUSPENDED_INVARIANTS,
    EndsWhenServed "off trial, a run ends after two seconds of service, and the calls of programs may fail" SUSPENDED_INVARIANTS,
    PlacementLeftAlone "topics have three replicas, and stay in place, during a procedure" SUSPENDED_INVARIANTS,
    LightLoad "the load is light where the limits of Raft are tiny" SUSPENDED_INVARIANTS,
    ClockAtFirstRecord "a node without records starts with a correct wall clock"
        Justification::KnownIssue("A wall clock that is behind at a node's first record can make retention delete it early"),
    LostNodesUnreachable "clients do not reach a lost node that has returned"
        guarantee("accept writes before they meet the new cluster"),
    SparedDisk "scrubs, repairs, tidying and databases meet only some of the disk faults" ISOLATED_OPERATIONS,
    UncheckedRead "a read is not judged that precedes the first entry or transaction, the ledger or a group's first record" SUSPENDED_INVARIANTS,
    UncheckedCopy "a replica, database or backup that has lost data once is not judged complete" SUSPENDED_INVARIANTS,
    EarlyFault "the first feature level is not judged after an early fault"
        compatibility("unless an initial member stops in the first 10 s"),
    SlowSnapshot "a caller stops waiting for a snapshot" SUSPENDED_INVARIANTS,
    SlowHandOver "on slow disks, a cluster need not yet have replaced a leader that an operator has deposed" SUSPENDED_INVARIANTS,
    OwnerlessLease "at level 5, a restricted client loses a lease from before access control"
        compatibility("Restricting a client ends the leases that it opened below level 5."),
}

impl Exemption {
    /// Returns the exemptions that follow from the settings and the planned faults of a run.
    pub(super) fn of_scenario(scenario: &Scenario) -> impl Iterator<Item = Exemption> {
        use FaultKind::{Ailment, Decay, FailedSync, FounderDamaged, FounderEmptied, FullDisk, Misdirection};
        use FaultKind::{ReadErrors, Recovery, Restore, WallClock, WrongDatabase, WrongFounder};
        let shape = &scenario.shape;
        let has_fault = |predicate: fn(FaultKind) -> bool| {
            scenario.faults.iter().any(|window| predicate(window.fault.kind()))
        };
        // Faults for which the world first provides all nodes, or a period without other faults.
        let needs_preparation = |kind: FaultKind| {
            // `FaultKind` declares most operations on the whole cluster consecutively. An `Ailment` is a gray failure.
            let is_cluster_operation = (Recovery..=FaultKind::Divergence).contains(&kind);
            kind.is_procedure()
                || is_cluster_operation
                || matches!(kind, WrongFounder | WrongDatabase | Ailment)
        };
        let wipes_initial_member = has_fault(|kind| matches!(kind, FounderEmptied | FounderDamaged));
        let is_turmoil = scenario.world == WorldKind::Turmoil;
        let has_partitions = shape.has_partitions();
        // Each exemption, and whether it applies to this run.
        let candidates = [
            (Exemption::SteadyClocks, shape.lease_reads),
            (Exemption::WrongWallClock, has_fault(|kind| kind == WallClock)),
            (Exemption::OldFeatureLevel, shape.has_upgrade()),
            (
                Exemption::LostNodesStayAway,
                has_fault(|kind| matches!(kind, Recovery | Restore)) && is_turmoil,
            ),
            (Exemption::FounderWipedInCalm, wipes_initial_member && !shape.has_founding_record),
            (
                Exemption::PreparedOperation,
                has_fault(needs_preparation) && shape.trial != Some(Trial::Graceful),
            ),
            // `Decay` is bit rot in stored records.
            (Exemption::MinorityDamaged, has_fault(|kind| kind.destroys_durable_data() || kind == Decay)),
            (
                Exemption::SparedDisk,
                has_fault(|kind| matches!(kind, FailedSync | FullDisk | ReadErrors | Misdirection)),
            ),
            (Exemption::LightLoad, shape.has_tiny_limits()),
            (Exemption::RecordAges, has_partitions && is_turmoil),
            (Exemption::UncheckedRead, shape.uses_transactions() || shape.program == Program::MapUpgrade),
            // These two apply to every run.
            (Exemption::UnboundedStorage, true),
            (Exemption::CarefulClients, true),
            (Exemption::LargeRun, shape.has_many_partitions()),
            (Exemption::CalmHosts, shape.trial.is_some()),
            (Exemption::EndsWhenServed, shape.trial.is_none()),
            (Exemption::PlacementLeftAlone, has_partitions && has_fault(FaultKind::is_procedure)),
        ];
        candidates.into_iter().filter(|(_, applies)| *applies).map(|(exemption, _)| exemption)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_exemption_quotes_a_guarantee_a_limit_compatibility_or_a_known_issue() {
        for exemption in Exemption::ALL {
            let (page, quotation) = match exemption.justification() {
                Justification::Manual {
                    page: page @ ("guarantees" | "limits" | "reference/compatibility"),
                    sentence,
                } => (page, sentence.to_owned()),
                Justification::Manual { page, .. } => panic!("{exemption:?}: {page}.md cannot excuse a seed"),
                Justification::KnownIssue(title) => ("known-issues", format!("| **{title}")),
            };
            assert!(read(page).contains(&quotation), "{exemption:?}: {page}.md does not say: {quotation}");
        }
    }

    /// Returns a page of the manual as one line.
    #[expect(clippy::disallowed_methods, reason = "the manual is read")]
    fn read(page: &str) -> String {
        let path = format!("{}/../docs/{page}.md", env!("CARGO_MANIFEST_DIR"));
        std::fs::read_to_string(path).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
    }
}
