//! Requests from callers: their permissions, and the parts that hold them while they are pending.

pub(super) mod authority;
mod fairness;
pub(super) mod forward;
pub(super) mod full_disk;
pub(super) mod metadata_cache;
pub(super) mod metadata_watch;
pub(super) mod permissions;
pub(super) mod policy;
pub(super) mod proposals;
mod queue;
pub(super) mod reads;
pub(super) mod replies;
pub(super) mod throttle;
pub(super) mod waiting_queries;
