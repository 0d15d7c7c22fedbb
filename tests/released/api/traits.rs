//! An implementation that has only the required items of a released trait stays complete.

use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use rivven_cluster::driver::{Completion, Dropped, StorageError};
use rivven_cluster::id::{LogIndex, PeerName, ReadId};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::payload::Cover;
use rivven_cluster::state_machine::DatabaseResult;
use rivven_cluster::time::{Instant, WallSeconds};
use rivven_cluster::*;
use serde::{Deserialize, Serialize};

use crate::any;

/// A type of a program. It derives nothing, so that it does not satisfy a new supertrait.
pub struct Program;

/// A typed state of a program.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct State;

/// Implements each trait with exactly the listed items.
macro_rules! required {
    ($(impl $trait:ty => $type:ty {
        $(type $associated:ident = $value:ty;)*
        $(fn $name:ident $parameters:tt $(-> $result:ty)?;)*
        $(async fn $async_name:ident $async_parameters:tt -> $output:ty;)*
    })*) => {
        $(impl $trait for $type {
            $(type $associated = $value;)*
            $(fn $name $parameters $(-> $result)? { any() })*
            $(async fn $async_name $async_parameters -> $output { any() })*
        })*
    };
}

/// Uses each trait with `dyn`, which a new generic method would prevent even if it had a default.
macro_rules! dyn_compatible {
    ($($trait:path),* $(,)?) => {
        $(const _: Option<&dyn $trait> = None;)*
    };
}

required! {
    impl driver::Clock => Program {
        fn now(&self) -> Instant;
        fn wake_at(&self, _: Instant) -> tokio::time::Instant;
        fn wall(&self) -> WallSeconds;
    }
    impl driver::Disk => Program {
        fn submit(&mut self, _: node::WriteBatch);
        fn read(&mut self, _: ReadId, _: Read);
        fn save(&mut self, _: raft::Snapshot);
        fn build(&mut self, _: state_machine::Frozen);
        async fn completed(&mut self) -> Completion;
    }
    impl driver::FileBytes => Program {
        fn length(&self) -> io::Result<u64>;
        fn read(&self, _: u64, _: &mut [u8]) -> io::Result<()>;
        fn write(&mut self, _: u64, _: &[u8]) -> io::Result<()>;
        fn sync(&mut self) -> io::Result<()>;
    }
    impl driver::Folder => Program {
        type File = Program;
        fn list(&self) -> io::Result<Vec<String>>;
        fn open(&self, _: &str) -> io::Result<Program>;
        fn create(&self, _: &str) -> io::Result<Program>;
        fn rename(&self, _: &str, _: &str) -> io::Result<()>;
        fn remove(&self, _: &str) -> io::Result<()>;
        fn sync(&self) -> io::Result<()>;
        fn place(&self) -> String;
        fn share(&self) -> Program;
    }
    impl driver::Observer<Program> => Program {}
    impl driver::SnapshotSaver => Program {
        fn save(&mut self, _: &raft::Snapshot) -> Result<(), StorageError>;
    }
    impl driver::Storage => Program {
        fn recover(&mut self) -> Result<node::Durable, StorageError>;
        fn write(&mut self, _: &node::WriteBatch) -> Result<(), StorageError>;
        fn read(&mut self, _: &Read) -> Result<Vec<Batch>, StorageError>;
        fn save(&mut self, _: &raft::Snapshot) -> Result<(), StorageError>;
    }
    impl driver::Transport => Program {
        fn send(&mut self, _: &node::Peer, _: node::Message) -> Result<(), Dropped>;
        fn dial(&mut self, _: PeerName);
        fn hang_up(&mut self, _: &PeerName);
        fn gossip(&mut self, _: swim::Output);
    }
    impl machine::Machine => Program {
        type Input = Program;
        type Output = Program;
        fn handle(&mut self, _: Instant, _: Program);
        fn handle_timeout(&mut self, _: Instant);
        fn poll(&mut self) -> Option<Program>;
        fn deadline(&self) -> Option<Instant>;
    }
    impl payload::Disguise => Program {
        fn plain(&self, _: &[u8]) -> Cover;
        fn entry(&self, _: &[u8]) -> Cover;
        fn records(&self, _: &[u8]) -> Cover;
        fn snapshot(&self, _: &[u8]) -> Cover;
        fn part(&self, _: &[u8]) -> Cover;
        fn checksum(&self, _: u64) -> u64;
    }
    impl quic::Resolver => Program {
        fn resolve(&self, _: &PeerName) -> quic::BoxFuture<io::Result<Vec<SocketAddr>>>;
    }
    impl state_machine::Database => Program {
        fn apply(&mut self, _: &state_machine::Context, _: &[u8]) -> DatabaseResult<Bytes>;
        fn insert(&mut self, _: &[u8], _: &[u8]) -> DatabaseResult<()>;
        fn clear(&mut self) -> DatabaseResult<()>;
        fn commit(&mut self, _: &[state_machine::JournalChange], _: bool) -> DatabaseResult<()>;
        fn view(&self) -> DatabaseResult<Box<dyn state_machine::View>>;
    }
    impl state_machine::StateMachine => Program {
        fn apply(&mut self, _: LogIndex, _: &[u8]) -> Bytes;
        fn query(&self, _: &[u8]) -> Bytes;
        fn snapshot(&self) -> Bytes;
        fn restore(&mut self, _: &[u8]) -> Result<(), state_machine::RestoreError>;
    }
    impl state_machine::View => Program {
        fn query(&self, _: &state_machine::QueryContext, _: &[u8]) -> DatabaseResult<Bytes>;
        fn rows(&self, _: Option<&[u8]>, _: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()>;
        fn journal(&self, _: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>>;
    }
    impl typed::DatabaseApi => Program {
        type Command = State;
        type Answer = State;
        type Query = State;
        type Reply = State;
        fn api_rules() -> state_machine::Rules;
    }
    impl typed::Replicated => State {
        type Command = State;
        type Answer = State;
        type Query = State;
        type Reply = State;
        fn apply(&mut self, _: &state_machine::Context, _: State) -> State;
        fn query(&self, _: State) -> State;
    }
}

dyn_compatible! {
    driver::Clock, driver::FileBytes, driver::Folder<File = Program>, driver::Observer<Program>,
    driver::SnapshotSaver, driver::Storage, machine::Machine<Input = Program, Output = Program>,
    payload::Disguise, quic::Resolver, state_machine::Database, state_machine::StateMachine,
    state_machine::View,
}
