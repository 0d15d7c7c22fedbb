//! A job queue that reassigns the jobs of a crashed worker, and retries failed jobs after a delay.
//!
//! ```text
//! cargo run --release --example jobs
//! ```
//!
//! A worker takes jobs in the session of its lease. When the lease ends, every node returns the worker's jobs to the
//! queue at the same log index, so no separate process has to monitor the workers. A job that has failed returns to the
//! queue when a timer fires. `main` runs three nodes and two workers in one process.
//! sim/tests/simulator/application/examples.rs runs the same functions in the simulator.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use rivven_cluster::client::ClientSession;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::WithMap;
use rivven_cluster::quic::RaftNodeError;
use rivven_cluster::state_machine::{Context, Rules};
use rivven_cluster::testing::TestCluster;
use rivven_cluster::{Client, ClientError, RaftNode, Replicated, StateMachine, Typed};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::sleep;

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

    /// On a full disk, workers can still empty the queue.
    fn grows(&self, command: &Command) -> bool {
        matches!(command, Command::Submit(_))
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

/// Returns the initial state of a node.
pub fn state_machine() -> impl StateMachine + Send {
    WithMap::new(Typed::new(Jobs::default()))
}

/// Adds a job to the queue.
pub async fn submit(client: &Client, task: &str) -> Result<(), ClientError> {
    client.typed::<Jobs>().apply(&Command::Submit(task.to_owned())).await.map(drop)
}

/// Waits until all jobs are finished.
pub async fn wait_until_finished(client: &Client) {
    while client.typed::<Jobs>().query(&Query::Count).await != Ok(0) {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Runs a worker until its node stops. `perform` does one job, and returns whether it has succeeded.
pub async fn run<F: Future<Output = bool>>(
    node: RaftNode,
    perform: impl Fn(String) -> F,
) -> Result<(), RaftNodeError> {
    let worker = async {
        loop {
            if let Err(error) = work(node.client(), &perform).await {
                tracing::warn!("the worker needs a new lease: {error}");
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        stopped = node.stopped() => stopped,
        never = worker => never,
    }
}

/// Performs jobs under one lease. After any error the lease is dropped, which returns its job to the queue.
async fn work<F: Future<Output = bool>>(
    client: &Client,
    perform: impl Fn(String) -> F,
) -> Result<(), ClientError> {
    let lease = client.lease(Duration::from_secs(2)).await?;
    loop {
        let (job, task) = take(lease.session()).await?;
        tracing::info!("takes job {job}: {task}");
        let result = if perform(task).await { Command::Finish(job) } else { Command::Fail(job) };
        lease.session().typed::<Jobs>().apply(&result).await?;
    }
}

/// Waits until a job is available, and takes it.
async fn take(worker: &ClientSession) -> Result<(LogIndex, String), ClientError> {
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
    let mut cluster = TestCluster::start(3, state_machine).await?;
    submit(cluster.client(3), "peel potatoes").await?;

    // A worker passes each job to this function, and waits for its result.
    let (jobs, mut taken) = mpsc::unbounded_channel();
    let perform = move |task: String| {
        let (result, is_done) = tokio::sync::oneshot::channel();
        let _ = jobs.send((task, result));
        async { is_done.await.unwrap_or(false) }
    };

    tokio::spawn(run(cluster.take(1), perform.clone()));
    let (task, _never_sent) = taken.recv().await.ok_or("no worker runs")?;
    println!("the first worker takes the job `{task}`, and crashes");
    cluster.crash(1).await?;

    tokio::spawn(run(cluster.take(2), perform));
    let (task, result) = taken.recv().await.ok_or("no worker runs")?;
    println!("its lease expires; the second worker takes `{task}`, and fails");
    let _ = result.send(false);

    let (task, result) = taken.recv().await.ok_or("no worker runs")?;
    println!("after {RETRY_DELAY:?}, it takes `{task}` again, and succeeds");
    let _ = result.send(true);
    wait_until_finished(cluster.client(3)).await;
    Ok(cluster.shutdown().await?)
}
