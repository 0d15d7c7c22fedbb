//! The health of a node: whether the cluster can rely on it, and which lasting problems it has.

pub(super) mod diagnosis;
pub(super) mod readiness;
mod report;
