//! Type erasure for [`Application`], so that the pure world (the simulation without IO) is compiled only once.
//!
//! A client's *memory* is the state that it keeps between its calls. Each erased state machine and each erased memory carries an
//! `Rc` of its typed application. So no method needs a downcast, which would require `'static`.

use core::ops::{Deref, DerefMut};
use std::rc::Rc;

use bytes::Bytes;
use rivven_cluster::quic::IndirectMachine;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{DatabaseResult, StateMachine};

use super::application::{Application, Call};
use super::ticket::Ticket;
use crate::cluster::storage::block_device::Device;
use crate::kit::linearizability::RegisterCall;

/// Any application, behind a trait object.
#[derive(Clone)]
pub(crate) struct ErasedApplication<'a> {
    app: Rc<dyn DynApplication<'a> + 'a>,
}

impl<'a> ErasedApplication<'a> {
    pub(crate) fn new(app: impl Application + 'a) -> ErasedApplication<'a> {
        // `DynApplication` is implemented for the inner `Rc`, which the state machines and memories share.
        let typed_app = Rc::new(app);
        ErasedApplication { app: Rc::new(typed_app) }
    }
}

/// Declares one method, or with `=> target` defines it as a call of the same method of the target.
///
/// The caller passes `self` as a token, because macro hygiene would otherwise hide it from `target`.
macro_rules! method {
    ($self:ident, $method:ident($($name:ident: $type:ty),*) -> $result:ty) => {
        fn $method(&$self $(, $name: $type)*) -> $result;
    };
    ($self:ident => $target:expr, $method:ident($($name:ident: $type:ty),*) -> $result:ty) => {
        fn $method(&$self $(, $name: $type)*) -> $result {
            $target.$method($($name),*)
        }
    };
}

/// Expands to the methods of [`Application`] that mention no associated type.
///
/// `untyped_methods!(self)` declares them in a trait. `untyped_methods!(self => target)` forwards them to `target`.
macro_rules! untyped_methods {
    ($self:ident $(=> $target:expr)?) => {
        method!($self $(=> $target)?, releases() -> u16);
        method!($self $(=> $target)?, describe_command(command: &[u8]) -> Option<String>);
        method!($self $(=> $target)?, describe_answer(command: &[u8], answer: &[u8]) -> Option<String>);
        method!($self $(=> $target)?, register(call: &Call, answer: Option<&[u8]>) -> Option<RegisterCall>);
        method!($self $(=> $target)?, coordinates() -> bool);
        method!($self $(=> $target)?, fills_disks() -> bool);
        method!($self $(=> $target)?, is_built_in() -> bool);
        method!($self $(=> $target)?, burst_at_ms() -> Option<u64>);
        method!($self $(=> $target)?, silent_command(value: u64) -> Option<Bytes>);
    };
}

// A method that is not forwarded would silently use the trait's default instead of the application's own.
#[deny(clippy::missing_trait_methods)]
impl<'a> Application for ErasedApplication<'a> {
    type Machine = ErasedMachine<'a>;
    /// `None` before the first call of the client.
    type Memory = Option<Box<dyn DynMemory<'a> + 'a>>;

    untyped_methods!(self => self.app);

    fn machine(&self) -> ErasedMachine<'a> {
        self.app.machine()
    }

    fn machine_of(&self, release: u16) -> ErasedMachine<'a> {
        self.app.machine_of(release)
    }

    fn machine_on(&self, release: u16, disk: Device) -> DatabaseResult<ErasedMachine<'a>> {
        self.app.machine_on(release, disk)
    }

    fn impostor(&self) -> Option<ErasedMachine<'a>> {
        self.app.impostor()
    }

    fn check(&self, machine: &ErasedMachine<'a>) -> Result<(), String> {
        let BoxedMachine(machine) = machine.get_ref();
        machine.check()
    }

    fn call(&self, memory: &mut Self::Memory, ticket: Ticket, rng: &mut Stream) -> Call {
        memory.get_or_insert_with(|| self.app.new_memory()).call(ticket, rng)
    }

    fn told(&self, memory: &mut Self::Memory, call: &Call, answer: &[u8]) {
        memory.get_or_insert_with(|| self.app.new_memory()).told(call, answer);
    }
}

/// The dyn-compatible form of [`Application`].
trait DynApplication<'a> {
    untyped_methods!(self);
    fn machine(&self) -> ErasedMachine<'a>;
    /// Creates the state machine of a release of the application.
    fn machine_of(&self, release: u16) -> ErasedMachine<'a>;
    /// Opens the state machine of a release, with its database on `disk`.
    fn machine_on(&self, release: u16, disk: Device) -> DatabaseResult<ErasedMachine<'a>>;
    /// Creates the state machine of another application, as if an operator had deployed the wrong binary.
    fn impostor(&self) -> Option<ErasedMachine<'a>>;
    fn new_memory(&self) -> Box<dyn DynMemory<'a> + 'a>;
}

impl<'a, A: Application + 'a> DynApplication<'a> for Rc<A> {
    // `**self` is the `A` in the `Rc`. Forwarding to `self` would recurse.
    untyped_methods!(self => **self);

    fn machine(&self) -> ErasedMachine<'a> {
        erase_machine(self, A::machine(self))
    }

    fn machine_of(&self, release: u16) -> ErasedMachine<'a> {
        erase_machine(self, A::machine_of(self, release))
    }

    fn machine_on(&self, release: u16, disk: Device) -> DatabaseResult<ErasedMachine<'a>> {
        Ok(erase_machine(self, A::machine_on(self, release, disk)?))
    }

    fn impostor(&self) -> Option<ErasedMachine<'a>> {
        A::impostor(self).map(|machine| erase_machine(self, machine))
    }

    fn new_memory(&self) -> Box<dyn DynMemory<'a> + 'a> {
        Box::new(WithApp { app: Rc::clone(self), value: A::Memory::default() })
    }
}

/// A state machine or a client's memory, with the application that knows its type.
#[derive(Clone)]
struct WithApp<A, T> {
    app: Rc<A>,
    value: T,
}

/// The state machine of [`ErasedApplication`]. `IndirectMachine` implements [`StateMachine`] for a pointer to one.
type ErasedMachine<'a> = IndirectMachine<BoxedMachine<'a>>;

fn erase_machine<'a, A: Application + 'a>(app: &Rc<A>, machine: A::Machine) -> ErasedMachine<'a> {
    IndirectMachine::new(BoxedMachine(Box::new(WithApp { app: Rc::clone(app), value: machine })))
}

/// A [`DynMachine`] that dereferences to its state machine.
pub(crate) struct BoxedMachine<'a>(Box<dyn DynMachine<'a> + 'a>);

impl<'a> Deref for BoxedMachine<'a> {
    type Target = dyn StateMachine + 'a;

    fn deref(&self) -> &Self::Target {
        self.0.state_machine()
    }
}

impl DerefMut for BoxedMachine<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.0.state_machine_mut()
    }
}

/// A state machine of any application, on which [`Application::check`] can be called.
trait DynMachine<'a> {
    fn state_machine(&self) -> &(dyn StateMachine + 'a);
    fn state_machine_mut(&mut self) -> &mut (dyn StateMachine + 'a);
    fn check(&self) -> Result<(), String>;
}

impl<'a, A: Application + 'a> DynMachine<'a> for WithApp<A, A::Machine> {
    fn state_machine(&self) -> &(dyn StateMachine + 'a) {
        &self.value
    }

    fn state_machine_mut(&mut self) -> &mut (dyn StateMachine + 'a) {
        &mut self.value
    }

    fn check(&self) -> Result<(), String> {
        self.app.check(&self.value)
    }
}

/// The [`Application::Memory`] of any application.
pub(crate) trait DynMemory<'a> {
    /// Generates the client's next call, whose unique ID is `ticket`.
    fn call(&mut self, ticket: Ticket, rng: &mut Stream) -> Call;
    /// Handles the answer to the client's last call.
    fn told(&mut self, call: &Call, answer: &[u8]);
    fn clone_boxed(&self) -> Box<dyn DynMemory<'a> + 'a>;
}

impl<'a, A: Application + 'a> DynMemory<'a> for WithApp<A, A::Memory> {
    fn call(&mut self, ticket: Ticket, rng: &mut Stream) -> Call {
        self.app.call(&mut self.value, ticket, rng)
    }

    fn told(&mut self, call: &Call, answer: &[u8]) {
        self.app.told(&mut self.value, call, answer);
    }

    fn clone_boxed(&self) -> Box<dyn DynMemory<'a> + 'a> {
        Box::new(self.clone())
    }
}

impl<'a> Clone for Box<dyn DynMemory<'a> + 'a> {
    fn clone(&self) -> Self {
        self.clone_boxed()
    }
}
