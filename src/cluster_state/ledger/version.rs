//! The active version of the state machine, and the entries that raise it.

use crate::application::state_machine::RulesInForce;
use crate::cluster_state::session::{Call, ControlEntry};

/// Version of the state machine that is active until the log records one.
const FIRST_VERSION: u16 = 1;

pub(super) fn version_of(rules: Option<&RulesInForce>) -> u16 {
    rules.map_or(FIRST_VERSION, |rules| rules.version)
}

/// Returns whether `next_rules` supersedes the active version: it is the first one, has a new name, or is later.
fn supersedes(in_force: Option<&RulesInForce>, next_rules: &RulesInForce) -> bool {
    in_force.is_none_or(|in_force| in_force.name != next_rules.name || in_force.version < next_rules.version)
}

/// Activates the version in a call. Returns `false` if it is a duplicate: two leaders may have appended the same step.
pub(super) fn activate_version(rules: &mut Option<RulesInForce>, call: Call<'_>) -> bool {
    let Call::Control(ControlEntry::InForce(next_rules)) = call else { return true };
    if !supersedes(rules.as_ref(), next_rules) {
        return false;
    }
    *rules = Some(next_rules.clone());
    true
}
