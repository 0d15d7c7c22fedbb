//! Runs the fuzz targets on stable Rust, with the corpora in git. Those without a component world also get random bytes.
#![expect(clippy::disallowed_methods, reason = "it reads the corpora")]

use rivven_cluster::rng::Seed;
use rivven_fuzz::TARGETS;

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
    let (name, body) = TARGETS.into_iter().find(|(known, _)| *known == name).expect("a target of this name");
    let play = |number| {
        let mut draws = Seed::new(number).stream(name, 0);
        let mut tape = vec![0; usize::try_from(draws.below(longest)).expect("a short tape")];
        draws.fill(&mut tape);
        body(&tape)
    };
    (0..tapes).map(play).sum()
}

#[test]
fn store_survives_random_input() {
    let done = noise("storage", 800, 1600);
    assert!(done > 20_000, "only {done} steps were done");
}

#[test]
fn file_of_random_bytes_is_rejected() {
    assert_eq!(noise("config", 2000, 300), 0);
}
