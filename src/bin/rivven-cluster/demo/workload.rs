//! Runs many clients at once, and records the outcome of each command.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use rivven_cluster::kv::Command;
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{Client, ClientError};
use tokio::task::JoinSet;

use crate::output::Failure;

/// Outcome of each command. The bytes of a command identify it, because they are unique.
#[derive(Default)]
pub struct Outcomes {
    /// Acknowledged commands, each with the index in its acknowledgement.
    pub acknowledged: Vec<(Bytes, u64)>,
    /// Commands that were certainly never appended.
    pub failed: BTreeSet<Bytes>,
    /// Commands of unknown outcome. None of these was sent again.
    pub unknown: BTreeSet<Bytes>,
}

/// The running clients.
pub struct Workload {
    workers: JoinSet<()>,
    shared: Arc<Shared>,
}

struct Shared {
    client: Client,
    command_count: u64,
    next_command_number: AtomicU64,
    outcomes: Mutex<Outcomes>,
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

    /// Waits until this number of commands have an outcome.
    pub async fn wait_for_outcomes(&self, command_count: u64) {
        while self.shared.bar.position() < command_count {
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
        let key = format!("demo/{}", command_number % 1000);
        let value = format!("value {command_number}");
        let command = Command::Put { key: Bytes::from(key), value: Bytes::from(value) }.encode();
        let outcome = shared.client.propose(command.clone()).await;
        let mut outcomes = lock(&shared.outcomes);
        match outcome {
            Ok(committed) => {
                outcomes.acknowledged.push((command, committed.at.index.value()));
            }
            Err(ClientError::Unknown(_)) => {
                outcomes.unknown.insert(command);
            }
            Err(_) => {
                outcomes.failed.insert(command);
            }
        }
        shared.bar.inc(1);
    }
}
