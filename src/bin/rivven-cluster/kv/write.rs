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
    wants_json: bool,
) -> Result<(), Failure> {
    let value =
        if value == "-" { Bytes::from(read_file_or_stdin(Path::new(value))?) } else { to_bytes(value) };
    let index = match ttl {
        Some(ttl) => put_ephemeral(client, to_bytes(key), value, ttl).await?,
        None => client.put(to_bytes(key), value).await?.index,
    };
    if wants_json {
        return print_json(&json!({ "at": index }));
    }
    println!("set at index {index}");
    Ok(())
}

/// Sets a key that is deleted after `ttl`, because its session is never renewed. Returns the log index of the write.
async fn put_ephemeral(
    client: &Client,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
) -> Result<LogIndex, ClientError> {
    let session = client.open_session(ttl).await?;
    let ephemeral_put = Operation::hold(key, value);
    let transact_result = session.transact(&Transaction::new().then(ephemeral_put)).await;
    if let Err(ClientError::Rejected(_) | ClientError::Refused(_)) = &transact_result {
        // The key was not set. The unused session would count against the client's quota until it expires.
        let _ = session.end().await;
    }
    let Transacted { at: index, .. } = transact_result?;
    Ok(index)
}

pub(super) async fn delete(
    client: &Client,
    keys: &Keys,
    confirmation: &Confirmation,
    wants_json: bool,
) -> Result<(), Failure> {
    let range = keys.range();
    confirm_deletion(client, &range, confirmation).await?;
    let deleted_count = delete_range(client, to_bytes(keys.key_or_prefix()), range).await?;
    if wants_json {
        return print_json(&json!({ "deleted": deleted_count }));
    }
    println!("{deleted_count} deleted");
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

/// Deletes the keys of a range, whose lower bound is `range_start`. Returns how many existed.
///
/// A transaction deletes at most [`DELETED_MAX`] keys. While the whole range has more, this deletes a batch from its start,
/// and tries the whole range again.
async fn delete_range(client: &Client, range_start: Bytes, range: Range) -> Result<u64, Failure> {
    let mut deleted_count = 0;
    let mut batch_range = range.clone();
    loop {
        let deletion = Transaction::new().then(Operation::Delete(batch_range.clone()));
        match client.transact(&deletion).await {
            Ok(transacted) => {
                deleted_count += transacted.outcomes.iter().map(count_deleted).sum::<u64>();
                let has_deleted_whole_range = batch_range == range;
                if has_deleted_whole_range {
                    return Ok(deleted_count);
                }
                batch_range = range.clone();
            }
            Err(ClientError::Refused(Refusal::TooManyKeys)) => {
                let batch_scan = Scan { limit: DELETED_MAX, ..Scan::of(range.clone()) };
                batch_range = match client.scan(batch_scan).await?.next {
                    Some(first_key_after_batch) => Range::between(range_start.clone(), first_key_after_batch),
                    None => range.clone(),
                };
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn count_deleted(outcome: &Outcome) -> u64 {
    if let Outcome::Deleted(count) = outcome { *count } else { 0 }
}

/// Runs the transaction in a JSON file. The exit code is [`EXIT_ABSENT`] if one of its conditions does not hold.
pub(super) async fn transact(
    client: &Client,
    file: &Path,
    confirmation: &Confirmation,
    format: &Format,
) -> Result<ExitCode, Failure> {
    let output_encoding = format.json_encoding();
    let input_encoding = output_encoding.unwrap_or(Encoding::Text);
    let parse_result = TransactionDocument::parse(&read_file_or_stdin(file)?)
        .and_then(|document| document.into_transaction(input_encoding));
    let transaction = parse_result.map_err(|problem| Failure(format!("{}: {problem}", file.display())))?;
    for operation in transaction.then.iter().chain(&transaction.otherwise) {
        if let Operation::Delete(range) = operation {
            confirm_deletion(client, range, confirmation).await?;
        }
    }
    let transacted = client.transact(&transaction).await?;
    match output_encoding {
        Some(encoding) => print_json(&encoding.transaction_result(&transacted)?)?,
        None => print_transaction_result(&transacted),
    }
    Ok(if transacted.is_met { ExitCode::SUCCESS } else { ExitCode::from(EXIT_ABSENT) })
}

/// Prints the result of a transaction, and then the keys that it has read, a line each.
fn print_transaction_result(transacted: &Transacted) {
    let Transacted { is_met: are_conditions_met, at: index, outcomes } = transacted;
    let condition_text =
        if *are_conditions_met { "all conditions hold" } else { "a condition does not hold" };
    println!("{condition_text}; applied at index {index}");
    for outcome in outcomes {
        if let Outcome::Scanned(page) = outcome {
            let mut output = Vec::new();
            for (key, entry) in &page.entries {
                output.extend(tab_separated_line(&[&key[..], &entry.value[..]]));
            }
            print_bytes(&output);
        }
    }
}

/// Reads a file, or the standard input if the path is `-`.
fn read_file_or_stdin(path: &Path) -> Result<Vec<u8>, Failure> {
    let to_failure = |problem: &dyn Display| Failure(format!("{}: {problem}", path.display()));
    let source: Box<dyn Read> = if path.as_os_str() == "-" {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(|error| to_failure(&error))?)
    };
    let mut content = Vec::new();
    // The extra byte reveals an input that exceeds the limit.
    let read_limit_bytes = u64::try_from(FRAME_BYTES_MAX + 1)?;
    source.take(read_limit_bytes).read_to_end(&mut content).map_err(|error| to_failure(&error))?;
    if content.len() > FRAME_BYTES_MAX {
        return Err(to_failure(&format_args!("larger than the request limit of {FRAME_BYTES_MAX} bytes")));
    }
    Ok(content)
}
