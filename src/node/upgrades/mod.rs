//! Rolling upgrades: the feature level of the library, and the version of the state machine.

pub(super) mod features;
pub(super) mod versions;
