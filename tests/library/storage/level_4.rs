//! A log that the release with feature level 4 wrote is replayed as that release executed it. `tests/released/level-4` has the
//! files, without the zeros at the end of the log.
//!
//! A single node set the key `limit` twice, before any transaction. Then a client took the lock `job`, and another one overwrote
//! its key. Level 5 executes both differently. The log also has the hashes of the answers and of the state that the node computed.

use std::assert_matches;
use std::time::Duration;

use rivven_cluster::driver::{Owner, SegmentStorage, Storage, SystemFolder};
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Command, Entry, KeyValue, Page, Query, Range, Scan, decode_answer};
use rivven_cluster::node::{Caller, Event, Limits, Reply, Request};
use rivven_cluster::partition::metadata::{self, FEATURE_LEVEL};
use rivven_cluster::session::Proposal;
use rivven_cluster::state_machine::StateMachine as _;

use crate::cluster::{Cluster, id};
use crate::storage::released::copy_of;

/// Starts the node on a copy of its folder, and lets it replay the log.
fn replayed() -> Cluster<KeyValue> {
    let folder = copy_of("level-4");
    let owner = Owner { cluster: "prod".parse().unwrap(), node: id(1) };
    let mut storage = SegmentStorage::open(SystemFolder::claim(folder.path()).unwrap(), &owner, 7).unwrap();
    let mut cluster = Cluster::new(1, Limits::default(), ());
    cluster.disk(1).durable = storage.recover().unwrap();
    cluster.start(1, KeyValue::default()).unwrap();
    cluster.pass(Duration::from_secs(3));
    cluster
}

fn first_entry(cluster: &Cluster<KeyValue>, prefix: &'static str) -> Entry {
    let answer =
        cluster.nodes[&1].state_machine().query(&Query::Scan(Scan::of(Range::prefix(prefix))).encode());
    decode_answer::<Page>(&answer).unwrap().unwrap().entries.remove(0).1
}

#[test]
fn level_4_log_is_replayed_with_level_4_semantics() {
    let cluster = replayed();
    assert_eq!(cluster.nodes[&1].metadata().feature_level(), 4, "only an operator raises the level");
    let limit = first_entry(&cluster, "limit");
    assert_eq!((&limit.value[..], limit.created.value(), limit.modified.value()), (&b"99"[..], 0, 0));
    let place = first_entry(&cluster, "rivven/lock/");
    assert_eq!((place.modified.value(), place.session), (19, None));
    assert!(
        !cluster.events.iter().any(|(_, event)| matches!(event, Event::Diverged(_))),
        "{:?}",
        cluster.events
    );
}

#[test]
fn level_5_semantics_apply_after_the_level_is_raised() {
    let mut cluster = replayed();
    let overwrite = |cluster: &mut Cluster<KeyValue>| {
        let put = Command::Put { key: "rivven/program/000000000000000d".into(), value: "other".into() };
        cluster.ask(1, Caller::Client, Request::Propose(Proposal::Command(put.encode())));
        first_entry(cluster, "rivven/program/").session
    };
    assert_eq!(overwrite(&mut replayed()), None);
    let raise =
        Proposal::Metadata(Box::new(metadata::Command::SetFeatureLevel { from: 4, to: FEATURE_LEVEL }));
    // The first attempt makes the node register the level that it supports now.
    let replies = [(); 2].map(|()| cluster.ask(1, Caller::Operator, Request::Propose(raise.clone())));
    assert_matches!(&replies[1], Reply::Ordered { answer, .. } if answer.is_ok(), "{replies:?}");
    assert_eq!(overwrite(&mut cluster), Some(LogIndex::new(13)));
}
