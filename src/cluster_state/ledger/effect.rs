//! What a log entry does to the state machine.

use bytes::Bytes;

use crate::application::state_machine::{ApplyError, Context, RulesInForce, StateMachine};
use crate::base::id::LogIndex;
use crate::cluster_state::session::{Call, ClusterTime, ControlEntry};

/// A call that changes the state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effect<'a> {
    /// A command is applied.
    Command(&'a [u8]),
    /// A session has ended.
    SessionEnd(LogIndex),
    /// Another version has become active.
    Raise(&'a RulesInForce),
    /// The deadline of the leader's state machine has passed.
    Timer,
}

impl<'a> Effect<'a> {
    /// Returns the effect of a call, if it has one. `version_before` is the version that was active before its entry.
    pub(crate) fn of(context: &Context, call: Call<'a>, version_before: u16) -> Option<Effect<'a>> {
        match call {
            Call::Execute(.., command) => Some(Effect::Command(command)),
            Call::SessionEnded(session) => Some(Effect::SessionEnd(session)),
            Call::Control(ControlEntry::InForce(rules)) => {
                let has_version_changed = context.version != version_before;
                has_version_changed.then_some(Effect::Raise(rules))
            }
            Call::Control(ControlEntry::Timer) => Some(Effect::Timer),
            Call::Control(_) => None,
        }
    }

    /// Makes the call. Only a command has an answer.
    pub(crate) fn perform(
        self,
        context: &Context,
        machine: &mut dyn StateMachine,
    ) -> Result<Bytes, ApplyError> {
        match self {
            Effect::Command(command) => return machine.try_apply(context, command),
            Effect::SessionEnd(session) => machine.session_ended(context, session),
            // A node halts at a version that its binary does not support.
            Effect::Raise(rules) if machine.rules().check(rules).is_err() => {}
            Effect::Raise(_) => machine.raised(context),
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

pub(super) fn context_of_call(
    call: Call<'_>,
    index: LogIndex,
    feature_level: u16,
    active_version: u16,
    time: ClusterTime,
) -> Context {
    let mut context = context_without_session(index, feature_level, active_version, time);
    if let Call::Execute(session, caller, _) = call {
        context.session = session;
        context.caller = caller.copied();
    }
    context
}

/// Returns the context of an entry, without a session.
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
