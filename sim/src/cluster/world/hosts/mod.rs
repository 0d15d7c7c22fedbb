//! Simulated hosts for the production `RaftNode`: its sockets, its disk, its clock, and the observer that feeds the checkers.
//!
//! Two schedulers run these hosts: turmoil in the [turmoil world](super::turmoil), and that of [`crate::application`].

pub(crate) mod boxed_disk;
pub(crate) mod clock;
mod disk;
pub(crate) mod faults;
pub(crate) mod hardware;
pub(crate) mod net;
pub(crate) mod pause;
pub(crate) mod probe;
pub(crate) mod site;
