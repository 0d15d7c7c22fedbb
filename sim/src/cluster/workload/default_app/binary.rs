//! The state machines of the binaries that a simulated node can run, as one type.

use core::ops::{Deref, DerefMut};

use rivven_cluster::kv::{KeyValue, WithMap};
use rivven_cluster::state_machine::{Context, Rules, StateMachine, Stored};
use rivven_cluster::{Replicated, Typed};
use serde::{Deserialize, Serialize};

use crate::cluster::app::ledger::Ledger;

/// The state machine of the binary that a node runs. It dereferences to [`StateMachine`].
///
/// [`WithMap`] puts the library's key-value store next to another state machine.
pub enum Binary {
    /// The key-value store alone.
    Map(KeyValue),
    /// The store next to the first release of the ledger.
    LedgerRelease1(WithMap<Typed<Ledger<1>>>),
    /// The store next to the second release.
    LedgerRelease2(WithMap<Typed<Ledger<2>>>),
    /// The store next to a ledger whose state is on disk.
    OnDisk(WithMap<Stored>),
    /// Another application, which an operator has deployed by mistake.
    Impostor(Typed<Impostor>),
}

/// The state of another application: the number of commands that it has applied.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Impostor(u64);

impl Replicated for Impostor {
    type Command = ();
    /// The result of a command.
    type Answer = ();
    type Query = ();
    /// The result of a query.
    type Reply = u64;

    fn rules() -> Rules {
        let supported_versions = 1..=2;
        Rules::new("impostor", supported_versions)
    }

    fn apply(&mut self, _context: &Context, _command: ()) {
        self.0 += 1;
    }

    fn query(&self, _query: ()) -> u64 {
        self.0
    }
}

impl Deref for Binary {
    type Target = dyn StateMachine;

    fn deref(&self) -> &Self::Target {
        match self {
            Binary::Map(machine) => machine,
            Binary::LedgerRelease1(machine) => machine,
            Binary::LedgerRelease2(machine) => machine,
            Binary::OnDisk(machine) => machine,
            Binary::Impostor(machine) => machine,
        }
    }
}

impl DerefMut for Binary {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Binary::Map(machine) => machine,
            Binary::LedgerRelease1(machine) => machine,
            Binary::LedgerRelease2(machine) => machine,
            Binary::OnDisk(machine) => machine,
            Binary::Impostor(machine) => machine,
        }
    }
}
