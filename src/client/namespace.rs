//! A prefix for all keys of a client, so that several applications can share a cluster without key collisions.

use bytes::Bytes;

use crate::application::kv::{Changes, Operation, Outcome, Page, Range, Scan, Transacted, Transaction};

/// A key prefix that a client adds to its requests and removes from the answers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Namespace(String);

impl Namespace {
    /// Creates a namespace, such as `shop/`. The empty prefix changes nothing.
    #[must_use]
    pub fn new(prefix: impl Into<String>) -> Namespace {
        Namespace(prefix.into())
    }

    fn prefix(&self) -> &str {
        &self.0
    }

    /// Returns a nested namespace, whose prefix is that of this namespace followed by `prefix`.
    #[must_use]
    pub fn within(&self, prefix: &str) -> Namespace {
        Namespace(format!("{}{prefix}", self.prefix()))
    }

    /// Adds the prefix to the name of a lock, an election, a service or a consumer group.
    #[must_use]
    pub fn name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix())
    }

    /// Adds the prefix to a key.
    #[must_use]
    pub fn key(&self, key: Bytes) -> Bytes {
        let prefix = self.prefix().as_bytes();
        if prefix.is_empty() { key } else { [prefix, &key[..]].concat().into() }
    }

    /// Adds the prefix to a range.
    #[must_use]
    pub fn range(&self, range: Range) -> Range {
        let prefix = self.prefix().as_bytes();
        if prefix.is_empty() { range } else { range.within(prefix) }
    }

    /// Adds the prefix to the range of a scan.
    #[must_use]
    pub fn scan(&self, scan: Scan) -> Scan {
        Scan { range: self.range(scan.range), ..scan }
    }

    /// Adds the prefix to all keys and ranges of a transaction.
    #[must_use]
    pub fn transaction(&self, transaction: Transaction) -> Transaction {
        let prefix_operation = |operation| match operation {
            Operation::Put { key, value, is_held } => Operation::Put { key: self.key(key), value, is_held },
            Operation::Delete(range) => Operation::Delete(self.range(range)),
            Operation::Scan(scan) => Operation::Scan(self.scan(scan)),
        };
        let Transaction { conditions, then, otherwise } = transaction;
        Transaction {
            conditions: conditions.into_iter().map(|(key, test)| (self.key(key), test)).collect(),
            then: then.into_iter().map(prefix_operation).collect(),
            otherwise: otherwise.into_iter().map(prefix_operation).collect(),
        }
    }

    /// Removes the prefix from the keys of a page.
    #[must_use]
    pub fn page(&self, mut page: Page) -> Page {
        self.strip_prefix_in_page(&mut page);
        page
    }

    /// Removes the prefix from the keys that a transaction has read.
    #[must_use]
    pub fn transacted(&self, mut transacted: Transacted) -> Transacted {
        for outcome in &mut transacted.outcomes {
            if let Outcome::Scanned(page) = outcome {
                self.strip_prefix_in_page(page);
            }
        }
        transacted
    }

    /// Removes the prefix from the keys of changes.
    #[must_use]
    pub fn changes(&self, mut changes: Changes) -> Changes {
        for change in &mut changes.changes {
            self.strip_prefix(&mut change.key);
        }
        changes
    }

    fn strip_prefix_in_page(&self, page: &mut Page) {
        for (key, _) in &mut page.entries {
            self.strip_prefix(key);
        }
        if let Some(next_key) = &mut page.next {
            self.strip_prefix(next_key);
        }
    }

    fn strip_prefix(&self, key: &mut Bytes) {
        // Every key in an answer should start with the prefix, but a shorter one must not cause a panic.
        let prefix_length = self.prefix().len().min(key.len());
        *key = key.slice(prefix_length..);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::kv::{self, KeyValue, Query, Test};
    use crate::application::state_machine::{Context, StateMachine as _};
    use crate::base::features::SYSTEM_KEYS;
    use crate::base::id::LogIndex;

    #[test]
    fn namespaces_isolate_equal_keys() {
        let mut map = KeyValue::default();
        let mut index = 1;
        let mut transact = |namespace: &Namespace, transaction: Transaction| {
            index += 1;
            let context = Context::new(LogIndex::new(index), SYSTEM_KEYS);
            let answer = map.apply_in(&context, &namespace.transaction(transaction).encode());
            namespace.transacted(kv::decode_answer(&answer).unwrap().unwrap())
        };
        let [shop, blog] = ["shop/", "blog/"].map(Namespace::new);
        for (namespace, value) in [(&shop, "1"), (&blog, "2")] {
            let put = Transaction::new().when("key", Test::Absent).then(Operation::put("key", value));
            assert!(transact(namespace, put.then(Operation::put("other", value))).is_met);
        }
        let read = Transaction::new().then(Operation::Scan(Scan::of(Range::all())));
        let keys = |done: Transacted| match &done.outcomes[..] {
            [Outcome::Scanned(page)] => {
                page.entries.iter().map(|(key, entry)| (key.clone(), entry.value.clone())).collect::<Vec<_>>()
            }
            other => panic!("{other:?}"),
        };
        let expected =
            |value: &'static str| ["key", "other"].map(|key| (Bytes::from(key), Bytes::from(value)));
        assert_eq!(keys(transact(&shop, read.clone())), expected("1"));
        transact(&shop, Transaction::new().then(Operation::Delete(Range::prefix(""))));
        assert_eq!(keys(transact(&shop, read.clone())), []);
        assert_eq!(keys(transact(&blog, read)), expected("2"));
        let page: Page = {
            let scan = blog.scan(Scan { limit: 1, ..Scan::of(Range::between("a", "z")) });
            kv::decode_answer(&map.query(&Query::Scan(scan).encode())).unwrap().unwrap()
        };
        let page = blog.page(page);
        assert_eq!((&page.entries[0].0[..], page.next), (&b"key"[..], Some(Bytes::from("other"))));
        assert_eq!(blog.within("news/").name("job"), "blog/news/job");
    }
}
