//! The methods and messages of the types that a node exchanges.

use super::*;
use crate::node::tests::{id, leader};
use crate::raft::{BIRTH, Membership};

#[test]
fn snapshots_of_the_same_state_may_differ_in_their_terms_but_not_in_their_members() {
    let membership = Membership::of_voters([id(1)]);
    let meta = SnapshotMeta { term: BIRTH.term, at: BIRTH, membership, length: 10, checksum: 7 };
    assert!(meta.is_same_state(&SnapshotMeta { term: BIRTH.term.next(), ..meta.clone() }));
    assert!(!meta.is_same_state(&SnapshotMeta { membership: Membership::of_voters([id(2)]), ..meta }));
}

#[test]
fn rejection_distinguishes_the_limit_of_a_request_from_that_of_a_node() {
    for (limit, expected) in [
        (4_194_304, "limit of 4194304 bytes"),
        (4_194_305, "limit of 4194305 bytes"),
        (8_388_608, "limit of 8388608 bytes"),
        (4_258_816, "more than fits into a request"),
        (4_259_840, "more than fits into a request"),
    ] {
        let message = Rejection::TooLarge { length: 2 * limit, limit }.to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
#[expect(deprecated, reason = "the method is still public")]
fn status_of_a_halted_node_is_not_ready() {
    let mut status = leader().status();
    assert_eq!(status.check_ready(), Ok(()));
    status.halted = Some(Halt::Removed);
    assert_eq!(status.check_ready(), Err(NotReady::Halted(Halt::Removed)));
}
