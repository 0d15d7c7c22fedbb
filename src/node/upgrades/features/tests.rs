//! Nodes of two versions: what is sent while one is old, and what becomes of one that is too old.

use core::assert_matches;
use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::*;
use crate::application::kv::KeyValue;
use crate::application::state_machine::StateMachine as _;
use crate::base::features::LEASE_READS;
use crate::base::id::{BootId, LogIndex, PeerName, RequestId, Term, Token};
use crate::base::machine::Machine as _;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::{Applied, ClusterTime, Ticket};
use crate::node::parts::node_core::Core;
use crate::node::tests::{config, elected, formed, hear, id, messages, replies, settle};
use crate::node::{Caller, Durable, Halt, Input, Message, Output, Rejection, Reply, Request, StartError};
use crate::node::{Config, Node, Partitioning};
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{FEATURE_LEVEL, FEATURE_LEVEL_FIRST, Outcome};
use crate::raft::{self, Body, Position, Role, Timing};

const RAISE: Command = Command::SetFeatureLevel { from: FEATURE_LEVEL_FIRST, to: FEATURE_LEVEL };

fn order(cluster_state: &mut ClusterState, index: u64, command: Command) {
    let at = Position { index: LogIndex::new(index), term: Term::new(1) };
    let entry = Proposal::Metadata(Box::new(command)).seal(ClusterTime::default());
    let applied = cluster_state.apply(at, &entry, |_| unreachable!("it is for the metadata"));
    assert_matches!(applied, Applied::Metadata(ordered) if ordered.answer.is_ok());
}

fn registration(node: u64) -> Command {
    Command::RegisterNode(Registration {
        features: FEATURE_LEVEL,
        ..Registration::new(
            id(node),
            Token::new(node),
            BootId::new(1),
            format!("node{node}:9093").parse().unwrap(),
        )
    })
}

/// What is replicated once all nodes have said what they understand.
fn registered() -> ClusterState {
    let mut cluster_state = ClusterState::default();
    order(&mut cluster_state, 1, registration(1));
    order(&mut cluster_state, 2, registration(2));
    cluster_state
}

fn raised() -> ClusterState {
    let mut cluster_state = registered();
    order(&mut cluster_state, 3, RAISE);
    cluster_state
}

/// The disk of node 1 of two, with a snapshot of that.
fn disk(cluster_state: &ClusterState) -> Durable {
    let mut durable = formed();
    let snapshot = durable.snapshot.as_mut().unwrap();
    snapshot.state = cluster_state.snapshot(&KeyValue::default().snapshot());
    durable
}

fn start(features: u16, cluster_state: &ClusterState) -> Result<Node<KeyValue>, StartError> {
    let partitioning = Partitioning { features, ..Partitioning::default() };
    let config = Config { partitioning: Some(partitioning), ..config() };
    Node::start(config, Seed::new(1), disk(cluster_state), KeyValue::default(), Instant::ORIGIN)
}

/// Node 1, which follows node 2, and was asked to pass on so many commands before it was drained. Returns what it tells
/// the leader.
fn passed_on(cluster_state: &ClusterState, commands: u64, length: usize) -> Vec<Message> {
    let mut node = start(FEATURE_LEVEL, cluster_state).unwrap();
    settle(&mut node);
    hear(&mut node, 2, Body::Heartbeat { commit: LogIndex::new(1), context: Bytes::new() });
    settle(&mut node);
    for number in 1..=commands {
        let ticket = Ticket { session: LogIndex::new(1), number, oldest: 0 };
        let proposal = Proposal::Once { ticket, command: Bytes::from(vec![1; length]) };
        let id = RequestId::new(number);
        let request = Request::Propose(proposal);
        node.handle(node.core.cx.now, Input::Request { id, from: Caller::Client, request });
    }
    let outputs = settle(&mut node);
    let is_passed_on =
        |message: &&Message| matches!(message, Message::Forward { .. } | Message::Forwards { .. });
    messages(&outputs).into_iter().filter(is_passed_on).cloned().collect()
}

fn together(messages: &[Message]) -> Vec<usize> {
    let count = |message: &Message| {
        if let Message::Forwards { wanted, .. } = message {
            wanted.iter().filter(|(call, _)| call.number > 0).count()
        } else {
            0
        }
    };
    messages.iter().map(count).collect()
}

#[test]
fn forwarded_proposals_are_batched_only_after_level_is_raised() {
    assert_eq!(together(&passed_on(&registered(), 3, 10)), [0, 0, 0], "each in a message that all can read");
    assert_eq!(together(&passed_on(&raised(), 3, 10)), [3]);
    assert_eq!(together(&passed_on(&raised(), 1, 10)), [1], "one alone as well");
}

#[test]
fn forwarded_batch_is_bounded_in_bytes() {
    assert_eq!(together(&passed_on(&raised(), 5, 400_000)), [2, 2, 1]);
}

#[test]
fn leader_handles_each_proposal_of_a_forwarded_batch_separately() {
    let mut node = elected(start(FEATURE_LEVEL, &raised()).unwrap());
    let message = passed_on(&raised(), 3, 10).pop().unwrap();
    let Message::Forwards { term, mut wanted } = message else { panic!("{message:?}") };
    for (call, _) in &mut wanted {
        call.node = id(2);
    }
    assert_eq!(term, Term::new(2));
    let before = node.status().stats.appended;
    // A copy changes nothing.
    for _ in 0..2 {
        let message = Message::Forwards { term, wanted: wanted.clone() };
        node.handle(node.core.cx.now, Input::Message { from: id(2), message });
        settle(&mut node);
    }
    assert_eq!(node.status().stats.appended - before, 3);
}

#[test]
fn earlier_release_rejects_data_directory_of_higher_feature_level() {
    assert!(start(FEATURE_LEVEL_FIRST, &registered()).is_ok());
    let refused = start(FEATURE_LEVEL_FIRST, &raised()).unwrap_err();
    let outdated = Outdated { level: FEATURE_LEVEL, understood: FEATURE_LEVEL_FIRST };
    assert_eq!(refused, StartError::Outdated(outdated));
    assert!(refused.to_string().contains("use the version of the other nodes"), "{refused}");
    assert!(start(FEATURE_LEVEL, &raised()).is_ok(), "nothing was lost");
}

#[test]
fn earlier_release_halts_when_level_is_raised_and_applies_nothing_more() {
    assert_halts_before_put_of(1);
    // Raft outputs an entry of this size in a batch of its own.
    assert_halts_before_put_of(32 * 1024);
}

fn assert_halts_before_put_of(length: usize) {
    let mut node = start(FEATURE_LEVEL_FIRST, &registered()).unwrap();
    settle(&mut node);
    let time = ClusterTime::default();
    let raise = Proposal::Metadata(Box::new(RAISE)).seal(time);
    let put =
        crate::application::kv::Command::Put { key: "k".into(), value: vec![0; length].into() }.encode();
    let entries = [raise, Proposal::Command(put).seal(time)];
    let entries = entries.into_iter().zip(2..).map(|(command, index)| raft::Entry {
        at: Position { index: LogIndex::new(index), term: Term::new(2) },
        content: raft::Content::Command(command),
    });
    let previous = raft::BIRTH;
    let commit = LogIndex::new(3);
    hear(&mut node, 2, Body::Append { previous, entries: entries.collect(), commit });
    settle(&mut node);
    let outdated = Halt::Outdated(Outdated { level: FEATURE_LEVEL, understood: FEATURE_LEVEL_FIRST });
    assert_eq!(node.halted(), Some(&outdated));
    assert_eq!(node.state_machine(), &KeyValue::default(), "what comes after may mean something else");
}

#[test]
fn level_is_not_raised_while_a_member_is_unregistered() {
    let raise = |node: &mut Node<KeyValue>| {
        let request = Request::Propose(Proposal::Metadata(Box::new(RAISE)));
        let id = RequestId::new(7);
        node.handle(node.core.cx.now, Input::Request { id, from: Caller::Operator, request });
        replies(settle(node))
    };
    let mut cluster_state = ClusterState::default();
    order(&mut cluster_state, 1, registration(1));
    let mut node = elected(start(FEATURE_LEVEL, &cluster_state).unwrap());
    assert_eq!(raise(&mut node), [(7, Reply::Rejected(Rejection::Unregistered(id(2))))]);
    let mut node = elected(start(FEATURE_LEVEL, &registered()).unwrap());
    assert_eq!(raise(&mut node), [], "it is in the log");
}

/// Returns one of two members without partitioning, whose cluster has just formed.
fn member(node: u64) -> Node<KeyValue> {
    let address = |node: u64| -> PeerName { format!("node{node}:9093").parse().unwrap() };
    let config = Config {
        id: id(node),
        address: address(node),
        peers: BTreeSet::from([address(3 - node)]),
        ..config()
    };
    Node::start(config, Seed::new(node), formed(), KeyValue::default(), Instant::ORIGIN).unwrap()
}

/// Two members without partitioning, and a network that loses nothing but what a test says.
struct Pair {
    nodes: [Node<KeyValue>; 2],
    now: Instant,
    /// Whether a follower reports its features. Earlier versions do not.
    reports_features: bool,
}

impl Pair {
    /// Starts both nodes, and waits for their first leader.
    fn start(reports_features: bool) -> Pair {
        let mut pair = Pair { nodes: [1, 2].map(member), now: Instant::ORIGIN, reports_features };
        for node in &mut pair.nodes {
            assert!(
                node.core.cx.bootstrapped_at.take().is_some(),
                "a cluster that has never had a leader is new"
            );
        }
        pair.pass(Duration::from_secs(5));
        pair
    }

    fn leader(&self) -> usize {
        let leads = |node: &Node<KeyValue>| node.standing().unwrap().role == Role::Leader;
        self.nodes.iter().position(leads).expect("one of them leads")
    }

    /// Delivers messages until there are no more, and returns the replies to callers.
    fn deliver(&mut self) -> Vec<(u64, Reply)> {
        let mut answers = Vec::new();
        let mut silent = 0;
        for from in [0, 1].into_iter().cycle() {
            silent += 1;
            let outputs = settle(&mut self.nodes[from]);
            let sender = self.nodes[from].core.cx.config.id;
            for output in &outputs {
                let Output::Send { message, .. } = output else { continue };
                if self.reports_features || !matches!(message, Message::Beat(_)) {
                    let input = Input::Message { from: sender, message: message.clone() };
                    self.nodes[1 - from].handle(self.now, input);
                    silent = 0;
                }
            }
            answers.extend(replies(outputs));
            if silent == self.nodes.len() {
                break;
            }
        }
        answers
    }

    fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        self.deliver();
        while let Some(due) = self.nodes.iter().filter_map(Node::deadline).min().filter(|due| *due <= until) {
            self.now = self.now.max(due);
            for node in &mut self.nodes {
                if node.deadline().is_some_and(|due| due <= self.now) {
                    node.handle_timeout(self.now);
                }
            }
            self.deliver();
        }
        self.now = until;
    }

    /// Sends a node a query every 100 ms.
    fn query_for(&mut self, asked: usize, seconds: u64) {
        for _ in 0..seconds * 10 {
            let request = Request::Query { query: Bytes::from_static(b"k") };
            let input = Input::Request { id: RequestId::new(8), from: Caller::Client, request };
            self.nodes[asked].handle(self.now, input);
            let answers = self.deliver();
            assert_matches!(answers[..], [(8, Reply::Answer { .. })]);
            self.pass(Duration::from_millis(100));
        }
    }

    /// Asks a node to raise the feature level.
    fn raise(&mut self, asked: usize) -> Reply {
        let request = Request::Propose(Proposal::Metadata(Box::new(RAISE)));
        let input = Input::Request { id: RequestId::new(7), from: Caller::Operator, request };
        self.nodes[asked].handle(self.now, input);
        let mut answers = self.deliver();
        assert_eq!(answers.len(), 1, "{answers:?}");
        answers.remove(0).1
    }
}

fn is_raised(reply: &Reply) -> bool {
    matches!(reply, Reply::Ordered { answer, .. } if **answer == Ok(Outcome::Changed))
}

#[test]
fn nodes_without_partitioning_register_when_a_client_asks_for_a_higher_level() {
    for asks_follower in [false, true] {
        let mut pair = Pair::start(true);
        assert_eq!(pair.nodes[0].metadata().nodes().count(), 0, "no client has needed it before");
        let asked = if asks_follower { 1 - pair.leader() } else { pair.leader() };
        assert_eq!(pair.raise(asked), Reply::Rejected(Rejection::Busy));
        pair.pass(Duration::from_millis(200));
        let raised = pair.raise(asked);
        assert!(is_raised(&raised), "{raised:?}");
        pair.pass(Duration::from_millis(200));
        for node in &pair.nodes {
            assert_eq!(node.metadata().feature_level(), FEATURE_LEVEL);
            assert_eq!(node.metadata().nodes().count(), 2);
        }
    }
}

#[test]
fn a_member_that_never_registers_is_named_and_delays_the_level_until_it_is_upgraded() {
    let mut pair = Pair::start(false);
    let leader = pair.leader();
    let silent = pair.nodes[1 - leader].core.cx.config.id;
    let timeout = config().timing.election_timeout.end * COLLECTION_ELECTION_TIMEOUTS;
    let began = pair.now;
    let mut answers = Vec::new();
    // The leader waits, names the member for a while, and then waits again.
    while pair.now.saturating_since(began) < timeout * COLLECTION_RETRY_FACTOR + timeout / 2 {
        let answer = pair.raise(leader);
        if answers.last() != Some(&answer) {
            answers.push(answer);
        }
        pair.pass(Duration::from_millis(50));
    }
    let [busy, unregistered] = [Rejection::Busy, Rejection::Unregistered(silent)].map(Reply::Rejected);
    assert_eq!(answers, [busy.clone(), unregistered, busy.clone()]);
    assert_eq!(pair.nodes[leader].metadata().feature_level(), FEATURE_LEVEL_FIRST);
    pair.reports_features = true;
    assert_eq!(pair.raise(leader), busy);
    pair.pass(Duration::from_millis(200));
    let raised = pair.raise(leader);
    assert!(is_raised(&raised), "{raised:?}");
}

#[test]
fn first_leader_raises_level_if_all_founding_nodes_support_it() {
    for reports_features in [false, true] {
        let mut pair = Pair::start(reports_features);
        let leader = pair.leader();
        assert_eq!(pair.nodes[leader].metadata().feature_level(), FEATURE_LEVEL_FIRST);
        pair.nodes[leader].core.cx.bootstrapped_at = Some(pair.now);
        pair.pass(Duration::from_secs(1));
        let expected = if reports_features { FEATURE_LEVEL } else { FEATURE_LEVEL_FIRST };
        assert_eq!(pair.nodes[leader].metadata().feature_level(), expected);
        pair.pass(BOOTSTRAP_WINDOW_MIN);
        let Core { cx, parts, .. } = pair.nodes[leader].core();
        assert_eq!(parts.registrations.deadline(cx), None, "a founder of an earlier version may stay");
    }
}

#[test]
fn leader_with_lease_reads_raises_level_when_all_members_support_it() {
    let mut pair = Pair::start(false);
    let leader = pair.leader();
    pair.nodes[leader].core.cx.config.limits.lease_reads = true;
    let last = |pair: &Pair| pair.nodes[leader].indexes().unwrap().last.value();
    let before = last(&pair);
    pair.query_for(leader, 30);
    assert_eq!(pair.nodes[leader].metadata().feature_level(), FEATURE_LEVEL_FIRST);
    let appended = last(&pair) - before;
    assert!((1..=5).contains(&appended), "an earlier version costs {appended} entries in 30 s");
    pair.reports_features = true;
    pair.query_for(leader, 70);
    assert_eq!(pair.nodes[leader].metadata().feature_level(), LEASE_READS);
    assert!(pair.nodes[leader].status().stats.reads_by_lease > 0);
}

/// Founders that understand these levels. Returns the level at which the first possible command is executed.
fn level_of_the_first_command(levels: [u16; 3], partitioning: Option<&Partitioning>, timing: &Timing) -> u16 {
    let mut cluster = crate::node::tests::cluster::Cluster::new(3, crate::node::Limits::default(), ());
    for (node, level) in (1..).zip(levels) {
        let mut config =
            Config { partitioning: partitioning.cloned(), timing: timing.clone(), ..cluster.config(node) };
        config.limits.feature_level_max = level;
        cluster.start_with(config, KeyValue::default()).unwrap();
    }
    while !cluster.nodes.values().any(Node::has_committed_in_its_term) {
        cluster.pass(Duration::from_millis(1));
    }
    let leader = cluster.leader();
    let request = cluster.request(Caller::Client, Request::Propose(Proposal::Command("first".into())));
    cluster.input(leader, request);
    cluster.settle();
    while cluster.replies.is_empty() {
        cluster.pass(Duration::from_millis(1));
    }
    assert_matches!(cluster.replies[..], [(_, Reply::Done { .. })]);
    cluster.nodes[&leader].metadata().feature_level()
}

#[test]
fn first_command_of_new_cluster_is_applied_at_highest_common_level() {
    let timing = Timing::default();
    for partitioning in [None, Some(&Partitioning::default())] {
        assert_eq!(level_of_the_first_command([FEATURE_LEVEL; 3], partitioning, &timing), FEATURE_LEVEL);
        assert_eq!(level_of_the_first_command([FEATURE_LEVEL, 4, FEATURE_LEVEL], partitioning, &timing), 4);
        assert_eq!(level_of_the_first_command([4, FEATURE_LEVEL, FEATURE_LEVEL], partitioning, &timing), 4);
    }
}

#[test]
fn new_cluster_raises_its_level_however_long_its_election_timeout_is() {
    for shortest in [2, 8, 30].map(Duration::from_secs) {
        let timing = Timing { election_timeout: shortest..2 * shortest, heartbeat_interval: shortest / 10 };
        for partitioning in [None, Some(&Partitioning::default())] {
            let level = level_of_the_first_command([FEATURE_LEVEL; 3], partitioning, &timing);
            assert_eq!(level, FEATURE_LEVEL, "{timing:?}, {partitioning:?}");
        }
    }
}
