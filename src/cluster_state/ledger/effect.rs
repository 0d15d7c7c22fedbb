//! What a log entry does to the state machine.

use bytes::Bytes;

use crate::application::state_machine::{ApplyError, Context, RulesInForce, StateMachine};
use crate::base::id::LogIndex;
use crate::cluster_state::session::{Call, ClusterTime, ControlEntry};

/// A [`Call`] that changes the state machine. Most control entries make a call that does not.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effect<'a> {
    /// A command is applied.
    Command(&'a [u8]),
    /// The session with this ID has ended.
    SessionEnd(LogIndex),
    /// The active version of the state machine has changed to this one.
    VersionActivation(&'a RulesInForce),
    /// The timer that the state machine has set has fired on the leader.
    Timer,
}

impl<'a> Effect<'a> {
    /// Returns the effect of a call, if it has one. `version_before` is the version that was active before its entry.
    pub(crate) fn of_call(context: &Context, call: Call<'a>, version_before: u16) -> Option<Effect<'a>> {
        match call {
            Call::Execute { command, .. } => Some(Effect::Command(command)),
            Call::SessionEnded(session) => Some(Effect::SessionEnd(session)),
            Call::Control(ControlEntry::InForce(rules)) => {
                let has_version_changed = context.version != version_before;
                has_version_changed.then_some(Effect::VersionActivation(rules))
            }
            Call::Control(ControlEntry::Timer) => Some(Effect::Timer),
            Call::Control(_) => None,
        }
    }

    /// Calls the matching method of the state machine. Returns the answer to a command, and no bytes for any other effect.
    pub(crate) fn perform(
        self,
        context: &Context,
        machine: &mut dyn StateMachine,
    ) -> Result<Bytes, ApplyError> {
        match self {
            Effect::Command(command) => return machine.try_apply(context, command),
            Effect::SessionEnd(session) => machine.session_ended(context, session),
            Effect::VersionActivation(activated_rules) => {
                // A node halts at a version that its binary does not support, so its state machine is not notified.
                let is_supported = machine.rules().check(activated_rules).is_ok();
                if is_supported {
                    machine.raised(context);
                }
            }
            Effect::Timer => {
                // A command may have moved the deadline since the leader appended the entry.
                if machine.next_deadline().is_some_and(|deadline| deadline <= context.time) {
                    machine.deadline_reached(context);
                }
            }
        }
        Ok(Bytes::new())
    }
}

/// Returns the context of a call that the entry at `index` makes. That of a command includes its session and its caller.
pub(super) fn context_of_call(
    call: Call<'_>,
    index: LogIndex,
    feature_level: u16,
    active_version: u16,
    time: ClusterTime,
) -> Context {
    let mut context = context_without_session(index, feature_level, active_version, time);
    if let Call::Execute { session, caller, .. } = call {
        context.session = session;
        context.caller = caller.copied();
    }
    context
}

pub(super) fn context_without_session(
    index: LogIndex,
    feature_level: u16,
    active_version: u16,
    time: ClusterTime,
) -> Context {
    let mut context = Context::new(index, feature_level);
    context.time = time.elapsed();
    context.version = active_version;
    context
}
