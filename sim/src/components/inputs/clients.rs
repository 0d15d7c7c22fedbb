//! Makes a client's calls over QUIC with valid and invalid arguments. The cluster has no fault, so each has one right result.

use core::time::Duration;
use std::sync::Arc;

use rivven_cluster::access::{Access, Grant, PolicyError, Resource, Revocation};
use rivven_cluster::client::{
    ClientError, GroupSettings, NewTopic, ProducerSettings, RecordPosition, StartAt,
};
use rivven_cluster::id::{LogIndex, Offset};
use rivven_cluster::kv::{OPERATIONS_MAX, Operation, Range, Test, Transaction};
use rivven_cluster::node::Caller;
use rivven_cluster::partition::records::Record;
use rivven_cluster::quic::{AccessError, GroupPositions};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::{Client, Consumer, GroupConsumer, PartitionManager, Producer};

use crate::cluster::app::ledger::{Ledger, Query};
use crate::cluster::world::identities::{CertificateHolder, credentials, node_id};
use crate::components::MarkCounts;
use crate::components::links::cluster::{Cluster, TOPIC, open_partition_manager};
use crate::components::wire::{Wire, run_with_paused_clock};
use crate::kit::runtime::choice::pick;

const RECORD_COUNT: u64 = 3;
const GROUP: &str = "team/readers";
/// Number of the simulated host from which the operator connects.
const OPERATOR_HOST: u8 = 1;
/// Index of the certificate authority that has issued the credentials of the cluster.
const ISSUER: usize = 0;
/// The nodes of the cluster have the IDs from 1 to this.
const NODE_COUNT: u64 = 3;

/// A release of the simulated ledger: a state machine that this cluster does not run.
type ForeignMachine = Ledger<2>;

pub(super) fn check(rng: &mut Stream, _marks: &mut MarkCounts) {
    // Starting a cluster is slow, so most seeds skip this check.
    if !rng.chance(1, 8) {
        return;
    }
    let seed = Seed::new(rng.draw());
    run_with_paused_clock(seed, async {
        let mut cluster = start_cluster(seed).await;
        // A far client runs on a host of its own, across the simulated link.
        let client = cluster.far_client();
        let partition_manager = open_partition_manager(client.clone()).await;
        create_topic_twice(rng, &partition_manager).await;
        let producer = Producer::new(Arc::clone(&partition_manager), TOPIC, ProducerSettings::default());
        for _ in 0..RECORD_COUNT {
            producer.send(Record::default()).await.expect("a record is written");
        }
        let mut consumer = consume_in_group(rng, &partition_manager).await;
        check_deletion_after_resume(rng, &partition_manager).await;
        let index_beyond_log = LogIndex::new(1 << 40);
        let watch_error = client.watch(Range::key("a"), Some(index_beyond_log)).await.err();
        assert!(
            matches!(watch_error, Some(ClientError::Refused(_))),
            "a watch beyond the log: {watch_error:?}"
        );
        // The answer to a query of another state machine cannot be decoded.
        let any_ledger_query = Query::Deposited(0);
        let foreign_query_result = client.typed::<ForeignMachine>().query(&any_ledger_query).await;
        assert!(
            matches!(foreign_query_result, Err(ClientError::Answer(_))),
            "a query of another machine: {foreign_query_result:?}"
        );
        client.shutdown().await;
        assert!(consumer.next().await.is_err(), "a member outlives its client");
        consumer.close().await.expect("a member has committed all records");
        check_access_changes(
            rng,
            &cluster.open_client(OPERATOR_HOST, Caller::Operator),
            &cluster.far_client(),
        )
        .await;
        // A lineage is the ID and the generation of a cluster. This client expects that of another cluster.
        let misdirected_client = cluster.far_client();
        misdirected_client.expect_lineage("1.1.1".parse().expect("a lineage"));
        let refusal =
            misdirected_client.get("a").await.expect_err("the cluster has another lineage").to_string();
        assert!(refusal.contains("lineage"), "{refusal}");
    });
}

/// Starts three healthy nodes on a fast link without delay.
async fn start_cluster(seed: Seed) -> Cluster {
    let bandwidth_mbps = 100;
    let round_trip = Duration::ZERO;
    let queue_delay_max = Duration::ZERO;
    let overloaded_node = None;
    Cluster::start(Wire::new(bandwidth_mbps, round_trip, queue_delay_max, seed), overloaded_node).await
}

/// Creates a topic with one partition, and then again with the same or another number of partitions.
async fn create_topic_twice(rng: &mut Stream, partition_manager: &PartitionManager) {
    let partition_count = 1;
    let topic = partition_manager
        .create_topic(NewTopic::new(TOPIC, partition_count))
        .await
        .expect("a topic is created");
    let second_partition_count = *pick(rng, &[1, 2]);
    let second_result = partition_manager.create_topic(NewTopic::new(TOPIC, second_partition_count)).await;
    let expected_topic = if second_partition_count == partition_count { Some(topic) } else { None };
    assert_eq!(second_result.ok(), expected_topic, "only an identical topic can be created twice");
}

/// Reads the topic to its end as a group member. After each read, it tries to commit with a transaction that cannot succeed.
async fn consume_in_group(rng: &mut Stream, partition_manager: &Arc<PartitionManager>) -> GroupConsumer {
    let mut consumer =
        GroupConsumer::join(Arc::clone(partition_manager), GROUP, TOPIC, GroupSettings::default())
            .await
            .expect("a member joins");
    let mut end_offset = Offset::default();
    while let Some(records) = consumer.next_before_end().await.expect("records are read") {
        end_offset = records.position.offset();
        let put = Operation::put("result", "1");
        let (transaction, is_valid) = match rng.below(3) {
            // A commit cannot have an `otherwise` branch.
            0 => (Transaction::new().otherwise(put), false),
            // These operations leave no room for the one that stores the offset.
            1 => (Transaction { then: vec![put; OPERATIONS_MAX], ..Transaction::new() }, false),
            // The condition fails.
            _ => (Transaction::new().when("absent", Test::Present).then(put), true),
        };
        let commit_result = consumer.commit_with(transaction).await;
        assert_eq!(commit_result.is_ok(), is_valid);
        if let Ok(transacted) = commit_result {
            let are_conditions_met = transacted.is_met;
            assert!(!are_conditions_met);
        }
        if rng.chance(1, 2) {
            consumer.commit().await.expect("a position is committed");
        }
    }
    assert_eq!(end_offset.value(), RECORD_COUNT, "a member has stopped before the end");
    consumer.commit().await.expect("a position is committed");
    consumer
}

/// Deletes the records before an offset, with a consumer that has resumed there and has not validated its position yet.
async fn check_deletion_after_resume(rng: &mut Stream, partition_manager: &Arc<PartitionManager>) {
    let offset = Offset::new(rng.below(RECORD_COUNT));
    let partition_number = 0;
    let found_position = GroupPositions::new(Arc::clone(partition_manager), GROUP, TOPIC)
        .find(partition_number, StartAt::Offset(offset))
        .await
        .expect("the offset is in the log");
    assert_eq!(found_position.offset(), offset, "the position of an offset");
    // Some positions have only the offset, without the leader epochs that validate it.
    let position = if rng.chance(1, 3) {
        RecordPosition::new(found_position.partition(), offset)
    } else {
        found_position
    };
    let log_start =
        Consumer::resume(Arc::clone(partition_manager), TOPIC, position).delete_before(offset).await;
    assert_eq!(log_start, Ok(offset), "the start of the log after a deletion");
}

/// Renews a certificate, revokes one, and restricts the grants of a client.
async fn check_access_changes(rng: &mut Stream, operator: &Client, client: &Client) {
    // A client can renew its certificate only with one of the same name.
    let name = *pick(rng, &["client", "a.client", "operator"]);
    let second_certificate = 1;
    let holder =
        CertificateHolder { principal: name.parse().expect("a principal"), certificate: second_certificate };
    let new_credentials = credentials(holder, ISSUER);
    assert_eq!(
        client.certificate_reloader().renew(&new_credentials).is_ok(),
        name == "client",
        "a renewal as {name}"
    );

    // The certificate of a cluster member cannot be revoked.
    let non_member_id = NODE_COUNT + 1;
    let node = node_id(rng.between(1, non_member_id + 1));
    let certificate = credentials(Caller::Node(node), ISSUER).sender().certificate.expect("it has an ID");
    let revoke_result = operator.revoke(Revocation::Certificate(certificate)).await;
    let is_protected = matches!(revoke_result, Err(AccessError::Refused(PolicyError::Member(_))));
    let is_member = node.value() <= NODE_COUNT;
    assert_eq!(is_protected, is_member, "revoking the certificate of node {node}: {revoke_result:?}");

    // A client sees the group only with a grant for groups, and without a key prefix of its own.
    let resource = *pick(rng, &[Resource::Group, Resource::Key]);
    let grants = vec![Grant::new(Access::Read, resource, "team/")];
    operator.restrict(Caller::Client.into(), grants).await.expect("a client is restricted");
    let prefix = *pick(rng, &["", "other/"]);
    let groups =
        GroupPositions::list(&client.with_prefix(prefix)).await.expect("any client lists its groups");
    let expected_group_count = if resource == Resource::Group && prefix.is_empty() { 1 } else { 0 };
    assert_eq!(groups.len(), expected_group_count, "{groups:?}");
}
