//! A copy-on-write pointer with a cached hash, for the state of an exhaustive search.
//!
//! The search clones a simulated world for each event that it tries, and then hashes the clone. An event changes few
//! parts of the world, so the other parts need to be neither copied nor hashed again.

use core::cell::Cell;
use core::hash::{Hash, Hasher};
use core::ops::{Deref, DerefMut};
use std::rc::Rc;

use crate::kit::search::explore::FingerprintHasher;

/// A value that clones share until one of them changes it.
#[derive(Debug)]
pub struct Shared<T> {
    inner: Rc<Inner<T>>,
}

#[derive(Clone, Debug)]
struct Inner<T> {
    value: T,
    /// `None` if the value was not hashed yet, or may have changed since.
    cached_fingerprint: Cell<Option<u64>>,
}

impl<T> Shared<T> {
    pub fn new(value: T) -> Shared<T> {
        Shared { inner: Rc::new(Inner { value, cached_fingerprint: Cell::new(None) }) }
    }
}

impl<T: Clone> Shared<T> {
    /// Returns the value. Clones it if it is still shared.
    pub fn into_inner(self) -> T {
        Rc::unwrap_or_clone(self.inner).value
    }
}

impl<T: Hash> Shared<T> {
    /// Returns the hash of the value, which is computed at most once after each change.
    pub fn fingerprint(&self) -> u64 {
        if let Some(fingerprint) = self.inner.cached_fingerprint.get() {
            return fingerprint;
        }
        let mut hasher = FingerprintHasher::default();
        self.inner.value.hash(&mut hasher);
        let fingerprint = hasher.finish();
        self.inner.cached_fingerprint.set(Some(fingerprint));
        fingerprint
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared { inner: Rc::clone(&self.inner) }
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner.value
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        let inner = Rc::make_mut(&mut self.inner);
        inner.cached_fingerprint.set(None);
        &mut inner.value
    }
}

impl<T: Hash> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.fingerprint());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_changes_the_fingerprint_and_does_not_affect_clones() {
        let mut original = Shared::new(vec![1]);
        let copy = original.clone();
        let old_fingerprint = original.fingerprint();
        original.push(2);
        assert_eq!((&*original, &*copy), (&vec![1, 2], &vec![1]));
        assert_eq!(copy.fingerprint(), old_fingerprint);
        assert_eq!(original.fingerprint(), Shared::new(vec![1, 2]).fingerprint());
        assert_ne!(original.fingerprint(), old_fingerprint);
        assert_eq!((original.into_inner(), copy.into_inner()), (vec![1, 2], vec![1]));
    }
}
