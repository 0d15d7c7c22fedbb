//! Fuzz target for the metadata and its commands.

/// Applies metadata commands generated from the tape. Returns the number of accepted commands.
pub fn metadata(tape: &[u8]) -> usize {
    rivven_sim::components::metadata::play_tape(tape)
}
