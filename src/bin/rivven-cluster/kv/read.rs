//! `kv get` and `kv list`: read keys, now or at an earlier log index.

use std::ffi::OsStr;
use std::process::ExitCode;

use rivven_cluster::history::Compacted;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Page, Range, Refusal, SCANNED_MAX, Scan};
use rivven_cluster::quic::{Client, ClientError};

use super::format::{EXIT_ABSENT, Format, print_bytes, tab_separated_line, to_bytes};
use super::json::{Encoding, KeyList};
use crate::output::{Failure, print_json};

/// Prints the value of a key, now or at the log index `at`. With `omits_newline`, no newline follows it.
pub(super) async fn print_value(
    client: &Client,
    key: &OsStr,
    at: Option<LogIndex>,
    omits_newline: bool,
    format: &Format,
) -> Result<ExitCode, Failure> {
    let mut pager = Pager::open(client, Range::key(to_bytes(key)), at).await?;
    let page = pager.next_page().await.map_err(to_read_failure)?;
    let Some((stored_key, entry)) = page.as_ref().and_then(|page| page.entries.first()) else {
        match at {
            Some(at) => eprintln!("error: key {key:?} did not exist at index {at}"),
            None => eprintln!("error: key {key:?} does not exist"),
        }
        return Ok(ExitCode::from(EXIT_ABSENT));
    };
    let value = &entry.value[..];
    match format.json_encoding() {
        Some(encoding) => {
            // The version is known only for the current value, and the request for it fails on nodes of earlier releases.
            let version = if at.is_none() { client.version(to_bytes(key)).await.ok() } else { None };
            print_json(&encoding.key_json(stored_key, entry).with_version(version))?;
        }
        None if omits_newline => {
            print_bytes(value);
        }
        None => {
            let value_with_newline = tab_separated_line(&[value]);
            print_bytes(&value_with_newline);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints keys, and returns how many it has read.
pub(super) async fn print_keys(pager: Pager<'_>, keys_only: bool, format: &Format) -> Result<usize, Failure> {
    match format.json_encoding() {
        Some(encoding) => list_as_json(pager, keys_only, encoding).await,
        None => list_as_lines(pager, keys_only).await,
    }
}

async fn list_as_lines(mut pager: Pager<'_>, keys_only: bool) -> Result<usize, Failure> {
    let mut key_count = 0;
    while let Some(page) = pager.next_page().await.map_err(to_read_failure)? {
        key_count += page.entries.len();
        let mut output = Vec::new();
        for (key, entry) in &page.entries {
            if keys_only {
                output.extend(tab_separated_line(&[&key[..]]));
            } else {
                output.extend(tab_separated_line(&[&key[..], &entry.value[..]]));
            }
        }
        let is_output_open = print_bytes(&output);
        if !is_output_open {
            break;
        }
    }
    Ok(key_count)
}

async fn list_as_json(mut pager: Pager<'_>, keys_only: bool, encoding: Encoding) -> Result<usize, Failure> {
    let mut key_list = KeyList { at: None, keys: Vec::new() };
    while let Some(page) = pager.next_page().await.map_err(to_read_failure)? {
        // The list has the index of its first page.
        key_list.at.get_or_insert(page.at);
        for (key, entry) in &page.entries {
            let key_json = encoding.key_json(key, entry);
            key_list.keys.push(if keys_only { key_json.without_value() } else { key_json });
        }
    }
    print_json(&key_list)?;
    Ok(key_list.keys.len())
}

/// The number of keys that may be read without `--limit`.
const UNLIMITED: usize = usize::MAX;

/// Reads a range page by page. All pages come from one log index, unless that index is compacted meanwhile.
pub(super) struct Pager<'a> {
    client: &'a Client,
    /// `None` after the last page.
    next_scan: Option<Scan>,
    /// Whether the user has chosen (*pinned*) the log index. If it is compacted, a pinned read fails, and any other read
    /// continues with the current keys.
    is_index_pinned: bool,
    /// Number of keys that may still be read.
    remaining_key_count: usize,
}

impl<'a> Pager<'a> {
    /// Reads the current keys.
    pub(super) fn current(client: &'a Client, range: Range) -> Pager<'a> {
        Pager {
            client,
            next_scan: Some(Scan::of(range)),
            is_index_pinned: false,
            remaining_key_count: UNLIMITED,
        }
    }

    /// Reads the keys at the log index `at`, or the current keys if it is `None`.
    pub(super) async fn open(
        client: &'a Client,
        range: Range,
        at: Option<LogIndex>,
    ) -> Result<Pager<'a>, Failure> {
        if at.is_some() {
            // A scan silently returns the current keys if the index is in the future, or if the store records no history yet.
            // Opening a watch rejects a future index, and makes the store record its history.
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

    pub(super) fn set_key_limit(&mut self, key_limit: usize) {
        self.remaining_key_count = key_limit;
    }

    pub(super) async fn next_page(&mut self) -> Result<Option<Page>, ClientError> {
        let Some(scan) = self.next_scan.take() else { return Ok(None) };
        let page_key_limit = self.remaining_key_count.min(SCANNED_MAX);
        let scan = Scan { limit: page_key_limit, ..scan };
        let page = match self.client.scan(scan.clone()).await {
            Err(ClientError::Refused(Refusal::Compacted(_))) if !self.is_index_pinned => {
                eprintln!(
                    "the keys change too fast for a consistent listing; the remaining keys are read at a later index"
                );
                self.client.scan(Scan { at: None, ..scan.clone() }).await?
            }
            scan_result => scan_result?,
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

/// Converts the error of a read. [`Compacted`] gets its own message, because that of the library is about watches.
fn to_read_failure(error: ClientError) -> Failure {
    let ClientError::Refused(Refusal::Compacted(compacted)) = error else { return error.into() };
    // `kept` is the available index that is nearest to the requested one: the start of the history, or the end of the log.
    let Compacted { after: requested_index, kept: nearest_index } = compacted;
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
