//! What a node gives up as the disk of its database fills.

use rivven_cluster::driver::{Folder as _, SystemFolder};
use rivven_cluster::node::{Rejection, Reply};
use rivven_cluster::state_machine::Stored;

use super::{EARLY, LARGE, LATE, Nodes, RESERVE, SECOND};

#[test]
fn growth_is_rejected_while_the_voters_with_room_are_no_quorum() {
    let mut nodes = Nodes::with_directories(0);
    let [first, second] = nodes.followers();
    nodes.set_free(first, RESERVE - 1);
    assert!(nodes.reports(first, "database_full"));
    nodes.put(1, LARGE);
    nodes.set_free(second, RESERVE - 1);
    assert_eq!(nodes.try_put(2, LARGE), Reply::Rejected(Rejection::DiskFull));
    nodes.put(1, 0);
    nodes.set_free(second, 2 * RESERVE);
    nodes.put(2, LARGE);
}

/// The store of these tests has the default of `grows`, by which none of these commands grows.
#[test]
fn small_inserts_stop_before_deletions_and_those_before_the_space_is_gone() {
    for is_leader_full in [true, false] {
        let mut nodes = Nodes::with_directories(0);
        let full = if is_leader_full { vec![1, 2, 3] } else { nodes.followers().to_vec() };
        // What another user of the disk has taken does not count against the commands.
        let mut free = RESERVE / 2;
        for node in &full {
            nodes.set_free(*node, free);
        }
        for bytes in [900, 30, 0] {
            let before = free;
            while nodes.try_put(1, bytes) != Reply::Rejected(Rejection::DiskFull) {
                free -= RESERVE / 100;
                for node in &full {
                    nodes.settings(*node).free_bytes = Some(free);
                }
                nodes.cluster.pass(2 * SECOND);
            }
            assert!(
                (RESERVE / 8..before).contains(&free),
                "values of {bytes} bytes leave {free} of {before}"
            );
        }
    }
}

#[test]
fn journal_and_then_the_ballast_are_given_up() {
    let mut nodes = Nodes::with_directories(u64::MAX);
    for key in 0..30 {
        nodes.put(key, LARGE);
    }
    let ballast = nodes.directory("1").join("state.reserve");
    for (free, has_journal, has_ballast) in
        [(4, true, true), (2, false, true), (0, false, false), (4, false, true)]
    {
        nodes.set_free(1, free * RESERVE);
        let journal = nodes.cluster.nodes[&1].health().database.unwrap().journal_bytes;
        assert_eq!(
            (journal > 20 * u64::try_from(LARGE).unwrap(), ballast.exists()),
            (has_journal, has_ballast),
            "{free} reserves"
        );
    }
}

#[test]
fn transfer_waits_for_room_and_needs_none_for_a_second_state() {
    let (mut nodes, fetching) = Nodes::with_fetching_voter(0);
    nodes.set_free(fetching, RESERVE / 8);
    assert!(nodes.reports(fetching, "no_room_for_state"));
    assert_eq!(nodes.settings(fetching).cleared_as, None, "the old state stays");
    nodes.set_free(fetching, RESERVE + RESERVE / 2);
    nodes.cluster.pass(120 * SECOND);
    assert_eq!(nodes.length_at(fetching, LATE), Ok(LARGE));
    assert!(!nodes.reports(fetching, "no_room_for_state"));
}

#[test]
fn old_state_stays_if_the_new_rows_fit_only_without_the_overhead_of_the_engine() {
    let (mut nodes, fetching) = Nodes::with_fetching_voter(0);
    let rows = (LATE + 1) * u64::try_from(LARGE).unwrap();
    nodes.set_free(fetching, RESERVE / 4 + rows + rows / 2);
    nodes.cluster.pass(30 * SECOND);
    for _ in 0..10 {
        assert!(nodes.reports(fetching, "no_room_for_state"), "the problem lasts through each new attempt");
        nodes.cluster.pass(3 * SECOND);
    }
    assert_eq!(nodes.settings(fetching).cleared_as, None);
}

#[test]
fn node_without_room_for_the_missed_commands_gets_the_smaller_state() {
    let (mut nodes, fetching) = Nodes::with_absent_voter(u64::MAX);
    for key in 0..=LATE {
        nodes.put(key, 0);
    }
    nodes.settings(fetching).free_bytes = Some(RESERVE / 4 + 5000);
    nodes.start(fetching, &fetching.to_string()).unwrap();
    nodes.cluster.pass(30 * SECOND);
    assert_eq!(nodes.length_at(fetching, EARLY), Ok(10));
}

#[test]
fn reserve_is_released_before_a_start_if_it_exceeds_the_free_space() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.reserve");
    let free = SystemFolder::claim(directory.path()).unwrap().free_bytes().unwrap();
    for (length, stays) in [(1, true), (free + (100 << 30), false)] {
        std::fs::File::create(&path).unwrap().set_len(length).unwrap();
        Stored::prepare_directory(directory.path()).unwrap();
        assert_eq!(path.exists(), stays);
    }
}
