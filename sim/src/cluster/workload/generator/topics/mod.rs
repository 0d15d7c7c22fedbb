//! Calls about topics and the placement of their partitions.

mod changes;
mod reads;

pub(super) use self::changes::change;
pub(super) use self::reads::read;
