//! The holders and waiters of a lock, and the description that each publishes about itself.
//!
//! ```text
//!   2026-12-23T08:30:00Z web1, process 4711: ./backup.sh
//!   since                host, process ID and command
//! ```

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;
use std::time::SystemTime;

use rivven_cluster::quic::{Lease, LockPlace};
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::connection::ConnectionOptions;
use crate::kv::EXIT_ABSENT;
use crate::output::{Failure, print_json};

/// A holder or waiter of a lock, as `--show` prints it.
#[derive(Serialize)]
struct QueueEntry {
    /// Whether it holds the lock. Otherwise it waits for it.
    holds: bool,
    /// Whether it has requested the lock in shared mode.
    shared: bool,
    /// Its fencing token.
    token: u64,
    /// Time since which it has held or awaited the lock, by its own clock. `None` if its description has no time.
    since: Option<String>,
    /// The rest of its description: its host, process ID and command.
    program: Option<String>,
}

impl From<LockPlace> for QueueEntry {
    fn from(entry: LockPlace) -> QueueEntry {
        let LockPlace { holds, is_shared, token, description, .. } = entry;
        let description = description.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        if let Some(description) = &description
            && let Some((since, program)) = description.split_once(' ')
            && OffsetDateTime::parse(since, &Rfc3339).is_ok()
        {
            let since = Some(since.to_owned());
            return QueueEntry { holds, shared: is_shared, token, since, program: Some(program.to_owned()) };
        }
        // An application that uses the library can set any description, or none.
        QueueEntry { holds, shared: is_shared, token, since: None, program: description }
    }
}

/// Publishes the description of this process, with the current time. Ignores a failure, since only `--show` needs it.
pub async fn publish_description(lease: &Lease, command: &[OsString]) {
    let since = format_current_time().unwrap_or_default();
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    // The arguments are left out, because they can be secret. Only `elect` runs without a command.
    let program = command.first().map(OsString::as_os_str).unwrap_or(OsStr::new("elect")).to_string_lossy();
    let description = format!("{since} {host}, process {}: {program}", std::process::id());
    let _ = lease.set_description(description).await;
}

/// Returns the current time in whole seconds, in the format of RFC 3339.
fn format_current_time() -> Option<String> {
    let now = OffsetDateTime::from(SystemTime::now()).replace_nanosecond(0).ok()?;
    now.format(&Rfc3339).ok()
}

/// Prints the holders and waiters of a lock.
pub async fn show(connection: &ConnectionOptions, name: &str, json: bool) -> Result<ExitCode, Failure> {
    let client = connection.connect()?;
    let entries: Vec<QueueEntry> =
        client.lock_places(name).await?.into_iter().map(QueueEntry::from).collect();
    client.close();
    if json {
        print_json(&entries)?;
    } else if entries.is_empty() {
        eprintln!("lock {name:?} is free");
    } else {
        print_entries(&entries);
    }
    Ok(if entries.is_empty() { ExitCode::from(EXIT_ABSENT) } else { ExitCode::SUCCESS })
}

fn print_entries(entries: &[QueueEntry]) {
    for entry in entries {
        let state = match entry {
            QueueEntry { holds: true, shared: false, .. } => "held",
            QueueEntry { holds: true, shared: true, .. } => "shared",
            QueueEntry { holds: false, .. } => "waits",
        };
        let program = entry.program.as_deref().unwrap_or("(the client has set no description)");
        match &entry.since {
            Some(since) => println!("{state}\tsince {since}\t{}", program.escape_debug()),
            None => println!("{state}\ttoken {}\t{}", entry.token, program.escape_debug()),
        }
    }
}
