//! Small worlds of production machines, in which every order of events is tried.
//!
//! `cargo test --profile full --test simulator exhaustive -- --nocapture` shows the number of states.

use core::fmt::Debug;

use rivven_sim::search::explore::{SmallWorld, explore};
use rivven_sim::{replicas, swim};

/// No world of these has so many states.
const STATES_MAX: u64 = 3_000_000;
/// All of a kind together have so many.
const STATES_MIN: u64 = 1_000_000;

/// Tries everything, and tells how many states there are.
fn try_all<B: Copy + Debug, W: SmallWorld>(budgets: &[B], world: impl Fn(B) -> W) -> u64 {
    let mut states = 0;
    for budget in budgets {
        let explored = explore(&world(*budget), STATES_MAX);
        println!("{} states, {} events tried: {budget:?}", explored.states, explored.steps);
        assert!(explored.violation.is_none(), "{:#?}", explored.violation);
        assert!(explored.is_all, "there are more than {STATES_MAX} states");
        states += explored.states;
    }
    states
}

#[test]
fn three_replicas_preserve_committed_records_in_every_interleaving() {
    assert!(try_all(&replicas::small::BUDGETS, replicas::small::SmallReplicaSet::new) >= STATES_MIN);
}

#[test]
fn three_swim_members_follow_the_state_table_in_every_interleaving() {
    assert!(try_all(&swim::small::BUDGETS, swim::small::SmallCluster::new) >= STATES_MIN);
}
