//! Writes on the runtime's thread, with a store that hangs, fails or panics there.

use std::assert_matches;
use std::sync::mpsc::{Receiver, Sender, channel};

use super::*;
use crate::base::id::{Offset, PartitionId, ReadId, TopicId};
use crate::driver::{Completion, Disk as _, ThreadDisk, run_dedicated};
use crate::node::{Durable, MemoryStorage, StorageError, WriteBatch};
use crate::partition::log::Read;
use crate::partition::replica::io::Batch;
use crate::raft::Snapshot;

type Outcome = fn() -> Result<(), StorageError>;

/// A store whose writes on the runtime's thread hang until the test supplies their outcome.
struct Hanging {
    hangs: mpsc::UnboundedSender<()>,
    outcomes: Receiver<Outcome>,
}

impl Storage for Hanging {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        Ok(Durable::default())
    }

    fn write(&mut self, _: &WriteBatch) -> Result<(), StorageError> {
        if std::thread::current().name() == Some("rivven storage") {
            return Ok(());
        }
        self.hangs.send(()).unwrap();
        self.outcomes.recv().unwrap()()
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        assert!(read.bytes > 0, "a bug in the store");
        Ok(Vec::new())
    }

    fn save(&mut self, _: &Snapshot) -> Result<(), StorageError> {
        Ok(())
    }
}

/// Writes until a write hangs on the runtime's thread. The storage thread may take earlier ones.
async fn hung_disk() -> (ThreadDisk, Sender<Outcome>) {
    let (hangs, mut has_hung) = mpsc::unbounded_channel();
    let (outcome, outcomes) = channel();
    let mut disk = ThreadDisk::start(Hanging { hangs, outcomes }).unwrap();
    for _ in 0..1000 {
        disk.submit_while_idle(WriteBatch::default());
        tokio::select! {
            _ = has_hung.recv() => return (disk, outcome),
            _ = disk.completed() => {}
        }
    }
    panic!("the runtime's thread performs no write");
}

async fn failure(disk: &mut ThreadDisk) -> String {
    let Completion::Written(_, Err(error)) = disk.completed().await else { panic!("the write must fail") };
    error.to_string()
}

#[test]
fn timers_run_and_reads_wait_while_a_write_hangs() {
    let test = async {
        let (mut disk, outcome) = hung_disk().await;
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        disk.read(ReadId::new(1), Read { partition, from: Offset::new(0), until: Offset::new(1), bytes: 1 });
        tokio::time::timeout(2 * MAINTENANCE_DELAY, disk.completed()).await.unwrap_err();
        outcome.send(|| Ok(())).unwrap();
        let done = [disk.completed().await, disk.completed().await];
        assert!(done.iter().any(|done| matches!(done, Completion::Written(_, Ok(())))), "{done:?}");
        assert!(done.iter().any(|done| matches!(done, Completion::Read(_, Ok(_)))), "{done:?}");
        disk.close().await;
    };
    run_dedicated(test).unwrap();
}

#[test]
fn failed_write_is_final_on_both_threads() {
    let test = async {
        let (mut disk, outcome) = hung_disk().await;
        outcome.send(|| Err(StorageError::Failed { place: "disk".into(), reason: "EIO".into() })).unwrap();
        assert_eq!(failure(&mut disk).await, "disk failed: EIO");
        disk.submit(WriteBatch::default());
        assert_eq!(failure(&mut disk).await, "disk failed: EIO");
    };
    run_dedicated(test).unwrap();
}

#[test]
fn panic_of_the_store_fails_the_write_and_spares_the_runtime() {
    let test = async {
        let (mut disk, outcome) = hung_disk().await;
        outcome.send(|| panic!("a bug in the store")).unwrap();
        assert!(failure(&mut disk).await.contains("panicked"));
        disk.close().await;
    };
    run_dedicated(test).unwrap();
}

#[test]
fn every_write_after_a_panic_of_the_store_fails() {
    let test = async {
        let (mut disk, outcome) = hung_disk().await;
        outcome.send(|| panic!("a bug in the store")).unwrap();
        let first = failure(&mut disk).await;
        disk.submit(WriteBatch::default());
        assert_eq!(tokio::time::timeout(MAINTENANCE_DELAY, failure(&mut disk)).await, Ok(first));
    };
    run_dedicated(test).unwrap();
}

#[tokio::test]
async fn panic_during_a_read_is_reported_without_a_write() {
    let store = Hanging { hangs: mpsc::unbounded_channel().0, outcomes: channel().1 };
    let mut disk = ThreadDisk::start(store).unwrap();
    let partition = PartitionId { topic: TopicId::new(1), number: 0 };
    for (id, bytes) in [(1, 1), (2, 0), (3, 1)] {
        disk.read(ReadId::new(id), Read { partition, from: Offset::new(0), until: Offset::new(1), bytes });
    }
    let reported = async {
        assert_matches!(disk.completed().await, Completion::Read(_, Ok(_)));
        assert!(failure(&mut disk).await.contains("panicked"));
        for expected in [2, 3].map(ReadId::new) {
            assert_matches!(disk.completed().await, Completion::Read(id, Err(_)) if id == expected);
        }
    };
    tokio::time::timeout(Duration::from_secs(10), reported).await.unwrap();
    tokio::time::timeout(Duration::ZERO, disk.completed()).await.unwrap_err();
    disk.close().await;
}

impl Operation for () {
    type Output = ();

    fn run(self, _: &mut dyn Storage) -> Option<()> {
        None
    }
}

#[test]
fn read_waits_for_all_earlier_writes_and_no_later_one() {
    let mut queue = Queue::new();
    for kind in [OperationKind::Write, OperationKind::Write, OperationKind::Read, OperationKind::Write] {
        queue.push(kind, ());
    }
    let mut order = core::iter::from_fn(|| queue.pop());
    assert_eq!(order.position(|queued| queued.kind == OperationKind::Read), Some(2));
}

#[test]
fn store_is_closed_after_all_reads() {
    let mut queue = Queue::new();
    let kinds = [OperationKind::Read, OperationKind::Read, OperationKind::Close];
    for kind in kinds {
        queue.push(kind, ());
    }
    assert!(core::iter::from_fn(|| queue.pop()).map(|queued| queued.kind).eq(kinds));
}

#[test]
fn runtime_performs_a_write_only_if_no_other_operation_waits() {
    for (queued, left) in [(1, 0), (2, 2)] {
        let shared = Arc::new(Shared::new(
            Box::new(MemoryStorage::default()),
            mpsc::unbounded_channel().0,
            Box::new(|_| false),
        ));
        for _ in 0..queued {
            shared.state().queue.push(OperationKind::WriteWhileIdle, ());
        }
        Arc::clone(&shared).write_inline()();
        assert_eq!(shared.state().queue.len(), left);
    }
}

/// A store that reports its writes with their threads, and its steps of maintenance.
struct Reporting(mpsc::UnboundedSender<String>);

impl Storage for Reporting {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        Ok(Durable::default())
    }

    fn write(&mut self, _: &WriteBatch) -> Result<(), StorageError> {
        self.0.send(std::thread::current().name().unwrap().to_owned()).unwrap();
        Ok(())
    }

    fn read(&mut self, _: &Read) -> Result<Vec<Batch>, StorageError> {
        Ok(Vec::new())
    }

    fn save(&mut self, _: &Snapshot) -> Result<(), StorageError> {
        Ok(())
    }

    fn tidy(&mut self) -> Result<bool, StorageError> {
        self.0.send("tidy".to_owned()).unwrap();
        Ok(false)
    }
}

#[test]
fn write_after_a_pause_is_followed_by_maintenance() {
    let test = async {
        let (sender, mut reports) = mpsc::unbounded_channel();
        let mut disk = ThreadDisk::start(Reporting(sender)).unwrap();
        let mut next =
            async || tokio::time::timeout(Duration::from_secs(30), reports.recv()).await.unwrap().unwrap();
        assert_eq!(next().await, "tidy");
        tokio::time::sleep(MAINTENANCE_DELAY).await;
        disk.submit_while_idle(WriteBatch::default());
        assert_eq!(next().await, "rivven storage");
        assert_eq!(next().await, "tidy");
    };
    run_dedicated(test).unwrap();
}
