//! Wrappers that erase the type of a state machine, or put it behind a pointer.
//!
//! A node is generic over its state machine, so it would be compiled again in each application's crate. With a
//! [`BoxedMachine`], it is compiled only once, in this library.

use core::ops::DerefMut;
use core::time::Duration;

use bytes::Bytes;

use crate::application::access::Authorizer;
use crate::application::state_machine::{
    ApplyError, Context, Decoded, Decoder, Frozen, Hashes, QueryContext, Replay, RestoreError, Rules,
    StateMachine, Stored,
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

/// A state machine behind a pointer of type `P`, for the simulator.
///
/// Unlike a [`BoxedMachine`], it need not be `Send` or `'static`.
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

/// For each signature, defines a method that calls the method of the same name on the wrapped state machine.
///
/// Macro hygiene requires that the signature passes in `self`, so it is written as `self: &Self` or `self: &mut Self`.
macro_rules! forward {
    ($(fn $method:ident($self:ident: $self_type:ty $(, $arg:ident: $arg_type:ty)*) $(-> $output:ty)?;)*) => {
        $(
            fn $method($self: $self_type $(, $arg: $arg_type)*) $(-> $output)? {
                $self.0.$method($($arg),*)
            }
        )*
    };
}

/// Forwards every method of [`StateMachine`], which documents them.
macro_rules! forward_all {
    () => {
        forward! {
            fn rules(self: &Self) -> Rules;
            fn raised(self: &mut Self, context: &Context);
            fn apply(self: &mut Self, index: LogIndex, command: &[u8]) -> Bytes;
            fn apply_in(self: &mut Self, context: &Context, command: &[u8]) -> Bytes;
            fn try_apply(self: &mut Self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError>;
            fn authorizer(self: &Self) -> Authorizer;
            fn next_deadline(self: &Self) -> Option<Duration>;
            fn deadline_reached(self: &mut Self, context: &Context);
            fn session_ended(self: &mut Self, context: &Context, session: LogIndex);
            fn recovered(self: &mut Self, context: &Context);
            fn grows(self: &Self, command: &[u8]) -> bool;
            fn waits_for(self: &Self, query: &[u8]) -> Option<Bytes>;
            fn query_again(self: &Self, query: &[u8], seen: LogIndex) -> Bytes;
            fn changed_keys(self: &Self, after: LogIndex) -> Option<Vec<Bytes>>;
            fn query(self: &Self, query: &[u8]) -> Bytes;
            fn query_in(self: &Self, context: &QueryContext, query: &[u8]) -> Bytes;
            fn freeze_query(self: &Self, context: &QueryContext, query: &[u8]) -> Option<Frozen>;
            fn runs_inline(self: &Self) -> bool;
            fn snapshot(self: &Self) -> Bytes;
            fn is_larger_than(self: &Self, bytes: usize) -> Option<bool>;
            fn freeze(self: &Self) -> Frozen;
            fn restore(self: &mut Self, snapshot: &[u8]) -> Result<(), RestoreError>;
            fn restore_as(self: &mut Self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError>;
            fn decoder(self: &Self) -> Option<Decoder>;
            fn exchange(self: &mut Self, decoded: &mut Decoded) -> bool;
            fn verifier(self: &Self) -> Option<Decoder>;
            fn stored(self: &Self) -> Option<&Stored>;
            fn replay(self: &Self) -> Option<&dyn Replay>;
            fn recorded_hashes(self: &Self) -> Option<Hashes>;
        }
    };
}

// If `forward_all!` missed a method, the trait's default would silently run instead of the application's implementation.
#[deny(clippy::missing_trait_methods)]
impl StateMachine for BoxedMachine {
    forward_all!();
}

impl<P: DerefMut<Target: StateMachine>> StateMachine for IndirectMachine<P> {
    forward_all!();
}

/// An observer that calls a function with each event of a node.
pub(crate) struct EventCallback(pub(crate) fn(&Event));

impl Observer<BoxedMachine> for EventCallback {
    fn output(&mut self, _now: Instant, output: &Output) {
        let Self(callback) = self;
        if let Output::Event(event) = output {
            callback(event);
        }
    }
}
