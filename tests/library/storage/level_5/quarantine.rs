//! An interrupted quarantine: `rivven-cluster run` wrote `quarantine.begun` in a copy of the data directory `node` with damaged
//! snapshots, and was killed before its second rename. The markers of that release are empty.

use std::fs;

use rivven_cluster::driver::{SegmentStorage, SystemFolder, open_or_quarantine};
use rivven_cluster::formation::FormationState;

use super::{owner, released};
use crate::storage::released::copy_of;

const LOG: &str = "log-0000000000000001";
const SNAPSHOT: &str = "snapshot-0000000000000010-0000000000000002";

/// The files that have a number already could be those of an earlier store, which a salvage must not mix with this one.
#[test]
fn quarantine_with_an_empty_marker_finishes_under_a_new_number() {
    let data = copy_of("0.1.3/node");
    let path = |name: &str| data.path().join(name);
    let renamed = path(&format!("damaged.1.{SNAPSHOT}"));
    fs::copy(released("quarantine.begun"), path("quarantine.begun")).unwrap();
    fs::rename(path(SNAPSHOT), &renamed).unwrap();
    let log = fs::read(path(LOG)).unwrap();

    let folder = SystemFolder::claim(data.path()).unwrap();
    let (_, durable) =
        open_or_quarantine(&folder, |folder| SegmentStorage::open(folder, &owner(), 7)).unwrap();
    assert_eq!(durable.standing, FormationState::Damaged);
    assert!(!path("quarantine.begun").exists());
    assert!(renamed.exists());
    assert!(fs::read(path(&format!("damaged.2.{LOG}"))).unwrap() == log);
}
