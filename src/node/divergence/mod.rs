//! Detects state machines that have diverged: `comparison` hashes answers and small states, and `audits` large states.
//! `verdict` decides which node is wrong.

pub(super) mod audits;
pub(super) mod comparison;
pub(super) mod state_hash;
pub(super) mod verdict;
