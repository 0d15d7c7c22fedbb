//! Tapes of random draws, shared maps and the length of frames.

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
        let id = 1;
        let request = Request::Query { query: vec![0; FRAME_BYTES_MAX - below(rng, 14)].into() };
        let is_too_long = codec::encoded_length(&(id, &request)) > FRAME_BYTES_MAX;
        assert_eq!(Frame::Request { id, request }.encode().is_err(), is_too_long, "wrong limit of a frame");
        marks.add(Mark::FrameTooLong, u64::from(is_too_long));
    }
}

/// A tape of recorded bytes can dictate any draw. After it, the stream continues as if there had been no tape.
fn check_tape(rng: &mut Stream) {
    let (bound, width_bytes) =
        *pick(rng, &[(256, 1), (257, 2), (65_536, 2), (65_537, 8), ((1 << 63) + 1, 8)]);
    let values = [rng.below(bound), bound - 1];
    let tape = values.map(|value| value.to_le_bytes()[..width_bytes].to_vec()).concat();
    let mut taped_rng = rng.clone().behind(&tape);
    for value in values.into_iter().chain([rng.below(bound)]) {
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
        let value = rng.below(3);
        let is_removal = value == 0;
        if is_removal {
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
