//! Sends commands from many concurrent workers, and records the outcome of each command.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::Command;
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{Client, ClientError};
use tokio::task::JoinSet;

use crate::output::Failure;

/// Number of keys that the commands write in turn.
const KEY_COUNT: u64 = 1000;

/// Outcome of each command. Each command has a unique value, so its bytes identify it.
#[derive(Default)]
pub struct Outcomes {
    pub acknowledged: Vec<AcknowledgedCommand>,
    /// Commands that were certainly never appended.
    pub failed: BTreeSet<Bytes>,
    /// Commands of unknown outcome. None of these was sent again.
    pub unknown: BTreeSet<Bytes>,
}

pub struct AcknowledgedCommand {
    pub command: Bytes,
    /// The log index in the acknowledgement.
    pub index: LogIndex,
}

impl Outcomes {
    /// Returns the highest index of an acknowledged command, or 0 if there is none.
    pub fn last_acknowledged_index(&self) -> LogIndex {
        self.acknowledged.iter().map(|acknowledged| acknowledged.index).max().unwrap_or(LogIndex::new(0))
    }
}

/// The running workers, which share one client.
pub struct Workload {
    workers: JoinSet<()>,
    shared: Arc<Shared>,
}

struct Shared {
    client: Client,
    /// Number of commands that all workers together send.
    command_count: u64,
    next_command_number: AtomicU64,
    outcomes: Mutex<Outcomes>,
    /// Its position is the number of commands that have an outcome.
    bar: ProgressBar,
}

impl Workload {
    pub fn start(command_count: u64, worker_count: u64, client: Client, bar: ProgressBar) -> Workload {
        let shared = Arc::new(Shared {
            client,
            command_count,
            next_command_number: AtomicU64::new(0),
            outcomes: Mutex::default(),
            bar,
        });
        let mut workers = JoinSet::new();
        for _ in 0..worker_count {
            workers.spawn(run_worker(Arc::clone(&shared)));
        }
        Workload { workers, shared }
    }

    /// Waits until at least `outcome_count` commands have an outcome.
    pub async fn wait_for_outcomes(&self, outcome_count: u64) {
        while self.shared.bar.position() < outcome_count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Waits until every command has an outcome.
    pub async fn finish(mut self) -> Result<Outcomes, Failure> {
        while let Some(worker_result) = self.workers.join_next().await {
            worker_result?;
        }
        let mut outcomes = lock(&self.shared.outcomes);
        Ok(std::mem::take(&mut outcomes))
    }
}

/// Sends one command after the other. A command of unknown outcome is never sent again.
async fn run_worker(shared: Arc<Shared>) {
    loop {
        let command_number = shared.next_command_number.fetch_add(1, Ordering::Relaxed);
        if command_number >= shared.command_count {
            return;
        }
        let key = format!("demo/{}", command_number % KEY_COUNT);
        let value = format!("value {command_number}");
        let command = Command::Put { key: Bytes::from(key), value: Bytes::from(value) }.encode();
        let outcome = shared.client.propose(command.clone()).await;
        let mut outcomes = lock(&shared.outcomes);
        match outcome {
            Ok(committed) => {
                outcomes.acknowledged.push(AcknowledgedCommand { command, index: committed.at.index });
            }
            Err(ClientError::Unknown(_)) => {
                outcomes.unknown.insert(command);
            }
            // Every other error guarantees that the command had no effect.
            Err(_) => {
                outcomes.failed.insert(command);
            }
        }
        shared.bar.inc(1);
    }
}
