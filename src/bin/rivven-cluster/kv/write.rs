//! `kv put`, `kv delete` and `kv txn`: change keys.

use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{
    DELETED_MAX, Operation, Outcome, Range, Refusal, SYSTEM_PREFIX, Scan, Transacted, Transaction,
};
use rivven_cluster::quic::{Client, ClientError};
use rivven_cluster::wire::FRAME_BYTES_MAX;
use serde_json::json;

use super::format::{EXIT_ABSENT, Format, print_bytes, tab_separated_line, to_bytes};
use super::json::{Encoding, TransactionDocument};
use super::keys::Keys;
use crate::confirm::Confirmation;
use crate::output::{Failure, print_json};
use crate::plural::counted;

pub(super) async fn put(
    client: &Client,
    key: &OsStr,
    value: &OsStr,
    ttl: Option<Duration>,
    json: bool,
) -> Result<(), Failure> {
    let value =
        if value == "-" { Bytes::from(read_file_or_stdin(Path::new(value))?) } else { to_bytes(value) };
    let at = match ttl {
        Some(ttl) => put_ephemeral(client, Operation::hold(to_bytes(key), value), ttl).await?,
        None => client.put(to_bytes(key), value).await?.index,
    };
    if json {
        return print_json(&json!({ "at": at }));
    }
    println!("set at index {at}");
    Ok(())
}

/// Writes a key in a session that is never renewed.
async fn put_ephemeral(client: &Client, put: Operation, ttl: Duration) -> Result<LogIndex, ClientError> {
    let session = client.open_session(ttl).await?;
    let transacted = session.transact(&Transaction::new().then(put)).await;
    if let Err(ClientError::Rejected(_) | ClientError::Refused(_)) = &transacted {
        // The session has no key, and would count against the client's quota until it expires.
        let _ = session.end().await;
    }
    Ok(transacted?.at)
}

pub(super) async fn delete(
    client: &Client,
    keys: &Keys,
    confirmation: &Confirmation,
    json: bool,
) -> Result<(), Failure> {
    let range = keys.range();
    confirm_deletion(client, &range, confirmation).await?;
    let count = delete_range(client, to_bytes(keys.key_or_prefix()), range).await?;
    if json {
        return print_json(&json!({ "deleted": count }));
    }
    println!("{count} deleted");
    Ok(())
}

/// On a terminal, asks before all keys or all system keys are deleted.
async fn confirm_deletion(
    client: &Client,
    range: &Range,
    confirmation: &Confirmation,
) -> Result<(), Failure> {
    let loss_description = if *range == Range::all() {
        "The prefix is empty, so this deletes ALL keys"
    } else if *range == Range::prefix(SYSTEM_PREFIX) {
        "This deletes ALL locks, elections, services and positions of consumer groups"
    } else {
        return Ok(());
    };
    if !confirmation.will_ask() {
        return Ok(());
    }
    match client.count(range.clone()).await? {
        0 => Ok(()),
        count => confirmation.ask(&format!("{loss_description}: {}.", counted(count, "key"))),
    }
}

/// Deletes the keys of a range, which begins at `start`. Returns how many existed.
async fn delete_range(client: &Client, start: Bytes, range: Range) -> Result<u64, Failure> {
    let mut deleted_count = 0;
    let mut batch_range = range.clone();
    loop {
        let deletion = Transaction::new().then(Operation::Delete(batch_range.clone()));
        match client.transact(&deletion).await {
            Ok(transacted) => {
                deleted_count += transacted.outcomes.iter().map(count_deleted).sum::<u64>();
                if batch_range == range {
                    return Ok(deleted_count);
                }
                batch_range = range.clone();
            }
            Err(ClientError::Refused(Refusal::TooManyKeys)) => {
                // The next transaction deletes only as many keys as are allowed, from the start of the range.
                let first_keys = Scan { limit: DELETED_MAX, ..Scan::of(range.clone()) };
                let next_key = client.scan(first_keys).await?.next;
                batch_range =
                    next_key.map_or(range.clone(), |next_key| Range::between(start.clone(), next_key));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn count_deleted(outcome: &Outcome) -> u64 {
    if let Outcome::Deleted(count) = outcome { *count } else { 0 }
}

pub(super) async fn transact(
    client: &Client,
    file: &Path,
    confirmation: &Confirmation,
    format: &Format,
) -> Result<ExitCode, Failure> {
    let encoding = format.encoding();
    let parse_result = TransactionDocument::parse(&read_file_or_stdin(file)?)
        .and_then(|document| document.into_transaction(encoding.unwrap_or(Encoding::Text)));
    let transaction = parse_result.map_err(|problem| Failure(format!("{}: {problem}", file.display())))?;
    for operation in transaction.then.iter().chain(&transaction.otherwise) {
        if let Operation::Delete(range) = operation {
            confirm_deletion(client, range, confirmation).await?;
        }
    }
    let transacted = client.transact(&transaction).await?;
    match encoding {
        Some(encoding) => print_json(&encoding.transaction_result(&transacted)?)?,
        None => print_transaction_result(&transacted),
    }
    Ok(if transacted.is_met { ExitCode::SUCCESS } else { ExitCode::from(EXIT_ABSENT) })
}

/// Prints the result of a transaction, and then the keys that it has read, a line each.
fn print_transaction_result(transacted: &Transacted) {
    let Transacted { is_met, at, outcomes } = transacted;
    let condition_text = if *is_met { "all conditions hold" } else { "a condition does not hold" };
    println!("{condition_text}; applied at index {at}");
    for outcome in outcomes {
        if let Outcome::Scanned(page) = outcome {
            let lines = page
                .entries
                .iter()
                .flat_map(|(key, entry)| tab_separated_line(&[&key[..], &entry.value[..]]));
            print_bytes(&lines.collect::<Vec<u8>>());
        }
    }
}

/// Reads a file, or the standard input if the path is `-`.
fn read_file_or_stdin(path: &Path) -> Result<Vec<u8>, Failure> {
    let problem = |problem: &dyn Display| Failure(format!("{}: {problem}", path.display()));
    let source: Box<dyn Read> = if path.as_os_str() == "-" {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(|error| problem(&error))?)
    };
    let mut content = Vec::new();
    let read_limit_bytes = u64::try_from(FRAME_BYTES_MAX + 1)?;
    source.take(read_limit_bytes).read_to_end(&mut content).map_err(|error| problem(&error))?;
    if content.len() > FRAME_BYTES_MAX {
        return Err(problem(&format_args!("larger than the request limit of {FRAME_BYTES_MAX} bytes")));
    }
    Ok(content)
}
