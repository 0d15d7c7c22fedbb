//! Requests that share a read of their stream.

use std::collections::BTreeMap;

use bytes::BytesMut;
use rivven_cluster::id::{LeaderEpoch, PartitionId, TopicId};
use rivven_cluster::kv::{Command, Operation, Query, Range, Transaction};
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::proto::partition::replicas::io::PartitionRequest;
use rivven_cluster::proto::session::Proposal;
use rivven_cluster::proto::wire::{self, Decoded, Frame};
use tokio::time::timeout;

use super::harness::{PATIENCE, builder, external, socket_address, start};
use super::stranger::Stranger;

/// Reads replies until there are `count`. None of them may have the ID of another.
async fn read_replies(stream: &mut quinn::RecvStream, count: usize) -> BTreeMap<u64, Reply> {
    let mut buffer = BytesMut::new();
    let mut replies = BTreeMap::new();
    while replies.len() < count {
        if let Decoded::Frame(Frame::Reply { id, reply }) = wire::decode(&mut buffer).expect("a frame") {
            assert_eq!(replies.insert(id, reply), None);
        } else {
            let chunk = timeout(PATIENCE, stream.read_chunk(usize::MAX, true)).await.expect("in time");
            buffer.extend(chunk.expect("it is open").expect("it has not ended").bytes);
        }
    }
    assert!(buffer.is_empty(), "there are further replies");
    replies
}

#[tokio::test]
async fn each_request_of_a_burst_gets_its_own_reply_and_none_waits_for_a_watch() {
    let cluster = start(builder(1)).await;
    let client = external(&cluster);
    let created =
        client.transact(&Transaction::new().then(Operation::put("watched", "old"))).await.expect("applied");
    let watch = Query::Watch { range: Range::key("watched"), after: created.at }.encode();
    let put = Command::Put { key: "other".into(), value: "value".into() }.encode();
    let partition = PartitionId { topic: TopicId::new(1), number: 0 };
    // A request of a consumer has another quota, and so ends a batch.
    let request_with = |id: u64| match id % 7 {
        _ if id == 1 => Request::Query { query: watch.clone() },
        0 => Request::Ask { partition, epoch: Some(LeaderEpoch::new(1)), ask: PartitionRequest::Offsets },
        2 => Request::Members,
        _ => Request::Propose(Proposal::Command(put.clone())),
    };
    let burst: Vec<u8> = (1..=200)
        .flat_map(|id| Frame::Request { id, request: request_with(id) }.encode().expect("short"))
        .collect();
    let stranger = Stranger::of(cluster.authority(), "test", Caller::Client);
    let connection = stranger.connect(socket_address(&cluster, 1)).await.expect("it connects");
    let (mut requests, mut replies) = connection.open_bi().await.expect("a stream");
    requests.write_all(&burst).await.expect("it is sent");

    for (id, reply) in read_replies(&mut replies, 199).await {
        let is_its_own = match id % 7 {
            _ if id == 1 => false,
            0 => matches!(reply, Reply::Told(Err(_)) | Reply::Rejected(_)),
            2 => matches!(reply, Reply::Members(_)),
            _ => matches!(reply, Reply::Done { .. }),
        };
        assert!(is_its_own, "{id}: {reply:?}");
    }
    client.put("watched", "new").await.expect("applied");
    assert!(matches!(read_replies(&mut replies, 1).await.get(&1), Some(Reply::Answer { .. })));
}
