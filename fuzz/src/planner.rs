//! Fuzz target for the planner, which places replicas on nodes.

/// Plans the placement of nodes and partitions generated from the tape. Returns the number of partitions that change.
pub fn planner(tape: &[u8]) -> usize {
    rivven_sim::components::placement::play_tape(tape)
}
