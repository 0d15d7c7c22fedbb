//! Released data types keep the names of their private fields in formats that store names.

use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::replica::producers::Producers;
use rivven_cluster::partition::retention::Chunks;
use rivven_cluster::session::Sessions;
use serde::Serialize;

/// Asserts that the JSON of the default value has each of the `names` as a key, at any depth.
#[track_caller]
fn assert_has_keys<T: Default + Serialize>(names: &[&str]) {
    let json = serde_json::to_string(&T::default()).expect("an empty value has no keys that JSON rejects");
    for name in names {
        assert!(json.contains(&format!("\"{name}\":")), "{name} is not in {json}");
    }
}

#[test]
fn data_types_keep_their_serialized_field_names() {
    assert_has_keys::<ClusterState>(&["sessions", "directory", "metadata", "enrollment", "descent"]);
    assert_has_keys::<Sessions>(&["time", "open", "by_end", "owners", "names", "ended", "claims", "counts"]);
    assert_has_keys::<Producers>(&["of", "last"]);
    assert_has_keys::<Chunks>(&["all", "bytes", "newest", "last", "oldest"]);
}
