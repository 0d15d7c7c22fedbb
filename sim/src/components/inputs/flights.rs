//! Flight recordings. An intact one replays, a damaged file is refused, and a replay notices a missing output.

use rivven_cluster::flight::{Flight, FlightError, Key, Payloads, Reason, Ring, Step};
use rivven_cluster::kv::Command;
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::session::Proposal;

use super::marks::Mark;
use super::node::SingleNode;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

const SECRET: &str = "a value that belongs to the user";
/// Approximate size of the header of a recording.
const HEADER_BYTES: usize = 32;
const RECORDER_CAPACITY_BYTES: usize = 1 << 20;

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let payloads = *pick(rng, &[Payloads::Hashed, Payloads::Whole]);
    let recording = record_flight(rng, payloads);
    let has_secret = String::from_utf8_lossy(&recording).contains(SECRET);
    assert_eq!(has_secret, payloads == Payloads::Whole, "whether a recording contains the user's data");
    for _ in 0..4 {
        // `Malformed` would mean that the damage has passed the checksum.
        let result = Flight::decode(&damaged_copy(rng, &recording));
        let is_detected = !matches!(result, Ok(_) | Err(FlightError::Malformed(_)));
        assert!(is_detected, "the damage of a recording went unnoticed");
    }
    let mut flight = Flight::decode(&recording).expect("the recording is intact");
    assert_eq!(first_difference(&flight), None, "an intact recording does not replay");
    let changed_position = change_one_output(rng, &mut flight);
    assert_eq!(first_difference(&flight), Some(changed_position), "a replay misses a changed output");
    marks.add(Mark::DifferenceFound, 1);
}

/// Truncates a recording, appends a byte to it, or flips one of its bits.
fn damaged_copy(rng: &mut Stream, recording: &[u8]) -> Vec<u8> {
    let mut copy = recording.to_vec();
    // Half of the damage hits the header.
    let offset_bound = *pick(rng, &[HEADER_BYTES, recording.len()]);
    match rng.below(4) {
        0 => copy.truncate(below(rng, offset_bound)),
        1 => copy.push(0),
        _ => copy[below(rng, offset_bound)] ^= 1 << rng.below(8),
    }
    copy
}

/// Replaces one recorded output with a different step, and returns its position among the steps.
fn change_one_output(rng: &mut Stream, flight: &mut Flight) -> usize {
    let output_positions: Vec<usize> = (0..flight.steps.len())
        .filter(|position| matches!(flight.steps[*position], Step::Output(_)))
        .collect();
    let position = *pick(rng, &output_positions);
    let other_position = *pick(rng, &output_positions);
    let other_output = flight.steps[other_position].clone();
    // If both outputs are equal, a step that is no output serves as the replacement.
    let replacement = if other_output == flight.steps[position] { Step::Settled } else { other_output };
    flight.steps[position] = replacement;
    position
}

/// Records a node that writes [`SECRET`] a few times, and returns the bytes of the file.
fn record_flight(rng: &mut Stream, payloads: Payloads) -> Vec<u8> {
    let mut single_node = SingleNode::start(Seed::new(rng.draw()));
    single_node.flight_recorder = Some(Ring::new(RECORDER_CAPACITY_BYTES, payloads, Key::draw(rng)));
    for _ in 0..rng.between(2, 5) {
        if rng.chance(1, 3) {
            let reply = single_node.send_request(Request::snapshot());
            assert!(!matches!(reply, Reply::Rejected(_)), "a snapshot failed: {reply:?}");
        }
        let command = Command::Put { key: rng.below(3).to_string().into(), value: SECRET.into() };
        let reply = single_node.send_request(Request::Propose(Proposal::Command(command.encode())));
        assert!(matches!(reply, Reply::Done { .. }), "a write failed: {reply:?}");
    }
    let recording = single_node.flight_recorder.and_then(|mut recorder| recorder.take(Reason::Asked));
    recording.expect("the node was recorded").into_chunks().flatten().collect()
}

/// Replays a recording, and returns the position of the first step at which the node behaves differently.
fn first_difference(flight: &Flight) -> Option<usize> {
    let mut player = flight.player();
    flight.steps.iter().position(|step| player.step(step).is_err())
}
