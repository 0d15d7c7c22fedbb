//! The parts that every simulated world runs on: the queue of events, clocks, the order of messages, random choices.

pub(crate) mod arrivals;
pub mod choice;
pub(crate) mod clock;
pub mod event_queue;
pub mod panics;
pub mod turns;

/// One second in nanoseconds.
pub const SECOND: u64 = 1000 * MILLISECOND;

/// One millisecond in nanoseconds.
pub const MILLISECOND: u64 = 1_000_000;

/// One microsecond in nanoseconds.
pub const MICROSECOND: u64 = 1000;

// The path in earlier releases.
#[doc(hidden)]
pub use rivven_cluster::primitives as lock;
