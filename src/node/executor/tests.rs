//! Clusters whose state machines run off the node's task, and are slow or fail there.

use core::assert_matches;

use bytes::Bytes;

use super::task::{ExecutorTask, TaskResults};
use super::*;
use crate::application::state_machine::{
    ApplyError, Context, Frozen, QueryContext, RestoreError, StateMachine,
};
use crate::base::features::SESSIONS_END;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::{ClusterTime, Proposal};
use crate::node::tests::cluster::Cluster;
use crate::node::tests::formed_at;
use crate::node::{Caller, Halt, Limits, Node, NotReady, Reply, Request};
use crate::raft::{BIRTH, Entry, Position};

const SECOND: Duration = Duration::from_secs(1);

/// The defect of a binary.
#[derive(Clone, Copy, Default, PartialEq)]
enum Binary {
    #[default]
    Correct,
    PanicsAtPoison,
    FailsAtPoison,
    FailsToRestore,
    PanicsAtRestore,
    PanicsAtDeadline,
    PanicsAtSessionEnd,
}

/// A text to which commands are appended. Some commands and queries have a special meaning.
#[derive(Default)]
struct Text {
    binary: Binary,
    text: String,
    alarm: Option<Duration>,
    /// Time after which the alarm rings again.
    period: Option<Duration>,
    /// Number of further calls that the alarm needs.
    calls_left: u32,
}

impl StateMachine for Text {
    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        unreachable!("nodes call try_apply")
    }

    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        match (command, self.binary) {
            (b"poison", Binary::PanicsAtPoison) => panic!("division by zero"),
            (b"poison", Binary::FailsAtPoison) => return Err(ApplyError::new("division by zero")),
            (b"alarm", _) => self.alarm = Some(context.time + 30 * SECOND),
            (b"overdue", _) => self.alarm = Some(Duration::ZERO),
            (b"thousand", _) => {
                self.alarm = Some(context.time);
                self.calls_left = 999;
            }
            (b"repeat", _) => {
                self.alarm = Some(context.time);
                self.period = Some(SECOND / 10);
            }
            _ => self.text.push_str(str::from_utf8(command).unwrap()),
        }
        Ok(Bytes::new())
    }

    fn next_deadline(&self) -> Option<Duration> {
        assert!(self.binary != Binary::PanicsAtDeadline || self.text.is_empty(), "no deadline");
        self.alarm
    }

    fn session_ended(&mut self, _context: &Context, _session: LogIndex) {
        assert!(self.binary != Binary::PanicsAtSessionEnd, "no session");
    }

    fn deadline_reached(&mut self, context: &Context) {
        match self.calls_left.checked_sub(1) {
            Some(left) => self.calls_left = left,
            None => self.alarm = self.period.map(|period| context.time + period),
        }
        self.text.push_str(&format!("rung at {}", context.index));
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        self.snapshot()
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        if query == b"time" { context.time.as_secs().to_string().into() } else { self.query(query) }
    }

    fn freeze_query(&self, _context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        (query == b"long").then(|| self.freeze())
    }

    fn snapshot(&self) -> Bytes {
        self.text.clone().into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        assert!(self.binary != Binary::PanicsAtRestore || snapshot.is_empty(), "no room");
        if self.binary == Binary::FailsToRestore && !snapshot.is_empty() {
            return Err(RestoreError("no room".to_owned()));
        }
        self.text = String::from_utf8_lossy(snapshot).into_owned();
        Ok(())
    }
}

fn start(cluster: &mut Cluster<Text>, node: u64, binary: Binary) {
    cluster.start(node, Text { binary, ..Text::default() }).unwrap();
    cluster.nodes.get_mut(&node).unwrap().offload();
}

fn offloaded(binary: Binary, limits: Limits) -> Cluster<Text> {
    let mut cluster = Cluster::new(3, limits, ());
    for node in 1..=3 {
        start(&mut cluster, node, binary);
    }
    cluster.pass(10 * SECOND);
    cluster
}

/// Returns a cluster whose executors do nothing until [`execute`] is called.
fn hanging() -> Cluster<Text> {
    let mut cluster = Cluster::form((1..=3).map(|_| Text::default()).collect());
    for node in cluster.nodes.values_mut() {
        node.defer_calls();
    }
    cluster
}

/// Lets the executors of some nodes catch up.
fn execute(cluster: &mut Cluster<Text>, nodes: &[u64]) {
    while let Some(node) = nodes.iter().find(|node| cluster.nodes[node].pending_task().is_some()) {
        let result = cluster.nodes.get_mut(node).unwrap().run_pending_task(|| true).unwrap();
        cluster.input(*node, result);
        cluster.settle();
    }
}

fn send(cluster: &mut Cluster<Text>, node: u64, request: Request) {
    let input = cluster.request(Caller::Client, request);
    cluster.input(node, input);
}

fn command(text: &'static str) -> Request {
    Request::Propose(Proposal::Command(text.into()))
}

fn read(cluster: &mut Cluster<Text>, node: u64, query: &'static str) -> String {
    let reply = cluster.ask(node, Caller::Client, Request::Query { query: query.into() });
    let Reply::Answer { answer, .. } = reply else { panic!("{reply:?}") };
    String::from_utf8_lossy(&answer).into_owned()
}

fn count_replies(cluster: &Cluster<Text>, is_counted: impl Fn(&Reply) -> bool) -> usize {
    cluster.replies.iter().filter(|(_, reply)| is_counted(reply)).count()
}

#[test]
fn a_hanging_state_machine_causes_backpressure_and_no_election() {
    let mut cluster = hanging();
    let leader = cluster.leader();
    let term = cluster.nodes[&1].standing().unwrap().term;
    for _ in 0..1000 {
        send(&mut cluster, leader, command("x"));
    }
    cluster.pass(20 * SECOND);
    assert!(cluster.nodes.values().all(|node| node.standing().unwrap().term == term));
    assert!(cluster.nodes[&leader].health().apply_lag > 19 * SECOND);
    assert!(cluster.events.iter().any(|(_, event)| matches!(event, Event::StateMachineBusy { .. })));
    let rejected = count_replies(&cluster, |reply| *reply == Reply::Rejected(Rejection::Busy));
    assert!(rejected > 900, "{rejected}");

    execute(&mut cluster, &[1, 2, 3]);
    let done = count_replies(&cluster, |reply| matches!(reply, Reply::Done { .. }));
    assert_eq!(done + rejected, 1000, "no outcome is unknown");
    assert!(cluster.nodes.values().all(|node| node.state_machine().text.len() == done));
}

#[test]
fn a_leader_whose_state_machine_never_returns_transfers_its_leadership() {
    let mut cluster = hanging();
    let leader = cluster.leader();
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    send(&mut cluster, leader, command("x"));
    for _ in 0..400 {
        cluster.pass(SECOND / 10);
        execute(&mut cluster, &others);
    }
    assert_ne!(cluster.leader(), leader);
}

#[test]
fn renewals_are_answered_ahead_of_a_slow_state_machine_only_while_their_session_is_open() {
    let mut cluster = hanging();
    let leader = cluster.leader();
    let [kept, ended, idle] = [(); 3].map(|()| {
        send(&mut cluster, leader, Request::Propose(Proposal::Open { lifetime: 3 * SECOND }));
        cluster.settle();
        execute(&mut cluster, &[1, 2, 3]);
        let Some((_, Reply::Opened { session })) = cluster.replies.pop() else { panic!("no session") };
        session
    });
    let is_renewed = |cluster: &mut Cluster<Text>, session, number| {
        let ticket = crate::cluster_state::session::Ticket { session, number, oldest: 0 };
        send(cluster, leader, Request::Propose(Proposal::Once { ticket, command: Bytes::new() }));
        cluster.pass(SECOND / 2);
        matches!(cluster.replies.pop(), Some((_, Reply::Done { .. })))
    };
    send(&mut cluster, leader, command("x"));
    assert!(!is_renewed(&mut cluster, ended, crate::cluster_state::session::Ticket::END));
    assert!(!is_renewed(&mut cluster, ended, 0));
    assert!((0..20).all(|_| is_renewed(&mut cluster, kept, 0)));
    assert!(!is_renewed(&mut cluster, idle, 0));
    execute(&mut cluster, &[1, 2, 3]);
    assert_eq!(count_replies(&cluster, |reply| *reply == Reply::Expired), 2);
    assert_eq!(cluster.nodes[&leader].sessions(), 1);
}

#[test]
fn commands_behind_a_slow_query_stay_out_of_the_log() {
    let mut cluster = hanging();
    let leader = cluster.leader();
    send(&mut cluster, leader, Request::QueryStale { query: Bytes::new() });
    cluster.pass(SECOND);
    send(&mut cluster, leader, command("x"));
    cluster.pass(4 * SECOND);
    assert_matches!(cluster.replies[..], [(_, Reply::Rejected(Rejection::Busy))]);
}

#[test]
fn a_query_on_a_frozen_copy_delays_no_command() {
    let mut cluster = offloaded(Binary::Correct, Limits::default());
    let leader = cluster.leader();
    cluster.execute("a");
    send(&mut cluster, leader, Request::QueryStale { query: "long".into() });
    let freeze = cluster.disk(leader).complete_job().unwrap();
    cluster.input(leader, freeze);
    let query = cluster.disk(leader).jobs.pop_front().unwrap();
    cluster.execute("b");
    assert_eq!(cluster.replies, []);
    cluster.input(leader, query.run());
    assert_matches!(&cluster.replies[..], [(_, Reply::Answer { answer, .. })] if answer == "a");
}

#[test]
fn a_poison_command_halts_the_nodes_until_a_corrected_binary_applies_it() {
    for binary in [Binary::PanicsAtPoison, Binary::FailsAtPoison] {
        let mut cluster = offloaded(binary, Limits::default());
        cluster.execute("before ");
        cluster.pass(5 * SECOND);
        let leader = cluster.leader();
        let index = cluster.nodes[&leader].indexes().unwrap().last.next();
        send(&mut cluster, leader, command("poison"));
        cluster.pass(10 * SECOND);
        for node in 1..=3 {
            cluster.stop(node);
            start(&mut cluster, node, binary);
        }
        cluster.pass(10 * SECOND);
        let halts: Vec<&Halt> = cluster.nodes.values().filter_map(Node::halted).collect();
        assert!(halts.len() >= 2, "a restart does not help");
        for halt in halts {
            let Halt::StateMachineFailed(failure) = halt else { panic!("{halt}") };
            assert_eq!(
                (failure.index, failure.version, &failure.message[..]),
                (index, 1, "division by zero")
            );
            assert!(halt.needs_correction());
        }
        for node in 1..=3 {
            cluster.stop(node);
            start(&mut cluster, node, Binary::Correct);
        }
        cluster.pass(10 * SECOND);
        assert_eq!(read(&mut cluster, 1, ""), "before poison");
    }
}

/// Lets node 4 join a cluster with this state.
fn joined(binary: Binary, limits: Limits, state: &'static str) -> Cluster<Text> {
    let mut cluster = offloaded(Binary::Correct, limits);
    cluster.execute(state);
    for node in 1..=3 {
        drop(cluster.ask(node, Caller::Operator, Request::snapshot()));
    }
    start(&mut cluster, 4, binary);
    cluster.pass(60 * SECOND);
    cluster
}

#[test]
fn a_node_that_cannot_restore_a_snapshot_backs_off_and_says_why() {
    let cluster = joined(Binary::FailsToRestore, Limits::default(), "state");
    let is_failure = |(_, event): &&(u64, Event)| matches!(event, Event::SnapshotUnreadable { reason } if reason.contains("no room"));
    let attempts = cluster.events.iter().filter(is_failure).count();
    assert!((2..=5).contains(&attempts), "{attempts}");
    assert_eq!(cluster.nodes[&4].health().ready, Err(NotReady::SnapshotUnreadable));
}

#[test]
fn a_panic_while_restoring_halts_the_node() {
    let cluster = joined(Binary::PanicsAtRestore, Limits::default(), "state");
    let halt = cluster.nodes[&4].halted();
    assert_matches!(halt, Some(Halt::StateMachineFailed(failure)) if failure.is_restoring);
}

#[test]
fn a_growing_state_raises_an_alarm_before_it_reaches_the_limit() {
    let limits = Limits { snapshot_state_bytes_max: 1_000_000, ..Limits::default() };
    let mut cluster = offloaded(Binary::Correct, limits);
    let grow = |cluster: &mut Cluster<Text>, steps| {
        for _ in 0..steps {
            assert_eq!(cluster.propose(&vec![b'x'; 100_000].into(), 1), 1);
            cluster.pass(10 * SECOND);
        }
        cluster.nodes.values().filter(|node| node.health().is_state_near_limit).count()
    };
    assert_eq!(grow(&mut cluster, 7), 0);
    assert_eq!(grow(&mut cluster, 1), 3);
    grow(&mut cluster, 3);
    for node in 1..=3 {
        drop(cluster.ask(node, Caller::Operator, Request::snapshot()));
    }
    start(&mut cluster, 4, Binary::Correct);
    cluster.pass(20 * SECOND);
    let ready = cluster.nodes[&4].health().ready;
    assert_matches!(ready, Err(NotReady::SnapshotTooLarge { limit: 1_000_000, .. }));
}

#[test]
fn a_timer_fires_at_one_index_on_all_nodes_although_its_leader_has_stopped() {
    let mut cluster = offloaded(Binary::Correct, Limits::default());
    cluster.execute("alarm");
    let first = cluster.leader();
    cluster.stop(first);
    cluster.pass(10 * SECOND);
    let leader = cluster.leader();
    let last = cluster.nodes[&leader].indexes().unwrap().last;
    cluster.pass(15 * SECOND);
    assert_eq!(
        cluster.nodes[&leader].indexes().unwrap().last.value(),
        last.value() + 3,
        "one entry in five seconds"
    );
    assert_eq!(read(&mut cluster, leader, ""), "");
    cluster.pass(10 * SECOND);
    start(&mut cluster, first, Binary::Correct);
    cluster.pass(5 * SECOND);
    let rung = read(&mut cluster, first, "");
    assert!(rung.starts_with("rung at "), "{rung}");
    assert!(cluster.nodes.values().all(|node| node.state_machine().text == rung));
}

/// Lets each executor carry out one task. Each time that the alarm rings takes two seconds.
fn execute_slow_alarms(cluster: &mut Cluster<Text>) {
    let rings = |cluster: &Cluster<Text>| {
        let texts = cluster.nodes.values().map(|node| &node.state_machine().text);
        u32::try_from(texts.map(|text| text.matches("rung").count()).max().unwrap()).unwrap()
    };
    let before = rings(cluster);
    let results: Vec<_> = cluster
        .nodes
        .iter_mut()
        .filter_map(|(number, node)| Some((*number, node.run_pending_task(|| true)?)))
        .collect();
    let calls = rings(cluster) - before;
    assert!(calls <= 1, "{calls} slow calls have shared a burst");
    cluster.pass(SECOND / 100 + 2 * SECOND * calls);
    for (node, result) in results {
        cluster.input(node, result);
    }
    cluster.settle();
}

#[test]
fn a_timer_that_runs_longer_than_its_period_takes_turns_with_requests() {
    assert_turns_after("repeat");
}

#[test]
fn slow_timers_that_are_due_together_take_turns_with_requests() {
    assert_turns_after("thousand");
}

#[test]
fn fast_timers_that_are_due_together_share_their_rounds() {
    let inline = Cluster::form((1..=3).map(|_| Text::default()).collect());
    for mut cluster in [inline, offloaded(Binary::Correct, Limits::default())] {
        let leader = cluster.leader();
        send(&mut cluster, leader, command("thousand"));
        cluster.pass(SECOND / 4);
        for node in cluster.nodes.values() {
            assert_eq!(node.state_machine().text.matches("rung").count(), 1000);
            assert!(node.indexes().unwrap().last.value() < 1200);
        }
    }
}

#[test]
fn single_overdue_timers_take_one_entry_each() {
    let mut cluster = offloaded(Binary::Correct, Limits::default());
    let leader = cluster.leader();
    let before = cluster.nodes[&leader].indexes().unwrap().last.value();
    for _ in 0..10 {
        send(&mut cluster, leader, command("overdue"));
        cluster.pass(SECOND / 20);
    }
    assert_eq!(cluster.nodes[&leader].indexes().unwrap().last.value(), before + 20);
}

#[test]
fn timer_under_way_counts_against_the_window_of_a_database() {
    let mut cluster = hanging();
    let leader = cluster.leader();
    let last = |cluster: &Cluster<Text>| cluster.nodes[&leader].indexes().unwrap().last.value();
    let before = last(&cluster);
    send(&mut cluster, leader, command("alarm"));
    cluster.settle();
    while cluster.nodes[&leader]
        .core
        .parts
        .lease_timer
        .unapplied_timer_entry_count(&cluster.nodes[&leader].core.cx)
        == 0
    {
        assert!(last(&cluster) < before + 100, "the alarm does not ring");
        execute(&mut cluster, &[1, 2, 3]);
        cluster.pass(SECOND / 20);
    }
    let timer = last(&cluster);
    for (calls, appended) in [(1, 0), (2, 1)] {
        let database = &mut cluster.nodes.get_mut(&leader).unwrap().core.cx.database;
        database.resources.reserve = 1 << 20;
        database.resources.window = Some(calls * database.command_disk_bytes(0));
        send(&mut cluster, leader, command("x"));
        cluster.pass(SECOND / 100);
        assert_eq!(last(&cluster), timer + appended);
    }
}

/// Checks that requests are served between the slow timers that a command sets.
fn assert_turns_after(first: &'static str) {
    let mut cluster = hanging();
    let leader = cluster.leader();
    let requests = [command("x"), Request::Query { query: Bytes::new() }];
    for request in [command(first)].into_iter().chain(requests.into_iter().cycle().take(20)) {
        let sent = cluster.now;
        send(&mut cluster, leader, request);
        while cluster.replies.is_empty() {
            execute_slow_alarms(&mut cluster);
        }
        let (_, reply) = cluster.replies.pop().unwrap();
        assert_matches!(reply, Reply::Done { .. } | Reply::Answer { .. });
        assert!(cluster.now < sent + 5 * SECOND, "it has waited for more than two alarms");
        for _ in 0..5 {
            execute_slow_alarms(&mut cluster);
        }
    }
    assert!(cluster.nodes[&leader].state_machine().text.matches("rung").count() >= 10);
}

#[test]
fn queries_know_the_time_on_every_node_of_an_idle_cluster() {
    let mut cluster = offloaded(Binary::Correct, Limits::default());
    for node in 1..=3 {
        let before: u64 = read(&mut cluster, node, "time").parse().unwrap();
        cluster.pass(100 * SECOND);
        let passed = read(&mut cluster, node, "time").parse::<u64>().unwrap() - before;
        assert!((100..=102).contains(&passed), "{passed} s on node {node}");
    }
}

#[test]
fn the_time_of_queries_survives_a_restart_and_a_command_in_flight() {
    let mut cluster = Cluster::form((1..=3).map(|_| Text::default()).collect());
    let leader = cluster.leader();
    let follower = cluster.leader() % 3 + 1;
    cluster.pass(100 * SECOND);
    cluster.stop(follower);
    cluster.start(follower, Text::default()).unwrap();
    cluster.pass(100 * SECOND);
    let time = |cluster: &Cluster<Text>| {
        cluster.nodes[&follower]
            .core
            .parts
            .time_keeper
            .estimate_cluster_time(&cluster.nodes[&follower].core.cx)
    };
    let before = time(&cluster);
    assert!(before.elapsed() > 200 * SECOND, "{before:?}");
    for node in cluster.nodes.values_mut() {
        node.defer_calls();
    }
    send(&mut cluster, leader, command("x"));
    cluster.settle();
    assert!(time(&cluster) >= before);
}

#[test]
fn a_caller_can_wait_until_its_node_has_applied_an_index() {
    let mut cluster = hanging();
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    send(&mut cluster, leader, command("x"));
    cluster.settle();
    execute(&mut cluster, &[leader]);
    let Some((_, Reply::Done { at, .. })) = cluster.replies.pop() else { panic!("it is not applied") };
    send(&mut cluster, follower, crate::node::protocol::request::NodeRequest::AwaitApplied(at.index).into());
    cluster.pass(SECOND / 5);
    assert_eq!(cluster.replies, []);
    execute(&mut cluster, &[follower]);
    assert_matches!(&cluster.replies[..], [(_, Reply::Answer { applied, .. })] if *applied >= at.index);
}

#[test]
fn restart_of_all_nodes_does_not_delay_a_timer() {
    for (is_graceful, lost) in [(true, Duration::ZERO), (false, 5 * SECOND)] {
        let mut cluster = offloaded(Binary::Correct, Limits::default());
        cluster.execute("alarm");
        cluster.pass(23 * SECOND);
        if is_graceful {
            cluster.input(cluster.leader(), crate::node::Input::Leave);
            cluster.settle();
        }
        for node in 1..=3 {
            cluster.stop(node);
        }
        for node in 1..=3 {
            start(&mut cluster, node, Binary::Correct);
        }
        // The timer has 6 s left, and the election takes less than 2 s.
        cluster.pass(8 * SECOND + lost);
        assert!(cluster.nodes[&1].state_machine().text.starts_with("rung"), "graceful: {is_graceful}");
    }
}

#[test]
fn snapshot_is_not_installed_if_the_restored_state_panics_at_its_deadline() {
    let cluster = joined(Binary::PanicsAtDeadline, Limits::default(), "state");
    let node = &cluster.nodes[&4];
    assert_matches!(node.halted(), Some(Halt::StateMachineFailed(_)));
    assert_eq!(node.status().stats.snapshots_installed, 0);
}

#[test]
fn unreadable_snapshot_is_accepted_only_if_it_is_initial_and_equals_the_state() {
    for (state, is_initial, is_accepted) in
        [("own", true, true), ("own", false, false), ("other", true, false)]
    {
        let mut machine = Text { binary: Binary::FailsToRestore, text: "own".to_owned(), ..Text::default() };
        assert_eq!(calls::restore(&mut machine, 1, state.as_bytes(), is_initial).is_ok(), is_accepted);
    }
}

/// Runs one task with these sealed proposals. Returns the number that it has applied.
fn apply_in_one_task(machine: &mut Text, proposals: Vec<Bytes>) -> usize {
    let (cluster_state, _) = ClusterState::restore(&formed_at(SESSIONS_END).snapshot.unwrap().state).unwrap();
    let positions = (3..).map(|index| Position { index: LogIndex::new(index), ..BIRTH });
    let entries = positions.zip(proposals).map(|(at, proposal)| Entry::of_command(at, proposal)).collect();
    let task = ExecutorTask::Apply { dry_run: cluster_state.dry_run(), entries, watched_after: None };
    task.run(machine, &mut TaskResults::default(), &mut || true)
}

#[test]
fn command_is_not_applied_after_a_panic_at_a_session_that_its_entry_expires() {
    let open = Proposal::Open { lifetime: 3 * SECOND }.seal(ClusterTime::default());
    let late = Proposal::Command("x".into()).seal(ClusterTime::default().after(60 * SECOND));
    for (binary, count, text) in [(Binary::Correct, 3, "xx"), (Binary::PanicsAtSessionEnd, 2, "")] {
        let mut machine = Text { binary, ..Text::default() };
        assert_eq!(apply_in_one_task(&mut machine, vec![open.clone(), late.clone(), late.clone()]), count);
        assert_eq!(machine.text, text);
    }
}

#[test]
fn task_ends_at_its_limit_of_calls() {
    let mut machine = Text::default();
    let command = Proposal::Command("x".into()).seal(ClusterTime::default());
    let count = apply_in_one_task(&mut machine, vec![command; 3000]);
    assert_eq!((count, machine.text.len()), (2048, 2048));
}
