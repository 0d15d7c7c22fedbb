//! A node that is catching up keeps a whole state, from which a cluster can continue.

use rivven_cluster::driver::backup::{Backup, OnGap, back_up_with, verify_database};
use rivven_cluster::driver::{Owner, SegmentStorage, Storage as _, SystemFolder};
use rivven_cluster::node::{Durable, Event, NotReady};
use rivven_cluster::state_machine::StateGap;

use super::probe::SCHEMA;
use super::{EARLY, LARGE, LATE, Nodes, SECOND};
use crate::cluster::id;

impl Nodes {
    /// Loses all nodes, and returns the store of one after `recover`.
    fn recover(&mut self, survivor: u64) -> Durable {
        self.cluster.nodes.clear();
        self.cluster.disks.retain(|node, _| *node == survivor);
        self.cluster.disk(survivor).crash(true);
        let mut durable = self.cluster.disk(survivor).durable.clone();
        verify_database(&durable, &mut self.open(survivor, &survivor.to_string()).unwrap()).unwrap();
        durable.apply(&durable.survive(id(survivor)).unwrap().batch);
        durable
    }

    /// Starts a survivor three times: it crashes before its first write, serves, and restarts.
    fn continue_with(&mut self, survivor: u64, database: &str, durable: Durable) {
        self.cluster.disk(survivor).durable = durable.clone();
        self.start(survivor, database).unwrap();
        drop(self.cluster.stop(survivor));
        self.cluster.disk(survivor).durable = durable;
        self.start(survivor, database).unwrap();
        self.cluster.pass(5 * SECOND);
        assert!(self.cluster.events.iter().any(|(_, event)| matches!(event, Event::DatabaseAdopted { .. })));
        self.put(500, 5);
        drop(self.cluster.stop(survivor));
        self.start(survivor, database).unwrap();
        self.cluster.pass(5 * SECOND);
        assert_eq!((self.length_at(survivor, EARLY), self.length_at(survivor, 500)), (Ok(10), Ok(5)));
    }
}

#[test]
fn survivor_continues_with_the_state_before_its_copy_or_after_the_commands_that_it_got() {
    for (journal_bytes, first) in [(0, 0), (u64::MAX, LARGE)] {
        let (mut nodes, survivor) = Nodes::with_fetching_voter(journal_bytes);
        let durable = nodes.recover(survivor);
        nodes.continue_with(survivor, &survivor.to_string(), durable);
        assert_eq!((nodes.length_at(survivor, 0), nodes.length_at(survivor, LATE)), (Ok(first), Ok(0)));
    }
}

#[test]
fn survivor_continues_with_a_copy_that_is_newer_than_its_log() {
    let (mut nodes, survivor) = Nodes::with_absent_voter(0);
    nodes.put(400, 4);
    nodes.start(survivor, &survivor.to_string()).unwrap();
    let is_ahead = (0..6000).any(|_| {
        nodes.cluster.pass(SECOND / 100);
        let ready = nodes.cluster.nodes[&survivor].health().ready;
        matches!(ready, Err(NotReady::FetchingState { gap: StateGap::Ahead, .. }))
    });
    assert!(is_ahead);
    let durable = nodes.recover(survivor);
    nodes.continue_with(survivor, &survivor.to_string(), durable);
    assert_eq!(nodes.length_at(survivor, 400), Ok(4));
}

#[test]
fn cluster_time_continues_from_a_copy_that_is_newer_than_the_log() {
    let (mut nodes, survivor) = Nodes::with_absent_voter(0);
    nodes.cluster.pass(2 * SECOND);
    nodes.put(399, 4);
    let written = nodes.cluster.nodes.values().map(|node| node.cluster_state().time()).max().unwrap();
    // Other entries also advance the time, but only a command shows it to the rows.
    nodes.put(400, 4);
    nodes.start(survivor, &survivor.to_string()).unwrap();
    let is_ahead = (0..6000).any(|_| {
        nodes.cluster.pass(SECOND / 100);
        let ready = nodes.cluster.nodes[&survivor].health().ready;
        matches!(ready, Err(NotReady::FetchingState { gap: StateGap::Ahead, .. }))
    });
    assert!(is_ahead);
    assert!(nodes.cluster.nodes[&survivor].cluster_state().time() < written);
    let durable = nodes.recover(survivor);
    nodes.cluster.disk(survivor).durable = durable;
    nodes.start(survivor, &survivor.to_string()).unwrap();
    assert!(nodes.cluster.nodes[&survivor].cluster_state().time() >= written);
}

#[test]
fn backup_of_a_lagging_node_has_its_last_whole_state() {
    let (mut nodes, survivor) = Nodes::with_fetching_voter(0);
    nodes.recover(survivor);
    let owner = Owner { cluster: "prod".parse().unwrap(), node: id(survivor) };
    let open = |name: &str| {
        SegmentStorage::open(SystemFolder::claim(&nodes.folder.path().join(name)).unwrap(), &owner, 1)
            .unwrap()
    };
    let mut old = open("old log");
    let mut new = open("new log");
    let mut file = Vec::new();
    let durable = nodes.cluster.disk(survivor).durable.clone();
    let mut batch = Durable::founding_record(id(survivor));
    batch.standing = Some(durable.standing);
    batch.snapshot = durable.snapshot;
    batch.hard_state = Some(durable.hard_state);
    batch.entries = durable.entries;
    old.write(&batch).unwrap();
    drop(old);
    let mut state = nodes.open(survivor, &survivor.to_string()).unwrap();
    back_up_with(&mut open("old log"), Some(&mut state), &owner, OnGap::default(), &mut file).unwrap();

    state = nodes.open(survivor, "restored").unwrap();
    Backup::open(&file[..], &owner).unwrap().for_machine(&mut state).unwrap().restore(&mut new).unwrap();
    drop((state, new));
    let durable = open("new log").recover().unwrap();
    nodes.continue_with(survivor, "restored", durable);
}

#[test]
fn rows_of_a_survivor_are_raised_to_the_version_of_its_log() {
    let (mut nodes, survivor) = Nodes::with_fetching_voter(0);
    nodes.upgrade();
    assert!(nodes.fetched(survivor).is_some());
    let durable = nodes.recover(survivor);
    nodes.continue_with(survivor, &survivor.to_string(), durable);
    assert_eq!((nodes.length_at(survivor, SCHEMA), nodes.length_at(survivor, LATE)), (Ok(2), Ok(0)));
}

#[test]
fn damaged_copy_is_fetched_again() {
    let (mut nodes, fetching) = Nodes::with_fetching_voter(0);
    let path = nodes.directory(&fetching.to_string()).join("state.copy");
    let mut copy = std::fs::read(&path).unwrap();
    copy[100] ^= 1;
    std::fs::write(&path, copy).unwrap();
    nodes.cluster.pass(90 * SECOND);
    assert_eq!(nodes.length_at(fetching, LATE), Ok(LARGE));
    assert!(nodes.sent() > 2 * LATE * u64::try_from(LARGE).unwrap() && !path.exists());
}
