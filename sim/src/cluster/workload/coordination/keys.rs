//! The keys of the coordination workload, as a client with or without a key prefix names them.
//!
//! In the store, all keys begin with `KEY_PREFIX`. Either the client adds it ([`Client::with_prefix`]), or the workload
//! spells it out. The checkers need full keys, which the methods `…_in_store` provide.

use bytes::Bytes;
use rivven_cluster::Client;
use rivven_cluster::kv::{Changes, Outcome, Page, Range, Transacted};

use crate::cluster::app::formats::KEY_PREFIX;
use crate::cluster::workload::actor::Actor;

/// Number of the keys that the workload reads and writes, which are called accounts.
const ACCOUNT_COUNT: u64 = 5;

/// A client, and the translation of its keys to those in the store.
pub(super) struct Keyspace {
    pub(super) client: Client,
    /// The prefix that the client adds to each key. Either this or `explicit_prefix` is empty.
    client_prefix: &'static str,
    /// The prefix that the workload spells out in each key.
    explicit_prefix: &'static str,
}

impl Keyspace {
    /// Gives the client a prefix in half of the cases.
    pub(super) fn draw(actor: &Actor, client: &Client) -> Keyspace {
        if actor.one_in(2) {
            Keyspace {
                client: client.with_prefix(KEY_PREFIX),
                client_prefix: KEY_PREFIX,
                explicit_prefix: "",
            }
        } else {
            Keyspace { client: client.clone(), client_prefix: "", explicit_prefix: KEY_PREFIX }
        }
    }

    pub(super) fn has_client_prefix(&self) -> bool {
        !self.client_prefix.is_empty()
    }

    /// Draws the key of an account.
    pub(super) fn random_account(&self, actor: &Actor) -> Bytes {
        Bytes::from(format!("{}account {}", self.explicit_prefix, actor.below(ACCOUNT_COUNT)))
    }

    /// Returns the range of all accounts.
    pub(super) fn accounts_range(&self) -> Range {
        Range::prefix(format!("{}account ", self.explicit_prefix))
    }

    /// Returns the range of all keys of the workload.
    pub(super) fn full_range(&self) -> Range {
        Range::prefix(self.explicit_prefix)
    }

    /// Returns the full key for a key as the client names it.
    pub(super) fn key_in_store(&self, key: &[u8]) -> Bytes {
        [self.client_prefix.as_bytes(), key].concat().into()
    }

    pub(super) fn range_in_store(&self, range: Range) -> Range {
        if self.has_client_prefix() { range.within(self.client_prefix.as_bytes()) } else { range }
    }

    pub(super) fn page_in_store(&self, mut page: Page) -> Page {
        for (key, _) in &mut page.entries {
            *key = self.key_in_store(key);
        }
        if let Some(next_page_key) = &mut page.next {
            *next_page_key = self.key_in_store(next_page_key);
        }
        page
    }

    /// Converts the keys in the result of a transaction, of which only scans have any.
    pub(super) fn result_in_store(&self, mut transacted: Transacted) -> Transacted {
        for outcome in &mut transacted.outcomes {
            if let Outcome::Scanned(page) = outcome {
                *page = self.page_in_store(page.clone());
            }
        }
        transacted
    }

    pub(super) fn changes_in_store(&self, mut batch: Changes) -> Changes {
        for change in &mut batch.changes {
            change.key = self.key_in_store(&change.key);
        }
        batch
    }
}
