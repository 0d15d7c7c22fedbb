//! Metadata while it changes: what a reader sees, and what is fetched.

use super::attacks::asked_for_metadata;
use super::*;

/// Member 3 passes on the record with which a member published this version of its metadata.
fn announce(swim: &mut Swim, millis: u64, id: u64, version: u32, metadata: &[u8]) {
    let metadata_version = version;
    let metadata_hash = hash_metadata(metadata);
    let record = Record { metadata_version, metadata_hash, ..record(id, version.into()) };
    let metadata = Some(metadata).filter(|bytes| bytes.len() <= METADATA_INLINE_MAX);
    hears(swim, millis, 3, &[Update::Alive { record, metadata }]);
}

fn answer(
    swim: &mut Swim,
    millis: u64,
    (id, call): (u64, CallId),
    version: u32,
    bytes: &[u8],
) -> Vec<Output> {
    let answer = Answer::Metadata { version, bytes: bytes.to_vec() };
    swim.handle(at(millis), Input::Answered { call, from: node(id), answer });
    drain(swim)
}

#[test]
fn previous_metadata_is_readable_until_the_new_one_arrives() {
    let mut swim = member(3);
    announce(&mut swim, 1, 2, 1, b"short");
    announce(&mut swim, 2, 2, 2, &[2; 200]);
    let fetch = asked_for_metadata(&pass(&mut swim, 1_000))[0];
    assert_eq!(swim.metadata(node(2)), b"short");
    assert_eq!(swim.card(swim.table.find(node(2)).unwrap()).metadata, b"", "it is not passed on");
    assert_eq!(events(&answer(&mut swim, 1_001, fetch, 2, &[2; 200])), [Event::Updated(node(2))]);
    assert_eq!(swim.metadata(node(2)), [2; 200]);
}

#[test]
fn cleared_metadata_needs_no_fetch() {
    let mut swim = member(3);
    announce(&mut swim, 1, 2, 1, b"short");
    announce(&mut swim, 2, 2, 2, b"");
    assert_eq!(swim.metadata(node(2)), b"");
    assert_eq!(asked_for_metadata(&pass(&mut swim, 2_000)), []);
}

#[test]
fn answer_that_is_ahead_of_the_record_is_kept() {
    let mut swim = member(3);
    announce(&mut swim, 1, 2, 1, &[1; 200]);
    let fetch = asked_for_metadata(&pass(&mut swim, 1_000))[0];
    answer(&mut swim, 1_001, fetch, 3, &[3; 200]);
    announce(&mut swim, 1_002, 2, 2, b"short");
    assert_eq!(swim.metadata(node(2)), [3; 200]);
}

#[test]
fn answer_that_is_behind_the_record_replaces_nothing_and_accuses_no_member() {
    let mut swim = member(3);
    announce(&mut swim, 1, 2, 1, &[1; 200]);
    let fetch = asked_for_metadata(&pass(&mut swim, 1_000))[0];
    announce(&mut swim, 1_001, 2, 2, b"short");
    answer(&mut swim, 1_002, fetch, 1, &[1; 200]);
    assert_eq!((swim.metadata(node(2)), swim.syncing.queued_accusation_count()), (&b"short"[..], 0));
}

#[test]
fn eight_fetches_run_at_a_time_and_each_answer_starts_the_next() {
    let mut swim = member(20);
    for id in 4..=20 {
        announce(&mut swim, 1, id, 1, &[1; 200]);
    }
    let fetches = asked_for_metadata(&pass(&mut swim, 1_000));
    assert_eq!(fetches.len(), 8);
    assert_eq!(asked_for_metadata(&answer(&mut swim, 1_001, fetches[0], 1, &[1; 200])).len(), 1);
}
