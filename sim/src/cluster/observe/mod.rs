//! Observes runs: coverage marks, and recordings of nodes.

pub mod coverage;
#[cfg(feature = "cluster")]
pub mod features;
pub(crate) mod questions;
#[cfg(feature = "cluster")]
pub mod recording;

// The path in earlier releases.
#[doc(hidden)]
pub use crate::kit::trace;
