//! The `rivven-cluster` binary: sets up, runs and operates nodes, and demonstrates and benchmarks a cluster.
#![warn(unused_qualifications)]
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the command line reads files, binds ports and starts processes"
)]

/// Replaces the macro of the standard library, which panics when the pipe is closed.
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

use self::lines::{EVENTS, LOG, Writer};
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

/// Exit code for an invalid command line, as clap has it.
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

/// The `tracing` target of a node's events.
const EVENTS_TARGET: &str = "rivven_cluster::driver::log";

/// Returns the log filter from `RUST_LOG`.
///
/// `run` logs its whole audit log, unless the variable mentions the audit target or is `off`. Without the variable, `run`
/// also logs the changes of the leader and the members, unless a terminal shows them already.
fn log_filter(command: &Command) -> tracing_subscriber::EnvFilter {
    // The parser prints each directive that it does not understand, so secrets are redacted first.
    let mut directives = redact(&std::env::var("RUST_LOG").unwrap_or_default());
    if matches!(command, Command::Run(_)) && directives.is_empty() && !io::stdout().is_terminal() {
        directives = format!("warn,{EVENTS_TARGET}=info");
    }
    let filter = tracing_subscriber::EnvFilter::builder()
        .with_default_directive(tracing::level_filters::LevelFilter::WARN.into())
        .parse_lossy(&directives);
    let is_audit_log_configured = directives == "off" || directives.contains(AUDIT_TARGET);
    match format!("{AUDIT_TARGET}=info").parse() {
        Ok(audit_directive) if matches!(command, Command::Run(_)) && !is_audit_log_configured => {
            filter.add_directive(audit_directive)
        }
        Ok(_) | Err(_) => filter,
    }
}

fn main() -> ExitCode {
    let mut root_command = help::grouped(Arguments::command());
    let matches = match root_command.try_get_matches_from_mut(std::env::args_os()) {
        Ok(matches) => matches,
        // Clap's message would repeat a secret from the command line.
        Err(error) if error.use_stderr() && redact(&error.to_string()) != error.to_string() => {
            eprintln!(
                "{error}\nPass a join token with --token, and a key or a certificate as the path of its file."
            );
            return ExitCode::from(EXIT_INVALID_USAGE);
        }
        Err(error) => error.exit(),
    };
    global::check_conflicts(&mut root_command, &matches).unwrap_or_else(|error| error.exit());
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    // https://no-color.org
    let has_no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let uses_color = io::stderr().is_terminal() && !has_no_color;
    // If the thread cannot be started, log lines are written synchronously.
    let _ = LOG.start(&io::stderr());
    tracing_subscriber::fmt()
        .with_writer(|| Writer(&LOG))
        .with_ansi(uses_color)
        .with_env_filter(log_filter(&arguments.command))
        .log_internal_errors(false)
        .init();
    let handles_signals = matches!(
        arguments.command,
        Command::Run(_) | Command::Lock(_) | Command::Elect(_) | Command::Guard(_)
    ) || matches!(&arguments.command, Command::Consume(options) if options.handles_signals());
    if let Command::Run(options) = &arguments.command {
        memory::tune_for_node(&options.config);
    } else if matches!(arguments.command, Command::Backup(_) | Command::Restore(_)) {
        memory::tune_for_small_budget();
    }
    if !handles_signals {
        signals::handle_signals_as_pid_1();
    }
    let is_health = matches!(arguments.command, Command::Health(_));
    let result = run_on_runtime(arguments.command);
    let result = if is_health { result } else { result.map_err(waiting::with_advice) };
    // A command that has succeeded still fails if its output could not be written.
    let result = result.and_then(|exit_code| output::flush_and_check().map(|()| exit_code));
    let exit_code = result.unwrap_or_else(|failure| {
        // The exit code reports the failure even if nothing reads standard error.
        LOG.send(format!("error: {failure}\n").into_bytes());
        ExitCode::FAILURE
    });
    EVENTS.flush();
    LOG.flush();
    exit_code
}

/// Maximum number of files that a command has open at its start. A node needs more, for its log and its peers.
const FREE_DESCRIPTORS_MIN: usize = 16;

/// Runs a command. Tokio panics if it runs out of file descriptors, so this first checks that enough are free.
fn run_on_runtime(command: Command) -> Result<ExitCode, Failure> {
    let spare_files: Result<Vec<File>, io::Error> =
        (0..FREE_DESCRIPTORS_MIN).map(|_| File::open("/dev/null")).collect();
    drop(spare_files.map_err(|error| {
        Failure(format!("cannot open {FREE_DESCRIPTORS_MIN} files: {error}; raise the limit (`ulimit -n`)"))
    })?);
    if let Command::Run(options) = command {
        return run_dedicated(async move { run::run(&options).await })?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // `block_on` would compile a future of a concrete type three times.
    let execution: Pin<Box<dyn Future<Output = _>>> = Box::pin(execute(command));
    let result = runtime.block_on(execution);
    // The remaining tasks may be blocked in a DNS lookup.
    runtime.shutdown_background();
    result
}

async fn execute(command: Command) -> Result<ExitCode, Failure> {
    let result = match command {
        Command::Kv(options) => return kv::kv(&options).await,
        Command::Run(_) => unreachable!("a node has its own runtime"),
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
