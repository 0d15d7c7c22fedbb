//! The two worlds that run a scenario on a whole cluster.
//!
//! The [`pure`] world drives the sans-IO protocols from an event queue. The [`turmoil`](mod@self::turmoil) world also
//! runs the production driver, QUIC and TLS. [`run()`] selects the world that the scenario names and returns a
//! [`Report`].

mod database;
mod decay;
mod disk;
#[cfg(feature = "cluster")]
mod flights;
pub(crate) mod hosts;
pub(crate) mod identities;
mod inventory;
pub(crate) mod names;
#[cfg(feature = "cluster")]
mod phases;
#[cfg(feature = "cluster")]
pub mod pure;
#[cfg(feature = "cluster")]
mod report;
#[cfg(feature = "cluster")]
mod roster;
#[cfg(feature = "cluster")]
mod run;
mod snapshot_damage;
mod stored;
#[cfg(feature = "cluster")]
pub mod turmoil;

#[cfg(feature = "cluster")]
pub use self::{
    report::{Options, Report},
    run::{contain, run},
};
pub use crate::kit::runtime::panics::catch_panic;
