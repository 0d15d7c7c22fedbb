//! What the workloads write and the checkers read: the application, the history of its clients, and shared encodings.

pub(crate) mod alarms;
mod application;
pub(crate) mod erased;
pub(crate) mod formats;
pub mod history;
pub mod ledger;
mod limits;
pub(crate) mod marks;
pub(crate) mod names;
pub(crate) mod recorded;
pub(crate) mod ticket;

pub use self::application::{Application, Call};
pub(crate) use self::limits::LimitsByIndex;
pub use self::recorded::{Executed, Recorded, SessionEnd};
pub use self::ticket::Ticket;
pub use crate::kit::linearizability::{RegisterAction, RegisterCall};
