//! Known problems of replicated logs, each as a scripted scenario with a name: the order of events, and the required
//! result.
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
    /// Name of the scenario.
    pub name: &'static str,
    run: fn(&mut Fixture),
}

/// All scenarios.
pub const SCENARIOS: &[Scenario] = &[
    Scenario { name: "an-expansion-in-flight-holds-the-watermark", run: replication::expansion_in_flight },
    Scenario { name: "a-shrink-that-is-lost-acknowledges-nothing", run: replication::shrink_lost },
    Scenario { name: "a-refused-expansion-that-comes-twice", run: replication::refused_expansion_twice },
    Scenario { name: "a-leader-cut-off-from-the-metadata", run: replication::leader_cut_off },
    Scenario { name: "a-leader-cut-off-from-one-follower", run: replication::follower_cut_off },
    Scenario { name: "three-elections-without-a-write", run: replication::elections_without_writes },
    Scenario { name: "a-new-leader-with-an-old-watermark", run: replication::old_watermark },
    Scenario { name: "a-fetch-of-a-process-that-lost-its-disk", run: sessions::late_fetch_of_a_lost_disk },
    Scenario { name: "a-session-that-ends-while-it-is-admitted", run: sessions::session_ends_in_flight },
    Scenario { name: "the-last-one-in-sync-loses-its-disk", run: sessions::last_in_sync_loses_disk },
    Scenario { name: "all-lose-power-and-one-its-disk", run: sessions::all_lose_power },
    Scenario { name: "nobody-is-left-who-has-everything", run: sessions::no_complete_replica_is_left },
    Scenario { name: "too-few-in-sync-before-and-after-a-write", run: replication::too_few_in_sync },
    Scenario { name: "a-write-that-only-its-leader-had", run: replication::leader_only_write },
    Scenario {
        name: "fewer-must-be-in-sync-while-somebody-is-eligible",
        run: sessions::fewer_in_sync_needed,
    },
    Scenario { name: "a-watermark-that-stands-still", run: replication::frozen_watermark },
    Scenario { name: "removed-and-added-again-in-one-view", run: sessions::removed_and_added },
    Scenario { name: "a-leader-dies-while-its-partition-moves", run: sessions::leader_dies_while_moving },
    Scenario { name: "a-target-dies-and-the-move-is-taken-back", run: sessions::target_dies },
    Scenario { name: "a-move-that-drops-the-leader", run: sessions::move_drops_leader },
    Scenario { name: "every-node-shuts-down-in-turn", run: sessions::shut_down_in_turn },
    Scenario { name: "a-leader-that-skips-views", run: sessions::skipped_views },
    Scenario { name: "a-log-that-begins-behind-its-follower", run: replication::log_begins_behind_follower },
    Scenario { name: "a-clock-that-jumps", run: replication::clock_jumps },
    Scenario { name: "the-first-write-after-an-election", run: replication::first_write },
    Scenario { name: "a-follower-that-never-fetches", run: replication::silent_after_election },
];

impl Scenario {
    /// Runs the scenario, then ends all faults and checks the result.
    ///
    /// # Panics
    ///
    /// Panics if a rule is broken.
    pub fn run(&self, verbose: bool) {
        let mut fixture = Fixture::new(verbose);
        (self.run)(&mut fixture);
        fixture.end();
    }
}
