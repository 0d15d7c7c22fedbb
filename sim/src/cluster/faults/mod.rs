//! Plans the [faults](crate::kit::faults) that depend on the shape of a cluster, and the actions of its operators.

mod database;
mod draw;
mod machine;
mod operations;
mod procedures;
mod targeted;
mod trials;

pub use self::database::{add_database, add_scarcity};
pub(crate) use self::draw::of_tape;
pub use self::draw::{budget, lost_nodes, plan};
pub use self::machine::add_machine;
pub use self::operations::add_operation;
pub use self::procedures::{add_everything, add_maintenance};
pub use self::trials::add_trial;
pub use crate::kit::faults::bursts::{damaged_nodes, voters_taken};
