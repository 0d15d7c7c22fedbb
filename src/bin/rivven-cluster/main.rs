//! The `rivven-cluster` binary: sets up, runs and operates nodes, and demonstrates and benchmarks a cluster.
#![warn(unused_qualifications)]
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the command line reads files, binds ports and starts processes"
)]

// These three macros replace those of the standard library in all modules, because those panic if the pipe is closed.
macro_rules! print {
    ($($text:tt)*) => { $crate::output::print(format_args!($($text)*)) };
}
macro_rules! println {
    () => { $crate::output::print(format_args!("\n")) };
    ($($text:tt)*) => { $crate::output::print(format_args!("{}\n", format_args!($($text)*))) };
}
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::output::print_error(format_args!("{}\n", format_args!($($text)*))) };
}

mod backup;
mod bench;
mod certs;
mod check;
mod clock;
mod cluster;
mod confirm;
mod connection;
mod demo;
mod events;
mod file;
mod global;
mod health;
mod help;
mod join;
mod kv;
mod lines;
mod lock;
mod members;
mod memory;
mod monitoring;
mod nodes;
mod offline;
mod output;
mod plan;
mod plural;
mod policy;
mod record;
mod records;
mod recover;
mod removal;
mod restore;
mod resume;
mod run;
mod sessions;
mod signals;
mod snapshot;
mod status;
mod supervisor;
mod target;
mod token;
mod topic;
mod values;
mod waiting;

use core::pin::Pin;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use rivven_cluster::driver::{AUDIT_TARGET, run_dedicated};
use rivven_cluster::primitives::redact;

use crate::lines::{EVENT_QUEUE, LOG_QUEUE};
use crate::output::Failure;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Run and operate a cluster: Raft consensus, SWIM membership and replicated topics over QUIC.
#[derive(Parser)]
#[command(name = "rivven-cluster", version, after_help = EXIT_CODES_HELP)]
struct Arguments {
    #[command(flatten)]
    global: global::GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

/// Exit code for an invalid command line. Clap uses the same one.
const EXIT_INVALID_USAGE: u8 = 2;
const EXIT_CODES_HELP: &str = "\
Exit codes: 0 success, 1 failure, 2 invalid usage.
`run`, `kv`, `lock` and `elect` have more: see `rivven-cluster help COMMAND`.";

// The help text of each command is the doc comment of its options. A doc comment on a variant would replace it.
#[derive(Subcommand)]
enum Command {
    Init(join::InitOptions),
    Join(join::JoinOptions),
    Token(token::Options),
    Access(policy::Options),
    #[command(visible_alias = "lease")]
    Session(sessions::Options),
    Certs(certs::Options),
    Check(check::Options),
    Run(run::Options),
    Status(status::Options),
    Health(health::Options),
    Member(members::Options),
    Topic(topic::Options),
    Produce(records::ProduceOptions),
    Consume(records::ConsumeOptions),
    Group(records::GroupOptions),
    Kv(kv::Options),
    Lock(lock::LockOptions),
    Elect(lock::ElectOptions),
    // Internal: the helper process that runs the command of `lock`.
    #[command(hide = true)]
    Guard(lock::GuardOptions),
    Node(nodes::Options),
    Plan(plan::Options),
    Explain(nodes::ExplainOptions),
    #[command(visible_alias = "transfer-leader")]
    Transfer(members::TransferOptions),
    Leave(members::LeaveOptions),
    Recover(recover::Options),
    Resume(resume::Options),
    #[command(visible_alias = "dump-recording")]
    Record(record::Options),
    Snapshot(snapshot::Options),
    Inspect(offline::InspectOptions),
    Verify(offline::VerifyOptions),
    Backup(backup::Options),
    Restore(restore::Options),
    Salvage(records::SalvageOptions),
    Demo(demo::Options),
    Bench(bench::Options),
    Monitoring(monitoring::Options),
    /// Print a shell completion script.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
}

/// The `tracing` target under which a node logs its events, such as a change of the leader.
const NODE_LOG_TARGET: &str = "rivven_cluster::driver::log";

/// Returns the log filter from `RUST_LOG`.
///
/// The `run` command adds two defaults. It enables the audit log, unless `RUST_LOG` mentions the audit target or is `off`.
/// And without `RUST_LOG`, it logs the changes of the leader and the members, unless it prints them to a terminal already.
fn log_filter(command: &Command) -> tracing_subscriber::EnvFilter {
    let runs_node = matches!(command, Command::Run(_));
    // The parser prints each directive that it does not understand, so secrets are redacted first.
    let mut directives = redact(&std::env::var("RUST_LOG").unwrap_or_default());
    if runs_node && directives.is_empty() && !io::stdout().is_terminal() {
        directives = format!("warn,{NODE_LOG_TARGET}=info");
    }
    let filter = tracing_subscriber::EnvFilter::builder()
        .with_default_directive(tracing::level_filters::LevelFilter::WARN.into())
        .parse_lossy(&directives);
    let is_audit_log_configured = directives == "off" || directives.contains(AUDIT_TARGET);
    if runs_node
        && !is_audit_log_configured
        && let Ok(audit_directive) = format!("{AUDIT_TARGET}=info").parse()
    {
        return filter.add_directive(audit_directive);
    }
    filter
}

fn main() -> ExitCode {
    let mut root_command = help::with_grouped_commands(Arguments::command());
    let matches = match root_command.try_get_matches_from_mut(std::env::args_os()) {
        Ok(matches) => matches,
        // Clap would print a secret from the command line. This crate's `eprintln!` redacts it.
        Err(error) if error.use_stderr() && contains_secret(&error.to_string()) => {
            eprintln!(
                "{error}\nPass a join token with --token, and a key or a certificate as the path of its file."
            );
            return ExitCode::from(EXIT_INVALID_USAGE);
        }
        Err(error) => error.exit(),
    };
    global::check_conflicts(&mut root_command, &matches).unwrap_or_else(|error| error.exit());
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    init_logging(&arguments.command);
    if let Command::Run(options) = &arguments.command {
        memory::tune_allocator_for_node(&options.config);
    } else if matches!(arguments.command, Command::Backup(_) | Command::Restore(_)) {
        memory::tune_allocator_for_small_budget();
    }
    if !has_own_signal_handlers(&arguments.command) {
        signals::handle_signals_as_pid_1();
    }
    let exit_code = run_to_completion(arguments.command).unwrap_or_else(|failure| {
        // Unlike `eprintln!`, this queue does not block if nothing reads standard error.
        LOG_QUEUE.send(format!("error: {failure}\n").into_bytes());
        ExitCode::FAILURE
    });
    // Background threads write these two queues to standard output and standard error.
    EVENT_QUEUE.flush();
    LOG_QUEUE.flush();
    exit_code
}

fn contains_secret(text: &str) -> bool {
    redact(text) != text
}

fn init_logging(command: &Command) {
    // https://no-color.org
    let is_color_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let uses_color = io::stderr().is_terminal() && !is_color_disabled;
    // If the thread that writes the log cannot be started, log lines are written synchronously.
    let _ = LOG_QUEUE.start(&io::stderr());
    tracing_subscriber::fmt()
        .with_writer(|| lines::Writer(&LOG_QUEUE))
        .with_ansi(uses_color)
        .with_env_filter(log_filter(command))
        .log_internal_errors(false)
        .init();
}

fn has_own_signal_handlers(command: &Command) -> bool {
    if let Command::Consume(options) = command {
        return options.handles_signals();
    }
    matches!(command, Command::Run(_) | Command::Lock(_) | Command::Elect(_) | Command::Guard(_))
}

/// Runs a command, and flushes its output. A command that has succeeded still fails if its output could not be written.
fn run_to_completion(command: Command) -> Result<ExitCode, Failure> {
    let is_health_command = matches!(command, Command::Health(_));
    let exit_code = match run_on_runtime(command) {
        Ok(exit_code) => exit_code,
        // `with_quorum_advice` tells the user to run `health`, which would not help here.
        Err(failure) if is_health_command => return Err(failure),
        Err(failure) => return Err(waiting::with_quorum_advice(failure)),
    };
    output::flush_and_check()?;
    Ok(exit_code)
}

/// Number of file descriptors that any command needs in order to start. A node needs more, for its log and its peers.
const FREE_DESCRIPTORS_MIN: usize = 16;

/// Checks that enough file descriptors are free, because Tokio panics if it runs out of them.
fn check_free_descriptors() -> Result<(), Failure> {
    let probe_files: io::Result<Vec<File>> =
        (0..FREE_DESCRIPTORS_MIN).map(|_| File::open("/dev/null")).collect();
    if let Err(error) = probe_files {
        return Err(Failure(format!(
            "cannot open {FREE_DESCRIPTORS_MIN} files: {error}; raise the limit (`ulimit -n`)"
        )));
    }
    Ok(())
}

/// Starts a Tokio runtime, and runs a command on it.
fn run_on_runtime(command: Command) -> Result<ExitCode, Failure> {
    check_free_descriptors()?;
    if let Command::Run(options) = command {
        // The node gets a dedicated runtime. `?` returns the error of starting it, and leaves the result of the command.
        return run_dedicated(async move { run::run(&options).await })?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // The future is boxed to save build time: `block_on` would instantiate the code of a concrete type three times.
    let execution: Pin<Box<dyn Future<Output = _>>> = Box::pin(execute(command));
    let result = runtime.block_on(execution);
    // Dropping the runtime would wait for the remaining tasks, which may be blocked in a DNS lookup.
    runtime.shutdown_background();
    result
}

async fn execute(command: Command) -> Result<ExitCode, Failure> {
    let result = match command {
        Command::Run(_) => unreachable!("a node has its own runtime"),
        // These four commands choose their own exit codes.
        Command::Kv(options) => return kv::kv(&options).await,
        Command::Lock(options) => return lock::lock(&options).await,
        Command::Elect(options) => return lock::elect(&options).await,
        Command::Guard(options) => return lock::guard(&options).await,
        Command::Certs(options) => certs::create(&options),
        Command::Check(options) => check::check(&options).await,
        Command::Status(options) => status::status(&options).await,
        Command::Health(options) => health::health(&options).await,
        Command::Member(options) => members::members(&options).await,
        Command::Topic(options) => topic::topic(&options).await,
        Command::Produce(options) => records::produce(&options).await,
        Command::Consume(options) => records::consume(&options).await,
        Command::Node(options) => nodes::nodes(&options).await,
        Command::Plan(options) => plan::plan(&options).await,
        Command::Explain(options) => nodes::explain(&options).await,
        Command::Transfer(options) => members::transfer(&options).await,
        Command::Leave(options) => members::leave(&options).await,
        Command::Recover(options) => recover::recover(&options),
        Command::Resume(options) => resume::resume(&options),
        Command::Record(options) => record::record(&options).await,
        Command::Snapshot(options) => snapshot::snapshot(&options).await,
        Command::Inspect(options) => offline::inspect(&options),
        Command::Salvage(options) => records::salvage(&options),
        Command::Group(options) => records::group(&options).await,
        Command::Init(options) => join::init(&options).await,
        Command::Join(options) => join::join(&options).await,
        Command::Access(options) => policy::access(&options).await,
        Command::Session(options) => sessions::session(&options).await,
        Command::Token(options) => token::token(&options).await,
        Command::Verify(options) => offline::verify(&options),
        Command::Backup(options) => backup::backup(&options).await,
        Command::Restore(options) => restore::restore(&options),
        Command::Demo(options) => demo::demo(&options).await,
        Command::Bench(options) => bench::bench(&options).await,
        Command::Monitoring(options) => monitoring::monitoring(&options),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "rivven-cluster", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
            Ok(())
        }
    };
    result.map(|()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_have_aliases() {
        let arguments = Arguments::command();
        let name_of_alias = |alias| arguments.find_subcommand(alias).map(clap::Command::get_name);
        assert_eq!(name_of_alias("transfer-leader"), Some("transfer"));
        assert_eq!(name_of_alias("lease"), Some("session"));
        assert_eq!(name_of_alias("dump-recording"), Some("record"));
    }
}
