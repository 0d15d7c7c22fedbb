//! The duties that a [`NodeMachine`] takes from its driver, on one node with a store in memory.

use core::assert_matches;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use crate::application::access::{Change, Principal, Sender};
use crate::application::kv::{Command, KeyValue};
use crate::application::state_machine::{Frozen, StateMachine};
use crate::base::id::RequestId;
use crate::base::machine::Machine;
use crate::base::rng::Seed;
use crate::base::time::{Instant, WallSeconds};
use crate::cluster_state::session::Proposal;
use crate::node::interface::job::JobWork;
use crate::node::interface::receipt::WorkKind;
use crate::node::interface::watchdog::Watchdog;
use crate::node::protocol::request::NodeRequest;
use crate::node::tests::cluster::{id, name};
use crate::node::{
    Caller, Config, Durable, Event, Halt, LinkState, MemoryStorage, NodeInput, NodeJob, NodeMachine,
    NodeOutput, OpaqueMessage, OpaqueRequest, Partitioning, Rejection, Reply, Request, SnapshotSaver,
    StartOptions, Storage, StorageError, StoreTask, WriteBatch,
};
use crate::partition::log::{Read, Room};
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::Snapshot;
use crate::{Replicated, Typed};

const SECOND: Duration = Duration::from_secs(1);

/// A store that counts its calls, and has these faults.
#[derive(Default)]
struct Store {
    memory: MemoryStorage,
    is_full: bool,
    room_checks: usize,
    fails_upkeep: bool,
    upkeeps: usize,
    /// Steps of maintenance that are left to do, and the number of calls.
    untidy: usize,
    tidies: usize,
    fails_to_tidy: bool,
    panics: bool,
    writes: usize,
    is_finished: bool,
    saves: usize,
    /// Receives the snapshots of a detached saver, if the store offers one.
    saver: Option<Saver>,
}

#[derive(Clone, Default)]
struct Saver(Arc<Mutex<Vec<Snapshot>>>);

impl SnapshotSaver for Saver {
    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.0.lock().unwrap().push(snapshot.clone());
        Ok(())
    }
}

impl Storage for Store {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        let mut durable = self.memory.recover()?;
        durable.logs = durable.logs.with_room(Room { lacks_snapshot: self.is_full, ..Room::default() });
        Ok(durable)
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        assert!(!self.panics, "out of bounds");
        self.writes += 1;
        self.memory.write(batch)
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        self.memory.read(read)
    }

    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.saves += 1;
        if self.is_full { Err(broken()) } else { self.memory.save(snapshot) }
    }

    fn detach_saver(&mut self) -> Option<Box<dyn SnapshotSaver>> {
        Some(Box::new(self.saver.clone()?))
    }

    fn upkeep(&mut self, _task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        self.upkeeps += 1;
        if self.fails_upkeep {
            return Err(broken());
        }
        Ok(UpkeepResult::Declined)
    }

    fn tidy(&mut self) -> Result<bool, StorageError> {
        self.tidies += 1;
        self.untidy = self.untidy.saturating_sub(1);
        if self.fails_to_tidy { Err(broken()) } else { Ok(self.untidy > 0) }
    }

    fn finish(&mut self) -> Result<(), StorageError> {
        self.is_finished = true;
        Ok(())
    }

    fn regains_room(&mut self) -> bool {
        self.room_checks += 1;
        !self.is_full
    }
}

fn broken() -> StorageError {
    StorageError::Failed { place: "the disk".to_owned(), reason: "it is broken".to_owned() }
}

fn put() -> Request {
    Request::Propose(Proposal::Command(Command::Put { key: "tea".into(), value: "green".into() }.encode()))
}

/// The smallest driver. It keeps the outputs that it does not perform.
struct Driven<S> {
    node: NodeMachine<S>,
    store: Store,
    now: Instant,
    /// Whether the jobs of the state machine are left undone.
    is_stuck: bool,
    has_wall_clock: bool,
    outputs: Vec<NodeOutput>,
}

impl<S: StateMachine + Default + Send + 'static> Driven<S> {
    fn start(config: Config, mut store: Store) -> Driven<S> {
        let durable = store.recover().unwrap();
        let node = NodeMachine::start(config, Seed::new(1), durable, S::default(), Instant::ORIGIN).unwrap();
        Driven::new(node, store)
    }

    fn leading() -> Driven<S> {
        let mut driven = Driven::start(alone(), Store::default());
        driven.pass(5 * SECOND);
        assert!(driven.node.has_committed_in_its_term());
        driven.outputs.clear();
        driven
    }
}

impl<S: StateMachine> Driven<S> {
    fn new(node: NodeMachine<S>, store: Store) -> Driven<S> {
        let outputs = Vec::new();
        let mut driven =
            Driven { node, store, now: Instant::ORIGIN, is_stuck: false, has_wall_clock: false, outputs };
        driven.drain();
        driven
    }

    fn drain(&mut self) {
        let mut results = VecDeque::new();
        loop {
            match self.node.poll() {
                Some(NodeOutput::Store(task)) => results.push_back(task.run(&mut self.store)),
                Some(NodeOutput::Job(job)) if !self.is_stuck => {
                    results.push_back(self.node.run_local(job, || true))
                }
                Some(NodeOutput::ReadWallClock) if self.has_wall_clock => {
                    results.push_back(NodeInput::wall_clock(WallSeconds::from_unix(1_800_000_000)));
                }
                Some(NodeOutput::Settled) => {}
                Some(other) => self.outputs.push(other),
                None => match results.pop_front() {
                    Some(result) => self.node.handle(self.now, result),
                    None => return,
                },
            }
        }
    }

    fn input(&mut self, input: NodeInput) {
        self.node.handle(self.now, input);
        self.drain();
    }

    fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some(deadline) = self.node.deadline().filter(|deadline| *deadline <= until) {
            self.now = self.now.max(deadline);
            self.node.handle_timeout(self.now);
            self.drain();
        }
        self.now = until;
    }

    fn ask(&mut self, id: u64, from: impl Into<Sender>, request: Request) -> Option<Reply> {
        let request = OpaqueRequest::decode(&OpaqueRequest::from(request).encode()).unwrap();
        self.input(NodeInput::request(RequestId::new(id), from, request));
        self.pass(SECOND / 10);
        self.outputs.iter().find_map(|output| {
            let NodeOutput::Reply { id: found, reply } = output else { return None };
            (found.value() == id).then(|| reply.clone().into())
        })
    }

    fn count(&self, is_counted: impl Fn(&NodeOutput) -> bool) -> usize {
        self.outputs.iter().filter(|output| is_counted(output)).count()
    }

    /// Returns the numbers of the duties that the node has reported as violated.
    fn violations(&self) -> Vec<u8> {
        let duty = |output: &NodeOutput| {
            let NodeOutput::Event(Event::DutyViolated { duty, reason }) = output else { return None };
            assert!(reason.contains(&format!("duty {duty} ")), "{reason}");
            Some(*duty)
        };
        self.outputs.iter().filter_map(duty).collect()
    }

    /// Makes the node return a step of maintenance, and a write behind it.
    fn two_tasks(&mut self) -> Vec<StoreTask> {
        self.input(NodeInput::request(RequestId::new(1), Caller::Client, put().into()));
        self.now = self.now + SECOND / 10;
        self.node.handle_timeout(self.now);
        self.node.handle(self.now, NodeInput::request(RequestId::new(2), Caller::Client, put().into()));
        let task = |output| if let NodeOutput::Store(task) = output { Some(task) } else { None };
        let tasks = Vec::from_iter(core::iter::from_fn(|| self.node.poll()).filter_map(task));
        assert_eq!(tasks.len(), 2);
        tasks
    }

    fn stops(&self) -> Vec<&Result<(), Halt>> {
        self.outputs
            .iter()
            .filter_map(|output| if let NodeOutput::Stop(result) = output { Some(result) } else { None })
            .collect()
    }
}

fn alone() -> Config {
    Config::new(id(1), name(1), BTreeSet::new())
}

/// A state machine that runs in jobs.
#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Offloaded;

impl Replicated for Offloaded {
    type Command = ();
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &crate::application::state_machine::Context, _command: ()) {}

    fn query(&self, _query: ()) {}
}

#[test]
fn configured_peers_are_dialed_once() {
    let config = Config::new(id(1), name(1), [name(2), name(3)].into());
    let mut driven = Driven::<KeyValue>::start(config, Store::default());
    driven.pass(5 * SECOND);
    for peer in [name(2), name(3)] {
        assert_eq!(driven.count(|output| matches!(output, NodeOutput::Dial(name) if *name == peer)), 1);
    }
}

#[test]
fn wall_clock_is_read_at_the_start_and_every_ten_seconds() {
    let mut driven = Driven::<KeyValue>::start(alone(), Store::default());
    let readings =
        |driven: &Driven<KeyValue>| driven.count(|output| matches!(output, NodeOutput::ReadWallClock));
    assert_eq!(readings(&driven), 1);
    driven.pass(25 * SECOND);
    assert_eq!(readings(&driven), 3);
}

#[test]
fn early_timeout_produces_no_output() {
    let mut driven = Driven::<KeyValue>::leading();
    assert!(driven.node.deadline() > Some(driven.now));
    driven.node.handle_timeout(driven.now);
    assert!(driven.node.poll().is_none());
}

#[test]
#[should_panic(expected = "time went back")]
fn idle_node_panics_on_a_clock_that_has_gone_back() {
    Driven::<KeyValue>::leading().node.handle_timeout(Instant::ORIGIN);
}

#[test]
fn full_disk_is_checked_until_it_has_room() {
    let store = Store { is_full: true, ..Driven::<KeyValue>::leading().store };
    let mut driven = Driven::<KeyValue>::start(alone(), store);
    driven.pass(5 * SECOND);
    assert_eq!((driven.node.accepts_only_deletions(), driven.store.room_checks), (true, 3));
    driven.store.is_full = false;
    driven.pass(20 * SECOND);
    assert_eq!((driven.node.accepts_only_deletions(), driven.store.room_checks), (false, 4));
}

#[test]
fn scrub_is_a_task_of_the_store_and_a_failed_one_halts_the_node() {
    let config = Config { partitioning: Some(Partitioning::default()), ..alone() };
    let mut driven = Driven::<KeyValue>::start(config, Store { fails_upkeep: true, ..Store::default() });
    driven.pass(3600 * SECOND);
    assert_eq!(driven.store.upkeeps, 1);
    assert_matches!(driven.stops()[..], [Err(Halt::WriteFailed { reason, .. })] if reason.contains("it is broken"));
    assert_eq!(driven.node.deadline(), None);
    assert_eq!(driven.ask(1, Caller::Client, Request::Members), Some(Reply::Rejected(Rejection::Halted)));
    assert_eq!(driven.stops().len(), 1);
}

#[test]
fn store_is_tidied_only_while_it_is_idle_and_until_it_is_done() {
    let mut driven = Driven::<KeyValue>::leading();
    driven.store.tidies = 0;
    driven.store.untidy = 3;
    for id in 1..=10 {
        driven.input(NodeInput::request(RequestId::new(id), Caller::Client, put().into()));
        driven.pass(SECOND / 100);
    }
    assert_eq!(driven.store.tidies, 0);
    driven.pass(SECOND);
    let tidies = driven.store.tidies;
    driven.pass(SECOND);
    assert_eq!((driven.store.untidy, driven.store.tidies), (0, tidies));
    drop(driven.node.finish().run(&mut driven.store));
    assert!(driven.store.is_finished);
}

#[test]
fn detached_maintenance_has_no_tasks_and_its_error_halts_the_node() {
    let mut driven = Driven::<KeyValue>::leading();
    let maintenance = driven.node.detach_maintenance();
    driven.store.tidies = 0;
    driven.store.untidy = 2;
    driven.ask(1, Caller::Client, put());
    driven.pass(SECOND);
    assert_eq!(driven.store.tidies, 0);
    assert!(maintenance.step(&mut driven.store).unwrap());
    assert!(!maintenance.step(&mut driven.store).unwrap());

    driven.store.fails_to_tidy = true;
    let failure = maintenance.step(&mut driven.store).unwrap_err();
    driven.input(*failure);
    assert_matches!(driven.stops()[..], [Err(Halt::WriteFailed { .. })]);
    drop(driven.node.finish().run(&mut driven.store));
    assert!(!driven.store.is_finished);
}

#[test]
fn failed_maintenance_halts_the_node_and_no_queued_task_uses_the_store() {
    let mut driven = Driven::<KeyValue>::leading();
    let tasks = driven.two_tasks();
    driven.store.fails_to_tidy = true;
    let writes = driven.store.writes;
    for result in tasks.into_iter().map(|task| task.run(&mut driven.store)).collect::<Vec<_>>() {
        driven.input(result);
    }
    assert_matches!(driven.stops()[..], [Err(Halt::WriteFailed { .. })]);
    drop(driven.node.finish().run(&mut driven.store));
    assert_eq!((driven.store.writes, driven.store.is_finished), (writes, false));
}

#[test]
fn panic_of_the_store_halts_the_node() {
    let mut driven = Driven::<KeyValue>::leading();
    driven.store.panics = true;
    assert_eq!(driven.ask(1, Caller::Client, put()), Some(Reply::Unknown));
    assert_matches!(driven.stops()[..], [Err(halt)] if halt.to_string().contains("out of bounds"));
}

#[test]
fn graceful_shutdown_stops_once() {
    let mut driven = Driven::<KeyValue>::leading();
    driven.input(NodeInput::leave());
    assert_eq!(driven.stops(), [&Ok(())]);
    driven.pass(20 * SECOND);
    assert_eq!(driven.stops(), [&Ok(())]);
}

#[test]
fn graceful_shutdown_waits_ten_seconds_for_a_committed_command() {
    let mut driven = Driven::<Typed<Offloaded>>::leading();
    driven.is_stuck = true;
    let command = Request::Propose(Proposal::Command(Typed::<Offloaded>::command(&())));
    assert_eq!(driven.ask(1, Caller::Client, command), None);
    assert_eq!(driven.count(|output| matches!(output, NodeOutput::Job(job) if job.uses_state_machine())), 1);
    driven.input(NodeInput::leave());
    driven.pass(10 * SECOND - Duration::from_millis(1));
    assert!(driven.stops().is_empty());
    driven.pass(Duration::from_millis(1));
    assert_eq!(driven.stops(), [&Ok(())]);
}

#[test]
fn request_has_the_rights_of_its_own_sender_and_the_driver_learns_the_policy() {
    let mut driven = Driven::<KeyValue>::leading();
    let shop: Principal = "shop.client".parse().unwrap();
    let restrict = || Request::from(NodeRequest::ChangePolicy(Change::Restrict(shop, Vec::new())));
    assert_eq!(driven.ask(1, Caller::Client, restrict()), Some(Reply::Rejected(Rejection::Forbidden)));
    assert_matches!(driven.ask(2, Caller::Operator, restrict()), Some(Reply::Done { .. }));
    assert_eq!(
        driven
            .count(|output| matches!(output, NodeOutput::Policy(policy) if policy == driven.node.policy().1)),
        1
    );
    let get = || Request::Query { query: "tea".into() };
    assert_matches!(
        driven.ask(3, Sender::new(shop, None), get()),
        Some(Reply::Rejected(Rejection::Denied(_)))
    );
    assert_matches!(driven.ask(4, Caller::Client, get()), Some(Reply::Answer { .. }));
}

#[test]
fn request_with_a_reserved_id_is_forbidden() {
    let mut driven = Driven::<KeyValue>::leading();
    for reserved in [1 << 63, u64::MAX] {
        let request = Request::Propose(Proposal::Command("command".into()));
        assert_eq!(
            driven.ask(reserved, Caller::Node(id(1)), request),
            Some(Reply::Rejected(Rejection::Forbidden))
        );
    }
}

#[test]
fn panic_of_a_snapshot_job_is_its_result() {
    let work = JobWork::BuildSnapshot(Frozen::new(|| -> Bytes { panic!("out of bounds") }));
    let job = NodeJob { work, receipt: Watchdog::new(id(1), BTreeSet::new()).issue_receipt(WorkKind::Job) };
    let result = format!("{:?}", job.run());
    assert!(result.contains("SnapshotFailed") && result.contains("out of bounds"), "{result}");
}

#[test]
fn malformed_bytes_are_no_message_and_no_request() {
    assert!(OpaqueMessage::decode(&[200]).is_err());
    assert!(OpaqueRequest::decode(&[]).is_err());
}

#[test]
fn pause_restarts_the_wait_before_a_bootstrap() {
    let mut driven = Driven::<KeyValue>::start(alone(), Store::default());
    driven.pass(SECOND / 2);
    driven.now = Instant::ORIGIN + 4 * SECOND;
    driven.pass(2 * SECOND);
    assert!(driven.node.standing().is_none());
    driven.pass(SECOND / 2);
    assert!(driven.node.standing().is_some());
}

#[test]
fn node_whose_timers_are_always_late_still_bootstraps() {
    let mut driven = Driven::<KeyValue>::start(alone(), Store::default());
    for round in 1..=9 {
        driven.now = Instant::ORIGIN + 3 * SECOND * round;
        driven.pass(Duration::ZERO);
    }
    assert!(driven.node.standing().is_some());
}

#[test]
fn snapshot_is_saved_in_a_job_if_the_store_has_a_saver() {
    for saver in [None, Some(Saver::default())] {
        let mut config = alone();
        config.limits.snapshot_entries = 5;
        let mut driven =
            Driven::<KeyValue>::start(config, Store { saver: saver.clone(), ..Store::default() });
        driven.pass(5 * SECOND);
        for id in 1..=20 {
            driven.ask(id, Caller::Client, put());
        }
        let beside = saver.as_ref().map_or(0, |saver| saver.0.lock().unwrap().len());
        assert_eq!((beside > 0, driven.store.saves > 0), (saver.is_some(), saver.is_none()));
        assert!(driven.store.recover().unwrap().snapshot.unwrap().at.index.value() > 10);
    }
}

/// A state machine that is not `Send`. It counts its commands.
struct Local(Rc<core::cell::Cell<u64>>);

impl StateMachine for Local {
    fn apply(&mut self, _index: crate::base::id::LogIndex, _command: &[u8]) -> Bytes {
        self.0.set(self.0.get() + 1);
        Bytes::new()
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn restore(&mut self, _state: &[u8]) -> Result<(), crate::application::state_machine::RestoreError> {
        Ok(())
    }
}

#[test]
fn local_state_machine_is_called_once_for_each_command_wherever_its_job_runs() {
    let count = Rc::default();
    let options = StartOptions::default();
    let machine = Local(Rc::clone(&count));
    let node = NodeMachine::start_local(
        &options,
        alone(),
        Seed::new(1),
        Durable::default(),
        machine,
        Instant::ORIGIN,
    );
    let mut driven = Driven::new(node.unwrap(), Store::default());
    driven.pass(5 * SECOND);
    assert_matches!(driven.ask(1, Caller::Client, put()), Some(Reply::Done { .. }));
    driven.is_stuck = true;
    assert_eq!((driven.ask(2, Caller::Client, put()), count.get()), (None, 1));
    let Some(NodeOutput::Job(job)) = driven.outputs.pop() else { panic!("the command has no job") };
    driven.is_stuck = false;
    driven.input(job.run());
    assert_eq!(count.get(), 2);
}

#[test]
fn correct_driver_violates_no_duty() {
    let mut driven = Driven::<Typed<Offloaded>>::leading();
    driven.has_wall_clock = true;
    let command = || Request::Propose(Proposal::Command(Typed::<Offloaded>::command(&())));
    for _ in 0..3 {
        assert!(driven.ask(1, Caller::Client, command()).is_some());
        driven.pass(60 * SECOND);
    }
    assert!(driven.violations().is_empty());
}

#[test]
fn task_out_of_order_is_reported() {
    let mut driven = Driven::<KeyValue>::leading();
    for task in driven.two_tasks().into_iter().rev() {
        let result = task.run(&mut driven.store);
        driven.input(result);
    }
    driven.pass(SECOND);
    assert_eq!(driven.violations(), [8]);
}

#[test]
fn work_without_a_result_is_reported_once_after_half_a_minute() {
    let forgets: [fn(&mut Driven<Typed<Offloaded>>); 3] = [
        |driven| drop(driven.two_tasks()),
        |driven| {
            driven.is_stuck = true;
            driven.ask(
                1,
                Caller::Client,
                Request::Propose(Proposal::Command(Typed::<Offloaded>::command(&()))),
            );
        },
        |driven| driven.has_wall_clock = false,
    ];
    let reports = |driven: &Driven<_>| driven.violations().into_iter().filter(|duty| *duty == 9).count();
    for forget in forgets {
        let mut driven = Driven::leading();
        driven.has_wall_clock = true;
        driven.pass(10 * SECOND);
        forget(&mut driven);
        driven.pass(30 * SECOND);
        assert_eq!(reports(&driven), 0);
        driven.pass(10 * SECOND);
        assert_eq!(reports(&driven), 1);
        driven.pass(60 * SECOND);
        assert_eq!(reports(&driven), 1);
    }
}

#[test]
fn slow_work_is_no_violation() {
    let mut watchdog = Watchdog::new(id(1), BTreeSet::new());
    let running = watchdog.issue_receipt(WorkKind::Job);
    let _queued = watchdog.issue_receipt(WorkKind::Job);
    running.while_running(|| {
        for _ in 0..10 {
            watchdog.on_wall_clock_requested();
            watchdog.on_wall_clock_reported();
        }
    });
    assert_eq!(watchdog.poll_violation(), None);
}

#[test]
fn result_of_an_earlier_start_is_reported_and_dropped() {
    let mut earlier = Driven::<KeyValue>::leading();
    let results = Vec::from_iter(earlier.two_tasks().into_iter().map(|task| task.run(&mut earlier.store)));
    let mut driven = Driven::<KeyValue>::start(alone(), earlier.store);
    for result in results {
        driven.input(result);
    }
    driven.pass(5 * SECOND);
    assert_eq!((driven.violations(), driven.node.has_committed_in_its_term()), (vec![9], true));
}

#[test]
fn link_that_was_not_dialed_and_repeated_request_id_are_reported() {
    let mut driven = Driven::<KeyValue>::leading();
    driven.input(NodeInput::link(name(7), LinkState::Up { node: id(7) }));
    driven.node.handle(driven.now, NodeInput::request(RequestId::new(1), Caller::Client, put().into()));
    driven.input(NodeInput::request(RequestId::new(1), Caller::Client, put().into()));
    assert_eq!(driven.violations(), [4, 6]);
}
