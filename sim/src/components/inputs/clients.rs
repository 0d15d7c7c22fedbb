//! Arguments of a client's calls over QUIC. The cluster has no fault, so each call has exactly one right result.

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
use crate::cluster::world::identities::{Holder, credentials, node_id};
use crate::components::MarkCounts;
use crate::components::links::cluster::{Cluster, TOPIC, open_manager};
use crate::components::wire::{Wire, run_paused};
use crate::kit::runtime::choice::pick;

const RECORD_COUNT: u64 = 3;
const GROUP: &str = "team/readers";
/// The host from which the operator connects.
const OPERATOR_HOST: u8 = 1;
/// Number of the certificate authority that has issued the credentials of the cluster.
const ISSUER: usize = 0;
/// The members have the IDs from 1 to this.
const NODE_COUNT: u64 = 3;

pub(super) fn check(rng: &mut Stream, _: &mut MarkCounts) {
    if !rng.chance(1, 8) {
        return;
    }
    let seed = Seed::new(rng.draw());
    run_paused(seed, async {
        let mut cluster = start_cluster(seed).await;
        let client = cluster.far_client();
        let partition_manager = open_manager(client.clone()).await;
        let topic =
            partition_manager.create_topic(NewTopic::new(TOPIC, 1)).await.expect("a topic is created");
        let partition_count = *pick(rng, &[1, 2]);
        let second_creation = partition_manager.create_topic(NewTopic::new(TOPIC, partition_count)).await;
        assert_eq!(
            second_creation.ok(),
            (partition_count == 1).then_some(topic),
            "only an identical topic can be created twice"
        );
        let producer = Producer::new(Arc::clone(&partition_manager), TOPIC, ProducerSettings::default());
        for _ in 0..RECORD_COUNT {
            producer.send(Record::default()).await.expect("a record is written");
        }
        let mut consumer = consume_in_group(rng, &partition_manager).await;
        check_deletion_after_resume(rng, &partition_manager).await;
        let watch_error = client.watch(Range::key("a"), Some(LogIndex::new(1 << 40))).await.err();
        assert!(
            matches!(watch_error, Some(ClientError::Refused(_))),
            "a watch beyond the log: {watch_error:?}"
        );
        let foreign_query_result = client.typed::<Ledger<2>>().query(&Query::Deposited(0)).await;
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
        let misdirected_client = cluster.far_client();
        misdirected_client.expect_lineage("1.1.1".parse().expect("a lineage"));
        let refusal =
            misdirected_client.get("a").await.expect_err("the cluster has another lineage").to_string();
        assert!(refusal.contains("lineage"), "{refusal}");
    });
}

/// Starts three sound nodes on a fast link without delay.
async fn start_cluster(seed: Seed) -> Cluster {
    let bandwidth_mbits = 100;
    let round_trip = Duration::ZERO;
    let queue_delay_max = Duration::ZERO;
    let overloaded_node = None;
    Cluster::start(Wire::new(bandwidth_mbits, round_trip, queue_delay_max, seed), overloaded_node).await
}

/// Reads to the end. Each commit first tries a transaction that it must refuse, or whose condition fails.
async fn consume_in_group(rng: &mut Stream, partition_manager: &Arc<PartitionManager>) -> GroupConsumer {
    let consumer =
        GroupConsumer::join(Arc::clone(partition_manager), GROUP, TOPIC, GroupSettings::default()).await;
    let mut consumer = consumer.expect("a member joins");
    let mut end_offset = Offset::default();
    while let Some(records) = consumer.next_before_end().await.expect("records are read") {
        end_offset = records.position.offset();
        let put = Operation::put("result", "1");
        // `None` stands for a transaction that the member must refuse.
        let (changes, expected_is_met) = match rng.below(3) {
            0 => (Transaction::new().otherwise(put), None),
            1 => (Transaction { then: vec![put; OPERATIONS_MAX], ..Transaction::new() }, None),
            _ => (Transaction::new().when("absent", Test::Present).then(put), Some(false)),
        };
        assert_eq!(
            consumer.commit_with(changes).await.ok().map(|transacted| transacted.is_met),
            expected_is_met
        );
        if rng.chance(1, 2) {
            consumer.commit().await.expect("a position is committed");
        }
    }
    assert_eq!(end_offset.value(), RECORD_COUNT, "a member has stopped before the end");
    consumer.commit().await.expect("a position is committed");
    consumer
}

/// Deletes with a consumer that has resumed at a position, and has not validated it yet.
async fn check_deletion_after_resume(rng: &mut Stream, partition_manager: &Arc<PartitionManager>) {
    let offset = Offset::new(rng.below(RECORD_COUNT));
    let found_position = GroupPositions::new(Arc::clone(partition_manager), GROUP, TOPIC)
        .find(0, StartAt::Offset(offset))
        .await;
    let found_position = found_position.expect("the offset is in the log");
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

async fn check_access_changes(rng: &mut Stream, operator: &Client, client: &Client) {
    let name = *pick(rng, &["client", "a.client", "operator"]);
    let new_credentials =
        credentials(Holder { principal: name.parse().expect("a principal"), certificate: 1 }, ISSUER);
    assert_eq!(
        client.certificate_reloader().renew(&new_credentials).is_ok(),
        name == "client",
        "a renewal as {name}"
    );

    let node = node_id(rng.between(1, 5));
    let certificate = credentials(Caller::Node(node), ISSUER).sender().certificate.expect("it has an ID");
    let revoke_result = operator.revoke(Revocation::Certificate(certificate)).await;
    let is_protected = matches!(revoke_result, Err(AccessError::Refused(PolicyError::Member(_))));
    let is_member = node.value() <= NODE_COUNT;
    assert_eq!(is_protected, is_member, "revoking the certificate of node {node}: {revoke_result:?}");

    let resource = *pick(rng, &[Resource::Group, Resource::Key]);
    let grants = vec![Grant::new(Access::Read, resource, "team/")];
    operator.restrict(Caller::Client.into(), grants).await.expect("a client is restricted");
    let prefix = *pick(rng, &["", "other/"]);
    let groups =
        GroupPositions::list(&client.with_prefix(prefix)).await.expect("any client lists its groups");
    let sees_group = resource == Resource::Group && prefix.is_empty();
    assert_eq!(groups.len(), usize::from(sees_group), "{groups:?}");
}
