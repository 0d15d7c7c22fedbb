//! Scripted scenarios for the known pitfalls of replicated logs. Each fixes the order of events and the required result.
//!
//! The scenarios use the same simulated cluster as the random runs, and all its checks run after each event. Nothing
//! is random here. There are five nodes. The partition has replicas on the first three, two of which must be in sync,
//! and node 1 is the leader.

mod fixture;
mod replication;
mod sessions;

pub use self::fixture::Fixture;

/// A scripted scenario.
pub struct Scenario {
    /// The name by which `--scenario` selects it.
    pub name: &'static str,
    script: fn(&mut Fixture),
}

/// All scenarios.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "an-expansion-in-flight-holds-the-watermark",
        script: replication::isr_expansion_in_flight,
    },
    Scenario { name: "a-shrink-that-is-lost-acknowledges-nothing", script: replication::lost_isr_shrink },
    Scenario { name: "a-refused-expansion-that-comes-twice", script: replication::duplicated_isr_expansion },
    Scenario { name: "a-leader-cut-off-from-the-metadata", script: replication::leader_cut_off },
    Scenario { name: "a-leader-cut-off-from-one-follower", script: replication::follower_cut_off },
    Scenario { name: "three-elections-without-a-write", script: replication::elections_without_writes },
    Scenario { name: "a-new-leader-with-an-old-watermark", script: replication::outdated_high_watermark },
    Scenario { name: "a-fetch-of-a-process-that-lost-its-disk", script: sessions::late_fetch_of_a_lost_disk },
    Scenario {
        name: "a-session-that-ends-while-it-is-admitted",
        script: sessions::restart_during_isr_expansion,
    },
    Scenario { name: "the-last-one-in-sync-loses-its-disk", script: sessions::last_in_sync_loses_disk },
    Scenario { name: "all-lose-power-and-one-its-disk", script: sessions::all_lose_power },
    Scenario { name: "nobody-is-left-who-has-everything", script: sessions::no_complete_replica_is_left },
    Scenario { name: "too-few-in-sync-before-and-after-a-write", script: replication::too_few_in_sync },
    Scenario { name: "a-write-that-only-its-leader-had", script: replication::leader_only_write },
    Scenario {
        name: "fewer-must-be-in-sync-while-somebody-is-eligible",
        script: sessions::lowered_min_in_sync,
    },
    Scenario { name: "a-watermark-that-stands-still", script: replication::stalled_high_watermark },
    Scenario { name: "removed-and-added-again-in-one-view", script: sessions::replica_removed_and_added },
    Scenario {
        name: "a-leader-dies-while-its-partition-moves",
        script: sessions::leader_crashes_during_reassignment,
    },
    Scenario {
        name: "a-target-dies-and-the-move-is-taken-back",
        script: sessions::reassignment_target_crashes,
    },
    Scenario { name: "a-move-that-drops-the-leader", script: sessions::reassignment_removes_leader },
    Scenario { name: "every-node-shuts-down-in-turn", script: sessions::rolling_restart },
    Scenario { name: "a-leader-that-skips-views", script: sessions::leader_skips_metadata },
    Scenario {
        name: "a-log-that-begins-behind-its-follower",
        script: replication::leader_trims_past_follower,
    },
    Scenario { name: "a-clock-that-jumps", script: replication::clock_jumps },
    Scenario { name: "the-first-write-after-an-election", script: replication::first_write_after_election },
    Scenario { name: "a-follower-that-never-fetches", script: replication::follower_never_fetches },
];

impl Scenario {
    /// Runs the scenario, then ends all faults and checks the result.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated, or the result is not the required one.
    pub fn run(&self, verbose: bool) {
        let mut fixture = Fixture::new(verbose);
        (self.script)(&mut fixture);
        fixture.heal();
    }
}
