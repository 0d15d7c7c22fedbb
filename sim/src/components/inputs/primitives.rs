//! Checks three primitives: random streams that replay fuzzer input, copy-on-write maps, and the length limit of frames.

use rivven_cluster::node::Request;
use rivven_cluster::rng::Stream;
use rivven_cluster::shared_map::SharedMap;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::{FRAME_BYTES_MAX, Frame, codec};

use super::marks::Mark;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    check_tape(rng);
    check_shared_map(rng);
    if rng.chance(1, 32) {
        check_frame_limit(rng, marks);
    }
}

/// A frame can be encoded exactly if its body is within the limit.
fn check_frame_limit(rng: &mut Stream, marks: &mut MarkCounts) {
    // The body has a few bytes beside the query, so it is too long if the slack is small.
    let slack_bytes = below(rng, 14);
    let request = Request::Query { query: vec![0; FRAME_BYTES_MAX - slack_bytes].into() };
    let id = 1;
    let is_too_long = codec::encoded_length(&(id, &request)) > FRAME_BYTES_MAX;
    assert_eq!(Frame::Request { id, request }.encode().is_err(), is_too_long, "wrong limit of a frame");
    marks.add_if(Mark::FrameTooLong, is_too_long);
}

/// A *tape* of bytes, such as a fuzzer's input, can dictate any draw. After it, the stream continues as if it had no tape.
fn check_tape(rng: &mut Stream) {
    // The bound of a draw determines how many bytes of the tape it consumes.
    let (bound, width_bytes) =
        *pick(rng, &[(256, 1), (257, 2), (65_536, 2), (65_537, 8), ((1 << 63) + 1, 8)]);
    let taped_values = [rng.below(bound), bound - 1];
    let tape = taped_values.map(|value| value.to_le_bytes()[..width_bytes].to_vec()).concat();
    // `behind` makes the stream read the tape before it generates values.
    let mut taped_rng = rng.clone().behind(&tape);
    let first_value_after_tape = rng.below(bound);
    for value in taped_values.into_iter().chain([first_value_after_tape]) {
        assert_eq!(taped_rng.below(bound), value, "wrong draw below {bound}");
    }
}

/// A shared map behaves like an ordered one, and a change does not affect its copies.
fn check_shared_map(rng: &mut Stream) {
    let mut map = SharedMap::default();
    let mut model = SortedMap::new();
    for _ in 0..32 {
        let previous_map = map.clone();
        let previous_model = model.clone();
        let key = rng.below(8);
        // A third of the draws remove the key. The others insert the value 1 or 2.
        let value = rng.below(3);
        if value == 0 {
            assert_eq!(map.remove(&key), model.remove(&key), "wrong removed value");
        } else {
            assert_eq!(map.insert(key, value), model.insert(key, value), "wrong replaced value");
        }
        assert!(previous_map.iter().eq(&previous_model), "a change affected a copy");
        assert_eq!(
            map == previous_map,
            model == previous_model,
            "wrong comparison of {model:?} and {previous_model:?}"
        );
    }
}
