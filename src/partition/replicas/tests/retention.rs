//! How much of a log is kept: by leaders, by followers, across restarts.

use super::*;

impl World {
    fn keep(&mut self, bytes: Option<u64>, seconds: Option<u32>) {
        let topic = self.topic;
        let version = self.metadata.topic(self.topic).unwrap().version;
        let retention = Some(Retention { bytes, seconds });
        self.order(Command::ConfigureTopic { topic, version, min_in_sync: None, recovery: None, retention });
    }

    /// The wall clock says the seconds since the world began, and 1000 more.
    fn update_wall_clocks(&mut self) {
        let wall = WallSeconds(1000).plus(self.now.saturating_since(Instant::ORIGIN));
        let now = self.now;
        for host in self.hosts.values_mut() {
            host.replicas.note_wall_clock(now, wall);
        }
    }

    /// So many seconds pass, in which the wall clock is told now and then.
    pub(super) fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds.div_ceil(10) {
            self.update_wall_clocks();
            self.sleep(1000 * seconds.min(10));
        }
        self.update_wall_clocks();
        self.sleep(1000);
    }

    /// Where the log begins at each node, on its disk.
    pub(super) fn starts(&self) -> Vec<u64> {
        let partition = self.partition(0);
        self.hosts.values().map(|host| host.disk.get(partition).unwrap().start().value()).collect()
    }
}

/// One record a second, each in a batch of its own.
fn world(records: u64) -> World {
    let mut world = World::new(1, Settings::default());
    for _ in 0..records {
        world.update_wall_clocks();
        world.produce(1, 0, &["0123456789"]);
        world.sleep(1000);
    }
    world
}

/// Of a batch with one such record.
const BATCH: u64 = 8 + 4 + 4 + 10;

#[test]
fn default_retention_keeps_all_records() {
    let mut world = world(5);
    world.pass(1000);
    assert_eq!(world.starts(), [0, 0, 0]);
}

#[test]
fn time_retention_trims_leader_and_followers() {
    let mut world = world(10);
    world.keep(None, Some(200));
    world.pass(180);
    assert_eq!(world.starts(), [0, 0, 0]);
    world.pass(10);
    let starts = world.starts();
    assert!((1..10).contains(&starts[0]) && starts == [starts[0]; 3], "{starts:?}");
    world.pass(10);
    assert_eq!(world.starts(), [10, 10, 10]);
    world.produce(1, 0, &["new"]);
    world.run();
    assert_eq!(world.values(1, 0, 10), ["new"], "offsets go on");
}

#[test]
fn size_retention_waits_for_producer_retry_window() {
    let mut world = world(10);
    world.keep(Some(3 * BATCH), None);
    world.sleep(60_000);
    assert_eq!(world.starts(), [0, 0, 0], "a producer may still send any of them again");
    world.sleep(60_000);
    world.produce(1, 0, &["0123456789"]);
    world.sleep(1_000);
    assert_eq!(world.starts(), [8, 8, 8]);
}

#[test]
fn uncommitted_records_are_retained() {
    let mut world = world(3);
    world.keep(Some(0), None);
    // There are no followers left.
    for node in [2, 3] {
        world.hosts.get_mut(&id(node)).unwrap().is_up = false;
    }
    world.produce(1, 0, &["0123456789"]);
    world.sleep(5_000);
    for _ in 0..10 {
        world.sleep(30_000);
        world.produce(1, 0, &["0123456789"]);
    }
    world.run();
    assert_eq!(world.starts()[0], 3);
}

#[test]
fn restarted_process_recovers_age_of_its_log() {
    let mut world = world(10);
    world.crash(1);
    world.run();
    world.restart(1);
    world.run();
    world.elect(0, 1);
    world.keep(None, Some(300));
    world.pass(200);
    assert_eq!(world.starts(), [0, 0, 0]);
    world.pass(150);
    assert_eq!(world.starts(), [10, 10, 10]);
}

#[test]
fn returning_follower_resumes_at_new_log_start() {
    let mut world = world(10);
    world.crash(3);
    world.keep(None, Some(100));
    world.pass(200);
    assert_eq!(world.starts(), [10, 10, 0]);
    world.produce(1, 0, &["a"]);
    world.produce(1, 0, &["b"]);
    world.run();
    world.restart(3);
    world.pass(20);
    assert_eq!(world.starts(), [10, 10, 10]);
    world.elect(0, 3);
    world.run();
    assert_eq!(world.values(3, 0, 10), ["a", "b"]);
}

#[test]
fn follower_with_later_log_start_than_leader_does_not_busy_fetch() {
    let mut world = world(10);
    world.pass(300);
    world.set_followers_up(false);
    world.keep(None, Some(100));
    world.run();
    assert_eq!(world.starts(), [10, 0, 0], "only the leader has dropped it so far");
    // The next leader is not to drop it.
    world.keep(None, None);
    world.set_followers_up(true);
    world.elect(0, 2);
    let before = world.sent;
    world.sleep(10_000);
    // Two followers ask once in half a second; and a few messages more, since the leader is another one.
    assert!(world.sent - before < 60, "{} messages", world.sent - before);
    assert_eq!(world.starts(), [10, 0, 0]);
}

/// A topic that keeps its records for a quarter of an hour, and has some of the last minutes.
fn quarter_of_an_hour() -> World {
    let mut world = world(10);
    world.keep(None, Some(900));
    world.pass(100);
    world
}

/// Sets the wall clock of node 1.
fn set_wall_clock(world: &mut World, wall: u32) {
    let now = world.now;
    world.hosts.get_mut(&id(1)).unwrap().replicas.note_wall_clock(now, WallSeconds(wall));
    world.run();
}

#[test]
fn clock_unset_at_startup_expires_nothing() {
    let mut world = quarter_of_an_hour();
    world.crash(1);
    world.run();
    world.restart(1);
    set_wall_clock(&mut world, 0);
    world.pass(100);
    world.elect(0, 1);
    world.pass(20);
    assert_eq!(world.starts(), [0, 0, 0]);
}

#[test]
fn corrected_clock_jump_expires_nothing() {
    for wrong in [0, 500_000_000] {
        let mut world = quarter_of_an_hour();
        set_wall_clock(&mut world, wrong);
        world.pass(20);
        assert_eq!(world.starts(), [0, 0, 0], "a clock at {wrong}");
    }
}

#[test]
fn records_written_with_slow_clock_get_full_retention() {
    let mut world = quarter_of_an_hour();
    set_wall_clock(&mut world, 0);
    world.produce(1, 0, &["new"]);
    world.run();
    world.pass(700);
    world.crash(2);
    world.run();
    world.restart(2);
    world.pass(20);
    world.elect(0, 2);
    world.pass(150);
    assert_eq!(world.starts(), [10, 10, 10], "the first ten are old, and this one is not");
    assert_eq!(world.values(2, 0, 10), ["new"]);
}

impl World {
    fn set_disk_full(&mut self, node: u64, is_full: bool) {
        self.hosts.get_mut(&id(node)).unwrap().replicas.set_disk_full(is_full);
    }

    fn restart_with_full_disk(&mut self, node: u64) {
        self.crash(node);
        self.restart(node);
        self.set_disk_full(node, true);
    }

    fn take_deleted_bytes(&mut self, node: u64) -> u64 {
        self.hosts.get_mut(&id(node)).unwrap().replicas.take_deleted_bytes()
    }
}

#[test]
fn followers_with_full_disks_trim_to_leader_log_start() {
    for (bytes, seconds, start) in [(Some(3 * BATCH), None, 7), (None, Some(50), 10)] {
        let mut world = world(10);
        for node in [2, 3] {
            world.restart_with_full_disk(node);
        }
        world.keep(bytes, seconds);
        world.pass(200);
        assert_eq!(world.starts(), [start; 3]);
        assert_eq!([2, 3].map(|node| world.take_deleted_bytes(node)), [start * BATCH; 2]);
        for node in [2, 3] {
            world.set_disk_full(node, false);
        }
        world.sleep(1000);
        assert_eq!(world.in_sync(0), 3);
    }
}

#[test]
fn follower_with_full_disk_gets_no_records_and_resets_expired_log() {
    let mut world = world(10);
    world.restart_with_full_disk(3);
    for _ in 0..5 {
        world.produce(1, 0, &["0123456789"]);
    }
    let is_for_full_disk = |(_, to, message): &(NodeId, NodeId, Message)| {
        *to == id(3)
            && matches!(message, Message::Fetched(all) if all.iter().any(|one| !one.records.is_empty()))
    };
    while NODES.map(|node| world.drain(id(node))).contains(&true) {
        assert!(!world.messages.iter().any(is_for_full_disk));
        world.deliver();
    }
    world.keep(Some(2 * BATCH), None);
    world.pass(200);
    assert_eq!((world.starts(), world.in_sync(0)), (vec![13; 3], 2));
    assert_eq!(world.take_deleted_bytes(3), 10 * BATCH);
    world.set_disk_full(3, false);
    world.run();
    assert_eq!(world.in_sync(0), 3);
    world.elect(0, 3);
    world.run();
    assert_eq!(world.values(3, 0, 13).len(), 2);
}
