//! `lock` and `elect`: run a command while this process holds a lock or is the elected leader.
//!
//! ```text
//!   wait ─► held ─► command runs ─┬─► command and descendants exit ─► release ─► exit code of the command
//!                                 └─► lease is lost ─► SIGTERM ─► SIGKILL ─► exit code 124
//! ```
//!
//! The lease reports its loss a tenth of its TTL before the cluster can expire it. The command gets half of that time
//! between SIGTERM and SIGKILL. The other half is a margin for late signals and clock drift.
//!
//! The command runs under a *guard process*, which is unrelated to the [`LockGuard`] that represents the held lock.

mod command;
mod guard;
mod holders;
mod processes;

use std::ffi::OsString;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::config::ClientFile;
use rivven_cluster::kv::{Operation, Range, Transaction};
use rivven_cluster::proto::client::Queue;
use rivven_cluster::quic::{Client, ClientError, Lease, LockGuard};
use rivven_cluster::session::LIFETIMES;
use serde_json::{Value, json};
use tokio::signal::unix::SignalKind;
use tokio::time::{Instant, sleep, timeout};

use self::command::{EXIT_UNKNOWN, FORWARDED_SIGNALS, RunningCommand, exit_code_of_signal};
pub use self::guard::{GuardOptions, guard};
use self::holders::publish_description;
use crate::connection::ConnectionOptions;
use crate::kv::{EXIT_ABSENT, print_bytes, to_bytes};
use crate::output::{Failure, print_json};
use crate::signals::Signals;
use crate::values::duration;
use crate::waiting::{with_quorum_advice, with_wait_notice};

/// Exit code if a leader without a command resigns after a signal.
const EXIT_RESIGNED: u8 = 0;
/// Exit code if the lock was not free in time.
const EXIT_NOT_FREE: u8 = 123;
/// Exit code if the lease was lost.
const EXIT_LEASE_LOST: u8 = 124;
/// Exit code if this process fails before it starts the command. Unlike 1, commands rarely use it themselves.
const EXIT_NOT_STARTED: u8 = 125;
/// Maximum time between SIGTERM and SIGKILL.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(10);
/// Maximum wait for a release of the lock or the lease. Without an answer, the lock is freed when the lease expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Part of the help that `lock` and `elect` have in common.
const AFTER_HELP: &str = "\
The command receives a fencing token in the environment variable RIVVEN_FENCING_TOKEN.
Each holder's token is greater than those of all earlier holders.
Send it with every read and write, so that the resource can reject earlier holders.
To break a lock, end the session of its holder with `session end`.

The lock is held until the command and all its descendant processes have exited.
Signals are forwarded to all of them, and they are killed if this process is killed.
Orphaned descendants are tracked only on Linux.

Exit codes: that of the command, 128 + N after signal N, or
  123  the lock was not acquired within --wait or --timeout, so the command was not started
  124  the lease was lost, so the command and its descendants were killed
  125  the command was not started; standard error has the reason
  126  the command cannot be executed
  127  the command was not found
  255  the exit code of the command is unknown";

const TIMEOUT_HELP: &str = "Time to wait for the cluster to answer [default: 30s], and the default of --wait. It does not limit the command";

/// Run a command while holding a distributed lock.
#[derive(clap::Args)]
#[command(after_help = AFTER_HELP, mut_arg("timeout", |arg| arg.help(TIMEOUT_HELP)))]
pub struct LockOptions {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Name of the lock.
    name: String,
    /// Acquire the lock in shared mode, together with other shared holders.
    #[arg(long)]
    shared: bool,
    /// Print the holders and waiters instead. Exits with code 3 if the lock is free.
    #[arg(long, conflicts_with_all = ["shared", "command"])]
    show: bool,
    #[command(flatten)]
    lease_options: LeaseOptions,
    /// Command to run, with its arguments.
    #[arg(last = true, required_unless_present = "show")]
    command: Vec<OsString>,
}

/// Campaign in a leader election, and run a command once elected.
///
/// Without a command, prints the fencing token and stays the leader until interrupted.
#[derive(clap::Args)]
#[command(after_help = AFTER_HELP, mut_arg("timeout", |arg| arg.help(TIMEOUT_HELP)))]
pub struct ElectOptions {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Name of the election.
    name: String,
    /// Value that the leader publishes, such as an address [default: the node's advertise_address].
    #[arg(long, value_name = "TEXT")]
    value: Option<OsString>,
    /// Print the current leader's value instead. Exits with code 3 if there is no leader.
    #[arg(long, conflicts_with_all = ["value", "command"])]
    show: bool,
    #[command(flatten)]
    lease_options: LeaseOptions,
    /// Command to run, with its arguments.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Options for everything that is held under a lease.
#[derive(clap::Args)]
struct LeaseOptions {
    /// Lease TTL: time until others take over if this process crashes or is cut off, such as `10s` or `5m`.
    #[arg(long, default_value = "10s", value_parser = parse_ttl, value_name = "TIME")]
    ttl: Duration,
    /// Maximum time to wait for other holders, such as `5m`; `0` fails immediately [default: --timeout, or no limit].
    #[arg(long, value_parser = duration, value_name = "TIME")]
    wait: Option<Duration>,
    /// Print a JSON line when the lock is held, released or lost (to standard error if there is a command).
    #[arg(long)]
    json: bool,
}

/// Parses the TTL of a lease, which must be a valid lifetime of a session.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    let (ttl_min, ttl_max) = LIFETIMES;
    match duration(text) {
        Ok(ttl) if (ttl_min..=ttl_max).contains(&ttl) => Ok(ttl),
        Ok(_) | Err(_) => Err("use a time from `1s` to `24h`".to_owned()),
    }
}

impl LeaseOptions {
    /// Prints an event if `--json` is set. The standard output belongs to the command, if there is one.
    fn print_json_event(&self, command: &[OsString], event: &Value) {
        if !self.json {
            return;
        }
        if command.is_empty() {
            println!("{event}");
        } else {
            eprintln!("{event}");
        }
    }
}

/// The kind of lock that this process acquires.
enum LockKind {
    Exclusive,
    Shared,
    /// The leadership of an election, with the value that the leader publishes.
    Leadership(Bytes),
}

impl LockKind {
    /// Returns the kind of queue in which the holders and waiters have their keys.
    fn queue(&self) -> Queue {
        match self {
            LockKind::Exclusive | LockKind::Shared => Queue::Lock,
            LockKind::Leadership(_) => Queue::Election,
        }
    }

    /// Returns the name of the subcommand.
    fn subcommand(&self) -> &'static str {
        match self {
            LockKind::Exclusive | LockKind::Shared => "lock",
            LockKind::Leadership(_) => "elect",
        }
    }

    async fn acquire(&self, lease: &Lease, name: &str) -> Result<LockGuard, ClientError> {
        match self {
            LockKind::Exclusive => lease.lock(name).await,
            LockKind::Shared => lease.lock_shared(name).await,
            LockKind::Leadership(value) => lease.elect(name, value.clone()).await,
        }
    }
}

pub async fn lock(options: &LockOptions) -> Result<ExitCode, Failure> {
    let LockOptions { connection, name, shared, show, lease_options, command } = options;
    if *show {
        return holders::show(connection, name, lease_options.json).await;
    }
    let kind = if *shared { LockKind::Shared } else { LockKind::Exclusive };
    Ok(to_exit_code(run_under_lock(connection, name, &kind, lease_options, command).await))
}

pub async fn elect(options: &ElectOptions) -> Result<ExitCode, Failure> {
    let ElectOptions { connection, name, value, show, lease_options, command } = options;
    if *show {
        return show_leader(connection, name, lease_options.json).await;
    }
    let result = match leader_value(connection, value.as_ref()) {
        Ok(value) => {
            run_under_lock(connection, name, &LockKind::Leadership(value), lease_options, command).await
        }
        Err(failure) => Err(failure),
    };
    Ok(to_exit_code(result))
}

/// Returns the value that the leader publishes: `--value`, or else the name of the client or the address of the node.
fn leader_value(connection: &ConnectionOptions, value: Option<&OsString>) -> Result<Bytes, Failure> {
    if let Some(value) = value {
        return Ok(to_bytes(value));
    }
    let has_client_file = ClientFile::is_at(&connection.config);
    if has_client_file {
        let client_name = connection.read_cluster_config()?.credentials.sender().principal;
        return Ok(client_name.to_string().into());
    }
    let node_file = crate::file::read_node_file(&connection.config)?;
    Ok(node_file.runnable.advertise_address.to_string().into())
}

/// Converts an exit code, or prints the failure and returns [`EXIT_NOT_STARTED`].
fn to_exit_code(result: Result<u8, Failure>) -> ExitCode {
    let code = result.unwrap_or_else(|failure| {
        eprintln!("error: {}", with_quorum_advice(failure));
        EXIT_NOT_STARTED
    });
    ExitCode::from(code)
}

/// Prints the leader of an election.
async fn show_leader(connection: &ConnectionOptions, name: &str, json: bool) -> Result<ExitCode, Failure> {
    let client = connection.connect()?;
    let leader = client.leader(name).await?;
    client.close();
    let Some((value, token)) = leader else {
        eprintln!("error: election {name:?} has no leader");
        return Ok(ExitCode::from(EXIT_ABSENT));
    };
    if json {
        print_json(&json!({ "value": String::from_utf8_lossy(&value), "token": token }))?;
    } else {
        print_bytes(&[&value[..], b"\n"].concat());
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits for a lock, runs the command and releases the lock. Returns the exit code.
async fn run_under_lock(
    connection: &ConnectionOptions,
    name: &str,
    kind: &LockKind,
    lease_options: &LeaseOptions,
    command: &[OsString],
) -> Result<u8, Failure> {
    let mut signals = Signals::listen(&FORWARDED_SIGNALS)?;
    // As for flock(1), a timeout of 0 means not to wait for other holders.
    let request_timeout = if connection.timeout == Some(Duration::ZERO) { None } else { connection.timeout };
    let client = ConnectionOptions { timeout: request_timeout, ..connection.clone() }.connect()?;
    let wait_limit = lease_options.wait.or(connection.timeout);
    let deadline = wait_limit.map(|wait_limit| Instant::now() + wait_limit);
    let waiter = LockWaiter { client: &client, name, kind, lease_options, command };
    let held_lock = match waiter.wait(deadline, &mut signals).await? {
        WaitOutcome::Held(held_lock) => held_lock,
        WaitOutcome::Signalled(signal) => {
            client.close();
            return Ok(exit_code_of_signal(signal.as_raw_value()));
        }
        WaitOutcome::NotFree => {
            client.close();
            eprintln!(
                "error: {name:?} is not free; `{} {name:?} --show` lists its holders",
                kind.subcommand()
            );
            return Ok(EXIT_NOT_FREE);
        }
    };
    let token = held_lock.token();
    let lease = held_lock.lease().clone();
    lease_options.print_json_event(command, &json!({ "event": "held", "token": token }));
    if command.is_empty() && !lease_options.json {
        println!("{token}");
    }
    // The exit code is `None` if the lease is lost first.
    let command_exit_code = if command.is_empty() {
        // Without a command, a signal is the regular way to end the leadership.
        tokio::select! {
            _ = signals.next() => Some(EXIT_RESIGNED),
            () = held_lock.lost() => None,
        }
    } else {
        run_command(command, &held_lock, lease_options.ttl, &mut signals).await
    };
    let hold_outcome = match command_exit_code {
        Some(exit_code) => release(*held_lock, exit_code).await,
        None => HoldOutcome::LeaseLost,
    };
    let exit_code = match hold_outcome {
        HoldOutcome::LeaseLost => {
            lease_options.print_json_event(command, &json!({ "event": "lost" }));
            eprintln!(
                "error: {name:?} is lost: its lease expired or was ended, its key was deleted, or this client has lost its access"
            );
            EXIT_LEASE_LOST
        }
        HoldOutcome::Released { exit_code } => {
            lease_options.print_json_event(command, &json!({ "event": "released" }));
            exit_code
        }
        HoldOutcome::ReleaseUnconfirmed { exit_code } => {
            eprintln!(
                "the cluster did not confirm the release of {name:?}: it is free once the lease expires"
            );
            exit_code
        }
    };
    // If the cluster does not answer, the lease expires after its TTL.
    let _ = timeout(RELEASE_TIMEOUT, lease.end()).await;
    client.close();
    Ok(exit_code)
}

/// How this process has stopped holding a lock. `exit_code` is that of the command.
enum HoldOutcome {
    Released { exit_code: u8 },
    ReleaseUnconfirmed { exit_code: u8 },
    LeaseLost,
}

/// Releases the lock after the command has exited with `exit_code`.
async fn release(held_lock: LockGuard, exit_code: u8) -> HoldOutcome {
    let Ok(response) = timeout(RELEASE_TIMEOUT, held_lock.release()).await else {
        return HoldOutcome::ReleaseUnconfirmed { exit_code };
    };
    match response {
        Ok(()) => HoldOutcome::Released { exit_code },
        Err(ClientError::LeaseLost) => HoldOutcome::LeaseLost,
        Err(_) => HoldOutcome::ReleaseUnconfirmed { exit_code },
    }
}

/// How a wait for a lock has ended.
enum WaitOutcome {
    Held(Box<LockGuard>),
    Signalled(SignalKind),
    /// The deadline has passed.
    NotFree,
}

/// Waits for a lock, with a new lease for each attempt.
struct LockWaiter<'a> {
    client: &'a Client,
    name: &'a str,
    kind: &'a LockKind,
    lease_options: &'a LeaseOptions,
    command: &'a [OsString],
}

impl LockWaiter<'_> {
    /// Waits until the lock is held, a signal arrives or the deadline passes.
    ///
    /// An outage is an error only before the first lease has been granted.
    async fn wait(&self, deadline: Option<Instant>, signals: &mut Signals) -> Result<WaitOutcome, Failure> {
        let mut has_connected = false;
        let mut is_outage_reported = false;
        loop {
            let lease_result = tokio::select! {
                lease_result = self.client.lease(self.lease_options.ttl) => lease_result,
                signal = signals.next() => return Ok(WaitOutcome::Signalled(signal)),
            };
            let error = match lease_result {
                Ok(lease) => {
                    has_connected = true;
                    is_outage_reported = false;
                    match self.acquire(lease, deadline, signals).await {
                        Ok(wait_outcome) => return Ok(wait_outcome),
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            if matches!(error, ClientError::LeaseLost | ClientError::SessionExpired) {
                eprintln!("the lease was lost before {:?} was free: waiting again", self.name);
            } else if has_connected
                && let ClientError::Unavailable(reason) | ClientError::Unknown(reason) = &error
            {
                if !is_outage_reported {
                    is_outage_reported = true;
                    eprintln!("the cluster is unavailable, still waiting for {:?}: {reason}", self.name);
                }
            } else {
                return Err(error.into());
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Ok(WaitOutcome::NotFree);
            }
        }
    }

    /// Makes one attempt under `lease`, and leaves the queue again after a signal or at the deadline.
    async fn acquire(
        &self,
        lease: Lease,
        deadline: Option<Instant>,
        signals: &mut Signals,
    ) -> Result<WaitOutcome, ClientError> {
        let lease_with_timeout = match deadline {
            Some(deadline) => lease.with_timeout(deadline.saturating_duration_since(Instant::now())),
            None => lease.clone(),
        };
        let attempt = async {
            publish_description(&lease, self.command).await;
            let acquisition = self.kind.acquire(&lease_with_timeout, self.name);
            // With a command, the JSON lines go to standard error, where a notice would confuse the script that reads them.
            let held_lock = if self.lease_options.json && !self.command.is_empty() {
                acquisition.await?
            } else {
                let name = self.name;
                let subcommand = self.kind.subcommand();
                let awaited = format!("the holder of {name:?}; `{subcommand} {name:?} --show` names it");
                with_wait_notice(&awaited, acquisition).await?
            };
            // The time in the description changes from "waiting since" to "held since".
            publish_description(&lease, self.command).await;
            // During an outage, that request can outlast the lease.
            if lease.remaining().is_none() {
                return Err(ClientError::LeaseLost);
            }
            Ok(held_lock)
        };
        let wait_outcome = tokio::select! {
            // After a signal, the command must not start even if the lock is held.
            biased;
            signal = signals.next() => WaitOutcome::Signalled(signal),
            result = attempt => match result {
                Ok(held_lock) => return Ok(WaitOutcome::Held(Box::new(held_lock))),
                Err(ClientError::NotFree) => WaitOutcome::NotFree,
                Err(error) => return Err(error),
            },
        };
        let queue_prefix = self.kind.queue().prefix(self.name);
        // Without an answer in time, the queue entry is deleted when the lease expires.
        let _ = timeout(RELEASE_TIMEOUT, leave_queue_and_end_lease(&lease, queue_prefix)).await;
        Ok(wait_outcome)
    }
}

/// Deletes the queue entry of a canceled wait, which is a key under `queue_prefix`, and ends the lease.
///
/// The library does this in the background, but this process is about to exit. If the request that adds the entry is
/// still in flight, nothing else would delete it before the lease expires.
async fn leave_queue_and_end_lease(lease: &Lease, queue_prefix: String) -> Result<(), ClientError> {
    let session = lease.session();
    // The empty transaction is a barrier: once it is answered, all earlier requests of the session have been executed.
    session.transact(&Transaction::new()).await?;
    let entries = session.client().range(Range::prefix(queue_prefix)).await?;
    let mut removal = Transaction::new();
    for (key, entry) in entries {
        if entry.session == Some(session.id()) {
            removal = removal.then(Operation::delete(key));
        }
    }
    session.transact(&removal).await?;
    lease.clone().end().await
}

/// Runs a command until it ends, and returns its exit code. If the lease is lost, kills the command and returns `None`.
async fn run_command(
    command: &[OsString],
    held_lock: &LockGuard,
    ttl: Duration,
    signals: &mut Signals,
) -> Option<u8> {
    let mut running_command = match RunningCommand::start(command, held_lock.token()) {
        Ok(running_command) => running_command,
        Err(error) => {
            eprintln!("error: cannot start the guard process for the command: {error}");
            return Some(EXIT_NOT_STARTED);
        }
    };
    let mut lease_loss = pin!(wait_for_lease_loss(held_lock.lease(), ttl));
    loop {
        tokio::select! {
            biased;
            exit_result = running_command.wait_for_exit() => match exit_result {
                Ok(exit_code) => return Some(exit_code),
                Err(error) => {
                    eprintln!("error: cannot wait for the command: {error}");
                    return Some(EXIT_UNKNOWN);
                }
            },
            kill_at = &mut lease_loss => {
                running_command.terminate(kill_at).await;
                return None;
            }
            signal = signals.next() => running_command.forward_signal(signal),
        }
    }
}

/// Waits until the lease is lost. Returns the time until which the command may still run.
async fn wait_for_lease_loss(lease: &Lease, ttl: Duration) -> Instant {
    // The lease is renewed less often than this, so `valid_until` is up to date when the lease is lost.
    let poll_interval = ttl / 10;
    let mut valid_until = Instant::now();
    loop {
        let now = Instant::now();
        if let Some(remaining) = lease.remaining() {
            valid_until = now + remaining;
        }
        tokio::select! {
            () = lease.lost() => break,
            () = sleep(poll_interval) => {}
        }
    }
    let lost_at = Instant::now();
    if lost_at < valid_until {
        // The cluster has ended the lease early, so another process may already hold the lock.
        return lost_at;
    }
    // The cluster can expire the lease this long after `valid_until`.
    let expiry_margin = ttl / 10;
    let grace_period = (expiry_margin / 2).min(GRACE_PERIOD_MAX);
    valid_until + grace_period
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_accepts_units_and_is_bounded() {
        let seconds = |text| parse_ttl(text).ok().map(|ttl| ttl.as_secs());
        assert_eq!(["1s", "90", "5m", "24h"].map(seconds), [Some(1), Some(90), Some(300), Some(86_400)]);
        assert_eq!(seconds("1d"), Some(86_400));
        assert_eq!(duration("0"), Ok(Duration::ZERO), "to wait for no time makes sense");
        assert_eq!(
            ["", "s", "0s", "25h", "2d", "-1s", "0.5s", "99999999999999999999s"].map(seconds),
            [None; 8]
        );
    }
}
