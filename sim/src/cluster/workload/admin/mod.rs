//! Admin workload: an operator who constantly changes the topics and nodes of a simulated cluster.
//!
//! Each change is a command to the metadata. It is based on the metadata of some node, which may be outdated. So some
//! of the commands make sense and others do not, and the cluster must handle both.

mod commands;
mod requests;

pub use self::commands::{create_large, draw_command, move_replicas};
pub(super) use self::requests::administer;
