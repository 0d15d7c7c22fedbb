//! Changes of the membership over real QUIC and real files: joining with one address, promotion, hand-over, joint
//! changes, removal, replacement, and IDs that are never used again.

use std::assert_matches;
use std::time::Duration;

use rivven_cluster::driver::DriverError;
use rivven_cluster::formation::{FormationState, Refusal};
use rivven_cluster::node::{Caller, Config, Halt, Members, Part, Rejection, Status};
use rivven_cluster::quic::{Client, ClientError, LaunchError, NodeBuilder, RaftNodeError};
use rivven_cluster::raft::{ChangeError, Step};
use rivven_cluster::testing::{TestCluster, TestClusterError};

use crate::quic::harness::{self, LONG_PATIENCE, builder, client_of, issue, poll, prepare, status};
use crate::support::node as id;

/// Longer than the two election timeouts after which a leader no longer counts on a member.
const SILENCE: Duration = Duration::from_secs(3);

/// Founds a cluster of nodes 1 to 3, and writes to it. Returns it with an operator's client.
async fn found() -> (TestCluster, Client) {
    let mut cluster = prepare(builder(6).configure(configure));
    let operator = client_as(&cluster, 1..=3, Caller::Operator);
    for node in 1..=3 {
        launch(&mut cluster, node, (1..=3).filter(|peer| *peer != node), true).await.expect("it starts");
    }
    cluster.wait_ready().await.expect("all founders are ready");
    put(&operator, 1).await;
    (cluster, operator)
}

fn configure(config: &mut Config) {
    config.limits.replace_after = SILENCE;
}

fn client_as(cluster: &TestCluster, nodes: impl IntoIterator<Item = u64>, caller: Caller) -> Client {
    client_of(cluster, nodes, &issue(cluster.authority(), "test", caller)).with_timeout(LONG_PATIENCE)
}

async fn launch(
    cluster: &mut TestCluster,
    node: u64,
    peers: impl IntoIterator<Item = u64>,
    votes: bool,
) -> Result<(), TestClusterError> {
    let peers = peers.into_iter().map(|peer| cluster.address(peer)).collect();
    let adjust = |node: &mut NodeBuilder| {
        node.config.peers = peers;
        node.config.votes = votes;
    };
    cluster.launch(node, adjust).await
}

/// Waits until a node has halted because it was removed.
async fn assert_is_removed(cluster: &TestCluster, node: u64) {
    let ended = cluster.node(node).stopped().await;
    assert_matches!(ended, Err(RaftNodeError::Driver(DriverError::Halted(Halt::Removed))));
}

/// Waits until these are the voters and learners.
async fn until(operator: &Client, voters: &[u64], learners: &[u64]) -> Members {
    let is_wanted = |members: &Members| {
        let list = |part| -> Vec<u64> {
            let members = members.members.iter().filter(|member| member.part == part);
            members.map(|member| member.node.value()).collect()
        };
        list(Part::Voter) == voters && list(Part::Learner) == learners && !members.is_joint
    };
    poll(async || operator.members().await.expect("a majority is up"), is_wanted).await
}

async fn put(operator: &Client, value: u64) {
    operator.put("key", value.to_string()).await.expect("a majority is up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_through_one_address_as_a_learner_and_becomes_a_voter() {
    let (mut cluster, operator) = found().await;
    launch(&mut cluster, 4, [2], true).await.expect("it starts");
    let members = until(&operator, &[1, 2, 3, 4], &[]).await;
    let newcomer = members.members.iter().find(|member| member.node == id(4)).expect("a member");
    assert_eq!(newcomer.address.as_ref(), Some(&cluster.address(4)));
    assert_matches!(status(cluster.node(4)).await.formation, FormationState::Joined { .. });
    // It knows all members, and continues although the member that it knew first is down.
    cluster.stop(2).await.expect("it stops");
    cluster.stop(4).await.expect("it stops");
    launch(&mut cluster, 4, [2], true).await.expect("it starts again on its disk");
    // The leader has had no quorum. If it steps down during a write, the outcome is unknown.
    cluster.wait_ready().await.expect("three of four are up");
    put(&operator, 2).await;
    harness::until(cluster.node(4), |status| status.raft.as_ref().is_some_and(|raft| raft.leader.is_some()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_adds_promotes_transfers_leadership_and_removes() {
    let (mut cluster, operator) = found().await;
    // Added before it runs, as a standby.
    let added = operator.add_member(id(4), cluster.address(4), false).await;
    added.expect("it makes sense");
    launch(&mut cluster, 4, [1], false).await.expect("it starts");
    until(&operator, &[1, 2, 3], &[4]).await;
    // Two voters change at once, which takes a joint membership.
    let leader = operator.members().await.expect("a majority is up").leader.expect("a leader");
    let goes = if leader == id(3) { 2 } else { 3 };
    let steps = vec![Step::Promote(id(4)), Step::Remove(id(goes))];
    operator.change_members(steps).await.expect("it makes sense");
    let stays = 5 - goes;
    let members = until(&operator, &[1, stays, 4], &[]).await;
    assert_eq!(members.removed, [id(goes)]);
    // The removed node notices it, and stops.
    assert_is_removed(&cluster, goes).await;
    // Its ID is never accepted again, neither on its old disk nor when an operator adds it.
    assert_matches!(
        launch(&mut cluster, goes, [1], true).await,
        Err(TestClusterError::Node { error: RaftNodeError::Launch(LaunchError::Start(_)), .. })
    );
    let again = operator.add_member(id(goes), cluster.address(goes), true).await;
    let dead = Rejection::Change(ChangeError::Removed(id(goes)));
    assert_eq!(again, Err(ClientError::Rejected(dead)));
    // The operator chooses another leader.
    let leader = operator.members().await.expect("a majority is up").leader.expect("a leader");
    let next = [1, stays, 4].map(id).into_iter().find(|node| *node != leader);
    // A node does not campaign until it has applied the change.
    let has_applied =
        |status: &Status| status.raft.as_ref().is_some_and(|raft| raft.voters == [1, stays, 4].map(id));
    harness::until(cluster.node(next.expect("there are three").value()), has_applied).await;
    operator.transfer_leadership(next).await.expect("it is up");
    assert_eq!(operator.members().await.expect("a majority is up").leader, next);
    // The leader itself is removed: it hands over first.
    let leader = next.expect("there are three");
    operator.change_members(vec![Step::Remove(leader)]).await.expect("it makes sense");
    put(&operator, 3).await;
    assert_is_removed(&cluster, leader.value()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_including_the_leader_are_removed_at_once_and_a_learner_replaces_the_last() {
    let (mut cluster, operator) = found().await;
    let leader = operator.members().await.expect("a majority is up").leader.expect("a leader");
    // Of equal successors, the leader prefers the last one. That one is removed as well.
    let goes = if leader == id(3) { 2 } else { 3 };
    let stays = 6 - goes - leader.value();
    let term =
        async |cluster: &TestCluster| status(cluster.node(stays)).await.raft.expect("a member").term.value();
    let before = term(&cluster).await;
    let steps = vec![Step::Remove(leader), Step::Remove(id(goes))];
    operator.change_members(steps).await.expect("it makes sense");
    until(&operator, &[stays], &[]).await;
    let terms = term(&cluster).await - before;
    assert!(terms < 10, "leadership went to and fro for {terms} terms");
    // The only voter is replaced with a node that has never voted.
    launch(&mut cluster, 4, [stays], false).await.expect("it starts");
    until(&operator, &[stays], &[4]).await;
    let operator = client_as(&cluster, [stays, 4], Caller::Operator);
    operator
        .change_members(vec![Step::Promote(id(4)), Step::Remove(id(stays))])
        .await
        .expect("it makes sense");
    until(&operator, &[4], &[]).await;
    put(&operator, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_changes_and_changes_that_would_lose_quorum_are_rejected() {
    let (mut cluster, operator) = found().await;
    let leader = operator.members().await.expect("a majority is up").leader.expect("a leader");
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader.value()).collect();
    cluster.stop(others[0]).await.expect("it stops");
    // The stopped node counts as available for a while.
    let is_silent = |members: &Members| {
        let away = members.members.iter().find(|member| member.node == id(others[0])).expect("a member");
        away.silent.is_some_and(|silent| silent > SILENCE)
    };
    poll(async || operator.members().await.expect("a majority is up"), is_silent).await;
    let remove = operator.change_members(vec![Step::Remove(id(others[1]))]).await;
    assert_eq!(remove, Err(ClientError::Rejected(Rejection::NoMajority)));
    let client = client_as(&cluster, [leader.value()], Caller::Client);
    let remove = client.change_members(vec![Step::Remove(id(others[0]))]).await;
    assert_eq!(remove, Err(ClientError::Rejected(Rejection::Forbidden)));
    // A node that is down may be removed.
    operator.change_members(vec![Step::Remove(id(others[0]))]).await.expect("a majority is up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_replaces_a_voter_that_stays_unreachable() {
    let (mut cluster, operator) = found().await;
    launch(&mut cluster, 5, [3], false).await.expect("it starts");
    until(&operator, &[1, 2, 3], &[5]).await;
    let leader = operator.members().await.expect("a majority is up").leader.expect("a leader");
    let dies = if leader == id(2) { 1 } else { 2 };
    cluster.stop(dies).await.expect("it stops");
    let members = until(&operator, &[3 - dies, 3, 5], &[]).await;
    assert_eq!(members.removed, [id(dies)]);
    assert_matches!(launch(&mut cluster, dies, [3], true).await, Ok(()), "it does not know yet");
    assert_is_removed(&cluster, dies).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_member_with_a_wiped_disk_is_rejected_with_instructions() {
    let (mut cluster, operator) = found().await;
    launch(&mut cluster, 4, [1], true).await.expect("it starts");
    until(&operator, &[1, 2, 3, 4], &[]).await;
    cluster.stop(4).await.expect("it stops");
    tokio::fs::remove_dir_all(cluster.data_dir(4)).await.expect("it is there");
    launch(&mut cluster, 4, [1], true).await.expect("it starts");
    let status =
        harness::until(cluster.node(4), |status| matches!(status.refusal, Some(Refusal::OtherDisk { .. })))
            .await;
    let refusal = status.refusal.expect("checked").to_string();
    assert!(refusal.contains("give it a new id"), "{refusal}");
    cluster.stop(4).await.expect("it stops");
    // With a new ID the node can join, and the old member can be removed.
    operator.change_members(vec![Step::Remove(id(4))]).await.expect("three of four are up");
    launch(&mut cluster, 6, [1], true).await.expect("it starts");
    until(&operator, &[1, 2, 3, 6], &[]).await;
}
