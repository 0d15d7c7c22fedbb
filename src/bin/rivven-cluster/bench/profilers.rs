//! Counts the events of running processes with `perf stat` and with Valgrind's callgrind.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::{Output, Stdio};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use crate::output::Failure;

// The names of the events in `perf`.
const SYSTEM_CALLS: &str = "raw_syscalls:sys_enter";
const CONTEXT_SWITCHES: &str = "context-switches";
const SENDMSG_CALLS: &str = "syscalls:sys_enter_sendmsg";
const PAGE_FAULTS: &str = "page-faults";

/// Maximum number of words that an error quotes from the output of a tool.
const QUOTED_WORDS_MAX: usize = 40;

/// The events that `perf` has counted.
#[derive(Debug, PartialEq)]
pub struct PerfCounts {
    pub system_calls: u64,
    pub context_switches: u64,
    pub sendmsg_calls: u64,
    pub page_faults: u64,
}

/// The events that callgrind has counted.
#[derive(Debug, PartialEq)]
pub struct CallgrindCounts {
    pub instructions: u64,
    pub allocations: u64,
}

/// A running `perf stat`.
pub struct Perf {
    child: Child,
}

impl Perf {
    /// Starts counting in all threads of these processes.
    pub async fn start(process_ids: &[u32]) -> Result<Perf, Failure> {
        let process_ids: Vec<String> = process_ids.iter().map(u32::to_string).collect();
        let events = [SYSTEM_CALLS, CONTEXT_SWITCHES, SENDMSG_CALLS, PAGE_FAULTS].join(",");
        // perf counts while its command runs, here `cat`, which ends when its input is closed. `-x,` selects CSV.
        let mut child = Command::new("perf")
            .args(["stat", "-x,", "-e", &events, "-p", &process_ids.join(","), "--", "cat"])
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| Failure(format!("cannot start perf: {error}")))?;
        // Once `cat` echoes a byte, perf is counting. If perf has failed instead, `stop` reports why.
        if let Some(input) = &mut child.stdin
            && let Some(output) = &mut child.stdout
        {
            let _ = input.write_u8(b'\n').await;
            let _ = output.read_u8().await;
        }
        Ok(Perf { child })
    }

    pub async fn stop(mut self) -> Result<PerfCounts, Failure> {
        // This ends `cat`, and perf then prints its report.
        drop(self.child.stdin.take());
        let output = self.child.wait_with_output().await?;
        parse_perf_report(&String::from_utf8_lossy(&output.stderr))
            .ok_or_else(|| tool_failure("perf", &output))
    }
}

/// Parses the CSV of `perf stat`, whose lines begin with a count, its unit and the name of the event.
///
/// Returns `None` unless the report has a count for every event.
fn parse_perf_report(report: &str) -> Option<PerfCounts> {
    const EVENT_COLUMN: usize = 2;
    let count_of = |event: &str| {
        let line = report.lines().find(|line| line.split(',').nth(EVENT_COLUMN) == Some(event))?;
        let (count, _) = line.split_once(',')?;
        count.parse::<u64>().ok()
    };
    Some(PerfCounts {
        system_calls: count_of(SYSTEM_CALLS)?,
        context_switches: count_of(CONTEXT_SWITCHES)?,
        sendmsg_calls: count_of(SENDMSG_CALLS)?,
        page_faults: count_of(PAGE_FAULTS)?,
    })
}

/// Controls processes that run under callgrind.
pub struct Callgrind {
    profile_dir: tempfile::TempDir,
}

impl Callgrind {
    /// Checks that Valgrind is installed, and creates a directory for the profiles in `directory`.
    pub async fn new(directory: &Path) -> Result<Callgrind, Failure> {
        run_tool("valgrind", &["--version".into()]).await?;
        Ok(Callgrind { profile_dir: tempfile::Builder::new().prefix("rivven-").tempdir_in(directory)? })
    }

    /// Returns the prefix of a command line that runs a program under callgrind.
    pub fn command_prefix(&self) -> Vec<OsString> {
        // Without `MIMALLOC_PURGE_DELAY`, a node would re-execute itself to set it, and so escape from Valgrind.
        let command_words = "env MIMALLOC_PURGE_DELAY=10000 valgrind --quiet --tool=callgrind --instr-atstart=no \
                     --compress-strings=no";
        // Valgrind replaces `%p` with the process ID. `vgdb` sends the monitor commands through files with the given prefix.
        let file_options =
            [self.path_option("--callgrind-out-file=", "%p"), self.path_option("--vgdb-prefix=", "vgdb")];
        command_words.split(' ').map(OsString::from).chain(file_options).collect()
    }

    /// Sends one of callgrind's monitor commands, such as `zero`, to each process.
    pub async fn send_command(&self, process_ids: &[u32], command: &str) -> Result<(), Failure> {
        for process_id in process_ids {
            run_tool(
                "vgdb",
                &[
                    self.path_option("--vgdb-prefix=", "vgdb"),
                    format!("--pid={process_id}").into(),
                    command.into(),
                ],
            )
            .await?;
        }
        Ok(())
    }

    /// Returns the counts of these processes since the last `zero` command, which resets them.
    pub async fn dump_counts(&self, process_ids: &[u32]) -> Result<CallgrindCounts, Failure> {
        self.send_command(process_ids, "dump").await?;
        let mut profiles = String::new();
        for entry in fs::read_dir(self.profile_dir.path())? {
            let entry = entry?;
            // A profile is named `PID.NUMBER`.
            let file_name = entry.file_name().to_string_lossy().into_owned();
            if process_ids.iter().any(|process_id| file_name.starts_with(&format!("{process_id}."))) {
                profiles += &String::from_utf8_lossy(&fs::read(entry.path())?);
                fs::remove_file(entry.path())?;
            }
        }
        Ok(parse_callgrind_profiles(&profiles))
    }

    /// Returns an option whose value is a path in the directory of the profiles.
    fn path_option(&self, option: &str, name: &str) -> OsString {
        let mut argument = OsString::from(option);
        argument.push(self.profile_dir.path().join(name));
        argument
    }
}

/// Sums up the instructions and the allocations in profiles of callgrind's format.
///
/// `fn=` names a function, `cfn=` one of its callees, and `calls=` the number of these calls. `totals:` has the instructions of
/// a whole profile.
fn parse_callgrind_profiles(profiles: &str) -> CallgrindCounts {
    // A line without a number adds nothing to the sums.
    let leading_number =
        |text: &str| text.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0);
    let is_mimalloc = |function: &str| function.trim_start_matches('_').starts_with("mi_");
    let mut instructions = 0;
    let mut allocations = 0;
    let mut caller = "";
    let mut callee = "";
    for line in profiles.lines() {
        if let Some(function) = line.strip_prefix("fn=") {
            caller = function;
        } else if let Some(function) = line.strip_prefix("cfn=") {
            callee = function;
        } else if let Some(count) = line.strip_prefix("totals:") {
            instructions += leading_number(count);
        } else if let Some(count) = line.strip_prefix("calls=") {
            // mimalloc's entry points differ between versions and call each other, so count the calls into it from outside.
            if is_mimalloc(callee) && callee.contains("alloc") && !is_mimalloc(caller) {
                allocations += leading_number(count);
            }
        }
    }
    CallgrindCounts { instructions, allocations }
}

async fn run_tool(program: &str, arguments: &[OsString]) -> Result<(), Failure> {
    let run_result = Command::new(program).args(arguments).stdin(Stdio::null()).output().await;
    let output = run_result.map_err(|error| Failure(format!("cannot start {program}: {error}")))?;
    if output.status.success() { Ok(()) } else { Err(tool_failure(program, &output)) }
}

fn tool_failure(program: &str, output: &Output) -> Failure {
    let text = String::from_utf8_lossy(&output.stderr);
    let words: Vec<&str> = text.split_whitespace().take(QUOTED_WORDS_MAX).collect();
    Failure(format!("{program} failed: {}", words.join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn perf_must_count_every_event() {
        let report = "29,,raw_syscalls:sys_enter,1,100.00,,\n3,,context-switches,1,100.00,,\n\
                      0,,syscalls:sys_enter_sendmsg,1,100.00,,\n51,,page-faults,1,100.00,,\n";
        let counts = PerfCounts { system_calls: 29, context_switches: 3, sendmsg_calls: 0, page_faults: 51 };
        assert_eq!(parse_perf_report(report), Some(counts));
        assert_eq!(parse_perf_report(&report.replace("29", "<not supported>")), None);
        assert_eq!(
            parse_perf_report(&report.replace("switches", "switches:u")),
            None,
            "they happen in the kernel"
        );
    }

    #[test]
    fn profiles_of_all_processes_add_up() {
        let profile = "fn=main\n0 7\ncfn=mi_malloc_aligned\ncalls=5 0\n0 90\ncfn=mi_free\ncalls=4 0\n0 40\ntotals: 137\n";
        assert_eq!(
            parse_callgrind_profiles(&profile.repeat(3)),
            CallgrindCounts { instructions: 411, allocations: 15 }
        );
    }

    #[test]
    fn allocation_counts_once() {
        let profile = "fn=main\ncfn=mi_realloc\ncalls=2 0\n0 9\nfn=mi_realloc\ncfn=_mi_malloc_generic\ncalls=2 0\n0 5\n";
        assert_eq!(parse_callgrind_profiles(profile), CallgrindCounts { instructions: 0, allocations: 2 });
    }
}
