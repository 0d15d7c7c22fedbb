//! `kv get` and `kv list`: read keys, now or at an earlier log index.

use std::ffi::OsStr;
use std::process::ExitCode;

use rivven_cluster::history::Compacted;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Entry, Page, Range, Refusal, SCANNED_MAX, Scan};
use rivven_cluster::quic::{Client, ClientError};

use super::format::{EXIT_ABSENT, Format, print_bytes, tab_separated_line, to_bytes};
use super::json::KeyList;
use crate::output::{Failure, print_json};

pub(super) async fn get(
    client: &Client,
    key: &OsStr,
    at: Option<LogIndex>,
    raw: bool,
    format: &Format,
) -> Result<ExitCode, Failure> {
    let page =
        Pager::open(client, Range::key(to_bytes(key)), at).await?.next().await.map_err(to_read_failure)?;
    let Some(key_and_entry) = page.as_ref().and_then(|page| page.entries.first()) else {
        match at {
            Some(at) => eprintln!("error: key {key:?} did not exist at index {at}"),
            None => eprintln!("error: key {key:?} does not exist"),
        }
        return Ok(ExitCode::from(EXIT_ABSENT));
    };
    let (_, entry) = key_and_entry;
    let value = &entry.value[..];
    match format.encoding() {
        Some(encoding) => {
            // The history has no versions, and nodes of earlier releases do not count them.
            let version = if at.is_none() { client.version(to_bytes(key)).await.ok() } else { None };
            print_json(&encoding.key_json(key_and_entry).with_version(version))?;
        }
        None if raw => {
            print_bytes(value);
        }
        None => {
            print_bytes(&tab_separated_line(&[value]));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints keys, and returns how many it has read.
pub(super) async fn list(mut pager: Pager<'_>, keys_only: bool, format: &Format) -> Result<usize, Failure> {
    let Some(encoding) = format.encoding() else {
        let mut key_count = 0;
        while let Some(page) = pager.next().await.map_err(to_read_failure)? {
            key_count += page.entries.len();
            let mut lines = Vec::new();
            for (key, Entry { value, .. }) in &page.entries {
                let fields = [&key[..], &value[..]];
                lines.extend(tab_separated_line(if keys_only { &fields[..1] } else { &fields[..] }));
            }
            if !print_bytes(&lines) {
                break;
            }
        }
        return Ok(key_count);
    };
    let mut key_list = KeyList { at: None, keys: Vec::new() };
    while let Some(page) = pager.next().await.map_err(to_read_failure)? {
        key_list.at.get_or_insert(page.at);
        let key =
            |entry| if keys_only { encoding.key_json_without_value(entry) } else { encoding.key_json(entry) };
        key_list.keys.extend(page.entries.iter().map(key));
    }
    print_json(&key_list)?;
    Ok(key_list.keys.len())
}

/// The number of keys that may be read without `--limit`.
const UNLIMITED: usize = usize::MAX;

/// Reads a range page by page. All pages come from one log index.
pub(super) struct Pager<'a> {
    client: &'a Client,
    /// `None` after the last page.
    next_scan: Option<Scan>,
    /// Whether the user has chosen the index. Otherwise the pages continue at a later one if it is compacted.
    is_index_pinned: bool,
    /// Number of keys that may still be read.
    remaining_key_count: usize,
}

impl<'a> Pager<'a> {
    pub(super) fn current(client: &'a Client, range: Range) -> Pager<'a> {
        Pager {
            client,
            next_scan: Some(Scan::of(range)),
            is_index_pinned: false,
            remaining_key_count: UNLIMITED,
        }
    }

    /// Reads at a log index, or else the current keys.
    pub(super) async fn open(
        client: &'a Client,
        range: Range,
        at: Option<LogIndex>,
    ) -> Result<Pager<'a>, Failure> {
        if at.is_some() {
            // A scan returns the current keys for an index in the future, and for any index before the store has a history.
            // Opening a watch rejects the former, and starts the history.
            drop(client.watch(range.clone(), at).await.map_err(to_read_failure)?);
        }
        let first_scan = Scan { at, ..Scan::of(range) };
        Ok(Pager {
            client,
            next_scan: Some(first_scan),
            is_index_pinned: at.is_some(),
            remaining_key_count: UNLIMITED,
        })
    }

    pub(super) fn limited_to(self, key_limit: usize) -> Pager<'a> {
        Pager { remaining_key_count: key_limit, ..self }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Page>, ClientError> {
        let Some(scan) = self.next_scan.take() else { return Ok(None) };
        let scan = Scan { limit: self.remaining_key_count.min(SCANNED_MAX), ..scan };
        let page = match self.client.scan(scan.clone()).await {
            Err(ClientError::Refused(Refusal::Compacted(_))) if !self.is_index_pinned => {
                eprintln!(
                    "the keys change too fast for a consistent listing; the remaining keys are read at a later index"
                );
                self.client.scan(Scan { at: None, ..scan.clone() }).await?
            }
            page => page?,
        };
        self.remaining_key_count = self.remaining_key_count.saturating_sub(page.entries.len());
        if let Some(next_key) = page.next.clone()
            && self.remaining_key_count > 0
        {
            self.next_scan = Some(Scan { at: Some(page.at), ..Scan::of(scan.range.starting_at(next_key)) });
        }
        Ok(Some(page))
    }
}

/// Words the failure of a read at an index. The message of the library speaks of watches.
fn to_read_failure(error: ClientError) -> Failure {
    let ClientError::Refused(Refusal::Compacted(Compacted { after: requested_index, kept: nearest_index })) =
        error
    else {
        return error.into();
    };
    if requested_index > nearest_index {
        Failure(format!(
            "cannot read at index {requested_index}: the cluster's log ends at index {nearest_index}"
        ))
    } else {
        Failure(format!(
            "cannot read at index {requested_index}: the history of the keys begins at index {nearest_index}"
        ))
    }
}
