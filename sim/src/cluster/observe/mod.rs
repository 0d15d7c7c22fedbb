//! Observes runs: coverage marks, and recordings of nodes.

pub mod coverage;
pub mod features;
pub(crate) mod questions;
pub mod recording;

// The path in earlier releases.
#[doc(hidden)]
pub use crate::kit::trace;
