//! Observes runs: coverage marks, and the features that meet.

pub mod coverage;
#[cfg(feature = "cluster")]
pub mod features;
pub(crate) mod questions;

// The path in earlier releases.
#[doc(hidden)]
pub use crate::kit::trace;
