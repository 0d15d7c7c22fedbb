//! Whether datagrams survive the way, and nothing else gets in.

use proptest::prelude::*;

use super::*;

fn node(id: u64) -> NodeId {
    NodeId::new(id).unwrap()
}

fn header(kind: Kind) -> Header {
    Header {
        cluster_tag: [1, 2, 3, 4],
        kind,
        is_settled: true,
        has_lasting_backlog: false,
        source: node(7),
        source_epoch: Epoch::new(200_000_000 << 32 | 3),
        source_boot: 99,
        destination: Some(node(8)),
        sequence: 0xdead_beef,
        membership_hash: u64::MAX - 1,
    }
}

fn record(id: u64, address: &str, metadata_version: u32) -> Record {
    let epoch = Epoch::new(200_000_100 << 32 | 1);
    let metadata_hash = if metadata_version > 0 { 5 } else { 0 };
    Record {
        id: node(id),
        epoch,
        address: address.parse().unwrap(),
        boot: 3,
        zone: 2,
        metadata_version,
        metadata_hash,
    }
}

fn written(kind: Kind, body: Body, updates: &[Update<'_>]) -> Vec<u8> {
    let mut writer = Writer::begin(Vec::new(), 1160, &header(kind), body);
    for update in updates {
        assert!(writer.try_push(update));
    }
    writer.finish()
}

#[test]
fn datagram_round_trips() {
    let target = node(9);
    let bodies = [
        (Kind::Ping, Body::Empty),
        (Kind::Nack, Body::PingReqResponse { target }),
        (Kind::PingReq, Body::PingReq { target, nack_after_ms: 400 }),
        (Kind::VersionMismatch, Body::Versions { min: 1, max: 1 }),
    ];
    let epoch = Epoch::new(199_999_000 << 32 | u64::from(u32::MAX));
    let updates = [
        Update::Alive { record: record(1, "10.0.0.1:7946", 0), metadata: None },
        Update::Alive { record: record(2, "[2001:db8::5]:1", 4), metadata: Some(&[1; METADATA_INLINE_MAX]) },
        Update::Alive { record: record(2, "[2001:db8::5]:1", 4), metadata: None },
        Update::Suspect { id: node(3), epoch, accuser: node(4) },
        Update::Dead { id: node(5), epoch: Epoch::new(u64::MAX) },
        Update::Left { id: node(u64::MAX), epoch: Epoch::new(0) },
    ];
    for (kind, body) in bodies {
        let bytes = written(kind, body, &updates);
        let datagram = Datagram::parse(&bytes).unwrap();
        assert_eq!((datagram.header, datagram.body), (header(kind), body));
        assert_eq!(datagram.updates().collect::<Vec<_>>(), updates);
    }
}

#[test]
fn updates_are_encoded_compactly() {
    let empty = written(Kind::Ping, Body::Empty, &[]).len();
    let length = |update| written(Kind::Ping, Body::Empty, &[update]).len() - empty;
    let epoch = Epoch::new(200_000_100 << 32 | 1);
    assert_eq!(empty, 51);
    assert_eq!(length(Update::Alive { record: record(1, "10.0.0.1:7", 0), metadata: None }), 25);
    assert_eq!(length(Update::Suspect { id: node(1), epoch, accuser: node(2) }), 21);
    assert_eq!(length(Update::Dead { id: node(1), epoch }), 13);
}

#[test]
fn truncated_datagram_has_no_effect() {
    let epoch = Epoch::new(200_000_100 << 32 | 1);
    let update = Update::Suspect { id: node(1), epoch, accuser: node(2) };
    let bytes = written(Kind::Nack, Body::PingReqResponse { target: node(1) }, &[update, update]);
    let one = written(Kind::Nack, Body::PingReqResponse { target: node(1) }, &[update]).len();
    let none = written(Kind::Nack, Body::PingReqResponse { target: node(1) }, &[]).len();
    for length in 0..bytes.len() {
        let is_whole = length == one || length == none;
        assert_eq!(Datagram::parse(&bytes[..length]).is_ok(), is_whole, "cut to {length} bytes");
    }
}

#[test]
fn unknown_version_is_rejected_and_unknown_update_is_skipped() {
    let mut bytes = written(Kind::Ping, Body::Empty, &[]);
    bytes.extend_from_slice(&[77, 3, 1, 2, 3]);
    let datagram = Datagram::parse(&bytes).unwrap();
    assert_eq!(datagram.updates().count(), 0);
    bytes[2] = VERSION.0 + 1;
    assert_eq!(Datagram::parse(&bytes).unwrap_err(), Malformed::Version);
    bytes[0] = 0;
    assert_eq!(Datagram::parse(&bytes).unwrap_err(), Malformed::Magic);
}

#[test]
fn a_datagram_never_grows_beyond_its_budget() {
    let mut writer = Writer::begin(Vec::new(), 200, &header(Kind::Gossip), Body::Empty);
    let update = Update::Alive { record: record(1, "10.0.0.1:7", 0), metadata: None };
    while writer.try_push(&update) {}
    assert!((176..=200).contains(&writer.finish().len()));
}

#[test]
fn each_kind_has_its_number() {
    for (number, kind) in KINDS.into_iter().enumerate() {
        assert_eq!(kind.number(), number);
    }
}

#[test]
fn writer_packs_no_more_updates_than_reader_accepts() {
    let mut writer = Writer::begin(Vec::new(), 60_000, &header(Kind::Gossip), Body::Empty);
    let update = Update::Dead { id: node(1), epoch: Epoch::new(1) };
    while writer.try_push(&update) {}
    assert_eq!(Datagram::parse(&writer.finish()).unwrap().updates().count(), UPDATES_MAX);
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_parsed_or_rejected(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let mut ours = written(Kind::Gossip, Body::Empty, &[]);
        ours.extend_from_slice(&bytes);
        for bytes in [bytes, ours] {
            if let Ok(datagram) = Datagram::parse(&bytes) {
                let _ = datagram.updates().count();
            }
        }
    }
}

#[test]
fn update_that_overflows_its_length_byte_is_not_written() {
    let mut writer = Writer::begin(Vec::new(), 1160, &header(Kind::Gossip), Body::Empty);
    assert!(
        !writer.try_push(&Update::Alive { record: record(9, "10.0.0.9:1", 1), metadata: Some(&[7; 256]) })
    );
    assert_eq!(writer.finish(), written(Kind::Gossip, Body::Empty, &[]));
}
