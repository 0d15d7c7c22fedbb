//! Remembers the names and certificates of recent callers, so that an operator who names an unknown one can be warned of a typo.

use serde::{Deserialize, Serialize};

use crate::application::access::{CertificateId, Principal, Revocation, Sender};
use crate::base::shared_map::SharedMap;

/// Number of the latest items that a [`RecentSet`] certainly remembers. It holds at most twice as many.
const REMEMBERED_MIN: usize = 4096;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct SeenCallers {
    /// Spares the lookups while consecutive requests have the same sender.
    last_sender: Option<Sender>,
    names: RecentSet<Principal>,
    certificates: RecentSet<CertificateId>,
}

impl SeenCallers {
    pub(in crate::node) fn record(&mut self, sender: &Sender) {
        if self.last_sender.as_ref() == Some(sender) {
            return;
        }
        self.last_sender = Some(*sender);
        self.names.insert(sender.principal);
        if let Some(certificate) = sender.certificate {
            self.certificates.insert(certificate);
        }
    }

    /// Returns whether a recent caller had this name or certificate. [`Revocation`] is only the type that holds either.
    pub(in crate::node) fn contains(&self, name_or_certificate: &Revocation) -> bool {
        match name_or_certificate {
            Revocation::Name(name) => self.names.contains(name),
            Revocation::Certificate(certificate) => self.certificates.contains(certificate),
        }
    }
}

/// A set that forgets its older half when it is full.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct RecentSet<T: Clone + Ord> {
    newer: SharedMap<T, ()>,
    older: SharedMap<T, ()>,
}

impl<T: Clone + Ord> Default for RecentSet<T> {
    fn default() -> RecentSet<T> {
        RecentSet { newer: SharedMap::default(), older: SharedMap::default() }
    }
}

impl<T: Clone + Ord> RecentSet<T> {
    fn insert(&mut self, item: T) {
        if self.newer.get(&item).is_some() {
            return;
        }
        if self.newer.len() >= REMEMBERED_MIN {
            self.older = core::mem::take(&mut self.newer);
        }
        self.newer.insert(item, ());
    }

    fn contains(&self, item: &T) -> bool {
        self.newer.get(item).is_some() || self.older.get(item).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_items_that_were_unused_for_long_are_forgotten() {
        let mut recent = RecentSet::default();
        for item in 1..=3 * REMEMBERED_MIN {
            recent.insert(item);
            recent.insert(0);
        }
        assert_eq!([0, 1, 2 * REMEMBERED_MIN + 2].map(|item| recent.contains(&item)), [true, false, true]);
    }
}
