//! Clusters in one thread whose state is in the example store, on redb.

mod probe;
mod readers;
mod space;
#[path = "../../../examples/disk_store/store.rs"]
mod store;
mod survivors;
mod typed;
mod unwritten;
mod voters;

use std::assert_matches;
use std::path::PathBuf;
use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::StateMachine;
use rivven_cluster::driver::backup::{Backup, BackupError, back_up, verify_database};
use rivven_cluster::driver::{Owner, SegmentStorage, Storage as _, SystemFolder, redb};
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{
    Caller, Event, Halt, Limits, Message, NotReady, Rejection, Reply, Request, StartError,
};
use rivven_cluster::raft::Body;
use rivven_cluster::session::Proposal;
use rivven_cluster::state_machine::{Database as _, DatabaseError, StateGap, Stored};
use rivven_cluster::wire::codec;
use tempfile::TempDir;

use self::probe::{Controls, Probe, SCHEMA, Settings, SharedDisk};
use self::store::{Command, Store};
use crate::cluster::{Cluster, id};

const SECOND: Duration = Duration::from_secs(1);
/// Rate of a transfer in bytes per second, and the size of a value.
const RATE: u64 = 20_000;
const VALUE_BYTES: usize = 1000;
const LARGE: usize = 16 * VALUE_BYTES;
/// Reserve on the disk of a database, in bytes.
const RESERVE: u64 = 1024 * 1024;
/// The key that an absent voter has, and the last of those that it has missed.
const EARLY: u64 = 100;
const LATE: u64 = 29;

struct Nodes {
    cluster: Cluster<Stored>,
    folder: TempDir,
    journal_bytes: u64,
    controls: [Controls; 3],
}

fn store(folder: &TempDir, name: &str) -> Store {
    Store::new(redb::Database::create(folder.path().join(name)).unwrap()).unwrap()
}

impl Nodes {
    fn form(count: u64, journal_bytes: u64) -> Nodes {
        Nodes::form_with(count, journal_bytes, None)
    }

    fn with_directories(journal_bytes: u64) -> Nodes {
        Nodes::form_with(3, journal_bytes, Some(100 * RESERVE))
    }

    /// Returns a cluster, and its first follower. That is stopped, and has missed the keys up to `LATE`, which are in a snapshot.
    fn with_absent_voter(journal_bytes: u64) -> (Nodes, u64) {
        let mut nodes = Nodes::with_directories(journal_bytes);
        nodes.put(EARLY, 10);
        let [absent, _] = nodes.followers();
        drop(nodes.cluster.stop(absent));
        for key in 0..=LATE {
            nodes.put(key, LARGE);
        }
        nodes.cluster.ask(nodes.cluster.leader(), Caller::Operator, Request::snapshot());
        (nodes, absent)
    }

    /// Returns that cluster when the follower has fetched about a fifth of those keys.
    fn with_fetching_voter(journal_bytes: u64) -> (Nodes, u64) {
        let (mut nodes, fetching) = Nodes::with_absent_voter(journal_bytes);
        nodes.start(fetching, &fetching.to_string()).unwrap();
        nodes.cluster.pass(5 * SECOND);
        assert!(nodes.fetched(fetching) > Some(0));
        (nodes, fetching)
    }

    fn form_with(count: u64, journal_bytes: u64, free_bytes: Option<u64>) -> Nodes {
        let limits = Limits {
            snapshot_entries: 10,
            retained_entries: 0,
            snapshot_part_bytes: 1000,
            ..Limits::default()
        };
        let mut nodes = Nodes {
            cluster: Cluster::new(count, limits, ()),
            folder: TempDir::new().unwrap(),
            journal_bytes,
            controls: Default::default(),
        };
        for node in 1..=count {
            nodes.settings(node).free_bytes = free_bytes;
            nodes.start(node, &node.to_string()).unwrap();
        }
        nodes.cluster.pass(10 * SECOND);
        nodes
    }

    fn controls(&self, node: u64) -> &Controls {
        &self.controls[usize::try_from(node).unwrap() - 1]
    }

    fn settings(&self, node: u64) -> MutexGuard<'_, Settings> {
        self.controls(node).lock()
    }

    fn set_free(&mut self, node: u64, bytes: u64) {
        self.settings(node).free_bytes = Some(bytes);
        self.cluster.pass(5 * SECOND);
    }

    fn reports(&self, node: u64, kind: &str) -> bool {
        self.cluster.nodes[&node].health().problems.iter().any(|problem| problem.kind() == kind)
    }

    fn directory(&self, database: &str) -> PathBuf {
        self.folder.path().join(format!("beside {database}"))
    }

    fn open(&self, node: u64, database: &str) -> Result<Stored, DatabaseError> {
        let mut stored = Stored::open(Probe(store(&self.folder, database), self.controls(node).clone()))?;
        if self.settings(node).free_bytes.is_some() {
            let folder = SystemFolder::claim(&self.directory(database)).unwrap();
            stored = stored.folder(SharedDisk(folder, self.controls(node).clone()));
        }
        Ok(stored.journal_bytes(self.journal_bytes).transfer_rate(RATE).reserve_bytes(RESERVE))
    }

    /// Restarts all nodes with version 2, and takes a snapshot under it.
    fn upgrade(&mut self) {
        for node in 1..=3 {
            drop(self.cluster.stop(node));
            self.settings(node).upgrades = 1;
            self.start(node, &node.to_string()).unwrap();
        }
        self.cluster.pass(10 * SECOND);
        assert_eq!(self.length_at(self.cluster.leader(), SCHEMA), Ok(2));
        self.cluster.ask(self.cluster.leader(), Caller::Operator, Request::snapshot());
        self.cluster.pass(3 * SECOND);
    }

    fn start(&mut self, node: u64, database: &str) -> Result<(), StartError> {
        self.cluster.start(node, self.open(node, database)?)?;
        self.cluster.nodes.get_mut(&node).unwrap().offload();
        Ok(())
    }

    fn followers(&self) -> [u64; 2] {
        let leader = self.cluster.leader();
        [leader % 3 + 1, (leader + 1) % 3 + 1]
    }

    fn try_put(&mut self, key: u64, bytes: usize) -> Reply {
        let put = Command::Put(key.to_string().into(), vec![7; bytes].into());
        let put = Request::Propose(Proposal::Command(codec::encode(&put).into()));
        self.cluster.ask(self.cluster.leader(), Caller::Client, put)
    }

    fn put(&mut self, key: u64, bytes: usize) {
        let reply = self.try_put(key, bytes);
        assert_matches!(reply, Reply::Done { .. });
    }

    /// Leaves a node with one command in its snapshot, and one after it.
    fn put_after_the_snapshot(&mut self, node: u64) {
        self.put(1, 10);
        self.cluster.pass(10 * SECOND);
        self.cluster.ask(node, Caller::Operator, Request::snapshot());
        self.put(2, 20);
    }

    /// Commits a command, and stops a follower that has stored it but not learned that it is committed.
    fn put_and_stop_before_commit(&mut self, follower: u64, key: u64) {
        self.cluster.loses = Box::new(move |to, message| {
            let has_entries =
                |body: &Body| matches!(body, Body::Append { entries, .. } if !entries.is_empty());
            to == follower && matches!(message, Message::Raft(message) if !has_entries(&message.body))
        });
        let put = Command::Put(key.to_string().into(), vec![7; 10].into());
        let put = self
            .cluster
            .request(Caller::Client, Request::Propose(Proposal::Command(codec::encode(&put).into())));
        self.cluster.input(self.cluster.leader(), put);
        self.cluster.pass(SECOND / 20);
        assert_matches!(self.cluster.replies.pop(), Some((_, Reply::Done { .. })));
        let stopped = self.cluster.stop(follower).indexes().unwrap();
        assert!(stopped.commit < stopped.last);
        self.cluster.loses = Box::new(|_, _| false);
    }

    /// Returns the length of a value at one node.
    fn length_at(&mut self, node: u64, key: u64) -> Result<usize, Reply> {
        let reply = self.cluster.ask(node, Caller::Client, Request::Query { query: key.to_string().into() });
        if let Reply::Answer { answer, .. } = &reply { Ok(answer.len()) } else { Err(reply) }
    }

    fn sent(&self) -> u64 {
        self.cluster.nodes.values().map(|node| node.health().state_bytes_sent).sum()
    }

    fn fetched(&self, node: u64) -> Option<u64> {
        self.cluster.nodes[&node].health().state_bytes_fetched
    }
}

#[test]
fn restart_fetches_nothing() {
    let mut nodes = Nodes::form(3, 0);
    for key in 0..25 {
        nodes.put(key, VALUE_BYTES);
    }
    let [follower, _] = nodes.followers();
    drop(nodes.cluster.stop(follower));
    nodes.start(follower, &follower.to_string()).unwrap();
    nodes.cluster.pass(5 * SECOND);
    assert_eq!((nodes.length_at(follower, 24), nodes.sent()), (Ok(VALUE_BYTES), 0));
}

#[test]
fn follower_that_has_missed_compacted_entries_gets_only_those() {
    let mut nodes = Nodes::form(3, u64::MAX);
    for key in 0..100 {
        nodes.put(key, VALUE_BYTES);
    }
    let [follower, _] = nodes.followers();
    drop(nodes.cluster.stop(follower));
    for key in 100..120 {
        nodes.put(key, VALUE_BYTES);
    }
    nodes.start(follower, &follower.to_string()).unwrap();
    nodes.cluster.pass(10 * SECOND);
    assert_eq!(nodes.length_at(follower, 119), Ok(VALUE_BYTES));
    assert!((5000..25_000).contains(&nodes.sent()), "{} bytes", nodes.sent());
}

/// The source must keep the commands after its view, or the follower would need one copy after the other (consul #9609).
#[test]
fn copy_ends_under_writes_and_is_not_repeated_after_a_restart_or_a_new_leader() {
    let mut nodes = Nodes::form(3, 0);
    for key in 0..50 {
        nodes.put(key, 16 * VALUE_BYTES);
    }
    let [follower, other] = nodes.followers();
    let leader = nodes.cluster.leader();
    drop(nodes.cluster.stop(follower));
    nodes.start(follower, "empty").unwrap();
    for key in 100..115 {
        nodes.put(key, 10);
    }
    let before = nodes.fetched(follower).unwrap();
    assert!((5 * RATE..=16 * RATE).contains(&before), "{before} bytes in 15 s");
    assert_matches!(nodes.cluster.nodes[&follower].health().ready, Err(NotReady::FetchingState { .. }));
    assert_eq!(nodes.length_at(follower, 0), Err(Reply::Rejected(Rejection::Busy)));
    drop(nodes.cluster.stop(follower));
    nodes.start(follower, "empty").unwrap();
    nodes.cluster.ask(leader, Caller::Operator, Request::HandOver { to: Some(id(other)) });
    assert_eq!(nodes.cluster.leader(), other);
    for key in 115..160 {
        nodes.put(key, 10);
    }
    assert_eq!(
        (nodes.length_at(follower, 49), nodes.length_at(follower, 159)),
        (Ok(16 * VALUE_BYTES), Ok(10))
    );
    assert!(nodes.sent() < 900_000, "{} bytes for 800,000", nodes.sent());
}

#[test]
fn node_without_its_state_votes_but_does_not_lead() {
    let mut nodes = Nodes::form(3, 0);
    for key in 0..25 {
        nodes.put(key, VALUE_BYTES);
    }
    let [follower, other] = nodes.followers();
    let leader = nodes.cluster.leader();
    drop([follower, leader].map(|node| nodes.cluster.stop(node)));
    nodes.start(follower, "empty").unwrap();
    nodes.cluster.pass(30 * SECOND);
    assert!(nodes.cluster.events.contains(&(follower, Event::FetchingState(StateGap::Empty))));
    assert_eq!((nodes.cluster.leader(), nodes.length_at(follower, 24)), (other, Ok(VALUE_BYTES)));
}

#[test]
fn majority_commits_although_only_its_fetching_node_knows_the_commit_index() {
    let mut nodes = Nodes::form(3, 0);
    let [fetching, other] = nodes.followers();
    let leader = nodes.cluster.leader();
    drop(nodes.cluster.stop(fetching));
    for key in 0..25 {
        nodes.put(key, 16 * VALUE_BYTES);
    }
    nodes.put_and_stop_before_commit(other, 25);
    let snapshot = nodes.cluster.request(Caller::Operator, Request::snapshot());
    nodes.cluster.input(leader, snapshot);
    nodes.cluster.pass(SECOND / 20);
    nodes.start(fetching, &fetching.to_string()).unwrap();
    nodes.cluster.pass(5 * SECOND);
    assert!(nodes.fetched(fetching) > Some(0));
    drop(nodes.cluster.stop(leader));
    nodes.start(other, &other.to_string()).unwrap();
    nodes.cluster.pass(60 * SECOND);
    nodes.put(26, 10);
    assert_eq!(nodes.length_at(fetching, 25), Ok(10));
}

#[test]
fn majority_commits_although_the_copy_of_its_fetching_node_is_ahead_of_the_new_leader() {
    let mut nodes = Nodes::form(3, 0);
    let [fetching, other] = nodes.followers();
    let leader = nodes.cluster.leader();
    drop(nodes.cluster.stop(fetching));
    for key in 0..25 {
        nodes.put(key, 16 * VALUE_BYTES);
    }
    nodes.cluster.ask(leader, Caller::Operator, Request::snapshot());
    nodes.put_and_stop_before_commit(other, 25);
    nodes.start(fetching, &fetching.to_string()).unwrap();
    // The copy ends, but the leader is lost before it sends the snapshot that belongs to it.
    let is_ahead = (0..6000).any(|_| {
        nodes.cluster.pass(SECOND / 100);
        let ready = nodes.cluster.nodes[&fetching].health().ready;
        matches!(ready, Err(NotReady::FetchingState { gap: StateGap::Ahead, .. }))
    });
    assert!(is_ahead);
    drop(nodes.cluster.stop(leader));
    nodes.start(other, &other.to_string()).unwrap();
    nodes.cluster.pass(60 * SECOND);
    nodes.put(26, 10);
    assert_eq!(nodes.length_at(fetching, 25), Ok(10));
}

#[test]
fn newcomer_is_promoted_only_when_it_has_the_state() {
    let mut nodes = Nodes::form(1, 0);
    for key in 0..30 {
        nodes.put(key, 16 * VALUE_BYTES);
    }
    nodes.start(2, "2").unwrap();
    nodes.cluster.pass(15 * SECOND);
    let is_voter = |nodes: &Nodes| nodes.cluster.nodes[&1].membership().unwrap().is_voter(id(2));
    assert!(nodes.fetched(2) > Some(0) && !is_voter(&nodes));
    nodes.cluster.pass(30 * SECOND);
    assert!(nodes.fetched(2).is_none() && is_voter(&nodes));
}

#[test]
fn empty_database_gets_the_rows_and_not_their_history() {
    let mut nodes = Nodes::form(3, u64::MAX);
    for _ in 0..30 {
        nodes.put(1, VALUE_BYTES);
    }
    let [follower, _] = nodes.followers();
    drop(nodes.cluster.stop(follower));
    nodes.start(follower, "empty").unwrap();
    nodes.cluster.pass(10 * SECOND);
    assert_eq!(nodes.length_at(follower, 1), Ok(VALUE_BYTES));
    assert!(nodes.sent() < 2000, "{} bytes", nodes.sent());
}

#[test]
fn copy_names_the_version_of_its_rows() {
    let mut nodes = Nodes::form(3, 0);
    nodes.upgrade();
    let [follower, _] = nodes.followers();
    drop(nodes.cluster.stop(follower));
    nodes.start(follower, "empty").unwrap();
    nodes.cluster.pass(10 * SECOND);
    assert_eq!(nodes.settings(follower).cleared_as, Some(2));
}

/// Flips a bit in the first or the last record of a journal.
fn corrupt(nodes: &Nodes, database: &str, is_last: bool) {
    let mut store = store(&nodes.folder, database);
    let view = store.view().unwrap();
    let mut records =
        std::iter::successors(view.journal(1).unwrap(), |(number, _)| view.journal(number + 1).unwrap());
    let (number, mut record) = if is_last { records.last() } else { records.next() }.unwrap();
    record[20] ^= 1;
    store.commit(&[(number, Some(record))], true).unwrap();
}

#[test]
fn follower_with_a_corrupt_journal_gets_a_copy() {
    let mut nodes = Nodes::form(3, u64::MAX);
    let [follower, _] = nodes.followers();
    nodes.put_after_the_snapshot(follower);
    drop(nodes.cluster.stop(follower));
    corrupt(&nodes, &follower.to_string(), true);
    nodes.start(follower, &follower.to_string()).unwrap();
    nodes.cluster.pass(10 * SECOND);
    assert!(nodes.cluster.events.contains(&(follower, Event::FetchingState(StateGap::Foreign))));
    assert_eq!(nodes.length_at(follower, 2), Ok(20));
}

#[test]
fn only_voter_with_a_corrupt_journal_changes_nothing() {
    let mut nodes = Nodes::form(1, u64::MAX);
    nodes.put_after_the_snapshot(1);
    drop(nodes.cluster.stop(1));
    corrupt(&nodes, "1", true);
    assert_eq!(nodes.start(1, "1"), Err(DatabaseError::Gap(StateGap::Foreign).into()));
    corrupt(&nodes, "1", true);
    nodes.start(1, "1").unwrap();
    nodes.cluster.pass(5 * SECOND);
    assert_eq!(nodes.length_at(1, 2), Ok(20));
}

#[test]
fn journal_is_trimmed_past_a_corrupt_record() {
    let mut nodes = Nodes::form(1, u64::MAX);
    for key in 0..20 {
        nodes.put(key, 10);
    }
    drop(nodes.cluster.stop(1));
    corrupt(&nodes, "1", false);
    nodes.journal_bytes = 0;
    nodes.start(1, "1").unwrap();
    nodes.cluster.pass(5 * SECOND);
    for key in 0..10 {
        nodes.put(key, 10);
    }
    drop(nodes.cluster.stop(1));
    let (first, _) = store(&nodes.folder, "1").view().unwrap().journal(1).unwrap().unwrap();
    assert!(first > 20, "the journal begins with record {first}");
}

#[test]
fn only_voter_does_not_start_without_its_state_although_it_has_a_learner() {
    let mut nodes = Nodes::form(1, 0);
    for key in 0..30 {
        nodes.put(key, 16 * VALUE_BYTES);
    }
    nodes.start(2, "2").unwrap();
    nodes.cluster.pass(10 * SECOND);
    drop(nodes.cluster.stop(1));
    assert_eq!(nodes.start(1, "empty"), Err(DatabaseError::Gap(StateGap::Empty).into()));
}

#[test]
fn only_node_does_not_start_with_a_database_that_is_empty_or_of_another_cluster() {
    let mut nodes = Nodes::form(1, u64::MAX);
    nodes.put(1, 10);
    nodes.cluster.pass(2 * SECOND);
    drop(nodes.cluster.stop(1));
    let mut foreign = Stored::open(store(&nodes.folder, "foreign")).unwrap();
    foreign.apply(LogIndex::new(2), b"of another cluster");
    drop(foreign);
    for (database, gap) in [("empty", StateGap::Empty), ("foreign", StateGap::Foreign)] {
        assert_eq!(nodes.start(1, database), Err(DatabaseError::Gap(gap).into()));
    }
    nodes.start(1, "1").unwrap();
    nodes.cluster.pass(5 * SECOND);
    assert_eq!(nodes.length_at(1, 1), Ok(10));
}

#[test]
fn database_with_rows_of_its_own_is_rejected() {
    let mut store = store(&TempDir::new().unwrap(), "imported");
    store.insert(b"key", b"value").and_then(|()| store.commit(&[], false)).unwrap();
    assert_eq!(Stored::open(store).err(), Some(DatabaseError::NotEmpty));
}

#[test]
fn driver_that_does_not_offload_halts_with_the_reason() {
    let stored = Stored::open(store(&TempDir::new().unwrap(), "1")).unwrap();
    let mut cluster = Cluster::new(1, Limits::default(), ());
    cluster.start(1, stored).unwrap();
    cluster.step(1, |_, _| {});
    assert_matches!(cluster.nodes[&1].halted(), Some(Halt::DatabaseFailed { reason }) if reason.contains("offload"));
}

/// The example has written the backup, after `put tea green` and `add cups 2`.
#[test]
fn backup_of_format_2_is_restored_and_needs_its_database() {
    let folder = TempDir::new().unwrap();
    let owner = Owner { cluster: "prod".parse().unwrap(), node: id(1) };
    let open = || {
        SegmentStorage::open(SystemFolder::claim(&folder.path().join("data")).unwrap(), &owner, 1).unwrap()
    };
    let backup = || Backup::open(&include_bytes!("../../released/disk-store.backup")[..], &owner).unwrap();
    assert_matches!(backup().restore(&mut open()), Err(BackupError::NeedsDatabase));
    let mut stored = Stored::open(store(&folder, "1")).unwrap();
    backup().with_database(&stored).restore(&mut open()).unwrap();
    assert_matches!(back_up(&mut open(), &owner, &mut Vec::new()), Err(BackupError::NeedsDatabase));
    let durable = open().recover().unwrap();
    assert_eq!(verify_database(&durable, &mut stored).unwrap(), 13);
    drop(stored);
    let mut nodes = Nodes {
        cluster: Cluster::new(1, Limits::default(), ()),
        folder,
        journal_bytes: 0,
        controls: Default::default(),
    };
    nodes.cluster.disk(1).durable = durable;
    nodes.start(1, "1").unwrap();
    nodes.cluster.pass(5 * SECOND);
    let reply = nodes.cluster.ask(1, Caller::Client, Request::Query { query: Bytes::from("cups") });
    assert_matches!(&reply, Reply::Answer { answer, .. } if answer == "2");
}
