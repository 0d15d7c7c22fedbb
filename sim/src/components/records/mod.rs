//! Simulates the production `Replicas` of one node with a faulty peer and faulty clients.
//!
//! The node leads or follows one partition. The seed draws the messages of the other replica and the requests of clients, and
//! many of them are invalid. Writes and reads complete late, the wall clock jumps, and the process restarts.
//!
//! | Invariant | File |
//! |---|---|
//! | The log consists of consecutive, intact batches in ascending epochs. Retention deletes none early. | `log` |
//! | Exactly the invalid batches and the requests beyond a limit are rejected for that reason. | `requests` |
//! | A request gets one reply. Acknowledged records are durable, and consumed ones committed. | `replies` |
//! | A follower appends the valid part of a response, and nothing else. | `peer` |
//! | After the faults, the node accepts batches, and retention empties the log. | `mod.rs` |

mod log;
mod node;
mod peer;
mod replies;
mod requests;

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId, PartitionId, ReadId, RequestId, TopicId};
use rivven_cluster::partition::log::{Change, Logs, Read};
use rivven_cluster::partition::metadata::{Alteration, Metadata};
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::partition::replicas::io::PartitionRequest;
use rivven_cluster::partition::replicas::{Marks, Replicas, Settings};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::{Instant, WallSeconds};

use self::log::{Log, RETENTION_SECONDS, RETRY_WINDOW};
use super::{MarkCounts, Outcome};
use crate::cluster::observe::coverage::marks;
use crate::kit::runtime::choice;
use crate::kit::runtime::panics::catch_panic;

const NODE_UNDER_TEST: NodeId = NodeId::new(1).expect("it is not zero");
const PEER: NodeId = NodeId::new(2).expect("it is not zero");
const STEP_COUNT: usize = 600;
/// Number of retention periods that pass after the faults, in which all requests must end and all records must expire.
const FINAL_RETENTION_PERIODS: usize = 4;
/// The correct wall-clock time at the start of a run.
const WALL_START_SECONDS: u32 = 1_000_000;
/// The time of a wall clock that was never set.
const UNSET_CLOCK_SECONDS: u32 = 0;
/// A clock skew just above the 60 s that replicas tolerate.
const SMALL_SKEW_SECONDS: u32 = 70;
/// A clock skew far above the retention period.
const LARGE_SKEW_SECONDS: u32 = 5000;

marks! {
    Acknowledged "a batch was acknowledged",
    Invalid "an invalid batch was rejected",
    Busy "a request beyond a limit was rejected",
    Consumed "a consumer got a batch",
    Replicated "a follower appended a response",
    Forged "a follower ignored an invalid batch",
    Evicted "a partition evicted its oldest producer",
}

/// Runs one seed. With `verbose`, prints each event.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut world = World::new(Seed::new(seed).stream("records", 0), verbose);
    let violation = catch_panic(|| world.run()).err();
    Outcome { marks: world.marks.with_unreached(Mark::ALL), violation, ..Outcome::default() }
}

struct World {
    rng: Stream,
    verbose: bool,
    /// How often each rare situation has occurred.
    marks: MarkCounts,
    now: Instant,
    /// The node's wall clock, which may jump.
    wall_clock: WallSeconds,
    /// The highest time that the wall clock has shown, plus the time that has passed since then.
    wall_clock_max: WallSeconds,
    metadata: Metadata,
    /// Index of the last metadata command.
    metadata_index: LogIndex,
    partition: PartitionId,
    /// Changes of the ISR that the node has proposed, and that are not applied yet.
    isr_proposals: Vec<Alteration>,
    settings: Settings,
    /// Whether the cluster has an ID. Only then does it accept opaque batches, whose encoding the application chooses.
    has_cluster_id: bool,
    /// The machine under test.
    replicas: Replicas,
    /// The log with all changes that the node has requested.
    log: Log,
    /// The log with only the changes that are durable.
    durable_log: Log,
    /// What completed writes have stored. Reads and restarts use it, whereas the two logs above are models for the checks.
    disk: Logs<Bytes>,
    /// Changes that wait for the next write.
    unwritten_changes: Vec<Change>,
    pending_write: Option<PendingWrite>,
    pending_reads: Vec<PendingRead>,
    last_request_id: RequestId,
    /// The requests without a reply.
    pending_requests: SortedMap<RequestId, PartitionRequest>,
}

/// A write in progress.
struct PendingWrite {
    changes: Vec<Change>,
    /// The log end offsets that the write covers. They are reported to the replicas as durable when it completes.
    checkpoints: Marks,
    /// The log that is durable once the write completes.
    log: Log,
}

/// A read in progress.
struct PendingRead {
    id: ReadId,
    read: Read,
    /// The result, if the disk has already executed the read.
    result: Option<Vec<Batch>>,
}

impl World {
    fn new(mut rng: Stream, verbose: bool) -> World {
        let settings = Settings {
            // The cache of recent records holds at most a few batches, so that many reads go to the disk.
            tail_bytes: to_usize(rng.below(3) * 500),
            // The size limit of a fetch response.
            answer_bytes: to_usize(rng.between(1, 400)),
            batch_bytes_max: to_usize(rng.between(50, 100)),
            // The limit of pending requests.
            waiting_max: to_usize(rng.between(2, 12)),
            retries_within: RETRY_WINDOW,
            ..Settings::default()
        };
        World {
            has_cluster_id: rng.chance(1, 2),
            rng,
            verbose,
            marks: MarkCounts::default(),
            now: Instant::ORIGIN,
            wall_clock: WallSeconds(WALL_START_SECONDS),
            wall_clock_max: WallSeconds(WALL_START_SECONDS),
            metadata: Metadata::default(),
            metadata_index: LogIndex::new(1),
            // `create_topic` sets the ID of the topic.
            partition: PartitionId { topic: TopicId::new(0), number: 0 },
            isr_proposals: Vec::new(),
            settings,
            replicas: Replicas::start(NODE_UNDER_TEST, settings, Vec::new()),
            log: Log::default(),
            durable_log: Log::default(),
            disk: Logs::default(),
            unwritten_changes: Vec::new(),
            pending_write: None,
            pending_reads: Vec::new(),
            last_request_id: RequestId::new(0),
            pending_requests: SortedMap::new(),
        }
    }

    fn run(&mut self) {
        self.register_node(PEER);
        self.register_running_process();
        self.create_topic();
        // `Replicas::run_deferred_work` runs deferred work, and a busy node handles many inputs between two calls of it.
        let mean_steps_between_settles = self.pick(&[1, 2, 30]);
        for _ in 0..STEP_COUNT {
            self.take_random_step();
            if self.rng.chance(1, mean_steps_between_settles) {
                self.run_deferred_work();
            }
            self.drain_outputs();
            self.replicas.assert_invariants();
        }
        // The faults end here.
        self.elect(NODE_UNDER_TEST);
        for _ in 0..FINAL_RETENTION_PERIODS {
            self.complete_pending_work();
            self.advance_seconds(RETENTION_SECONDS.into());
        }
        self.assert_all_requests_answered();
        let has_time_retention = self.replica().view().retention.seconds.is_some();
        if has_time_retention {
            assert_eq!(self.log.start, self.log.end, "records have not expired");
        }
        self.flood_with_producers();
    }

    fn take_random_step(&mut self) {
        match self.rng.below(200) {
            0..35 => self.produce(),
            35..60 => self.consume(),
            60..105 if self.is_leader() => self.send_fetch_to_node(),
            60..105 => self.respond_to_fetch(),
            105..117 => self.complete_random_read(),
            117..137 => {
                let seconds = self.pick(&[0, 1, 1, 4, 25]);
                self.advance_seconds(seconds);
            }
            137..139 => self.jump_wall_clock(),
            139..145 => self.apply_isr_proposals(),
            145..148 => {
                let leader = self.pick(&[NODE_UNDER_TEST, PEER]);
                self.elect(leader);
            }
            148 => self.restart(),
            149 if self.rng.chance(1, 2) => self.replace_topic(),
            _ => self.complete_write_and_begin_next(),
        }
    }

    /// Sets the wall clock to the correct time, to an earlier or a later time, or to that of a clock that was never set.
    fn jump_wall_clock(&mut self) {
        let elapsed = self.now.saturating_since(Instant::ORIGIN);
        let WallSeconds(correct_seconds) = WallSeconds(WALL_START_SECONDS).plus(elapsed);
        let new_seconds = self.pick(&[
            UNSET_CLOCK_SECONDS,
            correct_seconds - LARGE_SKEW_SECONDS,
            correct_seconds - SMALL_SKEW_SECONDS,
            correct_seconds,
            correct_seconds + LARGE_SKEW_SECONDS,
        ]);
        self.wall_clock = WallSeconds(new_seconds);
        // No time passes, but the replicas learn of the new wall clock.
        self.advance_seconds(0);
    }

    /// Advances both clocks, and passes the new times to the replicas.
    fn advance_seconds(&mut self, seconds: u64) {
        let elapsed = Duration::from_secs(seconds);
        self.now = self.now + elapsed;
        self.wall_clock = self.wall_clock.plus(elapsed);
        self.wall_clock_max = self.wall_clock_max.plus(elapsed).max(self.wall_clock);
        self.print_event(&self.wall_clock);
        self.replicas.note_wall_clock(self.now, self.wall_clock);
        self.replicas.handle_timeout(self.now);
    }

    fn replica(&self) -> &Replica {
        self.replicas.replica(self.partition).expect("the node hosts the partition")
    }

    /// Returns whether the node under test considers itself the leader.
    fn is_leader(&self) -> bool {
        let own_leader_epoch = self.replica().leads();
        own_leader_epoch.is_some()
    }

    fn assert_all_requests_answered(&self) {
        assert!(
            self.pending_requests.is_empty(),
            "these requests have no reply: {:?}",
            self.pending_requests
        );
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        *choice::pick(&mut self.rng, items)
    }

    fn print_event(&self, event: &dyn core::fmt::Debug) {
        if self.verbose {
            println!("{:?} {event:?}", self.now);
        }
    }
}
