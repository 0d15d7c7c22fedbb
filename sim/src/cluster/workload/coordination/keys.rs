//! The keys of the accounts, as a client with or without a prefix names them.

use bytes::Bytes;
use rivven_cluster::Client;
use rivven_cluster::kv::{Changes, Outcome, Page, Range, Transacted};

use crate::cluster::app::formats::KEY_PREFIX;
use crate::cluster::workload::actor::Actor;

/// Number of accounts.
const ACCOUNT_COUNT: u64 = 5;

/// A client, and the translation of its keys to those in the store.
pub(super) struct Keyspace {
    pub(super) client: Client,
    /// The part of each key that the client adds, and the part that the program writes.
    client_prefix: &'static str,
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

    pub(super) fn key_in_store(&self, key: &[u8]) -> Bytes {
        [self.client_prefix.as_bytes(), key].concat().into()
    }

    pub(super) fn range_in_store(&self, range: Range) -> Range {
        if self.has_client_prefix() { range.within(self.client_prefix.as_bytes()) } else { range }
    }

    pub(super) fn page_in_store(&self, mut page: Page) -> Page {
        let keys = page.entries.iter_mut().map(|(key, _)| key).chain(&mut page.next);
        for key in keys {
            *key = self.key_in_store(key);
        }
        page
    }

    pub(super) fn transacted_in_store(&self, mut transacted: Transacted) -> Transacted {
        for outcome in &mut transacted.outcomes {
            if let Outcome::Scanned(page) = outcome {
                *page = self.page_in_store(page.clone());
            }
        }
        transacted
    }

    pub(super) fn changes_in_store(&self, mut changes: Changes) -> Changes {
        for change in &mut changes.changes {
            change.key = self.key_in_store(&change.key);
        }
        changes
    }
}
