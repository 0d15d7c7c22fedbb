//! Detects state machines that have diverged: `comparison` hashes answers and small states, and `audits` large states.
//! `verdict` decides which node is wrong.
//!
//! While commands are being applied, the nodes compare a hash of the results about once per second, and of the state if
//! it is at most 256 KiB. They also compare a larger state, by hashing a clone on another thread. They do so at most
//! every 5 s, and wait one second for every 512 KiB of state, so a state of 1 GiB is compared every 34 minutes.
//!
//! A node that differs from the leader exchanges hashes with the others, to find out which of them is wrong:
//!
//! | A node differs from | Effect on that node |
//! |---|---|
//! | a quorum whose members agree | It is unready, so `wait_ready` waits, and unfit to lead. It refuses linearizable queries and backups, so clients turn to another node. |
//! | the leader, and no other voter reports a difference, as with two voters or peers before 0.1.5 | It does not become ready, which stops a rollout. If it is ready, it becomes unready after 5 s, unless a voter is down. |
//! | nodes that also differ from each other, or a quorum that is itself reported as diverged | Only the report. |
//! | others only in the order of its state's bytes, as with a `HashMap` | Only the report. A checksum or compression hides that cause, except in a `Replicated` state. |
//!
//! The node keeps voting and applying commands, and returns to service when a quorum has the same state. Nodes compare
//! only states in the same encoding, so a repair of the snapshot format is no divergence.

pub(super) mod audits;
pub(super) mod comparison;
#[cfg(feature = "quic-base")]
pub(super) mod fingerprint;
pub(super) mod state_hash;
pub(super) mod verdict;
