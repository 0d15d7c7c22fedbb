//! Clusters in which nodes are unfit to lead, or have priorities.

use core::assert_matches;

use super::*;
use crate::application::kv::{Command, KeyValue};
use crate::base::id::LogIndex;
use crate::cluster_state::session::Proposal;
use crate::node::tests::cluster::{Cluster, id};
use crate::node::{Caller, Message, Rejection, Reply, Request};
use crate::raft::Body;

const SECOND: Duration = Duration::from_secs(1);

fn three_nodes() -> Cluster<KeyValue> {
    Cluster::form((1..=3).map(|_| KeyValue::default()).collect())
}

/// Returns the leader, and the two followers.
fn roles(cluster: &Cluster<KeyValue>) -> [u64; 3] {
    let leader = cluster.leader();
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

fn set_priority(cluster: &mut Cluster<KeyValue>, node: u64, priority: u8) {
    let reply = cluster.ask(node, Caller::Operator, Request::priority(priority));
    assert_matches!(reply, Reply::Answer { .. });
}

fn put(cluster: &mut Cluster<KeyValue>, node: u64) {
    let command = Command::Put { key: "a".into(), value: "b".into() }.encode();
    let request = cluster.request(Caller::Client, Request::Propose(Proposal::Command(command)));
    cluster.input(node, request);
}

/// Lets the state machine of a node hang in a command.
fn hang(cluster: &mut Cluster<KeyValue>, nodes: &[u64]) {
    for node in nodes {
        cluster.nodes.get_mut(node).unwrap().defer_calls();
    }
    put(cluster, cluster.leader());
    cluster.pass(2 * SECOND);
}

fn transfer(cluster: &mut Cluster<KeyValue>, to: u64) {
    let reply = cluster.ask(cluster.leader(), Caller::Operator, Request::HandOver { to: Some(id(to)) });
    assert_matches!(reply, Reply::HandedOver { .. });
}

fn resignations(cluster: &Cluster<KeyValue>) -> usize {
    cluster.events.iter().filter(|(_, event)| matches!(event, Event::Resigning { .. })).count()
}

#[test]
fn voter_with_the_highest_priority_takes_over_once() {
    let mut cluster = three_nodes();
    let [_, second, first] = roles(&cluster);
    set_priority(&mut cluster, first, 9);
    set_priority(&mut cluster, second, 5);
    cluster.pass(300 * SECOND);
    assert_eq!((cluster.leader(), resignations(&cluster)), (first, 1));
}

/// Drops the messages from one node to another. Their connections stay up.
fn cut(cluster: &mut Cluster<KeyValue>, from: u64, to: u64) {
    cluster.cuts.push((from, to));
}

#[test]
fn leader_that_cannot_reach_a_member_yields_once_to_the_voter_that_reaches_all() {
    for (is_outbound, priority) in [(true, 0), (false, 0), (true, 9), (false, 9)] {
        let mut cluster = three_nodes();
        let [leader, connected, unreached] = roles(&cluster);
        set_priority(&mut cluster, leader, priority);
        let (from, to) = if is_outbound { (leader, unreached) } else { (unreached, leader) };
        cut(&mut cluster, from, to);
        cluster.pass(8 * SECOND);
        assert_eq!(cluster.leader(), connected);
        let event = Event::Resigning { to: id(connected), unfitness: Some(Unfitness::CutOff) };
        assert!(cluster.events.contains(&(leader, event)));
        cluster.pass(300 * SECOND);
        assert_eq!((cluster.leader(), resignations(&cluster)), (connected, 1));

        cluster.cuts.clear();
        cluster.pass(10 * SECOND);
        assert_eq!(cluster.leader(), if priority > 0 { leader } else { connected });
    }
}

#[test]
fn member_that_only_followers_reach_causes_ever_fewer_transfers() {
    let mut cluster = Cluster::form((1..=4).map(|_| KeyValue::default()).collect());
    let unreached = cluster.leader() % 4 + 1;
    for _ in 0..6000 {
        cluster.cuts = vec![(cluster.leader(), unreached)];
        cluster.pass(SECOND / 10);
    }
    assert!((3..=20).contains(&resignations(&cluster)), "{}", resignations(&cluster));
}

#[test]
fn member_that_is_down_causes_no_transfer_and_prevents_none() {
    let mut cluster = three_nodes();
    let [leader, preferred, down] = roles(&cluster);
    cluster.stop(down);
    cluster.pass(60 * SECOND);
    cluster.start(down, KeyValue::default()).unwrap();
    cluster.pass(60 * SECOND);
    assert_eq!((cluster.leader(), resignations(&cluster)), (leader, 0));

    cluster.stop(down);
    set_priority(&mut cluster, preferred, 1);
    cluster.pass(10 * SECOND);
    assert_eq!(cluster.leader(), preferred);
}

#[test]
fn leader_stays_if_each_voter_misses_another_member() {
    let mut cluster = Cluster::form((1..=4).map(|_| KeyValue::default()).collect());
    let leader = cluster.leader();
    let [first, second, third] = [1, 2, 3].map(|step| (leader + step - 1) % 4 + 1);
    set_priority(&mut cluster, second, 9);
    cut(&mut cluster, leader, first);
    cut(&mut cluster, second, third);
    cluster.pass(300 * SECOND);
    assert_eq!((cluster.leader(), resignations(&cluster)), (leader, 0));
}

#[test]
fn fit_leader_does_not_yield_to_an_outdated_report() {
    let mut cluster = three_nodes();
    let [leader, preferred, _] = roles(&cluster);
    set_priority(&mut cluster, preferred, 9);
    let reviews = |cluster: &Cluster<KeyValue>| {
        cluster.nodes[&leader].core.parts.leadership.outranked_reviews_by_rival.values().sum::<u32>()
    };
    while reviews(&cluster) < REVIEWS_IF_FIT - 2 {
        cluster.pass(SECOND / 100);
    }
    let silent = cluster.nodes.get_mut(&preferred).unwrap();
    silent.core.parts.leadership.next_review_at = silent.core.cx.now + 60 * SECOND;
    cluster.pass(10 * SECOND);
    assert_eq!(resignations(&cluster), 0);
}

#[test]
fn transfer_stands_without_priorities() {
    let mut cluster = three_nodes();
    let [_, follower, _] = roles(&cluster);
    transfer(&mut cluster, follower);
    cluster.pass(300 * SECOND);
    assert_eq!((cluster.leader(), resignations(&cluster)), (follower, 0));
}

#[test]
fn voter_that_keeps_losing_the_leadership_waits_longer_each_time() {
    let mut cluster = three_nodes();
    let [preferred, other, _] = roles(&cluster);
    set_priority(&mut cluster, preferred, 1);
    let waits = [(); 3].map(|()| {
        transfer(&mut cluster, other);
        (1..1000).find(|_| {
            cluster.pass(SECOND);
            cluster.leader() == preferred
        })
    });
    let [Some(20..30), Some(40..50), Some(80..90)] = waits else { panic!("{waits:?}") };
}

#[test]
fn fitness_outranks_priority() {
    let mut cluster = three_nodes();
    let [preferred, ..] = roles(&cluster);
    set_priority(&mut cluster, preferred, 9);
    hang(&mut cluster, &[preferred]);
    assert_eq!(cluster.nodes[&preferred].health().unfitness, Some(Unfitness::Behind));
    cluster.pass(300 * SECOND);
    assert_ne!(cluster.leader(), preferred);
    assert_eq!(resignations(&cluster), 1);
}

#[test]
fn leader_stays_if_all_voters_are_equally_unfit() {
    let mut cluster = three_nodes();
    let leader = cluster.leader();
    hang(&mut cluster, &[1, 2, 3]);
    cluster.pass(300 * SECOND);
    assert_eq!((cluster.leader(), resignations(&cluster)), (leader, 0));
}

#[test]
fn fit_voter_wins_the_election() {
    for is_first_unfit in [false, true] {
        let mut cluster = three_nodes();
        let [leader, first, second] = roles(&cluster);
        let (unfit, fit) = if is_first_unfit { (first, second) } else { (second, first) };
        hang(&mut cluster, &[unfit]);
        cluster.stop(leader);
        cluster.pass(3 * SECOND);
        assert_eq!((cluster.leader(), resignations(&cluster)), (fit, 0));
    }
}

#[test]
fn unfit_voter_leads_if_no_other_can() {
    let mut cluster = three_nodes();
    let [leader, unfit, outdated] = roles(&cluster);
    cluster.loses = Box::new(move |to, message| {
        to == outdated && matches!(message, Message::Raft(raft) if matches!(raft.body, Body::Append { .. }))
    });
    hang(&mut cluster, &[unfit]);
    cluster.stop(leader);
    cluster.pass(10 * SECOND);
    assert_eq!(cluster.nodes[&unfit].standing().unwrap().role, Role::Leader);
}

#[test]
fn leader_that_shuts_down_selects_the_fit_voter() {
    for is_first_unfit in [false, true] {
        let mut cluster = three_nodes();
        let [leader, first, second] = roles(&cluster);
        let (unfit, fit) = if is_first_unfit { (first, second) } else { (second, first) };
        hang(&mut cluster, &[unfit]);
        cluster.input(leader, crate::node::Input::Leave);
        cluster.pass(SECOND / 2);
        assert_eq!((cluster.leader(), resignations(&cluster)), (fit, 0));
    }
}

#[test]
fn transfer_leaves_no_outcome_unknown() {
    let mut cluster = Cluster::form((1..=5).map(|_| KeyValue::default()).collect());
    let leader = cluster.leader();
    let successor = leader % 5 + 1;
    let term = cluster.nodes[&leader].standing().unwrap().term;
    // Only the successor can commit the entry.
    cluster.loses = Box::new(move |to, message| {
        to != leader && to != successor && matches!(message, Message::Raft(raft) if raft.term == term)
    });
    put(&mut cluster, leader);
    let request = cluster.request(Caller::Operator, Request::HandOver { to: Some(id(successor)) });
    cluster.input(leader, request);
    cluster.pass(SECOND);
    assert_eq!(cluster.leader(), successor);
    assert!(
        cluster.replies.iter().any(|(_, reply)| matches!(reply, Reply::Done { .. })),
        "{:?}",
        cluster.replies
    );
}

#[test]
fn voter_that_restarts_waits_before_it_claims_the_leadership() {
    let mut cluster = three_nodes();
    let [leader, preferred, _] = roles(&cluster);
    cluster.stop(preferred);
    cluster.start(preferred, KeyValue::default()).unwrap();
    set_priority(&mut cluster, preferred, 1);
    cluster.pass(20 * SECOND);
    assert_eq!(cluster.leader(), leader);
    cluster.pass(10 * SECOND);
    assert_eq!(cluster.leader(), preferred);
}

#[test]
fn slow_leader_yields_to_a_higher_priority_or_a_much_faster_voter() {
    let timing = raft::Timing::default();
    let with = |millis, priority| Fitness {
        sync_time: Duration::from_millis(millis),
        priority,
        ..Fitness::default()
    };
    let outranks = |millis, priority| with(millis, priority).outranks(&with(320, 0), &timing, 0);
    assert_eq!(
        [outranks(120, 1), outranks(120, 0), outranks(70, 0), outranks(300, 1)],
        [true, false, true, false]
    );
}

#[test]
fn follower_that_gets_no_entries_is_unfit_and_has_no_followers_of_its_metadata() {
    let mut cluster = three_nodes();
    let [leader, starved, _] = roles(&cluster);
    cluster.loses = Box::new(move |to, message| {
        to == starved && matches!(message, Message::Raft(raft) if matches!(raft.body, Body::Append { .. }))
    });
    put(&mut cluster, leader);
    cluster.pass(20 * SECOND);
    assert_eq!(cluster.nodes[&starved].health().unfitness, Some(Unfitness::Behind));
    let reply = cluster.ask(starved, Caller::Client, Request::FollowMetadata { after: LogIndex::default() });
    assert_eq!(reply, Reply::Rejected(Rejection::Unconfirmed));
}

#[test]
fn follower_that_its_leader_does_not_hear_sends_its_metadata_watchers_away_within_four_seconds() {
    let mut cluster = three_nodes();
    let [leader, unheard, _] = roles(&cluster);
    cluster.loses = Box::new(move |to, message| to == leader && message.is_probe());
    cluster.pass(4 * SECOND);
    assert_eq!(cluster.nodes[&unheard].standing().unwrap().leader, Some(id(leader)));
    let after = cluster.nodes[&unheard].indexes().unwrap().applied;
    let reply = cluster.ask(unheard, Caller::Client, Request::FollowMetadata { after });
    assert_eq!(reply, Reply::Rejected(Rejection::Unconfirmed));
}

#[test]
fn probation_begins_only_when_a_candidate_stops_campaigning() {
    let mut cx = crate::node::tests::leader().core.cx;
    let mut leadership = Leadership::default();
    let is_on_probation = [Role::Candidate, Role::Candidate, Role::Follower].map(|role| {
        leadership.handle_soft_state_change(&mut cx, SoftState { role, term: BIRTH.term, leader: None });
        cx.now < leadership.probation.until
    });
    assert_eq!(is_on_probation, [false, false, true]);
}

#[test]
fn new_leader_has_its_priority_even_before_its_probation_is_ended() {
    let mut cx = crate::node::tests::leader().core.cx;
    let mut leadership = Leadership { priority: 9, ..Leadership::default() };
    leadership.probation.begin(&cx);
    leadership.review(&mut cx, &MemberTracker::default(), Fitness::default(), 0);
    assert_eq!(cx.fitness_of(id(1)).priority, 9);
}
