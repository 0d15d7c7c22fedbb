//! Fuzz target for three complete nodes, driven in a loop as an application would drive them. Messages are delayed,
//! duplicated, lost and, for half of the tapes, corrupted.

/// Runs the steps of a tape under the rules of the simulator's world `nodes`. Returns the number of requests that
/// succeeded.
pub fn node(tape: &[u8]) -> usize {
    rivven_sim::components::nodes::play_tape(tape)
}
