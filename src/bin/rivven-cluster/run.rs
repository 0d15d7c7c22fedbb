//! `run`: runs one node until a signal stops it, or it halts by itself.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;

use rivven_cluster::driver::DriverError;
use rivven_cluster::driver::recorder::Trigger;
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::Halt;
use rivven_cluster::quic::{Authority, RaftNodeError};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::events::{enable_timestamps, print_json, print_line, print_text};
use crate::join::UnattendedOptions;
use crate::lines::{EVENT_QUEUE, LOG_QUEUE};
use crate::output::Failure;
use crate::signals::Signals;
use crate::supervisor::Supervisor;

/// Run a node until it receives SIGINT, SIGTERM or SIGHUP.
///
/// Prints each event as a line on standard output, and logs to standard error; RUST_LOG sets the level. The three
/// signals shut the node down gracefully, but an ignored SIGHUP stays ignored, as under `nohup`. A later SIGINT or
/// SIGTERM stops the node at once. SIGUSR1 saves the flight recording. While a file named `hold` exists next to
/// the configuration file, the node waits instead of starting, so that offline commands can run in its container.
///
/// Exit codes: 0 stopped by a signal or removed from the cluster, 1 failure, 2 invalid usage, 78 a restart will fail
/// until you fix the reported problem.
#[derive(clap::Args)]
pub struct Options {
    /// Configuration file of the node [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = crate::file::default_path(), hide_default_value = true)]
    pub config: PathBuf,
    /// Print events as JSON, one object per line.
    #[arg(long)]
    json: bool,
    /// Print the time of each event, as text on a terminal always does. JSON then is {"time": …, "event": …}.
    #[arg(long)]
    timestamps: bool,
    /// Bootstrap a new cluster even without a founding record, or if the node is not yet reachable at its advertised address.
    ///
    /// Use this only for a node without peers, and never for a node that has lost its disk.
    #[arg(long)]
    found: bool,
    /// Directory with the ca.pem and ca.key that sign joining nodes [default: `authority` next to the config file].
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    unattended: UnattendedOptions,
}

/// Exit code for a failure that a restart does not fix (`EX_CONFIG`).
const EXIT_PERMANENT_FAILURE: u8 = 78;

/// Reason why the node does not run, or has stopped by itself.
enum RunError {
    /// Another start can succeed.
    Transient(Failure),
    /// Another start would fail in the same way.
    Permanent(Failure),
}

impl<E: Into<Failure>> From<E> for RunError {
    fn from(error: E) -> RunError {
        RunError::Transient(error.into())
    }
}

impl RunError {
    fn new(error: &impl std::fmt::Display, is_permanent: bool) -> RunError {
        let failure = Failure(error.to_string());
        if is_permanent { RunError::Permanent(failure) } else { RunError::Transient(failure) }
    }
}

pub async fn run(options: &Options) -> Result<ExitCode, Failure> {
    match run_node(options).await {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(RunError::Transient(failure)) => Err(failure),
        Err(RunError::Permanent(failure)) => {
            // Printed here, because returning the failure would make the exit code 1.
            LOG_QUEUE.send(format!("error: {failure}\n").into_bytes());
            Ok(ExitCode::from(EXIT_PERMANENT_FAILURE))
        }
    }
}

async fn run_node(options: &Options) -> Result<(), RunError> {
    // Starts the thread that writes the queued event lines to standard output.
    EVENT_QUEUE.start(&std::io::stdout())?;
    let mut stop_signals =
        Signals::listen(&[SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])?;
    let dump_signal = signal(SignalKind::user_defined1())?;
    // Waits while the `hold` file exists and, with `--join`, until the node is set up.
    tokio::select! {
        biased;
        wait_result = options.unattended.wait_until_startable(&options.config) => {
            wait_result.map_err(RunError::Permanent)?;
        }
        _ = stop_signals.next() => return Ok(()),
    }
    let mut node_file = crate::file::read_node_file(&options.config).map_err(RunError::Permanent)?;
    // To *found* a cluster is to bootstrap it. `--found` forces that.
    node_file.founds = options.found;
    if let Some(directory) = &options.authority {
        if !Authority::exists(directory) {
            tracing::warn!(
                "{} has no ca.pem and ca.key, so this node signs no joining node until it has",
                directory.display()
            );
        }
        node_file.authority = directory.clone();
    }
    let node_id = node_file.settings.node_id;
    let bind_address = node_file.settings.bind_address;
    let advertise_address = node_file.runnable.advertise_address.clone();
    if options.timestamps || (!options.json && std::io::stdout().is_terminal()) {
        enable_timestamps();
    }
    let print_event = if options.json { print_json } else { print_text };
    let start_result = tokio::select! {
        biased;
        start_result = node_file.start_boxed(Box::new(KeyValue::default()), print_event) => start_result,
        // Opening the store can take long. It is safe to interrupt, because it tolerates a crash at any point.
        _ = stop_signals.next() => return Ok(()),
    };
    let node = start_result.map_err(|error| RunError::new(&error, error.needs_correction()))?;
    // Registers the counter of dropped output lines, so that it is exported while it is still zero.
    metrics::counter!("rivven_lines_dropped_total").increment(0);
    if !options.json {
        print_line(&format!("node {node_id} listens on {bind_address}, and advertises {advertise_address}"));
    }
    // The supervisor is systemd. Without it, the notifications have no effect.
    let supervisor = Supervisor::connect();
    supervisor.notify_ready();
    tokio::spawn(dump_recording_on_signal(dump_signal, node.recorder().cloned()));
    tokio::select! {
        stop_result = node.stopped() => return match stop_result {
            // The node was removed on request, so this is no failure.
            Ok(()) | Err(RaftNodeError::Driver(DriverError::Halted(Halt::Removed))) => Ok(()),
            Err(RaftNodeError::Driver(error)) => Err(RunError::new(&error, error.needs_correction())),
            Err(error) => Err(error.into()),
        },
        // This never completes.
        () = supervisor.feed_watchdog() => {}
        _ = stop_signals.next() => {}
    }
    supervisor.notify_stopping();
    tokio::select! {
        biased;
        stop_result = node.shutdown() => stop_result?,
        () = stop_signals.wait_for_second_request() => {
            let failure = Failure("a second signal has cut the graceful shutdown short".to_owned());
            return Err(RunError::Transient(failure));
        }
    }
    if !options.json {
        print_line(&format!("node {node_id} has stopped"));
    }
    Ok(())
}

/// Makes the flight recorder write its recording to a file on each SIGUSR1.
async fn dump_recording_on_signal(mut dump_signal: Signal, recorder_trigger: Option<Trigger>) {
    while dump_signal.recv().await.is_some() {
        match &recorder_trigger {
            Some(trigger) => {
                // The recorder logs the result itself.
                let _ = trigger.write().await;
            }
            None => {
                tracing::warn!(
                    "ignored SIGUSR1: the configuration file disables the recorder (`recorder: enabled: false`)"
                )
            }
        }
    }
}
