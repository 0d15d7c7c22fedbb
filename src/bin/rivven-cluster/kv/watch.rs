//! `kv watch`: prints the changes to keys.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::access::DenialKind;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Entry, Page, Range, Refusal, Scan};
use rivven_cluster::quic::{Client, ClientError, Watch};
use tokio::time::sleep;

use super::format::{Format, print_bytes, tab_separated_line};
use super::read::Pager;
use crate::output::Failure;

/// Pause before the watch tries again after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Why the watch retries. A failure is reported only if its reason differs from that of the previous one.
#[derive(Clone, Copy, PartialEq)]
enum RetryReason {
    Unavailable,
    Denied(DenialKind),
}

/// Prints changes until the reader of standard output closes it. Retries while the cluster is unavailable.
///
/// If the watch falls behind compaction, this prints the current keys as puts, and a delete for each printed key that
/// is gone. The reader's view then converges again.
pub(super) async fn watch(
    client: &Client,
    range: Range,
    after_index: Option<LogIndex>,
    format: &Format,
) -> Result<(), Failure> {
    // This scan makes the command fail if it lacks permission from the start. If it loses access later, the loop retries.
    client.scan(Scan { limit: 1, ..Scan::of(range.clone()) }).await?;
    let mut watch = client.watch(range.clone(), after_index).await?;
    let mut reported_reason: Option<RetryReason> = None;
    let mut needs_resync = false;
    // The keys that exist in the reader's view: those whose last printed change is a put.
    let mut printed_keys = BTreeSet::new();
    loop {
        let next_changes = if needs_resync {
            match resync(client, &range, &printed_keys).await {
                Ok((changes, new_watch)) => {
                    watch = new_watch;
                    Ok(changes)
                }
                Err(error) => Err(error),
            }
        } else {
            watch.next().await.map(|batch| batch.changes)
        };
        let changes = match next_changes {
            Ok(changes) => changes,
            Err(ClientError::Refused(Refusal::Compacted(_))) => {
                if !needs_resync {
                    eprintln!(
                        "some changes are missing because the history was compacted; printing the current value of every key"
                    );
                }
                needs_resync = true;
                continue;
            }
            Err(error) => {
                let Some(reason) = retry_reason(&error) else { return Err(error.into()) };
                if reported_reason != Some(reason) {
                    reported_reason = Some(reason);
                    eprintln!("cannot watch, retrying: {error}");
                }
                sleep(RETRY_INTERVAL).await;
                continue;
            }
        };
        reported_reason = None;
        needs_resync = false;
        let mut output = Vec::new();
        for change in &changes {
            let is_put = change.after.is_some();
            if is_put {
                printed_keys.insert(change.key.clone());
            } else {
                printed_keys.remove(&change.key);
            }
            output.extend(format_change(change, format)?);
        }
        if output.is_empty() {
            continue;
        }
        let is_output_open = print_bytes(&output);
        if !is_output_open {
            return Ok(());
        }
    }
}

/// Returns `None` for an error that ends the watch.
fn retry_reason(error: &ClientError) -> Option<RetryReason> {
    match error.denial() {
        Some(kind) => Some(RetryReason::Denied(kind)),
        None if matches!(error, ClientError::Unavailable(_)) => Some(RetryReason::Unavailable),
        None => None,
    }
}

/// Returns a put for each current key of a range, a delete for each of `printed_keys` that is gone, and a watch for all
/// later changes.
async fn resync(
    client: &Client,
    range: &Range,
    printed_keys: &BTreeSet<Bytes>,
) -> Result<(Vec<Change<Entry>>, Watch), ClientError> {
    let mut pager = Pager::current(client, range.clone());
    let mut pages = Vec::new();
    while let Some(page) = pager.next_page().await? {
        pages.push(page);
    }
    let (changes, complete_index) = changes_in(pages, printed_keys);
    Ok((changes, client.watch(range.clone(), Some(complete_index)).await?))
}

/// Converts the pages of a range into changes. Also returns the log index up to which they include every change.
///
/// That is the index of the first page. After a compaction, the other pages have a later one.
fn changes_in(pages: Vec<Page>, printed_keys: &BTreeSet<Bytes>) -> (Vec<Change<Entry>>, LogIndex) {
    let complete_index = pages.first().expect("even an empty range has a page").at;
    let mut changes = Vec::new();
    let mut deleted_keys = printed_keys.clone();
    for (key, entry) in pages.into_iter().flat_map(|page| page.entries) {
        deleted_keys.remove(&key);
        changes.push(Change { at: entry.modified, key, before: None, after: Some(entry) });
    }
    for key in deleted_keys {
        changes.push(Change { at: complete_index, key, before: None, after: None });
    }
    (changes, complete_index)
}

/// Returns the output line of a change.
fn format_change(change: &Change<Entry>, format: &Format) -> Result<Vec<u8>, Failure> {
    if let Some(encoding) = format.json_encoding() {
        let mut line = serde_json::to_vec(&encoding.change_json(change))?;
        line.push(b'\n');
        return Ok(line);
    }
    let index = change.at.to_string();
    let key = &change.key[..];
    Ok(match &change.after {
        Some(entry) => tab_separated_line(&[index.as_bytes(), &b"put"[..], key, &entry.value[..]]),
        None => tab_separated_line(&[index.as_bytes(), &b"delete"[..], key]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_resumes_at_the_first_page_if_later_pages_are_newer() {
        let page_at = |index| Page { entries: Vec::new(), at: LogIndex::new(index), next: None };
        let (_, complete_index) = changes_in(vec![page_at(5), page_at(9)], &BTreeSet::new());
        assert_eq!(complete_index, LogIndex::new(5));
    }
}
