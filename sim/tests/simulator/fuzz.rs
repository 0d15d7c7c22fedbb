//! Runs the fuzz targets on stable Rust, with the corpora in git and with random bytes.
#![expect(clippy::disallowed_methods, reason = "it reads the corpora")]

use rivven_cluster::rng::Seed;
use rivven_fuzz::{TARGETS, Target};

fn target(name: &str) -> Target {
    TARGETS.into_iter().find(|(known, _)| *known == name).expect("a target of this name")
}

/// The corpora also contain the input of each bug that a fuzzer found, once it is fixed.
#[test]
fn committed_fuzz_corpora_pass() {
    for (name, body) in TARGETS {
        let folder = format!("{}/../fuzz/corpus/{name}", env!("CARGO_MANIFEST_DIR"));
        let mut got_far = 0;
        for file in std::fs::read_dir(&folder).expect("each target has a corpus in git") {
            got_far += body(&std::fs::read(file.expect("an entry").path()).expect("a file"));
        }
        assert!(got_far > 0, "nothing in {folder} gets anywhere");
    }
}

/// Runs a target on random bytes several times, and returns the sum of its results.
fn noise(name: &str, tapes: u64, longest: u64) -> usize {
    let (name, body) = target(name);
    let play = |number| {
        let mut draws = Seed::new(number).stream(name, 0);
        let mut tape = vec![0; usize::try_from(draws.below(longest)).expect("a short tape")];
        draws.fill(&mut tape);
        body(&tape)
    };
    (0..tapes).map(play).sum()
}

#[test]
fn metadata_survives_random_input() {
    let done = noise("metadata", 1500, 1000);
    assert!(done > 30_000, "only {done} commands were not refused");
}

#[test]
fn planner_survives_random_input() {
    let changed = noise("planner", 3000, 300);
    assert!(changed > 10_000, "only {changed} partitions were planned");
}

#[test]
fn raft_survives_random_input() {
    let committed = noise("raft", 2000, 3000);
    assert!(committed > 1000, "only {committed} entries were committed");
}

#[test]
fn store_survives_random_input() {
    let done = noise("storage", 800, 1600);
    assert!(done > 20_000, "only {done} steps were done");
}

#[test]
fn nodes_survive_random_input() {
    let answered = noise("node", 600, 8000);
    assert!(answered > 1000, "only {answered} requests were answered as wished");
}

#[test]
fn members_replicas_and_cluster_survive_random_input() {
    assert_eq!(noise("replica", 300, 3000), 300);
    assert_eq!(noise("swim", 20, 200), 20);
    assert_eq!(noise("cluster", 4, 300), 4);
}

#[test]
fn file_of_random_bytes_is_rejected() {
    assert_eq!(noise("config", 2000, 300), 0);
}
