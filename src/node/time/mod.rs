//! Cluster time: the clock in the log, and the sessions and timers that expire by it.

pub(super) mod keeper;
pub(super) mod lease_timer;
