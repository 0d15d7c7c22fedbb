//! Plans the [faults](crate::kit::faults) that depend on the shape of a cluster, and the actions of its operators.

mod database;
mod draw;
mod machine;
mod operations;
mod procedures;
mod targeted;
mod trials;

pub use self::database::{add_database, add_space_limits_and_fetches};
pub(crate) use self::draw::draw_plan_from_tape;
pub use self::draw::{draw_plan, lost_nodes, tolerated_loss_count};
pub use self::machine::add_state_machine_faults;
pub use self::operations::add_operation;
pub use self::procedures::{add_combined_operations, add_maintenance};
pub use self::trials::add_final_faults;
pub use crate::kit::faults::bursts::{damaged_nodes, removed_voter_count_max};
