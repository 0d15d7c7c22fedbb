//! Fuzz target for three Raft members. Messages are delayed, duplicated and lost, and processes crash. The logs are
//! never compacted, and the membership never changes; the `cluster` target covers both.

/// Runs the steps of a tape, and returns the number of committed entries.
pub fn raft(tape: &[u8]) -> usize {
    rivven_sim::components::raft::play_tape(tape)
}
