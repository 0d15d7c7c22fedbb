//! Keeps the certificates of the connected clients and operators in the order in which they expire.

use std::sync::{Arc, Mutex};

use crate::application::access::Principal;
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;

/// The number of connections with each expiry and name. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Expiries(Arc<Mutex<SortedMap<Key, usize>>>);

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Key {
    /// Expiry of the certificate, in seconds since the Unix epoch.
    expires: u64,
    holder: Principal,
}

/// The entry of one connection. Dropping it removes the entry.
pub(crate) struct Entry {
    expiries: Expiries,
    key: Key,
}

impl Expiries {
    pub(crate) fn add(&self, expires: u64, holder: Principal) -> Entry {
        let key = Key { expires, holder };
        *lock(&self.0).entry(key).or_default() += 1;
        Entry { expiries: self.clone(), key }
    }

    /// Returns the name and the expiry of the certificate that expires first.
    pub(crate) fn first(&self) -> Option<(String, u64)> {
        lock(&self.0).keys().next().map(|key| (key.holder.to_string(), key.expires))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut counts = lock(&self.expiries.0);
        if let Some(count) = counts.remove(&self.key)
            && count > 1
        {
            counts.insert(self.key, count - 1);
        }
    }
}
