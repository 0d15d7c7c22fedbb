//! Changes of the membership over real QUIC and real files: joining with one address, promotion, hand-over, joint
//! changes, removal, replacement, and IDs that are never used again.

use std::collections::BTreeMap;
use std::time::Duration;

use rivven_cluster::driver::DriverError;
use rivven_cluster::formation::{FormationState, Refusal};
use rivven_cluster::id::{ClusterName, NodeId, PeerName};
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::{Caller, Config, Halt, Limits, Members, Part, Rejection, Status};
use rivven_cluster::quic::{
    Authority, Client, ClientConfig, ClientError, Credentials, Environment, Identity, LaunchError,
    NodeBuilder, RunningNode,
};
use rivven_cluster::raft::{ChangeError, Step, Timing};
use tokio::time::{Instant, sleep};

use crate::ports::free_address;

/// Maximum time to wait for any condition.
const PATIENCE: Duration = Duration::from_secs(40);

fn id(node: u64) -> NodeId {
    NodeId::new(node).expect("not 0")
}

/// A cluster whose nodes have fixed addresses, whether they run or not.
struct Cluster {
    names: BTreeMap<u64, PeerName>,
    authority: Authority,
    folder: tempfile::TempDir,
    nodes: BTreeMap<u64, RunningNode>,
    operator: Client,
}

impl Cluster {
    /// Founds a cluster of three nodes.
    fn found() -> Cluster {
        let name = |_| free_address().to_string().parse().expect("an address");
        let names: BTreeMap<u64, PeerName> = (1..=6).map(|node| (node, name(node))).collect();
        let authority = Authority::generate("membership").expect("entropy");
        let operator = operator(&authority, names.values().take(3));
        let folder = tempfile::tempdir().expect("a folder");
        let mut cluster = Cluster { names, authority, folder, nodes: BTreeMap::new(), operator };
        for node in 1..=3 {
            let peers = (1..=3).filter(|peer| *peer != node);
            cluster.launch(node, peers, true).expect("it starts");
        }
        cluster
    }

    fn launch(
        &mut self,
        node: u64,
        peers: impl IntoIterator<Item = u64>,
        votes: bool,
    ) -> Result<(), LaunchError> {
        let millis = Duration::from_millis;
        let config = Config {
            timing: Timing { election_timeout: millis(150)..millis(300), ..Timing::default() },
            limits: Limits { replace_after: Duration::from_secs(1), ..Limits::default() },
            votes,
            ..Config::new(
                id(node),
                self.names[&node].clone(),
                peers.into_iter().map(|peer| self.names[&peer].clone()).collect(),
            )
        };
        let bind = self.names[&node].as_str().parse().expect("an IP address");
        let data_dir = self.folder.path().join(node.to_string());
        let credentials = credentials(&self.authority, Caller::Node(id(node)));
        let running = NodeBuilder::new(config, bind, data_dir, credentials).start(KeyValue::default(), ())?;
        self.nodes.insert(node, running);
        Ok(())
    }

    async fn stop(&mut self, node: u64) {
        let running = self.nodes.remove(&node).expect("it runs");
        running.handle.shutdown().await;
        running.task.await.expect("no panic").expect("told to stop");
    }

    async fn status(&self, node: u64) -> Status {
        super::harness::status(&self.nodes[&node]).await
    }

    /// Waits until these are the voters and learners.
    async fn until(&self, voters: &[u64], learners: &[u64]) -> Members {
        let began = Instant::now();
        loop {
            let members = self.operator.members().await.expect("a majority is up");
            let list = |part| -> Vec<u64> {
                let members = members.members.iter().filter(|member| member.part == part);
                members.map(|member| member.node.value()).collect()
            };
            if list(Part::Voter) == voters && list(Part::Learner) == learners && !members.is_joint {
                return members;
            }
            assert!(began.elapsed() < PATIENCE, "{members:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn put(&self, value: u64) {
        self.operator.put("key", value.to_string()).await.expect("a majority is up");
    }
}

fn operator<'a>(authority: &Authority, addresses: impl Iterator<Item = &'a PeerName>) -> Client {
    let seams = Environment::system("127.0.0.1:0".parse().expect("an address")).expect("a socket");
    let config = ClientConfig { addresses: addresses.cloned().collect(), timeout: PATIENCE };
    Client::open(&seams, &credentials(authority, Caller::Operator), config).expect("a client")
}

fn credentials(authority: &Authority, caller: Caller) -> Credentials {
    let cluster: ClusterName = "membership".parse().expect("a name");
    authority.issue(Identity { caller, cluster }).expect("a certificate")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_through_one_address_as_a_learner_and_becomes_a_voter() {
    let mut cluster = Cluster::found();
    cluster.put(1).await;
    cluster.launch(4, [2], true).expect("it starts");
    let members = cluster.until(&[1, 2, 3, 4], &[]).await;
    let newcomer = members.members.iter().find(|member| member.node == id(4)).expect("a member");
    assert_eq!(newcomer.address.as_ref(), Some(&cluster.names[&4]));
    assert!(matches!(cluster.status(4).await.formation, FormationState::Joined { .. }));
    // It knows all members, and continues although the member that it knew first is down.
    cluster.stop(2).await;
    cluster.stop(4).await;
    cluster.launch(4, [2], true).expect("it starts again on its disk");
    cluster.put(2).await;
    let began = Instant::now();
    while cluster.status(4).await.raft.is_none_or(|raft| raft.leader.is_none()) {
        assert!(began.elapsed() < PATIENCE);
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_adds_promotes_transfers_leadership_and_removes() {
    let mut cluster = Cluster::found();
    cluster.put(1).await;
    // Added before it runs, as a standby.
    let added = cluster.operator.add_member(id(4), cluster.names[&4].clone(), false).await;
    added.expect("it makes sense");
    cluster.launch(4, [1], false).expect("it starts");
    cluster.until(&[1, 2, 3], &[4]).await;
    // Two voters change at once, which takes a joint membership.
    let leader = cluster.operator.members().await.expect("a majority is up").leader.expect("somebody leads");
    let goes = if leader == id(3) { 2 } else { 3 };
    let steps = vec![Step::Promote(id(4)), Step::Remove(id(goes))];
    cluster.operator.change_members(steps).await.expect("it makes sense");
    let stays = 5 - goes;
    let members = cluster.until(&[1, stays, 4], &[]).await;
    assert_eq!(members.removed, [id(goes)]);
    // The removed node notices it, and stops.
    let gone = cluster.nodes.remove(&goes).expect("it ran");
    let ended = gone.task.await.expect("no panic");
    assert_eq!(ended, Err(DriverError::Halted(Halt::Removed)));
    // Its ID is never accepted again, neither on its old disk nor when an operator adds it.
    assert!(matches!(cluster.launch(goes, [1], true), Err(LaunchError::Start(_))));
    let again = cluster.operator.add_member(id(goes), cluster.names[&goes].clone(), true).await;
    let dead = Rejection::Change(ChangeError::Removed(id(goes)));
    assert_eq!(again, Err(ClientError::Rejected(dead)));
    // The operator chooses another leader.
    let leader = cluster.operator.members().await.expect("a majority is up").leader.expect("somebody leads");
    let next = [1, stays, 4].map(id).into_iter().find(|node| *node != leader);
    cluster.operator.transfer_leadership(next).await.expect("it is up");
    assert_eq!(cluster.operator.members().await.expect("a majority is up").leader, next);
    // The leader itself is removed: it hands over first.
    let leader = next.expect("there are three");
    cluster.operator.change_members(vec![Step::Remove(leader)]).await.expect("it makes sense");
    cluster.put(3).await;
    let gone = cluster.nodes.remove(&leader.value()).expect("it ran");
    assert_eq!(gone.task.await.expect("no panic"), Err(DriverError::Halted(Halt::Removed)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_including_the_leader_are_removed_at_once_and_a_learner_replaces_the_last() {
    let mut cluster = Cluster::found();
    cluster.put(1).await;
    let leader = cluster.operator.members().await.expect("a majority is up").leader.expect("somebody leads");
    // Of equal successors, the leader prefers the last one. That one is removed as well.
    let goes = if leader == id(3) { 2 } else { 3 };
    let stays = 6 - goes - leader.value();
    let term = async |cluster: &Cluster| cluster.status(stays).await.raft.expect("a member").term.value();
    let before = term(&cluster).await;
    let steps = vec![Step::Remove(leader), Step::Remove(id(goes))];
    cluster.operator.change_members(steps).await.expect("it makes sense");
    cluster.until(&[stays], &[]).await;
    let terms = term(&cluster).await - before;
    assert!(terms < 10, "leadership went to and fro for {terms} terms");
    // The only voter is replaced with a node that has never voted.
    cluster.launch(4, [stays], false).expect("it starts");
    cluster.until(&[stays], &[4]).await;
    cluster.operator = operator(&cluster.authority, [&cluster.names[&stays], &cluster.names[&4]].into_iter());
    cluster
        .operator
        .change_members(vec![Step::Promote(id(4)), Step::Remove(id(stays))])
        .await
        .expect("it makes sense");
    cluster.until(&[4], &[]).await;
    cluster.put(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_changes_and_changes_that_would_lose_quorum_are_rejected() {
    let mut cluster = Cluster::found();
    cluster.put(1).await;
    let leader = cluster.operator.members().await.expect("a majority is up").leader.expect("somebody leads");
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader.value()).collect();
    cluster.stop(others[0]).await;
    // The stopped node counts as available for a while.
    let began = Instant::now();
    loop {
        let members = cluster.operator.members().await.expect("a majority is up");
        let away = members.members.iter().find(|member| member.node == id(others[0])).expect("a member");
        if away.silent.is_some_and(|silent| silent > Duration::from_secs(1)) {
            break;
        }
        assert!(began.elapsed() < PATIENCE);
        sleep(Duration::from_millis(50)).await;
    }
    let remove = cluster.operator.change_members(vec![Step::Remove(id(others[1]))]).await;
    assert_eq!(remove, Err(ClientError::Rejected(Rejection::NoMajority)));
    let seams = Environment::system("127.0.0.1:0".parse().expect("an address")).expect("a socket");
    let config = ClientConfig { addresses: vec![cluster.names[&leader.value()].clone()], timeout: PATIENCE };
    let client = credentials(&cluster.authority, Caller::Client);
    let client = Client::open(&seams, &client, config).expect("a client");
    let remove = client.change_members(vec![Step::Remove(id(others[0]))]).await;
    assert_eq!(remove, Err(ClientError::Rejected(Rejection::Forbidden)));
    // A node that is down may be removed.
    cluster.operator.change_members(vec![Step::Remove(id(others[0]))]).await.expect("a majority is up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_replaces_a_voter_that_stays_unreachable() {
    let mut cluster = Cluster::found();
    cluster.put(1).await;
    cluster.launch(5, [3], false).expect("it starts");
    cluster.until(&[1, 2, 3], &[5]).await;
    let leader = cluster.operator.members().await.expect("a majority is up").leader.expect("somebody leads");
    let dies = if leader == id(2) { 1 } else { 2 };
    cluster.stop(dies).await;
    let members = cluster.until(&[3 - dies, 3, 5], &[]).await;
    assert_eq!(members.removed, [id(dies)]);
    assert!(matches!(cluster.launch(dies, [3], true), Ok(())), "it does not know yet");
    let gone = cluster.nodes.remove(&dies).expect("it runs");
    assert_eq!(gone.task.await.expect("no panic"), Err(DriverError::Halted(Halt::Removed)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_member_with_a_wiped_disk_is_rejected_with_instructions() {
    let mut cluster = Cluster::found();
    cluster.put(1).await;
    cluster.launch(4, [1], true).expect("it starts");
    cluster.until(&[1, 2, 3, 4], &[]).await;
    cluster.stop(4).await;
    tokio::fs::remove_dir_all(cluster.folder.path().join("4")).await.expect("it is there");
    cluster.launch(4, [1], true).expect("it starts");
    let began = Instant::now();
    let refusal = loop {
        if let Some(refusal @ Refusal::OtherDisk { .. }) = cluster.status(4).await.refusal {
            break refusal.to_string();
        }
        assert!(began.elapsed() < PATIENCE);
        sleep(Duration::from_millis(20)).await;
    };
    assert!(refusal.contains("give it a new id"), "{refusal}");
    cluster.stop(4).await;
    // With a new ID the node can join, and the old member can be removed.
    cluster.operator.change_members(vec![Step::Remove(id(4))]).await.expect("three of four are up");
    cluster.launch(6, [1], true).expect("it starts");
    cluster.until(&[1, 2, 3, 6], &[]).await;
}
