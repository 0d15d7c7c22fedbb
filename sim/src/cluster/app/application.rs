//! The trait of an application, and the calls of its clients.

use bytes::Bytes;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{DatabaseResult, StateMachine};

use crate::cluster::app::ticket::Ticket;
use crate::cluster::storage::block_device::Device;
use crate::kit::linearizability::RegisterCall;

/// A state machine and its workload.
///
/// # Example
///
/// This runs a counter for three seeds, and shrinks the scenario if a seed fails:
///
/// ```
/// use bytes::Bytes;
/// use rivven_cluster::id::LogIndex;
/// use rivven_cluster::proto::rng::Stream;
/// use rivven_cluster::state_machine::{RestoreError, StateMachine};
/// use rivven_sim::scenario::{Scenario, WorldKind};
/// use rivven_sim::cluster::search::shrink::shrink;
/// use rivven_sim::workload::app::{Application, Call, Ticket};
/// use rivven_sim::world::{self, Options, Report, pure};
///
/// struct Counter(u64);
///
/// impl StateMachine for Counter {
///     fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
///         self.0 += 1;
///         self.snapshot()
///     }
///
///     fn query(&self, _query: &[u8]) -> Bytes {
///         self.snapshot()
///     }
///
///     fn snapshot(&self) -> Bytes {
///         Bytes::copy_from_slice(&self.0.to_le_bytes())
///     }
///
///     fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
///         let bytes = snapshot.try_into().map_err(|_| RestoreError("expected 8 bytes".to_owned()))?;
///         self.0 = u64::from_le_bytes(bytes);
///         Ok(())
///     }
/// }
///
/// #[derive(Clone)]
/// struct Increments;
///
/// impl Application for Increments {
///     type Machine = Counter;
///     type Memory = ();
///
///     fn machine(&self) -> Counter {
///         Counter(0)
///     }
///
///     fn call(&self, _memory: &mut (), _ticket: Ticket, rng: &mut Stream) -> Call {
///         if rng.chance(1, 2) { Call::Command("increment".into()) } else { Call::Query("value".into()) }
///     }
/// }
///
/// /// Runs a scenario on sans-IO nodes, in the *pure* world.
/// ///
/// /// `contain` catches a panic and reports it as a violation, so that the scenario can be shrunk.
/// fn run(scenario: &Scenario) -> Report {
///     world::contain(|report| *report = pure::run(scenario.clone(), Increments, Options::default()))
/// }
///
/// fn main() {
///     for seed in 13..16 {
///         let scenario = Scenario::draw(seed, WorldKind::Pure);
///         let runs_max = 300;
///         if let Some(shrunk) = shrink(&scenario, runs_max, &run) {
///             panic!("seed {seed}: {}\n{}", shrunk.violation, shrunk.scenario.to_text());
///         }
///     }
/// }
/// ```
pub trait Application: Clone {
    /// The state machine that every node runs.
    type Machine: StateMachine;
    /// The state that a simulated client keeps between its calls, such as the values that it has read.
    type Memory: Clone + Default;

    /// Creates the initial state machine of a node. It must always return the same state.
    fn machine(&self) -> Self::Machine;

    /// Returns the number of releases of the application. The default is 1.
    ///
    /// If there are several releases, all nodes start with the first release, and are upgraded in random order, one release at
    /// a time.
    fn releases(&self) -> u16 {
        1
    }

    /// Creates the initial state machine of a release. Releases are numbered from 1.
    ///
    /// Each release should return different [`rules`](StateMachine::rules).
    fn machine_of(&self, _release: u16) -> Self::Machine {
        self.machine()
    }

    /// Opens the state machine of a node whose state is [on disk](rivven_cluster::state_machine::Stored).
    ///
    /// `disk` is the node's simulated disk. It survives the process, and loses power and fails together with the node's log.
    /// It is a redb `StorageBackend`, and has [named files](Device::files) for other storage engines and for
    /// `Stored::folder`. The default implementation ignores `disk`, and calls [`machine_of`](Application::machine_of).
    ///
    /// # Errors
    ///
    /// Returns the error of the database. The simulator reports it as a violation unless the disk has a fault.
    fn machine_on(&self, release: u16, _disk: Device) -> DatabaseResult<Self::Machine> {
        Ok(self.machine_of(release))
    }

    /// Generates a client's next call.
    ///
    /// `ticket` is the unique ID of the call. To keep the run deterministic, take all randomness from `rng`.
    fn call(&self, memory: &mut Self::Memory, ticket: Ticket, rng: &mut Stream) -> Call;

    /// Handles the response to a client's last call: `answer` is what the state machine has returned.
    fn told(&self, _memory: &mut Self::Memory, _call: &Call, _answer: &[u8]) {}

    /// Describes a command for violations and for the [report](crate::kit::report).
    fn describe_command(&self, _command: &[u8]) -> Option<String> {
        None
    }

    /// Describes the answer to a command, like [`describe_command`](Application::describe_command).
    fn describe_answer(&self, _command: &[u8], _answer: &[u8]) -> Option<String> {
        None
    }

    /// Checks the application's invariants. The simulator calls this on every node after each command.
    ///
    /// # Errors
    ///
    /// Returns a description of the violated invariant.
    fn check(&self, _machine: &Self::Machine) -> Result<(), String> {
        Ok(())
    }

    /// Interprets a call as a read, write or compare-and-set of a register, or returns `None` if it is none of these.
    ///
    /// `answer` is `None` if the client has received no response. The simulator can check the history of each register for
    /// linearizability, without trusting the order of the log. It also decodes these operations in an exported history.
    fn register(&self, _call: &Call, _answer: Option<&[u8]>) -> Option<RegisterCall> {
        None
    }

    /// Returns whether the [coordination workload](crate::cluster::workload::coordination) (locks, transactions and
    /// watches) may run alongside this application's clients.
    ///
    /// Return `true` only if the state machine is a [`KeyValue`](rivven_cluster::KeyValue) or a
    /// [`WithMap`](rivven_cluster::kv::WithMap).
    fn coordinates(&self) -> bool {
        false
    }

    /// Returns whether extra clients write until the disks are full. Only the built-in application has such clients.
    #[doc(hidden)]
    fn fills_disks(&self) -> bool {
        false
    }

    /// Returns whether this is the simulator's built-in application, whose state the checkers model.
    #[doc(hidden)]
    fn is_built_in(&self) -> bool {
        false
    }

    /// Returns the time of a burst of commands from extra clients, if there is one. Only the built-in application has such clients.
    #[doc(hidden)]
    fn burst_at_ms(&self) -> Option<u64> {
        None
    }

    /// Creates the state machine of a different application, with a different name in its [`rules`](StateMachine::rules).
    ///
    /// The fault `wrong-program` starts a node with it, as if an operator had deployed the wrong binary. With `None`, the
    /// default, that fault has no effect.
    fn impostor(&self) -> Option<Self::Machine> {
        None
    }

    /// Returns a command that stores `value` in a part of the state that no answer depends on, and that is initially 0.
    ///
    /// In some runs, the fault `divergence` applies the command on only one node, so that the states differ while all answers agree.
    /// By default there is no such command.
    fn silent_command(&self, _value: u64) -> Option<Bytes> {
        None
    }
}

/// A client's request to the state machine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Call {
    /// A command, which goes through the log.
    Command(Bytes),
    /// A linearizable query, which does not go through the log.
    Query(Bytes),
}

impl Call {
    /// Returns the bytes of the command or query.
    pub fn bytes(&self) -> &Bytes {
        match self {
            Call::Command(bytes) | Call::Query(bytes) => bytes,
        }
    }
}
