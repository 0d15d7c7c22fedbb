//! One node in a process of its own, for `rivven-sim dev releases`.
//!
//! The simulator compiles this program with the library of an earlier release, and lets it take part in simulated clusters.
//! The flags `first_release` (0.1.0), `unversioned` (before 0.1.2) and `unrestricted` (before 0.1.3) exclude the methods that those
//! releases lack.
#![allow(deprecated, reason = "it is also compiled with the releases that had only the old names")]

#[path = "../../src/cluster/releases/protocol.rs"]
mod protocol;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
#[cfg(not(unrestricted))]
use rivven_cluster::access::Authorizer;
use rivven_cluster::driver::{FileBytes, Folder, Owner, SegmentStorage, Storage};
use rivven_cluster::id::{LogIndex, PartitionId};
use rivven_cluster::kv::KeyValue;
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Config, Input, Limits, Node, Output, StartError};
use rivven_cluster::partition;
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::partition::replicas::Replicas;
use rivven_cluster::rng::Seed;
#[cfg(not(first_release))]
use rivven_cluster::state_machine::Context;
#[cfg(not(unversioned))]
use rivven_cluster::state_machine::Rules;
use rivven_cluster::state_machine::{Frozen, RestoreError, StateMachine};

use self::protocol::{Call, Executed, Files, Refusal, Replica, Start, Turn, read, write};

fn main() -> Result<(), io::Error> {
    if std::env::args().nth(1).is_some_and(|word| word == "feature-level") {
        println!("{FEATURE_LEVEL}");
        return Ok(());
    }
    let mut input = io::stdin().lock();
    let mut output = io::stdout().lock();
    let start: Start = read(&mut input)?;
    let mut process = match Process::start(start) {
        Ok(process) => process,
        Err(refusal) => return write(&mut output, &Err::<Turn, Refusal>(refusal)),
    };
    write(&mut output, &Ok::<Turn, Refusal>(process.turn()))?;
    loop {
        match read(&mut input)? {
            Call::Handle(now, input) => process.node.handle(now, input),
            Call::Timeout(now) => process.node.handle_timeout(now),
            Call::Stop { is_lost } => {
                let files = if is_lost { process.before } else { process.folder.files() };
                return write(&mut output, &files);
            }
        }
        write(&mut output, &process.turn())?;
    }
}

/// A node with its store.
struct Process {
    node: Node<Recorded>,
    storage: SegmentStorage<Memory>,
    folder: Memory,
    /// The files before the last write.
    before: Files,
}

impl Process {
    #[expect(clippy::wildcard_enum_match_arm, reason = "each release has other errors")]
    fn start(start: Start) -> Result<Process, Refusal> {
        let other = |error: &dyn core::fmt::Display| Refusal::Other(error.to_string());
        let folder = Memory::of(start.files);
        let cluster = "simulated".parse().map_err(|error| other(&error))?;
        let owner = Owner { cluster, node: start.id };
        let salt = start.id.value();
        let mut storage = SegmentStorage::open_sized(folder.clone(), &owner, salt, start.segment_bytes)
            .map_err(|error| other(&error))?;
        let durable = storage.recover().map_err(|error| other(&error))?;
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let config = Config {
            id: start.id,
            address: start.address,
            peers: start.peers.into_iter().collect(),
            timing: start.timing,
            limits: Limits {
                proposals_max: size(start.limits.proposals_max),
                snapshot_entries: start.limits.snapshot_entries,
                retained_entries: start.limits.retained_entries,
                snapshot_part_bytes: start.limits.snapshot_part_bytes,
                replace_after: start.limits.replace_after,
                answer_bytes_per_turn: size(start.limits.answer_bytes_per_turn),
                ..Limits::default()
            },
            flow: start.flow,
            votes: start.votes,
            gossip: start.gossip,
            partitioning: start.partitioning,
        };
        let node = Node::start(config, Seed::new(start.seed), durable, Recorded::default(), start.now);
        let node = node.map_err(|error| match error {
            StartError::Removed => Refusal::Removed,
            StartError::Outdated(_) => Refusal::Outdated,
            error => Refusal::Other(error.to_string()),
        })?;
        let before = folder.files();
        Ok(Process { node, storage, folder, before })
    }

    /// Carries out what concerns the disk, and returns the rest.
    fn turn(&mut self) -> Turn {
        let mut outputs = VecDeque::new();
        let mut results = VecDeque::new();
        while let Some(output) = self.node.poll() {
            match &output {
                Output::Write(batch) => {
                    self.before = self.folder.files();
                    self.storage.write(batch).expect("the disk is sound");
                }
                Output::SaveSnapshot(snapshot) => self.storage.save(snapshot).expect("the disk is sound"),
                Output::Read { id, read } => {
                    let batches = self.storage.read(read).expect("the disk is sound");
                    results.push_back(Input::Read { id: *id, batches });
                }
                Output::BuildSnapshot => {
                    let state = self.node.take_job().map(Frozen::write).unwrap_or_default();
                    results.push_back(Input::SnapshotBuilt(state));
                }
                Output::Send { .. }
                | Output::Dial(_)
                | Output::HangUp(_)
                | Output::Reply { .. }
                | Output::Gossip(_)
                | Output::Event(_) => {}
            }
            outputs.push_back(output);
        }
        #[cfg(not(first_release))]
        while let Some(job) = self.node.take_background_job() {
            results.push_back(job.run());
        }
        let machine = self.node.state_machine();
        Turn {
            outputs,
            results,
            deadline: self.node.deadline(),
            halted: self.node.halted().cloned(),
            standing: self.node.standing().map(|standing| (standing.role, standing.term, standing.leader)),
            indexes: self.node.indexes(),
            membership: self.node.membership().cloned(),
            has_committed_in_its_term: self.node.has_committed_in_its_term(),
            replicas: self.node.replicas().into_iter().flat_map(Replicas::iter).map(state_of).collect(),
            executed: machine.executed.take(),
            ended: machine.ended.take(),
        }
    }
}

fn state_of((id, replica): (PartitionId, &partition::replica::Replica)) -> Replica {
    let log = replica.log();
    Replica {
        id,
        leads: replica.leads(),
        high_watermark: replica.high_watermark(),
        durable: log.durable,
        start: log.start,
        min_in_sync: u64::try_from(replica.view().min_in_sync).unwrap_or(u64::MAX),
    }
}

/// The built-in map, behind the tickets of the simulator: 16 bytes in front of each command of a client.
#[derive(Default)]
struct Recorded {
    machine: KeyValue,
    executed: RefCell<Vec<Executed>>,
    ended: RefCell<Vec<(LogIndex, LogIndex)>>,
}

impl Recorded {
    fn execute(
        &mut self,
        index: LogIndex,
        command: &[u8],
        execute: impl FnOnce(&mut KeyValue, &[u8]) -> Bytes,
    ) -> Bytes {
        let has_ticket = command.len() >= 16 && command[4..8] == [0; 4];
        let answer = execute(&mut self.machine, if has_ticket { &command[16..] } else { command });
        let command = command.to_vec();
        let answer_bytes = answer.to_vec();
        self.executed.borrow_mut().push(Executed { index, command, answer: answer_bytes });
        answer
    }
}

impl StateMachine for Recorded {
    #[cfg(not(unversioned))]
    fn rules(&self) -> Rules {
        self.machine.rules()
    }

    #[cfg(not(unversioned))]
    fn raised(&mut self, context: &Context) {
        self.machine.raised(context);
    }

    #[cfg(not(unrestricted))]
    fn authorizer(&self) -> Authorizer {
        self.machine.authorizer()
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.execute(index, command, |machine, command| machine.apply(index, command))
    }

    #[cfg(not(first_release))]
    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.execute(context.index, command, |machine, command| machine.apply_in(context, command))
    }

    #[cfg(not(first_release))]
    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.machine.session_ended(context, session);
        self.ended.borrow_mut().push((session, context.index));
    }

    #[cfg(not(first_release))]
    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        self.machine.waits_for(query)
    }

    #[cfg(not(first_release))]
    fn query_again(&self, query: &[u8], seen: LogIndex) -> Bytes {
        self.machine.query_again(query, seen)
    }

    #[cfg(not(first_release))]
    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        self.machine.changed_keys(after)
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    fn snapshot(&self) -> Bytes {
        self.machine.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.machine.restore(snapshot)
    }
}

/// A folder in memory.
#[derive(Clone, Default)]
struct Memory(Arc<Mutex<BTreeMap<String, File>>>);

#[derive(Clone, Default)]
struct File(Arc<Mutex<Vec<u8>>>);

impl Memory {
    fn of(files: Files) -> Memory {
        let files = files.into_iter().map(|(name, bytes)| (name, File(Arc::new(Mutex::new(bytes)))));
        Memory(Arc::new(Mutex::new(files.collect())))
    }

    fn files(&self) -> Files {
        self.lock().iter().map(|(name, file)| (name.clone(), file.lock().clone())).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, File>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, name: &str) -> io::Result<File> {
        self.lock().remove(name).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Folder for Memory {
    type File = File;

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<File> {
        self.lock().get(name).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn create(&self, name: &str) -> io::Result<File> {
        let file = File::default();
        self.lock().insert(name.to_owned(), file.clone());
        Ok(file)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let file = self.take(from)?;
        self.lock().insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.take(name).map(drop)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn place(&self) -> String {
        "the memory of the node".to_owned()
    }

    fn share(&self) -> Memory {
        self.clone()
    }
}

impl File {
    fn lock(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FileBytes for File {
    fn length(&self) -> io::Result<u64> {
        u64::try_from(self.lock().len()).map_err(io::Error::other)
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let file = self.lock();
        let bytes = file.get(offset..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let mut file = self.lock();
        let end = offset + bytes.len();
        if file.len() < end {
            file.resize(end, 0);
        }
        file[offset..end].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}
