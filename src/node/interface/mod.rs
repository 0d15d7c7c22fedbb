//! The types through which a driver reaches a node.
//!
//! | Module | Content |
//! |---|---|
//! | `machine` | [`NodeMachine`](super::NodeMachine), whose one `poll` yields everything that a driver must do |
//! | `drain` | Its implementation |
//! | `input`, `output`, `opaque`, `job`, `store_task` | Its inputs and outputs, and the opaque values in them |
//! | `storage`, `memory` | The trait of the store that runs its tasks, and a store without a disk |
//! | `erased_store` | Any store as a trait object |
//! | `store_guard` | The rule that the first error of a store is final, and its saver of snapshots |
//! | `receipt`, `watchdog` | Following tasks and jobs, and reporting the mistakes of a driver |
//! | `maintenance` | The schedule of the store's maintenance |
//! | `released` | The first interface, [`Node`](super::Node) as a `Machine` |
//! | `inspect` | The read-only methods, which both have |
//! | `offload` | The methods that move the calls of the state machine into jobs |

mod drain;
mod erased_store;
pub(super) mod input;
mod inspect;
pub(super) mod job;
pub(super) mod machine;
pub(super) mod maintenance;
pub(super) mod memory;
mod offload;
pub(super) mod opaque;
pub(super) mod output;
mod receipt;
mod released;
pub(super) mod storage;
pub(super) mod store_guard;
pub(super) mod store_task;
pub(super) mod timing;
mod watchdog;

#[cfg(test)]
mod tests;
