//! Calls that must fail in every state, or *blunders*: unauthorized ones, invalid ones, and oversized ones.

use std::sync::Arc;

use bytes::Bytes;
use rivven_cluster::access::{Access, Grant, PolicyError, Principal, Resource, Revocation};
use rivven_cluster::client::{ClientSession, NewTopic, ProducerSettings, StartAt};
use rivven_cluster::id::{LogIndex, NodeId, Offset, PeerName};
use rivven_cluster::node::{Limits, Members, Reply, Request};
use rivven_cluster::partition::metadata::{Command, FenceReason, Metadata};
use rivven_cluster::partition::records::{OpaqueBatch, Record};
use rivven_cluster::quic::AccessError;
use rivven_cluster::raft::Step;
use rivven_cluster::{Client, Consumer, PartitionManager, Producer, node};

use super::caller::{CallResult, RandomCaller, open_client};
use crate::cluster::checkers::{Rule, When};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::workload::actor::{Actor, random_session_lifetime};
use crate::cluster::workload::admin::unreplicated_topic_command;
use crate::cluster::workload::records::random_partition;
use crate::cluster::world::identities::node_id;

/// The format of a batch whose format does not matter.
const ANY_FORMAT: u8 = 1;
/// An ID that no node of a run has.
const UNKNOWN_NODE: u64 = 9999;

/// The outcome of a call that must fail. The functions below return `None` if they could not make their call, or if its
/// outcome is unknown or permitted.
struct Attempt {
    /// What was sent.
    description: String,
    has_succeeded: bool,
}

impl Attempt {
    fn new(description: impl Into<String>, has_succeeded: bool) -> Attempt {
        Attempt { description: description.into(), has_succeeded }
    }
}

/// Makes one random call that must fail, and reports a violation if it succeeds.
pub(super) async fn call(caller: &mut RandomCaller) -> CallResult {
    let actor = &caller.actor.clone();
    let is_operator = actor.one_in(2);
    let client = &open_client(actor, is_operator);
    let Attempt { description, has_succeeded } = match actor.below(12) {
        0..3 if is_operator => request_invalid_membership(actor, client).await?,
        0..3 => send_operator_request(actor, client).await?,
        3..6 if is_operator => propose_random_command(actor, client, invalid_command).await?,
        3..6 => propose_random_command(actor, client, operator_only_command).await?,
        6 => send_oversized(actor, client).await?,
        7 => use_ended_session(actor, &caller.client).await?,
        8 => request_invalid_policy(actor, client).await?,
        _ => misuse_topic(actor, caller.manager().await?).await?,
    };
    if has_succeeded {
        actor.report_violation(Rule::Clients, format!("{description} succeeded"));
    }
    actor.record_coverage(Mark::BlunderRejected);
    Some(())
}

async fn random_member_and_leader_address(actor: &Actor, client: &Client) -> Option<(NodeId, PeerName)> {
    let Members { members, leader, .. } = client.members().await.ok()?;
    let leader_status = members.iter().find(|member| Some(member.node) == leader)?;
    let random_member = actor.pick(&members)?.node;
    let leader_address = leader_status.address.clone()?;
    Some((random_member, leader_address))
}

async fn send(client: &Client, address: &PeerName, request: Request) -> Option<Attempt> {
    let description = format!("{request:?}");
    let reply = client.request(address, request).await.ok()?;
    if reply == Reply::Unknown {
        return None;
    }
    let has_succeeded = !matches!(reply, Reply::Rejected(_));
    Some(Attempt { description, has_succeeded })
}

/// Sends a request that needs an operator certificate, from a client that has none.
async fn send_operator_request(actor: &Actor, client: &Client) -> Option<Attempt> {
    let (node, leader_address) = random_member_and_leader_address(actor, client).await?;
    let request = match actor.below(6) {
        0 => {
            Request::AddMember { node: node_id(UNKNOWN_NODE), address: leader_address.clone(), votes: false }
        }
        1 => Request::ChangeMembers(vec![Step::Demote(node)]),
        2 => Request::HandOver { to: Some(node) },
        3 => Request::Entries { from: LogIndex::new(1), limit: 5 },
        4 => {
            let snapshot = client.snapshot(&leader_address).await;
            return Some(Attempt::new("a client's snapshot", snapshot.is_ok()));
        }
        _ => {
            let uses_max = 1;
            let token_lifetime = random_session_lifetime(actor);
            let token = client.create_token(uses_max, token_lifetime).await;
            return Some(Attempt::new("a client's request for a token", token.is_ok()));
        }
    };
    send(client, &leader_address, request).await
}

/// Requests a membership change that is invalid whatever the members are by now.
async fn request_invalid_membership(actor: &Actor, operator: &Client) -> Option<Attempt> {
    let (node, leader_address) = random_member_and_leader_address(actor, operator).await?;
    let unknown_node = node_id(UNKNOWN_NODE);
    let steps = match actor.below(6) {
        // No steps.
        0 => Vec::new(),
        // Two steps for one node.
        1 => vec![Step::Demote(node), Step::Remove(node)],
        // Steps for a node that is no member.
        2 => vec![Step::Demote(node), Step::Promote(unknown_node)],
        3 => vec![Step::Remove(unknown_node)],
        // Steps that only the leader itself may take.
        4 => vec![Step::Suspend(node)],
        _ => vec![Step::AddLearner(unknown_node)],
    };
    send(operator, &leader_address, Request::ChangeMembers(steps)).await
}

async fn propose_random_command(
    actor: &Actor,
    client: &Client,
    random_command: fn(&Actor, &Metadata) -> Option<Command>,
) -> Option<Attempt> {
    let (_, metadata) = client.metadata().await.ok()?;
    let command = random_command(actor, &metadata)?;
    let description = format!("{command:?}");
    let has_succeeded = client.propose_metadata(command).await.is_ok_and(|receipt| receipt.answer.is_ok());
    Some(Attempt { description, has_succeeded })
}

/// Draws a valid command that only an operator may send.
fn operator_only_command(actor: &Actor, metadata: &Metadata) -> Option<Command> {
    let (node, node_record) = actor.pick(metadata.nodes())?;
    // `seen` is the index of the node's last change, without which the command would be stale.
    let seen = node_record.changed;
    Some(if actor.one_in(2) {
        Command::FenceNode { node, epoch: node_record.epoch, seen, reason: FenceReason::Operator }
    } else {
        Command::SetShare { node, seen, weight: 2, rack: None }
    })
}

/// Draws a command that not even an operator may send, or that the metadata rejects.
fn invalid_command(actor: &Actor, metadata: &Metadata) -> Option<Command> {
    let (node, node_record) = actor.pick(metadata.nodes())?;
    Some(match actor.below(7) {
        0 => {
            let overlong_name = "a".repeat(250);
            let invalid_name = actor.pick(["", ".", "..", "a b", "ä", &overlong_name])?;
            unreplicated_topic_command(invalid_name, vec![vec![node]])
        }
        // The replicas of each partition: no partitions, a duplicate replica, and a replica on an unknown node.
        1 => unreplicated_topic_command("blunder", Vec::new()),
        2 => unreplicated_topic_command("blunder", vec![vec![node, node]]),
        3 => unreplicated_topic_command("blunder", vec![vec![node_id(UNKNOWN_NODE)]]),
        // A weight must be positive.
        4 => Command::SetShare { node, seen: node_record.changed, weight: 0, rack: None },
        // Only the controller finishes a plan.
        5 => Command::FinishPlan { plan: metadata.plan()?.id },
        _ => {
            let (partition, partition_record) = actor.pick(metadata.all_partitions())?;
            let target = vec![node_id(UNKNOWN_NODE)];
            Command::StartReassignment { partition, epoch: partition_record.epoch, target }
        }
    })
}

/// Proposes a command that the node rejects for its size, or one that the client does not even send.
async fn send_oversized(actor: &Actor, client: &Client) -> Option<Attempt> {
    // A megabyte would block a slow link for seconds.
    let has_unlimited_links = actor.shape().link_kbits == 0;
    let should_reach_node = actor.one_in(2) && has_unlimited_links;
    // The node rejects one byte over its limit. The client itself rejects eight times as much.
    let size_factor = if should_reach_node { 1 } else { 8 };
    let length = Limits::default().command_bytes_max * size_factor + 1;
    let result = client.propose(Bytes::from(vec![0; length])).await;
    Some(Attempt::new(format!("a command of {length} bytes"), result.is_ok()))
}

async fn use_ended_session(actor: &Actor, client: &Client) -> Option<Attempt> {
    let session = client.open_session(random_session_lifetime(actor)).await.ok()?;
    ClientSession::end(&session).await.ok()?;
    Some(Attempt::new("the renewal of a session that has ended", session.renew().await.is_ok()))
}

async fn request_invalid_policy(actor: &Actor, client: &Client) -> Option<Attempt> {
    let operator = Principal::from(node::Caller::Operator);
    let (description, expected_error, result) = match actor.below(4) {
        0 => {
            let no_grants = Vec::new();
            let result = client.restrict(operator, no_grants).await;
            ("restricting the operator", PolicyError::NotAClient, result)
        }
        1 => {
            let result = client.revoke(Revocation::Name(operator)).await;
            ("revoking the operator", PolicyError::OwnAccess, result)
        }
        2 => {
            let node = node_id(1);
            let result = client.revoke(Revocation::Name(node::Caller::Node(node).into())).await;
            if result.is_ok() {
                // The revocation is valid only if the node was neither a member nor suspended in some state so far.
                actor.check_against_model(When::ANY_SO_FAR, node, |node, state| {
                    let is_outsider =
                        !state.members.contains(*node) && !state.members.suspended().contains_key(node);
                    Some(is_outsider)
                });
                return None;
            }
            ("revoking a node", PolicyError::Member(node), result)
        }
        _ => {
            let oversized_grant = Grant::new(Access::Read, Resource::Key, "a".repeat(5000));
            let result = client.restrict("absent.client".parse().ok()?, vec![oversized_grant]).await;
            ("a grant for a long prefix", PolicyError::TooLarge, result)
        }
    };
    if let Err(AccessError::Refused(error)) = &result {
        // The cluster may not have the feature level of access control yet.
        let is_expected = [expected_error, PolicyError::FeatureLevel].contains(error);
        actor.check_result(is_expected, (description, error));
    }
    Some(Attempt::new(description, result.is_ok()))
}

async fn misuse_topic(actor: &Actor, manager: Arc<PartitionManager>) -> Option<Attempt> {
    let (topic, partition_number) = random_partition(actor, &manager)?;
    let settings = ProducerSettings { timeout: actor.call_timeout(), ..ProducerSettings::default() };
    let producer = Producer::new(Arc::clone(&manager), &topic, settings);
    let record_of_length = |length| Record { key: None, value: vec![0; length].into() };
    let offset_beyond_end = Offset::new(actor.pick([1 << 40, u64::MAX])?);
    let mut consumer =
        Consumer::new(Arc::clone(&manager), &topic, partition_number, StartAt::Offset(offset_beyond_end));
    let invalid_partition_count = actor.pick([0, u32::MAX])?;
    Some(match actor.below(7) {
        0 => {
            let unknown_partition = u32::MAX;
            let result = producer.send_to(unknown_partition, record_of_length(1)).await;
            Attempt::new("a record for an unknown partition", result.is_ok())
        }
        1 => {
            let result = Producer::send(&producer, record_of_length(16 << 20)).await;
            Attempt::new("a record of 16 MiB", result.is_ok())
        }
        2 => {
            let record_count = 0;
            let empty_batch = OpaqueBatch::new(ANY_FORMAT, record_count, Bytes::new());
            let result = producer.send_batch(partition_number, empty_batch).await;
            Attempt::new("a batch without records", result.is_ok())
        }
        3 => Attempt::new("a read beyond the end", consumer.next().await.is_ok()),
        4 => {
            let result = consumer.delete_before(offset_beyond_end).await;
            Attempt::new("a deletion beyond the end", result.is_ok())
        }
        5 => {
            let result = manager.add_partitions(&topic, invalid_partition_count).await;
            Attempt::new("adding an invalid number of partitions", result.is_ok())
        }
        _ => {
            let result = manager.create_topic(NewTopic::new("blunder", invalid_partition_count)).await;
            Attempt::new("a topic with an invalid number of partitions", result.is_ok())
        }
    })
}
