//! The state machine of a simulated cluster and the workload of its clients.
//!
//! Implement [`Application`] to simulate your own state machine, or use the built-in
//! [`DefaultApp`](super::default_app::DefaultApp). The world
//! prefixes each command with a unique [`Ticket`], so that the checkers can tell commands apart. It removes the ticket
//! before the state machine sees the command.

pub use crate::cluster::app::{
    Application, Call, Executed, Recorded, RegisterAction, RegisterCall, SessionEnd, Ticket,
};
