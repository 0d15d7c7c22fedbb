//! The rules of formation, one test each, on a single machine fed by hand.

use core::assert_matches;

use super::*;

fn node(id: u64) -> NodeId {
    NodeId::new(id).unwrap()
}

fn peer(id: u64) -> PeerName {
    format!("node{id}:9093").parse().unwrap()
}

fn set(ids: &[u64]) -> VoterSet {
    VoterSet::new(ids.iter().copied().map(node).collect()).unwrap()
}

/// It has listened long enough.
fn start(standing: FormationState) -> Formation {
    start_with(&[2, 3], standing).listening_for(Duration::ZERO)
}

fn start_with(peers: &[u64], standing: FormationState) -> Formation {
    let peers = peers.iter().copied().map(peer).collect();
    Formation::start(node(1), peer(1), peers, standing, Seed::new(1), Instant::ORIGIN)
}

/// A member that is not listed reaches this node.
fn greet(machine: &mut Formation, from: u64, standing: FormationState) -> Vec<Output> {
    let message = Message::Greeting { standing, names: None, address: peer(from) };
    let mut outputs = handle(machine, Input::Message { from: node(from), message });
    assert_matches!(outputs.remove(0), Output::Send { message: Message::Answer { .. }, .. });
    outputs
}

fn handle(machine: &mut Formation, input: Input) -> Vec<Output> {
    machine.handle(Instant::ORIGIN, input);
    machine.assert_invariants();
    core::iter::from_fn(|| machine.poll()).collect()
}

fn identify(machine: &mut Formation, at: u64, id: u64) -> Vec<Output> {
    handle(machine, Input::Identified { name: peer(at), node: node(id) })
}

fn fresh_with_identified_peers() -> Formation {
    let mut machine = start(FormationState::Fresh);
    identify(&mut machine, 2, 2);
    identify(&mut machine, 3, 3);
    machine
}

/// A fresh peer names the voters 1, 2 and 3.
fn hear(machine: &mut Formation, from: u64, standing: FormationState) -> Vec<Output> {
    let names = (standing == FormationState::Fresh).then(|| set(&[1, 2, 3]));
    handle(machine, Input::Message { from: node(from), message: Message::Answer { standing, names } })
}

#[test]
fn node_pledges_after_every_peer_reports_it_is_not_formed() {
    let mut machine = start(FormationState::Fresh);
    assert_eq!(identify(&mut machine, 2, 2), []);
    assert_eq!(identify(&mut machine, 3, 3), []);
    assert_eq!(hear(&mut machine, 2, FormationState::Fresh), []);
    let pledge = Output::Record(FormationState::Pledged(set(&[1, 2, 3])));
    assert_eq!(hear(&mut machine, 3, FormationState::Pledged(set(&[1, 2, 3]))), [pledge]);
}

#[test]
fn wiped_node_never_pledges_even_with_all_peers_identified() {
    let mut machine = fresh_with_identified_peers();
    hear(&mut machine, 2, FormationState::Pledged(set(&[1, 2, 3])));
    let theirs = set(&[1, 2, 3]);
    let outputs = hear(&mut machine, 3, FormationState::Formed(theirs.clone()));
    assert_eq!(refused(&outputs, &theirs), Refusal::DiskWiped { peer: node(3), theirs });
}

#[test]
fn node_does_not_pledge_if_peer_pledged_different_voters() {
    let mut machine = fresh_with_identified_peers();
    hear(&mut machine, 2, FormationState::Fresh);
    let theirs = set(&[3, 4]);
    let ours = set(&[1, 2, 3]);
    let refused = hear(&mut machine, 3, FormationState::Pledged(theirs.clone()));
    assert_eq!(refused, [Output::Refused(Refusal::OtherVoters { peer: node(3), theirs, ours })]);
}

#[test]
fn pledge_is_reported_only_when_durable() {
    let mut machine = fresh_with_identified_peers();
    hear(&mut machine, 2, FormationState::Fresh);
    hear(&mut machine, 3, FormationState::Fresh);
    let names = Some(set(&[1, 2, 3]));
    let message =
        Message::Greeting { standing: FormationState::Fresh, names: names.clone(), address: peer(2) };
    let greeting = Input::Message { from: node(2), message };
    let answer = |standing| {
        let message = Message::Answer { standing, names: names.clone() };
        Output::Send { to: Addressee::Node(node(2)), message }
    };
    assert_eq!(handle(&mut machine, greeting.clone()), [answer(FormationState::Fresh)]);
    assert_eq!(handle(&mut machine, Input::Recorded), []);
    assert_eq!(handle(&mut machine, greeting), [answer(FormationState::Pledged(set(&[1, 2, 3])))]);
}

#[test]
fn a_cluster_forms_when_all_have_pledged_the_same() {
    let voters = set(&[1, 2, 3]);
    let mut machine = start(FormationState::Pledged(voters.clone()));
    identify(&mut machine, 2, 2);
    identify(&mut machine, 3, 3);
    assert_eq!(hear(&mut machine, 2, FormationState::Pledged(voters.clone())), []);
    assert_eq!(hear(&mut machine, 3, FormationState::Fresh), []);
    let formed = Output::Record(FormationState::Formed(voters.clone()));
    assert_eq!(hear(&mut machine, 3, FormationState::Pledged(voters)), [formed]);
}

#[test]
fn a_pledged_node_follows_a_peer_that_has_formed() {
    let voters = set(&[1, 2, 3]);
    let mut machine = start(FormationState::Pledged(voters.clone()));
    identify(&mut machine, 2, 2);
    let formed = FormationState::Formed(voters);
    assert_eq!(hear(&mut machine, 2, formed.clone()), [Output::Record(formed)]);
}

#[test]
fn voter_mismatch_is_reported_with_both_sets() {
    let mut machine = start(FormationState::Pledged(set(&[1, 2, 3])));
    identify(&mut machine, 2, 2);
    let theirs = set(&[1, 2, 4]);
    let refused = hear(&mut machine, 2, FormationState::Pledged(theirs.clone()));
    let refusal = Refusal::OtherVoters { peer: node(2), theirs, ours: set(&[1, 2, 3]) };
    assert_eq!(refused, [Output::Refused(refusal.clone())]);
    let text = refusal.to_string();
    assert!(text.contains("{1, 2, 4}") && text.contains("{1, 2, 3}"), "{text}");
}

#[test]
fn fresh_node_among_founding_voters_is_detected_as_wiped() {
    let mut machine = start(FormationState::Fresh);
    identify(&mut machine, 2, 2);
    let theirs = set(&[1, 2, 3]);
    let outputs = hear(&mut machine, 2, FormationState::Formed(theirs.clone()));
    assert_eq!(refused(&outputs, &theirs), Refusal::DiskWiped { peer: node(2), theirs });
    assert_eq!(identify(&mut machine, 3, 3), [], "and it never pledges again");
}

#[test]
fn rejected_founding_node_does_not_bootstrap_after_restart_without_peers() {
    let mut machine = start_with(&[], FormationState::Fresh);
    let theirs = set(&[1]);
    let outputs = greet(&mut machine, 2, FormationState::Formed(theirs.clone()));
    assert_eq!(refused(&outputs, &theirs), Refusal::DiskWiped { peer: node(2), theirs: theirs.clone() });
    assert_eq!(handle(&mut machine, Input::Recorded), []);
    let mut next = start_with(&[], machine.standing().clone());
    assert_eq!(next.poll(), Some(Output::Refused(Refusal::WasWiped { theirs })));
    let refusal = Refusal::OtherDisk { peer: node(2) };
    assert_eq!(handle(&mut next, Input::Refused(refusal.clone())), [Output::Refused(refusal)]);
    next.handle_timeout(Instant::ORIGIN + LISTENING_TIME * 10);
    assert_eq!((next.poll(), next.deadline()), (None, None));
}

#[test]
fn a_node_does_not_pledge_before_every_peer_names_the_same_voters() {
    let mut machine = fresh_with_identified_peers();
    hear(&mut machine, 2, FormationState::Fresh);
    let say = |names| Input::Message {
        from: node(3),
        message: Message::Answer { standing: FormationState::Fresh, names },
    };
    assert_eq!(handle(&mut machine, say(None)), [], "it does not know its peers yet");
    let theirs = set(&[3, 4]);
    let ours = set(&[1, 2, 3]);
    let refusal = Refusal::OtherVoters { peer: node(3), theirs: theirs.clone(), ours };
    assert_eq!(handle(&mut machine, say(Some(theirs))), [Output::Refused(refusal)]);
    let pledge = Output::Record(FormationState::Pledged(set(&[1, 2, 3])));
    assert_eq!(hear(&mut machine, 3, FormationState::Fresh), [pledge]);
}

/// The one record among the outputs, and the token in it.
fn joining(outputs: &[Output]) -> (FormationState, Token) {
    let [Output::Record(standing @ FormationState::Joining { token, .. })] = outputs else {
        panic!("{outputs:?}")
    };
    (standing.clone(), *token)
}

/// The refusal that goes with a durable `Joining`.
fn refused(outputs: &[Output], theirs: &VoterSet) -> Refusal {
    let [Output::Record(FormationState::Joining { cluster, repairs: false, .. }), Output::Refused(refusal)] =
        outputs
    else {
        panic!("{outputs:?}")
    };
    assert_eq!(cluster, theirs);
    refusal.clone()
}

#[test]
fn fresh_node_joins_existing_cluster_with_own_disk_token() {
    let mut machine = start(FormationState::Fresh);
    identify(&mut machine, 2, 2);
    let cluster = set(&[2, 3, 4]);
    let (standing, token) = joining(&hear(&mut machine, 2, FormationState::Formed(cluster.clone())));
    assert_eq!(standing, FormationState::Joining { cluster: cluster.clone(), token, repairs: false });
    assert_ne!(token, Token::default(), "that one is the founders'");
    assert_eq!(handle(&mut machine, Input::Recorded), []);
    assert_eq!(machine.deadline(), None, "joining is another protocol");
    let joined = Output::Record(FormationState::Joined { cluster, token });
    assert_eq!(handle(&mut machine, Input::TakenIn), [joined]);
    handle(&mut machine, Input::Recorded);
    assert_eq!(handle(&mut machine, Input::PutOut), [Output::Record(FormationState::Removed)]);
}

#[test]
fn damaged_node_never_bootstraps_and_must_be_readmitted() {
    let mut machine = start(FormationState::Damaged);
    assert_eq!(machine.poll(), Some(Output::Refused(Refusal::Damaged)));
    identify(&mut machine, 2, 2);
    identify(&mut machine, 3, 3);
    hear(&mut machine, 2, FormationState::Fresh);
    assert_eq!(hear(&mut machine, 3, FormationState::Damaged), []);
    let cluster = set(&[1, 2, 3]);
    let (standing, token) = joining(&hear(&mut machine, 2, FormationState::Formed(cluster.clone())));
    assert_eq!(standing, FormationState::Joining { cluster, token, repairs: true });
}

#[test]
fn peer_with_cluster_history_does_not_count_as_founding_node() {
    for past in [FormationState::Damaged, FormationState::Removed] {
        let mut machine = fresh_with_identified_peers();
        hear(&mut machine, 2, FormationState::Fresh);
        assert_eq!(hear(&mut machine, 3, past), []);
    }
}

#[test]
fn join_rejection_is_reported_once() {
    let standing = FormationState::Joining { cluster: set(&[2, 3]), token: Token::new(7), repairs: false };
    let mut machine = start(standing);
    let refusal = Refusal::WasRemoved { peer: node(2) };
    let refused = Input::Refused(refusal.clone());
    assert_eq!(handle(&mut machine, refused.clone()), [Output::Refused(refusal.clone())]);
    assert_eq!(handle(&mut machine, refused), []);
    assert_eq!(machine.refusal(), Some(&refusal));
}

#[test]
fn peer_list_change_after_pledge_is_rejected() {
    let mut machine = start(FormationState::Pledged(set(&[1, 2, 3])));
    identify(&mut machine, 2, 2);
    let pledged = set(&[1, 2, 3]);
    let found = set(&[1, 2, 4]);
    let refusal = Refusal::PledgedToOthers { pledged, found };
    assert_eq!(identify(&mut machine, 3, 4), [Output::Refused(refusal)]);
}

#[test]
fn duplicate_peer_and_self_as_peer_are_rejected() {
    let mut machine = start(FormationState::Fresh);
    identify(&mut machine, 2, 2);
    let twice = Refusal::SamePeerTwice { first: peer(2), second: peer(3), node: node(2) };
    assert_eq!(identify(&mut machine, 3, 2), [Output::Refused(twice)]);
    let own = Refusal::PeerIsSelf { name: peer(3), node: node(1) };
    assert_eq!(identify(&mut machine, 3, 1), [Output::Refused(own)]);
    let outputs = hear(&mut machine, 2, FormationState::Formed(set(&[2, 3])));
    assert_matches!(outputs[..], [Output::Record(FormationState::Joining { .. })]);
}

#[test]
fn a_pledged_node_ignores_unlisted_nodes() {
    let voters = set(&[1, 2, 3]);
    let mut machine = start(FormationState::Pledged(voters.clone()));
    assert_eq!(hear(&mut machine, 9, FormationState::Formed(voters)), []);
}

#[test]
fn wiped_founding_node_is_rejected_by_unlisted_member() {
    let mut machine = start_with(&[], FormationState::Fresh);
    let theirs = set(&[1]);
    let outputs = greet(&mut machine, 2, FormationState::Formed(theirs.clone()));
    assert_eq!(refused(&outputs, &theirs), Refusal::DiskWiped { peer: node(2), theirs });
    machine.handle_timeout(Instant::ORIGIN + LISTENING_TIME * 10);
    assert_eq!(machine.poll(), None, "it never founds a second cluster");
}

#[test]
fn log_traffic_from_member_restarts_bootstrap_wait() {
    let mut machine = start_with(&[], FormationState::Fresh);
    let half = Instant::ORIGIN + LISTENING_TIME / 2;
    machine.note_member(half, node(2));
    assert_eq!(machine.poll(), Some(Output::Refused(Refusal::KnownAsMember { peer: node(2) })));
    machine.handle_timeout(Instant::ORIGIN + LISTENING_TIME);
    assert_eq!(machine.poll(), None);
    assert_eq!(machine.deadline(), Some(half + LISTENING_TIME));
    machine.handle_timeout(half + LISTENING_TIME);
    assert_eq!(
        machine.poll(),
        Some(Output::Record(FormationState::Pledged(set(&[1])))),
        "that member is gone"
    );
}

#[test]
fn damaged_node_without_peers_joins_cluster_of_greeting_member() {
    let mut machine = start_with(&[], FormationState::Damaged);
    assert_eq!(machine.poll(), Some(Output::Refused(Refusal::Damaged)));
    let (standing, token) = joining(&greet(&mut machine, 2, FormationState::Formed(set(&[1]))));
    assert_eq!(standing, FormationState::Joining { cluster: set(&[1]), token, repairs: true });
}

#[test]
fn a_member_greets_each_node_that_it_reaches() {
    let mut machine = start(FormationState::Formed(set(&[1, 2, 3])));
    let greetings = identify(&mut machine, 7, 7);
    let [Output::Send { to, message: Message::Greeting { standing, .. } }] = &greetings[..] else {
        panic!("{greetings:?}")
    };
    assert_eq!((to, standing), (&Addressee::Address(peer(7)), &FormationState::Formed(set(&[1, 2, 3]))));
    assert_eq!(identify(&mut machine, 8, 1), [], "but not itself");
}

#[test]
fn node_without_peers_waits_and_then_bootstraps_alone() {
    let mut machine = start_with(&[], FormationState::Fresh);
    assert_eq!(machine.poll(), None);
    assert_eq!(machine.deadline(), Some(Instant::ORIGIN + LISTENING_TIME));
    machine.handle_timeout(Instant::ORIGIN + LISTENING_TIME);
    assert_eq!(machine.poll(), Some(Output::Record(FormationState::Pledged(set(&[1])))));
    let handle = |machine: &mut Formation, input| {
        machine.handle(Instant::ORIGIN + LISTENING_TIME, input);
        core::iter::from_fn(|| machine.poll()).collect::<Vec<Output>>()
    };
    assert_eq!(handle(&mut machine, Input::Recorded), [Output::Record(FormationState::Formed(set(&[1])))]);
    assert_eq!(handle(&mut machine, Input::Recorded), []);
    assert_eq!(machine.deadline(), None);
}

#[test]
fn greetings_repeat_with_jitter_until_the_cluster_is_formed() {
    let mut machine = start(FormationState::Fresh);
    let mut times = Vec::new();
    for _ in 0..6 {
        let due = machine.deadline().unwrap();
        machine.handle_timeout(due);
        assert_eq!(core::iter::from_fn(|| machine.poll()).count(), 2, "one to each listed peer");
        times.push(due);
    }
    assert!(times.windows(2).all(|pair| pair[0] < pair[1]));
    assert!(times[5].saturating_since(times[4]) <= GREETING_BACKOFF.max * 3 / 2);
}

/// A node without peers that has to prove its address.
fn founder() -> Formation {
    start_with(&[], FormationState::Fresh).proving_address(NAME_CACHE_TIME).listening_for(LISTENING_TIME)
}

fn wait(machine: &mut Formation, until: Instant) -> Vec<Output> {
    machine.handle_timeout(until);
    core::iter::from_fn(|| machine.poll()).collect()
}

#[test]
fn node_without_peers_bootstraps_after_reaching_itself() {
    let mut machine = founder();
    let later = Instant::ORIGIN + LISTENING_TIME;
    assert_eq!(wait(&mut machine, later), []);
    machine.handle(later, Input::Identified { name: peer(1), node: node(1) });
    assert_eq!(machine.poll(), Some(Output::Record(FormationState::Pledged(set(&[1])))));
    assert!(!founder_with_peers().proves_address(), "its peers would notice a lost disk");
}

fn founder_with_peers() -> Formation {
    start(FormationState::Fresh).proving_address(NAME_CACHE_TIME)
}

#[test]
fn node_waits_for_dns_caches_after_failed_address_check() {
    let mut machine = founder();
    let later = Instant::ORIGIN + LISTENING_TIME;
    machine.note_unreached(Instant::ORIGIN, &peer(1));
    let refused = Output::Refused(Refusal::NotAtItsAddress { address: peer(1) });
    assert_eq!(wait(&mut machine, later), [refused]);
    machine.handle(later, Input::Identified { name: peer(1), node: node(2) });
    assert_eq!(machine.poll(), None, "another node answers there");
    machine.handle(later, Input::Identified { name: peer(1), node: node(1) });
    let until = machine.deadline().expect("it listens");
    assert_eq!(until, later + NAME_CACHE_TIME);
    assert_eq!(wait(&mut machine, until), [Output::Record(FormationState::Pledged(set(&[1])))]);
}

#[test]
fn inputs_that_do_not_fit_the_state_change_nothing() {
    let mut machine = start(FormationState::Fresh);
    for input in [Input::Recorded, Input::TakenIn, Input::PutOut] {
        assert_eq!(handle(&mut machine, input), []);
    }
    assert_eq!(machine.standing(), &FormationState::Fresh);
}

#[test]
fn pledge_to_other_voters_does_not_count() {
    let mut machine = start(FormationState::Pledged(set(&[1, 2, 3])));
    identify(&mut machine, 2, 2);
    let refusal = Refusal::OtherVoters { peer: node(2), theirs: set(&[1, 2]), ours: set(&[1, 2, 3]) };
    assert_eq!(hear(&mut machine, 2, FormationState::Pledged(set(&[1, 2]))), [Output::Refused(refusal)]);
}

#[test]
fn voter_set_is_never_empty() {
    assert_eq!(VoterSet::new(BTreeSet::new()), None);
}
