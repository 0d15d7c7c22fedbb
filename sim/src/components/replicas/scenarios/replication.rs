//! Scenarios about replication: lagging followers, lost proposals, elections and truncation.
//!
//! Numbers that are passed to the fixture are node IDs. At the start, node 1 leads, and the nodes 2 and 3 follow. A write returns
//! the unique value of its record. An idle node neither applies metadata, nor syncs, nor fetches.

use core::time::Duration;

use rivven_cluster::partition::replica::io::Acks;

use super::fixture::{Fixture, REPLICA_LAG_MAX, WriteOutcome};
use crate::components::replicas::world::Packet;

/// Lets node 3 lag until it is removed from the ISR.
fn drop_node_3_from_isr(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.run_with_idle_nodes_for(REPLICA_LAG_MAX * 2, &[3]);
    assert_eq!(fixture.isr(), [1, 2]);
}

/// Lets node 3 catch up until the leader proposes to add it to the ISR. Returns the proposal, which is held back.
fn propose_node_3_for_isr(fixture: &mut Fixture) -> Vec<Packet> {
    const FETCHES_MAX: usize = 6;
    for _ in 0..FETCHES_MAX {
        fixture.apply_metadata(3);
        fixture.sync_log(3);
        fixture.send_fetch_from(3);
        let held_packets = fixture.deliver_all_except(Fixture::is_isr_proposal);
        if !held_packets.is_empty() {
            return held_packets;
        }
    }
    panic!("it is not admitted");
}

/// The leader proposes to add node 3 to the ISR, and node 3 then stops fetching. Nothing is committed without node 3,
/// no matter when the proposal arrives.
pub(super) fn isr_expansion_in_flight(fixture: &mut Fixture) {
    drop_node_3_from_isr(fixture);
    let proposal = propose_node_3_for_isr(fixture);
    let high_watermark_before = fixture.high_watermark(1);
    let value = fixture.write_to(1);
    fixture.settle_with_idle_nodes(&[3]);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Pending, "it waits for node 3");
    assert_eq!(fixture.high_watermark(1), high_watermark_before, "it waits for node 3");
    fixture.deliver(proposal);
    assert_eq!(fixture.isr(), [1, 2, 3]);
    fixture.crash(1);
    fixture.fence(1);
    fixture.elect(3);
    fixture.settle_with_idle_nodes(&[1]);
    assert_eq!(fixture.log_values(3).len(), 1, "a leader has what was committed, and need not have more");
    assert_eq!(fixture.truncation_count(2), 1);
}

/// The leader's proposal to remove node 3 from the ISR is lost. Nothing is acknowledged until the leader has repeated
/// it and it was accepted.
pub(super) fn lost_isr_shrink(fixture: &mut Fixture) {
    let value = fixture.write_to(1);
    fixture.settle_with_idle_nodes(&[3]);
    fixture.advance_clock(REPLICA_LAG_MAX * 2);
    // The proposals are taken off the network, and never delivered.
    let lost_proposals = fixture.intercept(Fixture::is_isr_proposal);
    assert!(!lost_proposals.is_empty(), "it asks");
    fixture.settle_with_idle_nodes(&[3]);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Pending);
    assert_eq!(fixture.isr(), [1, 2, 3]);
    fixture.advance_clock(REPLICA_LAG_MAX * 2);
    fixture.settle_with_idle_nodes(&[3]);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
    assert_eq!(fixture.isr(), [1, 2]);
}

/// Node 3 is fenced while the proposal to add it is in flight, so the proposal is rejected. A second copy of it
/// arrives when node 3 is unfenced again. The leader waits for node 3 as long as that copy may be accepted.
///
/// After the rejection, the leader sends a proposal that only invalidates its earlier ones. It arrives before or after the copy.
pub(super) fn duplicated_isr_expansion(fixture: &mut Fixture) {
    for is_invalidated_first in [false, true] {
        drop_node_3_from_isr(fixture);
        let proposal = propose_node_3_for_isr(fixture);
        fixture.fence(3);
        fixture.deliver(proposal.iter().cloned());
        let invalidating_proposal = fixture.deliver_all_except(Fixture::is_isr_proposal);
        assert!(!invalidating_proposal.is_empty(), "what was refused is made void");
        fixture.unfence(3);
        let value = fixture.write_to(1);
        // Node 2 fetches the record, both nodes sync it, and node 2 reports that. Node 3 does not fetch.
        for node in [2, 1, 2] {
            fixture.sync_log(node);
            fixture.send_fetch_from(node);
            fixture.deliver_all();
        }
        assert_eq!(fixture.write_outcome(value), WriteOutcome::Pending, "node 3 may still be admitted");
        if is_invalidated_first {
            fixture.deliver(invalidating_proposal);
            fixture.deliver(proposal);
        } else {
            fixture.deliver(proposal);
            fixture.deliver(invalidating_proposal);
        }
        assert_eq!(fixture.isr().contains(&3), !is_invalidated_first);
        fixture.run_for(REPLICA_LAG_MAX);
        assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
        assert_eq!(fixture.isr(), [1, 2, 3]);
    }
}

/// A leader that does not learn that it was replaced commits nothing, and the records that it appends are truncated.
pub(super) fn leader_cut_off(fixture: &mut Fixture) {
    let committed_value = fixture.write_to(1);
    fixture.settle();
    fixture.cut_off_metadata(1);
    // Node 2 becomes the leader.
    fixture.fence(1);
    fixture.settle();
    let uncommitted_value = fixture.write_to(1);
    let value = fixture.write_to(2);
    fixture.run_for(REPLICA_LAG_MAX * 3);
    assert_eq!(fixture.write_outcome(uncommitted_value), WriteOutcome::Pending);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
    assert_eq!(fixture.leader(), Some(2));
    assert_eq!(fixture.isr(), [2, 3]);
    fixture.restore_metadata(1);
    fixture.unfence(1);
    fixture.settle();
    assert_eq!(fixture.write_outcome(uncommitted_value), WriteOutcome::Ambiguous);
    assert_eq!(fixture.log_values(1), [committed_value, value]);
    assert_eq!(fixture.truncation_count(1), 1);
}

/// A leader that cannot reach one follower continues without it after the lag timeout.
pub(super) fn follower_cut_off(fixture: &mut Fixture) {
    fixture.cut_link(1, 3);
    let value = fixture.write_to(1);
    fixture.settle();
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Pending);
    fixture.run_for(REPLICA_LAG_MAX * 2);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
    assert_eq!(fixture.isr(), [1, 2]);
    fixture.restore_links();
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.isr(), [1, 2, 3]);
}

/// Some leader epochs have no record. The logs can still be compared, and are truncated once.
pub(super) fn elections_without_writes(fixture: &mut Fixture) {
    let committed_value = fixture.write_to(1);
    fixture.settle();
    let uncommitted_value = fixture.write_to_with_acks(1, Acks::Leader);
    fixture.sync_log(1);
    assert_eq!(
        fixture.write_outcome(uncommitted_value),
        WriteOutcome::Acknowledged,
        "the leader alone was enough"
    );
    // Node 1 learns of none of these elections.
    for node in [2, 3, 2] {
        fixture.elect(node);
        fixture.apply_metadata(2);
        fixture.apply_metadata(3);
    }
    let value = fixture.write_to(2);
    fixture.settle();
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
    for node in [1, 2, 3] {
        let expected_truncations = if node == 1 { 1 } else { 0 };
        assert_eq!(fixture.log_values(node), [committed_value, value]);
        assert_eq!(fixture.truncation_count(node), expected_truncations);
        assert_eq!(fixture.malformed_response_count(node), 0);
    }
}

/// A new leader does not know the latest high watermark. A follower that has only reached the outdated high watermark
/// is not added to the ISR yet.
pub(super) fn outdated_high_watermark(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.settle();
    // Node 3 leaves the ISR. It still copies the second record.
    fixture.fence(3);
    fixture.settle();
    let second_value = fixture.write_to(1);
    fixture.settle();
    assert_eq!(fixture.write_outcome(second_value), WriteOutcome::Acknowledged);
    assert_eq!(fixture.log_end(3), 2);
    // Node 2 has the third record, and reports it. The answer to that fetch does not arrive.
    let third_value = fixture.write_to(1);
    fixture.sync_log(1);
    fixture.send_fetch_from(2);
    fixture.deliver_all();
    fixture.sync_log(2);
    fixture.send_fetch_from(2);
    fixture.deliver_all_except(Fixture::is_fetch_response);
    assert_eq!(fixture.write_outcome(third_value), WriteOutcome::Acknowledged);
    assert_eq!(fixture.high_watermark(1), 3);
    assert_eq!(fixture.high_watermark(2), 2);
    // Node 2 becomes the leader, with a high watermark that does not cover the third record.
    fixture.unfence(3);
    fixture.crash(1);
    fixture.fence(1);
    fixture.apply_metadata(2);
    fixture.apply_metadata(3);
    assert_eq!(fixture.leader(), Some(2));
    assert_eq!(fixture.log_end(3), fixture.high_watermark(2));
    fixture.send_fetch_from(3);
    let held_packets = fixture
        .deliver_all_except(|packet| Fixture::is_fetch_response(packet) || Fixture::is_isr_proposal(packet));
    assert!(!held_packets.iter().any(Fixture::is_isr_proposal), "node 3 lacks what node 1 has committed");
    fixture.deliver(held_packets);
    fixture.settle_with_idle_nodes(&[1]);
    assert_eq!(fixture.isr(), [2, 3]);
    assert_eq!(fixture.high_watermark(2), 3);
}

/// Nothing is written while too few replicas are in sync. A record that was appended just before is committed once,
/// or not at all.
pub(super) fn too_few_in_sync(fixture: &mut Fixture) {
    fixture.fence(2);
    fixture.fence(3);
    fixture.apply_metadata(1);
    let rejected_value = fixture.write_to(1);
    assert_eq!(fixture.write_outcome(rejected_value), WriteOutcome::Rejected);
    assert_eq!(fixture.log_end(1), 0);
    fixture.unfence(2);
    fixture.unfence(3);
    fixture.run_for(REPLICA_LAG_MAX);
    let ambiguous_value = fixture.write_to(1);
    fixture.fence(2);
    fixture.fence(3);
    fixture.apply_metadata(1);
    assert_eq!(fixture.write_outcome(ambiguous_value), WriteOutcome::Ambiguous);
    assert_eq!(fixture.log_end(1), 1);
    fixture.unfence(2);
    fixture.unfence(3);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.log_values(1), [ambiguous_value]);
    assert_eq!(fixture.high_watermark(1), 1);
}

/// A record that only the leader acknowledged is lost with the leader. No consumer has read it.
pub(super) fn leader_only_write(fixture: &mut Fixture) {
    let lost_value = fixture.write_to_with_acks(1, Acks::Leader);
    fixture.sync_log(1);
    assert_eq!(fixture.write_outcome(lost_value), WriteOutcome::Acknowledged);
    assert_eq!(fixture.high_watermark(1), 0);
    fixture.crash(1);
    fixture.fence(1);
    fixture.settle_with_idle_nodes(&[1]);
    let value = fixture.write_to(2);
    fixture.settle_with_idle_nodes(&[1]);
    fixture.restart(1);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.log_values(1), [value]);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
}

/// While nothing can be committed, every replica has all committed records. A replica that does not keep up must not
/// be added to the ISR because of that, only to be removed again, over and over (KAFKA-19996).
pub(super) fn stalled_high_watermark(fixture: &mut Fixture) {
    const UNANSWERED_FETCHES: usize = 20;
    fixture.fence(2);
    fixture.fence(3);
    fixture.apply_metadata(1);
    fixture.write_to_with_acks(1, Acks::Leader);
    fixture.sync_log(1);
    fixture.unfence(2);
    fixture.apply_metadata(1);
    fixture.apply_metadata(2);
    fixture.advance_clock(REPLICA_LAG_MAX * 2);
    // Node 2 keeps fetching, but gets no response and thus never catches up.
    for _ in 0..UNANSWERED_FETCHES {
        fixture.advance_clock(REPLICA_LAG_MAX / 2);
        fixture.send_fetch_from(2);
        let held_packets = fixture.deliver_all_except(|packet| {
            Fixture::is_fetch_response(packet) || Fixture::is_isr_proposal(packet)
        });
        assert!(!held_packets.iter().any(Fixture::is_isr_proposal), "it is not admitted");
    }
    fixture.settle();
    assert_eq!(fixture.isr(), [1, 2]);
}

/// The leader has trimmed the records that a follower lacks. The follower restarts its log at the start of the
/// leader's log.
pub(super) fn leader_trims_past_follower(fixture: &mut Fixture) {
    drop_node_3_from_isr(fixture);
    fixture.write_to(1);
    fixture.write_to(1);
    fixture.settle_with_idle_nodes(&[3]);
    let new_log_start = 2;
    fixture.trim(1, new_log_start);
    fixture.settle_with_idle_nodes(&[3]);
    assert_eq!(fixture.log_start(1), new_log_start);
    assert_eq!(fixture.log_start(2), new_log_start);
    assert_eq!(fixture.log_end(3), 0);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.log_start(3), new_log_start);
    assert_eq!(fixture.high_watermark(3), 3);
    assert_eq!(fixture.log_reset_count(3), 1);
    assert_eq!(fixture.isr(), [1, 2, 3]);
}

/// The clock jumps by an hour. A follower that has all records does not lag.
pub(super) fn clock_jumps(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.settle();
    fixture.advance_clock(Duration::from_hours(1));
    fixture.settle();
    assert_eq!(fixture.isr(), [1, 2, 3]);
    assert_eq!(fixture.isr_shrink_count(1), 0);
}

/// A new leader appends a record before any follower could fetch from it. No follower lags because of that.
pub(super) fn first_write_after_election(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.settle();
    fixture.advance_clock(REPLICA_LAG_MAX * 10);
    fixture.elect(2);
    fixture.apply_metadata(2);
    let value = fixture.write_to(2);
    // A follower that has not fetched from the new leader yet has half of the lag timeout.
    fixture.advance_clock(REPLICA_LAG_MAX / 2 - Duration::from_millis(50));
    assert!(fixture.intercept(Fixture::is_isr_proposal).is_empty(), "no replica is dropped from the ISR");
    fixture.settle();
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
    assert_eq!(fixture.isr_shrink_count(2), 0);
}

/// A follower never fetches from a new leader. It leaves the ISR before the full lag timeout has passed.
pub(super) fn follower_never_fetches(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.settle();
    fixture.elect(2);
    fixture.apply_metadata(2);
    let value = fixture.write_to(2);
    fixture.run_with_idle_nodes_for(REPLICA_LAG_MAX * 3 / 4, &[3]);
    assert_eq!(fixture.isr(), [1, 2]);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
}
