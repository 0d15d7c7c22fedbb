//! Whether the parts of the table agree, whatever happens to it.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::base::rng::Seed;

fn record(id: u64, epoch: u64) -> Record {
    Record {
        id: NodeId::new(id).unwrap(),
        epoch: Epoch::new(epoch),
        address: "10.0.0.1:7".parse().unwrap(),
        boot: 1,
        zone: 0,
        metadata_version: 0,
        metadata_hash: 0,
    }
}

/// A record that uses every field.
fn detailed(id: u64) -> Record {
    Record {
        epoch: Epoch::new(200_000_000 << 32 | 3),
        address: "[2001:db8::5]:7946".parse().unwrap(),
        boot: 3,
        zone: 9,
        metadata_version: 4,
        metadata_hash: 5,
        ..record(id, 1)
    }
}

#[test]
fn two_entries_share_a_cache_line() {
    assert_eq!(size_of::<Entry>(), 32);
}

#[test]
fn record_hash_is_stable_across_versions() {
    assert_eq!(Table::new(&record(1, 1)).membership_hash(), 0x8f78_15df_0654_2f61);
    assert_eq!(Table::new(&detailed(2)).membership_hash(), 0x8fd7_fdf7_1acc_b727);
}

#[test]
fn a_record_is_returned_as_it_was_stored() {
    let mut rng = Seed::new(1).stream("probe", 0);
    let mut table = Table::new(&record(1, 1));
    let places = [2, 3].map(|id| table.insert(&record(id, 1), State::Alive, 0, &mut rng));
    assert!(table.details.is_empty(), "members without details take no memory for them");
    let last = table.insert(&detailed(4), State::Alive, 0, &mut rng);
    assert_eq!((table.record(last), table.zone_size(9), table.zone_size(0)), (detailed(4), 1, 2));
    assert_eq!(places.map(|index| table.record(index)), [record(2, 1), record(3, 1)]);
    table.replace_record(last, &record(4, 2), State::Alive, 0, &mut rng);
    assert_eq!((table.record(last), table.zone_size(9), table.zone_size(0)), (record(4, 2), 0, 3));
    table.set_state_and_epoch(last, State::Dead, Epoch::new(2), 0, &mut rng);
    table.remove(last);
    assert_eq!(table.insert(&detailed(5), State::Alive, 0, &mut rng), last, "a free entry is used again");
    assert_eq!(table.record(last), detailed(5));
    table.assert_invariants();
}

#[test]
fn each_member_is_probed_once_per_round_and_new_ones_within_two() {
    let mut rng = Seed::new(1).stream("probe", 0);
    let mut table = Table::new(&record(1, 1));
    for id in 2..=20 {
        table.insert(&record(id, 1), State::Alive, 0, &mut rng);
    }
    while table.unprobed_count != 0 {
        table.next_to_probe(&mut rng);
    }
    for _ in 0..5 {
        let mut round: Vec<MemberIndex> = (0..19).filter_map(|_| table.next_to_probe(&mut rng)).collect();
        round.sort();
        round.dedup();
        assert_eq!(round.len(), 19);
    }
    let newcomer = table.insert(&record(99, 1), State::Alive, 0, &mut rng);
    let found = (0..39).position(|_| table.next_to_probe(&mut rng) == Some(newcomer));
    assert!(found.is_some(), "a bound of 2n - 1");
}

#[test]
fn equal_tables_have_equal_hashes_and_others_differ_in_their_bucket() {
    let mut rng = Seed::new(1).stream("probe", 0);
    let mut tables: Vec<Table> = (0..2).map(|_| Table::new(&record(1, 1))).collect();
    for id in 2..100 {
        tables[0].insert(&record(id, 1), State::Alive, 0, &mut rng);
        tables[1].insert(&record(101 - id, 1), State::Alive, 0, &mut rng);
    }
    assert_eq!(tables[0].membership_hash(), tables[1].membership_hash());
    let index = tables[0].find(NodeId::new(50).unwrap()).unwrap();
    tables[0].set_state_and_epoch(index, State::Suspect, Epoch::new(1), 0, &mut rng);
    assert_eq!(tables[0].membership_hash(), tables[1].membership_hash(), "a suspect is a member");
    tables[0].set_state_and_epoch(index, State::Dead, Epoch::new(1), 0, &mut rng);
    assert_ne!(tables[0].membership_hash(), tables[1].membership_hash());
    let differing =
        (0..BUCKET_COUNT).filter(|i| tables[0].bucket_hashes()[*i] != tables[1].bucket_hashes()[*i]).count();
    assert_eq!(differing, 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn table_invariants_hold_after_any_changes(steps in prop::collection::vec((2_u64..60, 0..6_u8), 1..400)) {
        let mut rng = Seed::new(3).stream("probe", 0);
        let mut table = Table::new(&record(1, 1));
        let mut model: BTreeMap<u64, State> = BTreeMap::new();
        for (number, (id, action)) in (2..).zip(steps) {
            let found = table.find(NodeId::new(id).unwrap());
            prop_assert_eq!(found.map(|index| table.entry(index).state), model.get(&id).copied());
            let epoch = Epoch::new(number);
            match (found, action) {
                (None, _) => { table.insert(&record(id, number), State::Alive, 0, &mut rng); model.insert(id, State::Alive); }
                (Some(index), 0) => { table.set_state_and_epoch(index, State::Dead, epoch, 0, &mut rng); model.insert(id, State::Dead); }
                (Some(index), 1) => { table.replace_record(index, &record(id, number), State::Alive, 0, &mut rng); model.insert(id, State::Alive); }
            (Some(index), 4) => { table.replace_record(index, &Record { zone: 1, ..record(id, number) }, State::Suspect, 0, &mut rng); model.insert(id, State::Suspect); }
            (Some(index), 5) => { table.replace_record(index, &Record { zone: 2, ..record(id, number) }, State::Dead, 0, &mut rng); model.insert(id, State::Dead); }
                (Some(index), 2) => { table.set_state_and_epoch(index, State::Suspect, epoch, 0, &mut rng); model.insert(id, State::Suspect); }
                (Some(index), _) if !model[&id].is_live() => { table.remove(index); model.remove(&id); }
                (Some(_), _) => { table.next_to_probe(&mut rng); }
            }
            table.assert_invariants();
        }
        let in_buckets: usize = (0..BUCKET_COUNT).map(|bucket| table.members_in_bucket(bucket).count()).sum();
        prop_assert_eq!(in_buckets, model.len() + 1);
    }
}
