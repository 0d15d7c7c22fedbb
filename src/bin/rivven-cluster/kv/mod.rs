//! `kv`: reads, writes and watches keys in the cluster's key-value store.
//!
//! Keys and values are arbitrary bytes. Plain output prints them unchanged, `--json` replaces invalid UTF-8, and
//! `--base64` prints lossless JSON.

mod json;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{
    DELETED_MAX, Entry, Operation, Outcome, Page, Range, Refusal, Scan, Transacted, Transaction,
};
use rivven_cluster::quic::{Client, ClientError, Watch};
use rivven_cluster::wire::FRAME_BYTES_MAX;
use serde_json::json;
use tokio::time::sleep;

use self::json::{Coding, Document, Listing, TRANSACTION_HELP};
use crate::access::Access;
use crate::output::{self, Failure, print_json};

/// Exit code if a key or leader does not exist, or if the condition of a transaction does not hold.
pub const ABSENT: u8 = 3;
/// Pause before `watch` tries again after a failure.
const PAUSE: Duration = Duration::from_millis(500);

/// Read, write and watch keys in the key-value store.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Print the value of a key. Exits with code 3 if the key does not exist.
    Get {
        #[command(flatten)]
        access: Access,
        /// The key.
        key: OsString,
        /// Print the value without a trailing newline.
        #[arg(long, conflicts_with_all = ["json", "base64"])]
        raw: bool,
        #[command(flatten)]
        format: Format,
    },
    /// Set the value of a key.
    Put {
        #[command(flatten)]
        access: Access,
        /// The key.
        key: OsString,
        /// The value, or `-` to read it unchanged from standard input.
        #[arg(allow_negative_numbers = true)]
        value: OsString,
        /// Print the log index of the write as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Delete a key, and print the number of deleted keys.
    Delete {
        #[command(flatten)]
        access: Access,
        /// The key.
        key: OsString,
        /// Delete all keys that start with KEY. More than 1,000 keys take several transactions.
        #[arg(long)]
        prefix: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// List keys in byte order, one per line: key, tab, value.
    List {
        #[command(flatten)]
        access: Access,
        /// List only keys with this prefix.
        prefix: Option<OsString>,
        /// Omit the values.
        #[arg(long)]
        keys_only: bool,
        /// Print only the number of keys.
        #[arg(long, conflicts_with = "keys_only")]
        count: bool,
        #[command(flatten)]
        format: Format,
    },
    /// Print the changes to a key or prefix until interrupted.
    ///
    /// Each line has the log index, `put` or `delete`, the key and the value, separated by tabs.
    Watch {
        #[command(flatten)]
        access: Access,
        /// The key.
        #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
        key: Option<OsString>,
        /// Watch all keys with this prefix.
        #[arg(long)]
        prefix: Option<OsString>,
        /// Start after this log index [default: at the next change].
        #[arg(long, value_name = "INDEX")]
        after: Option<u64>,
        #[command(flatten)]
        format: Format,
    },
    /// Run an atomic transaction. Exits with code 3 if a condition does not hold.
    #[command(after_help = TRANSACTION_HELP)]
    Txn {
        #[command(flatten)]
        access: Access,
        /// JSON file with the transaction, or `-` for standard input. With --base64, its keys and values are Base64.
        file: PathBuf,
        #[command(flatten)]
        format: Format,
    },
}

impl Action {
    fn access(&self) -> &Access {
        match self {
            Action::Get { access, .. }
            | Action::Put { access, .. }
            | Action::Delete { access, .. }
            | Action::List { access, .. }
            | Action::Watch { access, .. }
            | Action::Txn { access, .. } => access,
        }
    }
}

/// Format of keys and values in the output.
#[derive(clap::Args)]
struct Format {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Print lossless JSON, with keys and values in Base64.
    #[arg(long, conflicts_with = "json")]
    base64: bool,
}

impl Format {
    /// Returns how JSON contains the bytes; `None` prints lines of bytes.
    fn coding(&self) -> Option<Coding> {
        match (self.json, self.base64) {
            (_, true) => Some(Coding::Base64),
            (true, false) => Some(Coding::Text),
            (false, false) => None,
        }
    }
}

pub async fn kv(options: &Options) -> Result<ExitCode, Failure> {
    let client = options.action.access().client()?;
    let done = execute(&client, &options.action).await;
    client.close();
    done
}

async fn execute(client: &Client, action: &Action) -> Result<ExitCode, Failure> {
    match action {
        Action::Get { key, raw, format, .. } => return get(client, key, *raw, format).await,
        Action::Put { key, value, json, .. } => put(client, key, value, *json).await?,
        Action::Delete { key, prefix, json, .. } => {
            let range = if *prefix { keys_with(key) } else { Range::key(bytes(key)) };
            let count = delete(client, bytes(key), range).await?;
            if *json {
                print_json(&json!({ "deleted": count }))?;
            } else {
                println!("{count} deleted");
            }
        }
        Action::List { prefix, keys_only, count, format, .. } => {
            let range = keys_with(prefix.as_deref().unwrap_or_default());
            if *count {
                // The number is also its JSON.
                let count = client.count(range).await?;
                println!("{count}");
            } else {
                list(client, range, *keys_only, format).await?;
            }
        }
        Action::Watch { key, prefix, after, format, .. } => {
            let prefix = || keys_with(prefix.as_deref().unwrap_or_default());
            let range = key.as_deref().map_or_else(prefix, |key| Range::key(bytes(key)));
            watch(client, range, after.map(LogIndex::new), format).await?;
        }
        Action::Txn { file, format, .. } => return transact(client, file, format).await,
    }
    Ok(ExitCode::SUCCESS)
}

async fn get(client: &Client, key: &OsStr, raw: bool, format: &Format) -> Result<ExitCode, Failure> {
    let page = client.scan(Scan::of(Range::key(bytes(key)))).await?;
    let Some(found) = page.entries.first() else {
        eprintln!("error: key {key:?} does not exist");
        return Ok(ExitCode::from(ABSENT));
    };
    let value = &found.1.value[..];
    match format.coding() {
        Some(coding) => {
            // Nodes of earlier versions do not count.
            let version = client.version(bytes(key)).await.ok();
            print_json(&coding.key(found).with_version(version))?;
        }
        None if raw => _ = print_bytes(value),
        None => _ = print_bytes(&line(&[value])),
    }
    Ok(ExitCode::SUCCESS)
}

async fn put(client: &Client, key: &OsStr, value: &OsStr, json: bool) -> Result<(), Failure> {
    let value = if value == "-" { Bytes::from(read(Path::new(value))?) } else { bytes(value) };
    let at = client.put(bytes(key), value).await?.index;
    if json {
        return print_json(&json!({ "at": at }));
    }
    println!("set at index {at}");
    Ok(())
}

/// Deletes the keys of a range, which begins at `start`. Returns how many existed.
async fn delete(client: &Client, start: Bytes, range: Range) -> Result<u64, Failure> {
    let (mut deleted, mut part) = (0, range.clone());
    loop {
        let deletion = Transaction::new().then(Operation::Delete(part.clone()));
        match client.transact(&deletion).await {
            Ok(done) => {
                deleted += done.outcomes.iter().map(count_deleted).sum::<u64>();
                if part == range {
                    return Ok(deleted);
                }
                part = range.clone();
            }
            Err(ClientError::Refused(Refusal::TooManyKeys)) => {
                let first = Scan { limit: DELETED_MAX, ..Scan::of(range.clone()) };
                let next = client.scan(first).await?.next;
                part = next.map_or(range.clone(), |next| Range::between(start.clone(), next));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn count_deleted(outcome: &Outcome) -> u64 {
    if let Outcome::Deleted(count) = outcome { *count } else { 0 }
}

/// Reads a range page by page. All pages come from one log index, unless that index is compacted first.
struct Pages<'a> {
    client: &'a Client,
    next: Option<Scan>,
}

impl Pages<'_> {
    async fn next(&mut self) -> Result<Option<Page>, ClientError> {
        let Some(scan) = self.next.take() else { return Ok(None) };
        let page = match self.client.scan(scan.clone()).await {
            Err(ClientError::Refused(Refusal::Compacted(_))) => {
                eprintln!(
                    "the keys change too fast for a consistent listing; the remaining keys are read at a later index"
                );
                self.client.scan(Scan { at: None, ..scan.clone() }).await?
            }
            page => page?,
        };
        if let Some(next) = page.next.clone() {
            self.next = Some(Scan { at: Some(page.at), ..Scan::of(scan.range.starting_at(next)) });
        }
        Ok(Some(page))
    }
}

async fn list(client: &Client, range: Range, keys_only: bool, format: &Format) -> Result<(), Failure> {
    let mut pages = Pages { client, next: Some(Scan::of(range)) };
    let Some(coding) = format.coding() else {
        while let Some(page) = pages.next().await? {
            let mut lines = Vec::new();
            for (key, Entry { value, .. }) in &page.entries {
                let fields = [&key[..], &value[..]];
                lines.extend(line(if keys_only { &fields[..1] } else { &fields[..] }));
            }
            if !print_bytes(&lines) {
                break;
            }
        }
        return Ok(());
    };
    let mut listing = Listing { at: None, keys: Vec::new() };
    while let Some(page) = pages.next().await? {
        listing.at.get_or_insert(page.at);
        let key = |entry| if keys_only { coding.key_only(entry) } else { coding.key(entry) };
        listing.keys.extend(page.entries.iter().map(key));
    }
    print_json(&listing)
}

/// Prints changes until the reader closes the pipe. Retries while the cluster is unavailable.
///
/// If the watch falls behind compaction, this prints the current keys as puts, and a delete for each printed key that
/// is gone. The reader's view then converges again.
async fn watch(
    client: &Client,
    range: Range,
    after: Option<LogIndex>,
    format: &Format,
) -> Result<(), Failure> {
    // A watch that was never permitted fails here. One that loses its access waits for it.
    client.scan(Scan { limit: 1, ..Scan::of(range.clone()) }).await?;
    let mut watch = client.watch(range.clone(), after).await?;
    let (mut reported, mut is_behind, mut printed) = (None, false, BTreeSet::new());
    loop {
        let next = if is_behind {
            read_again(client, &range, &printed).await.map(|(changes, later)| {
                watch = later;
                changes
            })
        } else {
            watch.next().await.map(|changes| changes.changes)
        };
        let changes = match next {
            Ok(changes) => changes,
            Err(ClientError::Refused(Refusal::Compacted(_))) => {
                if !core::mem::replace(&mut is_behind, true) {
                    eprintln!(
                        "some changes are missing because the history was compacted; printing the current value of every key"
                    );
                }
                continue;
            }
            Err(error) if matches!(error, ClientError::Unavailable(_)) || error.denial().is_some() => {
                if reported.replace(error.denial()) != Some(error.denial()) {
                    eprintln!("cannot watch, retrying: {error}");
                }
                sleep(PAUSE).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        reported = None;
        is_behind = false;
        let mut lines = Vec::new();
        for change in &changes {
            if change.after.is_some() {
                printed.insert(change.key.clone());
            } else {
                printed.remove(&change.key);
            }
            match format.coding() {
                Some(coding) => {
                    serde_json::to_writer(&mut lines, &coding.changed(change))?;
                    lines.push(b'\n');
                }
                None => lines.extend(describe(change)),
            }
        }
        if !lines.is_empty() && !print_bytes(&lines) {
            return Ok(());
        }
    }
}

/// Returns the current keys of a range as changes, with a deletion for each of the other keys. Also returns a watch for the
/// changes after that.
async fn read_again(
    client: &Client,
    range: &Range,
    printed: &BTreeSet<Bytes>,
) -> Result<(Vec<Change<Entry>>, Watch), ClientError> {
    let mut pages = Pages { client, next: Some(Scan::of(range.clone())) };
    let (mut changes, mut at) = (Vec::new(), LogIndex::default());
    let mut gone = printed.clone();
    while let Some(page) = pages.next().await? {
        at = page.at;
        for (key, entry) in page.entries {
            gone.remove(&key);
            changes.push(Change { at: entry.modified, key, before: None, after: Some(entry) });
        }
    }
    changes.extend(gone.into_iter().map(|key| Change { at, key, before: None, after: None }));
    Ok((changes, client.watch(range.clone(), Some(at)).await?))
}

fn describe(change: &Change<Entry>) -> Vec<u8> {
    let (at, key) = (change.at.to_string(), &change.key[..]);
    match &change.after {
        Some(entry) => line(&[at.as_bytes(), &b"put"[..], key, &entry.value[..]]),
        None => line(&[at.as_bytes(), &b"delete"[..], key]),
    }
}

async fn transact(client: &Client, file: &Path, format: &Format) -> Result<ExitCode, Failure> {
    let coding = format.coding();
    let parsed = Document::parse(&read(file)?)
        .and_then(|document| document.transaction(coding.unwrap_or(Coding::Text)));
    let transaction = parsed.map_err(|problem| Failure(format!("{}: {problem}", file.display())))?;
    let done = client.transact(&transaction).await?;
    match coding {
        Some(coding) => print_json(&coding.executed(&done)?)?,
        None => print(&done),
    }
    Ok(if done.is_met { ExitCode::SUCCESS } else { ExitCode::from(ABSENT) })
}

/// Prints the result of a transaction, and then the keys that it has read, a line each.
fn print(done: &Transacted) {
    let Transacted { is_met, at, outcomes } = done;
    let holds = if *is_met { "all conditions hold" } else { "a condition does not hold" };
    println!("{holds}; applied at index {at}");
    for outcome in outcomes {
        if let Outcome::Scanned(page) = outcome {
            let lines = page.entries.iter().flat_map(|(key, entry)| line(&[&key[..], &entry.value[..]]));
            print_bytes(&lines.collect::<Vec<u8>>());
        }
    }
}

/// Returns a line with fields that are separated by tabs.
fn line(fields: &[&[u8]]) -> Vec<u8> {
    let mut line = fields.join(&b'\t');
    line.push(b'\n');
    line
}

/// Prints any bytes at once. Returns false once the reader has closed the pipe.
pub fn print_bytes(bytes: &[u8]) -> bool {
    let mut out = io::stdout().lock();
    output::note(out.write_all(bytes).and_then(|()| out.flush()))
}

/// Returns the bytes of an argument.
pub fn bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}

fn keys_with(prefix: &OsStr) -> Range {
    crate::values::note_pattern(prefix);
    Range::prefix(bytes(prefix))
}

/// Reads a file, or the standard input if the path is `-`.
fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    let problem = |problem: &dyn Display| Failure(format!("{}: {problem}", path.display()));
    let source: Box<dyn Read> = if path.as_os_str() == "-" {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(|error| problem(&error))?)
    };
    let mut content = Vec::new();
    let one_too_many = u64::try_from(FRAME_BYTES_MAX + 1)?;
    source.take(one_too_many).read_to_end(&mut content).map_err(|error| problem(&error))?;
    if content.len() > FRAME_BYTES_MAX {
        return Err(problem(&format_args!("larger than the request limit of {FRAME_BYTES_MAX} bytes")));
    }
    Ok(content)
}
