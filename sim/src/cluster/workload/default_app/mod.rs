//! The simulator's built-in application: the key-value store next to a typed [`ledger`] of accounts.
//!
//! The ledger has two releases with different snapshot formats. It also has timers, long polls, a per-process cache and
//! a query that panics. The [`Program`] of a scenario selects what the nodes run: the second release, an upgrade to it
//! from the first release or from the store alone, or only the store. In names, `Map` means the key-value store.
//!
//! In half of the seeds, the state machine runs off the node's task, and the node continues while a call is in progress.

mod binary;
mod on_disk;
mod retention;

use bytes::Bytes;
use rivven_cluster::Typed;
use rivven_cluster::kv::{Answer, Command, KeyValue, WithMap, own_query};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::quic::IndirectMachine;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{DatabaseResult, Stored};
use rivven_cluster::wire::codec;

pub use self::binary::{Binary, Impostor};
use self::on_disk::LedgerOnDisk;
pub(super) use self::on_disk::{ADD_LARGE_ROW, ADD_LARGE_ROW_UNDECLARED, DELETE_LARGE_ROWS};
use crate::cluster::app::ledger::{self, Ledger};
use crate::cluster::app::{Application, Call, RegisterAction, RegisterCall, Ticket};
use crate::cluster::scenario::conditions::{OnDisk, Program};
use crate::cluster::scenario::shape::Shape;
use crate::cluster::storage::block_device::Device;

/// The release of the ledger that has all commands and queries. Clients encode their calls for it.
type LatestLedger = Typed<Ledger<2>>;

/// The release that the nodes run before an upgrade, if there is one.
const FIRST_RELEASE: u16 = 1;
/// The state machine version with which a cluster starts.
const FIRST_VERSION: u16 = 1;
/// The state machine version that introduces the ledger, in an upgrade from the key-value store alone.
const VERSION_AFTER_MAP_UPGRADE: u16 = 2;
/// Free space below which the disk of a database counts as full, in bytes.
pub(crate) const FREE_BYTES_MIN: u64 = 1024 * 1024;
/// Length of the prefix that marks an encoded command as one for the ledger, in bytes.
const LEDGER_COMMAND_PREFIX_BYTES: usize = 2;

/// The built-in application. Each client uses one private key, some shared keys, and the accounts of the ledger.
#[derive(Clone, Debug)]
pub struct DefaultApp {
    /// The state machine that the nodes run.
    program: Program,
    /// Number of keys that all clients share.
    shared_key_count: u64,
    value_bytes_max: u64,
    /// Whether clients set timers in the ledger.
    sets_alarms: bool,
    /// The settings of the ledger's database; `None` if the ledger keeps its state in memory.
    on_disk: Option<OnDisk>,
}

impl DefaultApp {
    /// Creates the application for a run of this shape.
    pub fn new(shape: &Shape) -> DefaultApp {
        DefaultApp {
            program: shape.program,
            shared_key_count: shape.shared_keys,
            value_bytes_max: shape.value_bytes_max,
            sets_alarms: shape.sets_alarms,
            on_disk: shape.on_disk,
        }
    }

    /// Creates the state machine of a release, with its state in memory.
    fn in_memory_binary(&self, release: u16) -> Binary {
        match (self.program, release) {
            (Program::Map, _) | (Program::MapUpgrade, FIRST_RELEASE) => Binary::Map(KeyValue::default()),
            (Program::LedgerUpgrade, FIRST_RELEASE) => Binary::LedgerRelease1(WithMap::new(Typed::default())),
            (Program::Ledger | Program::LedgerUpgrade, _) => {
                Binary::LedgerRelease2(WithMap::new(Typed::default()))
            }
            (Program::MapUpgrade, _) => Binary::LedgerRelease2(
                WithMap::new(Typed::default()).machine_since(VERSION_AFTER_MAP_UPGRADE),
            ),
        }
    }

    /// Returns a value that names the call with this ticket (its unique ID), padded to a random length.
    fn random_value(&self, ticket: Ticket, rng: &mut Stream) -> Bytes {
        let mut value = format!("{}.{}", ticket.client, ticket.operation);
        let length = to_usize(rng.below(self.value_bytes_max));
        while value.len() < length {
            value.push('-');
        }
        Bytes::from(value)
    }
}

impl Application for DefaultApp {
    type Machine = IndirectMachine<Binary>;
    /// The value that the client last saw, by key.
    type Memory = SortedMap<Bytes, Bytes>;

    fn machine(&self) -> Self::Machine {
        self.machine_of(FIRST_RELEASE)
    }

    /// Returns the number of releases: two if the program is an upgrade.
    fn releases(&self) -> u16 {
        if matches!(self.program, Program::LedgerUpgrade | Program::MapUpgrade) { 2 } else { 1 }
    }

    fn machine_of(&self, release: u16) -> Self::Machine {
        IndirectMachine::new(self.in_memory_binary(release))
    }

    /// Creates the state machine of a release, with the ledger's database on `disk` if the scenario asks for that.
    fn machine_on(&self, release: u16, disk: Device) -> DatabaseResult<Self::Machine> {
        let (mut stored_machine, settings) = match (self.in_memory_binary(release), self.on_disk) {
            (Binary::LedgerRelease1(_), Some(settings)) => {
                (Stored::open(LedgerOnDisk::<1>::open(disk.clone(), settings)?)?, settings)
            }
            (Binary::LedgerRelease2(_), Some(settings)) => {
                (Stored::open(LedgerOnDisk::<2>::open(disk.clone(), settings)?)?, settings)
            }
            (in_memory, _) => return Ok(IndirectMachine::new(in_memory)),
        };
        let has_limited_capacity = settings.capacity > 0;
        if has_limited_capacity {
            disk.set_capacity(settings.capacity);
            stored_machine = stored_machine.folder(disk.files()).reserve_bytes(FREE_BYTES_MIN);
        }
        let machine_with_map = WithMap::new(
            stored_machine.journal_bytes(settings.journal_bytes).transfer_rate(settings.transfer_rate),
        );
        let first_ledger_version =
            if self.program == Program::MapUpgrade { VERSION_AFTER_MAP_UPGRADE } else { FIRST_VERSION };
        Ok(IndirectMachine::new(Binary::OnDisk(machine_with_map.machine_since(first_ledger_version))))
    }

    fn is_built_in(&self) -> bool {
        true
    }

    fn fills_disks(&self) -> bool {
        self.on_disk.is_some_and(|settings| settings.fills)
    }

    fn burst_at_ms(&self) -> Option<u64> {
        // A time of 0 means that there is no burst of commands.
        let burst_at_ms = self.on_disk?.burst_at;
        (burst_at_ms > 0).then_some(burst_at_ms)
    }

    /// Creates the state machine of another application, as if an operator had deployed the wrong binary.
    fn impostor(&self) -> Option<Self::Machine> {
        Some(IndirectMachine::new(Binary::Impostor(Typed::default())))
    }

    /// Returns a command that stores `value`, on which no result depends. It lets a replica diverge unnoticed by clients.
    fn silent_command(&self, value: u64) -> Option<Bytes> {
        Some(LatestLedger::command(&ledger::Command::Scribble(value)))
    }

    fn check(&self, machine: &Self::Machine) -> Result<(), String> {
        match machine.get_ref() {
            Binary::LedgerRelease1(machine_with_map) => machine_with_map.machine().state().check_invariants(),
            Binary::LedgerRelease2(machine_with_map) => machine_with_map.machine().state().check_invariants(),
            // A ledger on disk audits itself.
            Binary::Map(_) | Binary::OnDisk(_) | Binary::Impostor(_) => Ok(()),
        }
    }

    /// Generates the next call of a client.
    fn call(&self, last_seen_values: &mut Self::Memory, ticket: Ticket, rng: &mut Stream) -> Call {
        let value = self.random_value(ticket, rng);
        let shared_key = Bytes::from(format!("shared {}", rng.below(self.shared_key_count)));
        let private_key = Bytes::from(format!("own {}", ticket.client));
        // Every third client mostly reads, which exposes a deposed leader that still answers queries.
        let is_reader = ticket.client.is_multiple_of(3);
        if is_reader && rng.chance(9, 10) {
            return Call::Query(shared_key);
        }
        if self.sets_alarms && rng.chance(1, 16) {
            let delay_ms = rng.below(1000);
            return Call::Command(LatestLedger::command(&ledger::Command::Alarm(delay_ms)));
        }
        let has_ledger = self.program != Program::Map;
        if has_ledger && rng.chance(1, 4) {
            // While the ledger is being introduced, the meaning of a query would change between two commands.
            let may_query_ledger = self.program != Program::MapUpgrade;
            return if may_query_ledger && rng.chance(1, 3) {
                Call::Query(LatestLedger::query_of(&ledger::Query::draw(rng)))
            } else {
                Call::Command(LatestLedger::command(&ledger::Command::draw(rng)))
            };
        }
        // A `Get` reads through the Raft log, and a query reads without a log entry.
        let command = match rng.below(12) {
            0 | 1 => Command::Put { key: private_key, value },
            2 => Command::Get { key: private_key },
            3 => return Call::Query(private_key),
            4 | 5 => Command::Put { key: shared_key, value },
            6 => Command::Get { key: shared_key },
            7..=9 => return Call::Query(shared_key),
            _ => {
                let expected = last_seen_values.get(&shared_key).cloned();
                Command::CompareAndSet { key: shared_key, expected, value }
            }
        };
        Call::Command(command.encode())
    }

    /// Handles the answer to a call. The value that it shows becomes the expected value of a later compare-and-set.
    fn told(&self, last_seen_values: &mut Self::Memory, call: &Call, answer: &[u8]) {
        let Some(command) = to_store_command(call) else { return };
        let Ok(answer) = Answer::decode(answer) else { return };
        let (key, current_value) = match (command, answer) {
            (Command::Put { key, value } | Command::CompareAndSet { key, value, .. }, Answer::Stored) => {
                (key, Some(value))
            }
            (
                Command::Get { key } | Command::CompareAndSet { key, .. },
                Answer::Value(found_value) | Answer::Conflict(found_value),
            ) => (key, found_value),
            (_, _) => return,
        };
        match current_value {
            Some(value) => last_seen_values.insert(key, value),
            None => last_seen_values.remove(&key),
        };
    }

    fn describe_command(&self, command: &[u8]) -> Option<String> {
        if let Ok(store_command) = codec::decode::<Command>(command) {
            return Some(format!("{store_command:?}"));
        }
        let payload = command.get(LEDGER_COMMAND_PREFIX_BYTES..)?;
        let (_version, ledger_command) = codec::decode::<(u16, ledger::Command)>(payload).ok()?;
        Some(format!("{ledger_command:?}"))
    }

    fn describe_answer(&self, command: &[u8], answer: &[u8]) -> Option<String> {
        let is_store_command = codec::decode::<Command>(command).is_ok();
        if !is_store_command {
            return None;
        }
        let store_answer = Answer::decode(answer).ok()?;
        Some(format!("{store_answer:?}"))
    }

    /// Describes a call of the key-value store as an operation on a register, for the linearizability checker.
    fn register(&self, call: &Call, answer: Option<&[u8]>) -> Option<RegisterCall> {
        let to_text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        let answer = answer.and_then(|answer| Answer::decode(answer).ok());
        let (key, action) = match to_store_command(call)? {
            Command::Put { key, value } => (key, RegisterAction::Write { value: to_text(&value) }),
            Command::Get { key } => {
                // `found` is `None` if the result is unknown, and `Some(None)` if the key is absent.
                let found = match answer {
                    Some(Answer::Value(value)) => Some(value.as_ref().map(to_text)),
                    Some(Answer::Stored | Answer::Conflict(_) | Answer::Malformed) | None => None,
                };
                (key, RegisterAction::Read { found })
            }
            Command::CompareAndSet { key, expected, value } => {
                let was_stored = answer.map(|answer| answer == Answer::Stored);
                let expected = expected.as_ref().map(to_text);
                let value = to_text(&value);
                (key, RegisterAction::CompareAndSet { expected, value, stored: was_stored })
            }
        };
        Some(RegisterCall { key: to_text(&key), action })
    }

    /// Allows the coordination workload, because each release has the key-value store.
    fn coordinates(&self) -> bool {
        true
    }
}

/// Returns the command of the key-value store that a call stands for. A query reads the key that it names.
fn to_store_command(call: &Call) -> Option<Command> {
    match call {
        Call::Command(command) => codec::decode(command).ok(),
        Call::Query(query) if is_ledger_query(query) => None,
        Call::Query(key) => Some(Command::Get { key: key.clone() }),
    }
}

fn is_ledger_query(query: &[u8]) -> bool {
    // `own_query` adds the prefix that routes a query to the ledger, so for an empty query it returns just that prefix.
    let routing_prefix = own_query(&[]);
    query.starts_with(&routing_prefix)
}
