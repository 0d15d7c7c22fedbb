//! Erases the type of a state machine whose observer does not need it.
//!
//! The application then compiles no part of the node, not even the code that drops it.

use core::ops::DerefMut;
use core::time::Duration;

use bytes::Bytes;

use crate::application::access::Authorizer;
use crate::application::state_machine::Replay;
use crate::application::state_machine::{
    ApplyError, Context, Decoded, Decoder, Frozen, Hashes, QueryContext, RestoreError, Rules, StateMachine,
    Stored,
};
use crate::base::id::LogIndex;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::{Event, Output};

/// A state machine of any type.
pub struct BoxedMachine(pub(crate) Box<dyn StateMachine + Send>);

impl BoxedMachine {
    /// Erases the type of a state machine.
    pub fn new(state_machine: impl StateMachine + Send + 'static) -> BoxedMachine {
        BoxedMachine(Box::new(state_machine))
    }
}

/// A state machine behind any pointer, for the simulator. It does not have to be `Send` or `'static`.
pub struct IndirectMachine<P>(P);

impl<P> IndirectMachine<P> {
    /// Wraps a pointer to a state machine.
    pub fn new(pointer: P) -> IndirectMachine<P> {
        IndirectMachine(pointer)
    }

    /// Returns the pointer.
    pub fn get_ref(&self) -> &P {
        &self.0
    }
}

/// Defines methods that call the method of the same name on `self.0`.
macro_rules! forward {
    ($($method:ident($self:ident: $receiver:ty $(, $name:ident: $type:ty)*) $(-> $result:ty)?;)*) => {$(
        fn $method($self: $receiver $(, $name: $type)*) $(-> $result)? {
            $self.0.$method($($name),*)
        }
    )*};
}

/// Forwards every method of [`StateMachine`].
macro_rules! forward_all {
    () => {
        forward! {
            rules(self: &Self) -> Rules;
            raised(self: &mut Self, context: &Context);
            apply(self: &mut Self, index: LogIndex, command: &[u8]) -> Bytes;
            apply_in(self: &mut Self, context: &Context, command: &[u8]) -> Bytes;
            try_apply(self: &mut Self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError>;
            authorizer(self: &Self) -> Authorizer;
            next_deadline(self: &Self) -> Option<Duration>;
            deadline_reached(self: &mut Self, context: &Context);
            session_ended(self: &mut Self, context: &Context, session: LogIndex);
            recovered(self: &mut Self, context: &Context);
            grows(self: &Self, command: &[u8]) -> bool;
            waits_for(self: &Self, query: &[u8]) -> Option<Bytes>;
            query_again(self: &Self, query: &[u8], seen: LogIndex) -> Bytes;
            changed_keys(self: &Self, after: LogIndex) -> Option<Vec<Bytes>>;
            query(self: &Self, query: &[u8]) -> Bytes;
            query_in(self: &Self, context: &QueryContext, query: &[u8]) -> Bytes;
            freeze_query(self: &Self, context: &QueryContext, query: &[u8]) -> Option<Frozen>;
            runs_inline(self: &Self) -> bool;
            snapshot(self: &Self) -> Bytes;
            is_larger_than(self: &Self, bytes: usize) -> Option<bool>;
            freeze(self: &Self) -> Frozen;
            restore(self: &mut Self, snapshot: &[u8]) -> Result<(), RestoreError>;
            restore_as(self: &mut Self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError>;
            decoder(self: &Self) -> Option<Decoder>;
            exchange(self: &mut Self, decoded: &mut Decoded) -> bool;
            verifier(self: &Self) -> Option<Decoder>;
            stored(self: &Self) -> Option<&Stored>;
            replay(self: &Self) -> Option<&dyn Replay>;
            recorded_hashes(self: &Self) -> Option<Hashes>;
        }
    };
}

// A default method would silently replace the application's.
#[deny(clippy::missing_trait_methods)]
impl StateMachine for BoxedMachine {
    forward_all!();
}

impl<P: DerefMut<Target: StateMachine>> StateMachine for IndirectMachine<P> {
    forward_all!();
}

/// Passes the events of a node to a function.
pub(crate) struct OnEvent(pub(crate) fn(&Event));

impl Observer<BoxedMachine> for OnEvent {
    fn output(&mut self, _now: Instant, output: &Output) {
        if let Output::Event(event) = output {
            self.0(event);
        }
    }
}
