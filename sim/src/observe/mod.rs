//! Observes runs: the trace, the coverage marks, and recordings of nodes.

pub mod coverage;
pub mod features;
pub(crate) mod questions;
pub mod recording;
pub mod trace;
