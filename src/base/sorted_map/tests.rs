//! Compares a [`SortedMap`] with a `BTreeMap` under random operations, and checks the sizes of its chunks.

use core::mem;
use core::ops::Bound;
use std::collections::BTreeMap;

use super::*;
use crate::base::codec;
use crate::base::rng::{Seed, Stream};

#[derive(Default)]
struct Pair {
    sorted: SortedMap<u64, u64>,
    model: BTreeMap<u64, u64>,
}

impl Pair {
    fn change_one(&mut self, draws: &mut Stream, key: u64, grows: bool) {
        let Pair { sorted, model } = self;
        let value = draws.below(100);
        match draws.below(if grows { 20 } else { 6 }) {
            0 => assert_eq!(sorted.pop_first(), model.pop_first()),
            1 => assert_eq!(sorted.pop_last(), model.pop_last()),
            2 => {
                let first = model.first_entry().filter(|first| *first.get() < value);
                assert_eq!(
                    sorted.pop_first_if(|_, first| *first < value),
                    first.map(|first| first.remove_entry())
                );
            }
            3 | 4 => assert_eq!(sorted.remove(&key), model.remove(&key)),
            5..12 => assert_eq!(sorted.insert(key, value), model.insert(key, value)),
            _ => assert_eq!(
                sorted.entry(key).and_modify(|old| *old += 1).or_insert(value),
                model.entry(key).and_modify(|old| *old += 1).or_insert(value)
            ),
        }
    }

    fn change_many(&mut self, draws: &mut Stream, key: u64) {
        let Pair { sorted, model } = self;
        let threshold = draws.below(110);
        let condition = |other: &u64, value: &mut u64| {
            *value += 1;
            *value < threshold && other.abs_diff(key) > 100
        };
        match draws.below(4) {
            0 => {
                sorted.retain(condition);
                model.retain(condition);
            }
            1 => {
                let range = key / 2..key * 2;
                let found = sorted.extract_if(range.clone(), condition).take(300);
                assert!(found.eq(model.extract_if(range, condition).take(300)));
            }
            choice => {
                let mut other = Pair { sorted: sorted.split_off(&key), model: model.split_off(&key) };
                if choice == 2 {
                    mem::swap(self, &mut other);
                }
                other.compare_all();
            }
        }
    }

    fn compare_around(&mut self, draws: &mut Stream, key: u64) {
        let Pair { sorted, model } = self;
        assert_eq!(sorted.len(), model.len());
        assert_eq!(sorted.get(&key), model.get(&key));
        assert_eq!(sorted.get_mut(&key), model.get_mut(&key));
        assert_eq!(sorted.floor_mut(&key), model.range_mut(..=key).next_back());
        assert_eq!(sorted.first_key_value(), model.first_key_value());
        assert_eq!(sorted.last_key_value(), model.last_key_value());
        assert_eq!(sorted.range(key + 1..key).next(), None);
        let bounds = [key, key + 1 + draws.below(150)].map(|key| match draws.below(5) {
            0 => Bound::Unbounded,
            1 | 2 => Bound::Included(key),
            _ => Bound::Excluded(key),
        });
        let mut found = sorted.range((bounds[0], bounds[1]));
        let mut expected = model.range((bounds[0], bounds[1]));
        let directions = draws.draw();
        for bit in 0..64 {
            if directions >> bit & 1 == 0 {
                assert_eq!(found.next(), expected.next());
            } else {
                assert_eq!(found.next_back(), expected.next_back());
            }
        }
    }

    fn compare_all(&mut self) {
        let Pair { sorted, model } = self;
        assert!(sorted.leading_chunks.iter().all(|chunk| !chunk.is_empty()));
        assert!(sorted.iter_mut().eq(model.iter_mut()));
        assert!(sorted.keys().rev().eq(model.keys().rev()));
        assert_eq!(sorted.values().skip(1).len(), model.values().skip(1).len());
        assert!(sorted.clone().into_iter().eq(model.clone()));
        assert_eq!(format!("{sorted:?}"), format!("{model:?}"));
        assert_eq!(codec::encode(sorted), codec::encode(model));
        assert_eq!(codec::decode(&codec::encode(model)).as_mut(), Ok(sorted));
    }
}

#[test]
fn map_behaves_like_a_btree_map() {
    for keys in [5, 70, 400, 3000] {
        let mut draws = Seed::new(keys).stream("sorted map", 0);
        let mut pair = Pair::default();
        for step in 0..20_000 {
            let key = if step < 8000 && draws.chance(4, 5) { step % keys } else { draws.below(keys) };
            pair.change_one(&mut draws, key, step % 4000 < 3000);
            if draws.chance(1, 300) {
                pair.change_many(&mut draws, key);
                pair.compare_all();
            }
            let key = draws.below(keys);
            pair.compare_around(&mut draws, key);
        }
    }
}

#[test]
fn chunks_stay_short_and_few() {
    const KEYS: u64 = 1 << 16;
    // Ascending, descending and scattered keys.
    for stride in [1, KEYS - 1, 40_503] {
        let keys = (0..KEYS).map(|number| number * stride % KEYS);
        let mut map: SortedMap<u64, ()> = keys.clone().map(|key| (key, ())).collect();
        assert!(map.leading_chunks.iter().chain([&map.last_chunk]).all(|chunk| chunk.len() <= 256));
        assert!(map.leading_chunks.len() <= 6 * 256, "{} chunks", map.leading_chunks.len());

        for key in keys.filter(|key| key % 256 != 0) {
            map.remove(&key);
        }
        assert!(map.leading_chunks.len() <= 256 / 8, "{} chunks", map.leading_chunks.len());
    }
}
