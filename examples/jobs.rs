//! A job queue that reassigns the jobs of a crashed worker, and retries failed jobs after a delay.
//!
//! ```text
//! cargo run --release --example jobs
//! ```
//!
//! A worker takes jobs in the session of its lease. When the lease ends, every node returns the worker's jobs to the
//! queue at the same log index, so no separate process has to monitor the workers. A job that has failed returns to the
//! queue when a timer fires. The example runs three nodes and two workers in one process.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use rivven_cluster::client::ClientSession;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::WithMap;
use rivven_cluster::state_machine::{Context, Rules};
use rivven_cluster::{RaftConfig, RaftNode, Replicated, Typed};
use serde::{Deserialize, Serialize};

/// Time after which a failed job is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The unfinished jobs. The ID of a job is the log index of its `Submit`.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Jobs {
    /// The jobs in the queue, each with the session of its worker.
    queue: BTreeMap<LogIndex, (String, Option<LogIndex>)>,
    /// The jobs that have failed, by the cluster time of their next attempt.
    delayed: BTreeMap<(Duration, LogIndex), String>,
}

#[derive(Deserialize, Serialize)]
enum Command {
    Submit(String),
    /// Assigns the oldest unassigned job to the session that sends this command.
    Take,
    Finish(LogIndex),
    Fail(LogIndex),
}

#[derive(Deserialize, Serialize)]
enum Query {
    /// Returns 1 if a job is unassigned, and 0 otherwise. It is a long poll: see `waits`.
    IsWaiting,
    /// Returns the number of unfinished jobs.
    Count,
}

impl Jobs {
    fn first_waiting(&self) -> Option<LogIndex> {
        self.queue.iter().find(|(_, (_, worker))| worker.is_none()).map(|(job, _)| *job)
    }

    /// Removes a job from the queue, if it is assigned to the session that has sent the command.
    fn remove(&mut self, context: &Context, job: LogIndex) -> Option<String> {
        self.queue.get(&job).filter(|(_, worker)| *worker == context.session)?;
        self.queue.remove(&job).map(|(task, _)| task)
    }
}

impl Replicated for Jobs {
    type Command = Command;
    /// The job that was taken.
    type Answer = Option<(LogIndex, String)>;
    type Query = Query;
    type Reply = usize;

    fn rules() -> Rules {
        Rules::new("jobs", 1..=1)
    }

    fn apply(&mut self, context: &Context, command: Command) -> Option<(LogIndex, String)> {
        match command {
            Command::Submit(task) => {
                self.queue.insert(context.index, (task, None));
                None
            }
            Command::Take => {
                let job = self.first_waiting()?;
                let (task, worker) = self.queue.get_mut(&job)?;
                *worker = context.session;
                Some((job, task.clone()))
            }
            Command::Finish(job) => {
                self.remove(context, job);
                None
            }
            Command::Fail(job) => {
                let task = self.remove(context, job)?;
                self.delayed.insert((context.time + RETRY_DELAY, job), task);
                None
            }
        }
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.delayed.keys().next().map(|(deadline, _)| *deadline)
    }

    /// Returns the first failed job to the queue. If the next one is due as well, the node calls this again.
    fn deadline_reached(&mut self, _context: &Context) {
        if let Some(((_, job), task)) = self.delayed.pop_first() {
            self.queue.insert(job, (task, None));
        }
    }

    fn session_ended(&mut self, _context: &Context, session: LogIndex) {
        for (_, worker) in self.queue.values_mut().filter(|(_, worker)| *worker == Some(session)) {
            *worker = None;
        }
    }

    fn query(&self, query: Query) -> usize {
        match query {
            Query::IsWaiting => usize::from(self.first_waiting().is_some()),
            Query::Count => self.queue.len() + self.delayed.len(),
        }
    }

    fn waits(&self, query: &Query) -> bool {
        matches!(query, Query::IsWaiting) && self.first_waiting().is_none()
    }
}

/// Waits until a job is available, and takes it.
async fn take(worker: &ClientSession) -> Result<(LogIndex, String), Box<dyn Error>> {
    let jobs = worker.typed::<Jobs>();
    loop {
        jobs.watch(&Query::IsWaiting).await?;
        // Another worker may have taken the job first.
        if let Some(job) = jobs.apply(&Command::Take).await? {
            return Ok(job);
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut nodes = Vec::new();
    for node_id in 1..=3 {
        let peers = (1..=3).filter(|peer| *peer != node_id).collect();
        let config = RaftConfig { node_id, peers, base_port: 24_300, ..RaftConfig::default() };
        nodes.push(RaftNode::with_state_machine(config, WithMap::new(Typed::new(Jobs::default()))).await?);
    }
    let client = nodes[0].client();
    client.typed::<Jobs>().apply(&Command::Submit("peel potatoes".into())).await?;

    let first = nodes[1].client().lease(Duration::from_secs(2)).await?;
    let (job, task) = take(first.session()).await?;
    println!("the first worker takes job {job}: {task}");
    drop(first); // ends the lease immediately; after a crash, it would expire within 2 s

    let second = nodes[2].client().lease(Duration::from_secs(2)).await?;
    let (again, task) = take(second.session()).await?;
    println!("the second worker takes job {again}: {task}");
    assert_eq!(job, again);
    second.session().typed::<Jobs>().apply(&Command::Fail(job)).await?;
    println!("it fails");

    let (retried, task) = take(second.session()).await?;
    println!("after {RETRY_DELAY:?}, it takes job {retried} again: {task}");
    assert_eq!(job, retried);
    second.session().typed::<Jobs>().apply(&Command::Finish(job)).await?;
    assert_eq!(client.typed::<Jobs>().query(&Query::Count).await?, 0);

    drop(second);
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}
