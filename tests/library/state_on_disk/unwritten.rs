//! The example store shows the same data, whichever of its commits have reached redb.

use std::collections::BTreeMap;

use rivven_cluster::driver::redb::{self, backends::InMemoryBackend};
use rivven_cluster::rng::Seed;
use rivven_cluster::state_machine::{Database as _, QueryContext, View};

use super::Store;

const KEYS: u8 = 8;

/// Checks a view whose rows and journal both have these values.
fn assert_shows(view: &dyn View, values: &BTreeMap<u8, Vec<u8>>) {
    for key in 0..KEYS {
        assert_eq!(
            view.query(&QueryContext::default(), &[key]).unwrap(),
            values.get(&key).cloned().unwrap_or_default()
        );
        let from_key = || values.range(key..).map(|(key, value)| (u64::from(*key), value.clone()));
        assert_eq!(view.journal(key.into()).unwrap(), from_key().next());
        let mut rows = Vec::new();
        let after = key.checked_sub(1);
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push((u64::from(key[0]), value.to_vec()));
            rows.len() < 3
        };
        view.rows(after.as_ref().map(core::slice::from_ref), &mut visit).unwrap();
        assert_eq!(rows, Vec::from_iter(from_key().take(3)));
    }
}

#[test]
fn views_merge_the_commits_in_memory_with_those_in_redb() {
    let mut store =
        Store::new(redb::Builder::new().create_with_backend(InMemoryBackend::new()).unwrap()).unwrap();
    let mut random = Seed::new(1).stream("changes", 0);
    let mut values = BTreeMap::new();
    for step in 0..=u8::MAX {
        let old_view = store.view().unwrap();
        let old_values = values.clone();
        if random.chance(1, 40) {
            store.clear().unwrap();
            values.clear();
        }
        let key = u8::try_from(random.below(KEYS.into())).unwrap();
        let value = random.chance(2, 3).then(|| vec![step]);
        values.remove(&key);
        values.extend(value.clone().map(|value| (key, value)));
        store.insert(&[key], value.as_deref().unwrap_or_default()).unwrap();
        store.commit(&[(key.into(), value)], random.chance(1, 8)).unwrap();
        assert_shows(&*store.view().unwrap(), &values);
        assert_shows(&*old_view, &old_values);
    }
}
