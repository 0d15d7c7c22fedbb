//! Simulation of SWIM alone, at sizes that are too expensive for complete nodes: ten thousand members and more.
//!
//! [`world`] runs the production state machines on a queue of events. [`theory`] measures what the literature
//! promises, and reports where it is not met. [`chaos`] searches for an order of events that breaks a small cluster.
//! [`fleet`] plays what happens to many members at once. [`small`] tries all orders of a few events.
//! `solo` gives one member drawn settings, invalid messages and floods.

pub mod chaos;
pub mod fleet;
pub mod small;
mod solo;
pub mod theory;
pub mod world;

#[doc(hidden)]
pub use self::theory as gates;
