//! What a leader keeps out of the log.

use super::*;
use crate::application::kv::KeyValue;
use crate::application::state_machine::StateMachine as _;
use crate::base::id::{
    BootId, LeaderEpoch, LogIndex, NodeEpoch, PartitionEpoch, PartitionId, Term, Token, TopicId,
};
use crate::base::machine::Machine as _;
use crate::base::rng::Seed;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::ClusterTime;
use crate::cluster_state::session::Proposal;
use crate::node::tests::{config, elected, formed, id, leader, replies, settle};
use crate::node::{Caller, Config, Input, Node, Partitioning, Request};
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Outcome, Refusal, TopicSpec};
use crate::raft::Position;

/// The state after these, of which the first stands at 1.
fn cluster_state(commands: impl IntoIterator<Item = Command>) -> ClusterState {
    let mut cluster_state = ClusterState::default();
    for (index, command) in (1..).zip(commands) {
        let at = Position { index: LogIndex::new(index), term: Term::new(1) };
        let entry = Proposal::Metadata(Box::new(command)).seal(ClusterTime::default());
        cluster_state.apply(at, &entry, |_| unreachable!("it is for the metadata"));
    }
    cluster_state
}

/// Node N registers at 2N - 1, and is active from then on.
fn arrive(node: u64) -> [Command; 2] {
    let registered = LogIndex::new(2 * node - 1);
    let registration = Registration::new(
        id(node),
        Token::default(),
        BootId::new(1),
        format!("node{node}:9093").parse().unwrap(),
    );
    let epoch = NodeEpoch::new(registered.value());
    let unfence = Command::UnfenceNode { node: id(node), epoch, seen: registered, applied: registered };
    [Command::RegisterNode(registration), unfence]
}

const PLACE: PartitionId = PartitionId { topic: TopicId::new(9), number: 0 };

/// A partition moves from nodes 1 and 3 to 2 and 4, and is complete on 1 and 2.
fn moving() -> ClusterState {
    let spec = TopicSpec::for_test("orders", 2, 2);
    let target = vec![id(2), id(4)];
    let alteration = Alteration {
        partition: PLACE,
        leader: id(1),
        node_epoch: NodeEpoch::new(1),
        leader_epoch: LeaderEpoch::new(1),
        epoch: PartitionEpoch::new(2),
        in_sync: vec![(id(1), NodeEpoch::new(1)), (id(2), NodeEpoch::new(3))],
        is_recovered: false,
        voids_earlier: false,
    };
    cluster_state((1..=4).flat_map(arrive).chain([
        Command::CreateTopic { spec, assignments: vec![vec![id(1), id(3)]] },
        Command::StartReassignment { partition: PLACE, epoch: PartitionEpoch::new(1), target },
        Command::AlterPartition(alteration),
    ]))
}

#[test]
fn metadata_command_that_drops_a_required_copy_is_never_appended() {
    let mut disk = formed();
    let cluster_state = moving();
    let record = cluster_state.metadata().partition(PLACE).unwrap();
    assert_eq!((&record.in_sync[..], record.epoch), (&[id(1), id(2)][..], PartitionEpoch::new(3)));
    disk.snapshot.as_mut().unwrap().state = cluster_state.snapshot(&KeyValue::default().snapshot());
    let config = Config { partitioning: Some(Partitioning::default()), ..config() };
    let node = Node::start(config, Seed::new(1), disk, KeyValue::default(), Instant::ORIGIN).unwrap();
    let mut node = elected(node);
    let before = node.status().stats.appended;
    let mut order = |command| {
        let request = Request::Propose(Proposal::Metadata(Box::new(command)));
        let input = Input::Request { id: RequestId::new(7), from: Caller::Operator, request };
        node.handle(node.core.cx.now, input);
        let outputs = settle(&mut node);
        (replies(outputs), node.status().stats.appended - before)
    };
    let epoch = PartitionEpoch::new(3);
    let (told, appended) = order(Command::CancelReassignment { partition: PLACE, epoch });
    let [(7, Reply::Ordered { answer, .. })] = &told[..] else { panic!("{told:?}") };
    assert_eq!((&**answer, appended), (&Err::<Outcome, _>(Refusal::NoneInSync), 0));
    // A target that keeps both copies is what others may decide on.
    let target = vec![id(2), id(1)];
    let (told, appended) = order(Command::StartReassignment { partition: PLACE, epoch, target });
    assert_eq!((told.len(), appended), (0, 1));
}

#[test]
fn leader_without_partitioning_ignores_a_heartbeat_with_an_overlong_rack() {
    let mut node = leader();
    for (length, is_passed_on) in [(RACK_BYTES_MAX, true), (RACK_BYTES_MAX + 1, false)] {
        let mut registration =
            Registration::new(id(2), Token::default(), BootId::new(1), "node2:9093".parse().unwrap());
        registration.rack = Some("r".repeat(length));
        let beat = Heartbeat { registration, applied: LogIndex::default(), is_leaving: false };
        assert_eq!(
            node.core.parts.controller_host.handle_heartbeat(&mut node.core.cx, id(2), beat).is_some(),
            is_passed_on
        );
    }
}
