//! Whatever counts voters leaves out one that lacks its state.

use rivven_cluster::node::{Caller, Rejection, Reply, Request};
use rivven_cluster::raft::Step;

use super::{Nodes, SECOND};
use crate::cluster::id;

#[test]
fn fetching_voter_neither_takes_over_nor_counts_for_a_removal() {
    let (mut nodes, fetching) = Nodes::with_fetching_voter(0);
    let leader = nodes.cluster.leader();
    let [_, other] = nodes.followers();
    let remove = || Request::ChangeMembers(vec![Step::Remove(id(other))]);
    assert_eq!(nodes.cluster.ask(leader, Caller::Operator, remove()), Reply::Rejected(Rejection::NoMajority));
    let reply = nodes.cluster.ask(leader, Caller::Operator, Request::HandOver { to: Some(id(fetching)) });
    assert_eq!(reply, Reply::Rejected(Rejection::NoSuccessor));
    nodes.cluster.pass(60 * SECOND);
    nodes.cluster.ask(leader, Caller::Operator, remove());
    assert!(!nodes.cluster.nodes[&leader].membership().unwrap().is_voter(id(other)));
}

#[test]
fn leader_reports_that_its_quorum_needs_a_fetching_voter() {
    let (mut nodes, _) = Nodes::with_fetching_voter(0);
    let leader = nodes.cluster.leader();
    let [_, other] = nodes.followers();
    assert!(!nodes.reports(leader, "quorum_awaits_state"));
    drop(nodes.cluster.stop(other));
    nodes.cluster.pass(5 * SECOND);
    assert!(nodes.reports(leader, "quorum_awaits_state"));
    nodes.cluster.pass(60 * SECOND);
    assert!(!nodes.reports(leader, "quorum_awaits_state"));
}
