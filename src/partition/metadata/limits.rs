//! Limits on the number of partitions.

/// Maximum number of partitions that the metadata can hold. Leaders enforce the lower [`PARTITIONS_ACCEPTED`].
pub const PARTITIONS_MAX: usize = 1_000_000;
/// Maximum number of partitions that the Raft leader allows a cluster to have.
///
/// The limit ensures that the encoded metadata fits into one frame, so that clients can fetch it.
pub const PARTITIONS_ACCEPTED: usize = 300_000;
