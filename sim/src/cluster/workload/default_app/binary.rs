//! The state machines of the binaries that a simulated node can run, as one type.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::access::Authorizer;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{KeyValue, WithMap};
use rivven_cluster::state_machine::{
    ApplyError, Context, Decoded, Decoder, Frozen, QueryContext, RestoreError, Rules, StateMachine, Stored,
};
use rivven_cluster::{Replicated, Typed};
use serde::{Deserialize, Serialize};

use crate::cluster::app::ledger::Ledger;

/// The state machine of a node.
pub enum Binary {
    /// The key-value store alone.
    Map(KeyValue),
    /// The store next to the first release of the ledger.
    First(WithMap<Typed<Ledger<1>>>),
    /// The store next to the second release.
    Second(WithMap<Typed<Ledger<2>>>),
    /// The store next to a ledger whose state is on disk.
    OnDisk(WithMap<Stored>),
    /// Another application.
    Other(Typed<Impostor>),
}

/// The state of another application, which counts commands.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Impostor(u64);

impl Replicated for Impostor {
    type Command = ();
    type Answer = ();
    type Query = ();
    type Reply = u64;

    fn rules() -> Rules {
        Rules::new("impostor", 1..=2)
    }

    fn apply(&mut self, _context: &Context, (): ()) {
        self.0 += 1;
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

macro_rules! each {
    ($binary:expr, $machine:ident => $call:expr) => {
        match $binary {
            Binary::Map($machine) => $call,
            Binary::First($machine) => $call,
            Binary::Second($machine) => $call,
            Binary::OnDisk($machine) => $call,
            Binary::Other($machine) => $call,
        }
    };
}

impl StateMachine for Binary {
    fn rules(&self) -> Rules {
        each!(self, machine => machine.rules())
    }

    fn stored(&self) -> Option<&Stored> {
        each!(self, machine => machine.stored())
    }

    fn raised(&mut self, context: &Context) {
        each!(self, machine => machine.raised(context));
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        each!(self, machine => machine.apply(index, command))
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        each!(self, machine => machine.apply_in(context, command))
    }

    fn next_deadline(&self) -> Option<Duration> {
        each!(self, machine => machine.next_deadline())
    }

    fn deadline_reached(&mut self, context: &Context) {
        each!(self, machine => machine.deadline_reached(context));
    }

    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        each!(self, machine => machine.try_apply(context, command))
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        each!(self, machine => machine.query_in(context, query))
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        each!(self, machine => machine.freeze_query(context, query))
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        each!(self, machine => machine.session_ended(context, session));
    }

    fn recovered(&mut self, context: &Context) {
        each!(self, machine => machine.recovered(context));
    }

    fn authorizer(&self) -> Authorizer {
        each!(self, machine => machine.authorizer())
    }

    fn grows(&self, command: &[u8]) -> bool {
        each!(self, machine => machine.grows(command))
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        each!(self, machine => machine.waits_for(query))
    }

    fn query_again(&self, query: &[u8], seen: LogIndex) -> Bytes {
        each!(self, machine => machine.query_again(query, seen))
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        each!(self, machine => machine.changed_keys(after))
    }

    fn query(&self, query: &[u8]) -> Bytes {
        each!(self, machine => machine.query(query))
    }

    fn snapshot(&self) -> Bytes {
        each!(self, machine => machine.snapshot())
    }

    fn is_larger_than(&self, bytes: usize) -> Option<bool> {
        each!(self, machine => machine.is_larger_than(bytes))
    }

    fn verifier(&self) -> Option<Decoder> {
        each!(self, machine => machine.verifier())
    }

    fn freeze(&self) -> Frozen {
        each!(self, machine => machine.freeze())
    }

    fn decoder(&self) -> Option<Decoder> {
        each!(self, machine => machine.decoder())
    }

    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        each!(self, machine => machine.exchange(decoded))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        each!(self, machine => machine.restore(snapshot))
    }

    fn restore_as(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        each!(self, machine => machine.restore_as(version, snapshot))
    }
}
