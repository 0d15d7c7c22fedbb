//! `kv watch`: prints the changes to keys.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Entry, Range, Refusal, Scan};
use rivven_cluster::quic::{Client, ClientError, Watch};
use tokio::time::sleep;

use super::format::{Format, print_bytes, tab_separated_line};
use super::read::Pager;
use crate::output::Failure;

/// Pause before the watch tries again after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Prints changes until the reader closes the pipe. Retries while the cluster is unavailable.
///
/// If the watch falls behind compaction, this prints the current keys as puts, and a delete for each printed key that
/// is gone. The reader's view then converges again.
pub(super) async fn watch(
    client: &Client,
    range: Range,
    after: Option<LogIndex>,
    format: &Format,
) -> Result<(), Failure> {
    // A watch that was never permitted fails here. One that loses its access waits for it.
    client.scan(Scan { limit: 1, ..Scan::of(range.clone()) }).await?;
    let mut watch = client.watch(range.clone(), after).await?;
    // The failure that was reported last: `Some(None)` for an outage, and `Some(Some(_))` for a denial.
    let mut reported_failure = None;
    let mut needs_resync = false;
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
            Err(error) if matches!(error, ClientError::Unavailable(_)) || error.denial().is_some() => {
                if reported_failure != Some(error.denial()) {
                    reported_failure = Some(error.denial());
                    eprintln!("cannot watch, retrying: {error}");
                }
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        reported_failure = None;
        needs_resync = false;
        let mut lines = Vec::new();
        for change in &changes {
            if change.after.is_some() {
                printed_keys.insert(change.key.clone());
            } else {
                printed_keys.remove(&change.key);
            }
            match format.encoding() {
                Some(encoding) => {
                    serde_json::to_writer(&mut lines, &encoding.change_json(change))?;
                    lines.push(b'\n');
                }
                None => lines.extend(change_line(change)),
            }
        }
        if !lines.is_empty() && !print_bytes(&lines) {
            return Ok(());
        }
    }
}

/// Returns the current keys of a range as changes, with a deletion for each of the other keys. Also returns a watch for the
/// changes after that.
async fn resync(
    client: &Client,
    range: &Range,
    printed_keys: &BTreeSet<Bytes>,
) -> Result<(Vec<Change<Entry>>, Watch), ClientError> {
    let mut pager = Pager::current(client, range.clone());
    let mut changes = Vec::new();
    let mut at = LogIndex::default();
    let mut deleted_keys = printed_keys.clone();
    while let Some(page) = pager.next().await? {
        at = page.at;
        for (key, entry) in page.entries {
            deleted_keys.remove(&key);
            changes.push(Change { at: entry.modified, key, before: None, after: Some(entry) });
        }
    }
    changes.extend(deleted_keys.into_iter().map(|key| Change { at, key, before: None, after: None }));
    Ok((changes, client.watch(range.clone(), Some(at)).await?))
}

fn change_line(change: &Change<Entry>) -> Vec<u8> {
    let at = change.at.to_string();
    let key = &change.key[..];
    match &change.after {
        Some(entry) => tab_separated_line(&[at.as_bytes(), &b"put"[..], key, &entry.value[..]]),
        None => tab_separated_line(&[at.as_bytes(), &b"delete"[..], key]),
    }
}
