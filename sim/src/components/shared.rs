//! Parts of a small world that its copies share.
//!
//! A search copies a world for each event that it tries, and then compares the hash of the copy. An event changes few
//! parts, so the others are neither copied nor hashed again.

use core::cell::Cell;
use core::hash::{Hash, Hasher};
use core::ops::{Deref, DerefMut};
use std::rc::Rc;

use crate::kit::search::explore::Fingerprint;

/// A value that copies share until one of them changes it. It remembers its hash.
#[derive(Debug)]
pub struct Shared<T>(Rc<Inner<T>>);

#[derive(Clone, Debug)]
struct Inner<T> {
    value: T,
    /// `None` if the value may have changed since it was hashed.
    hash: Cell<Option<u64>>,
}

impl<T> Shared<T> {
    /// Shares a value.
    pub fn new(value: T) -> Shared<T> {
        Shared(Rc::new(Inner { value, hash: Cell::new(None) }))
    }
}

impl<T: Clone> Shared<T> {
    /// Returns the value, or a copy if others share it.
    pub fn into_inner(self) -> T {
        Rc::unwrap_or_clone(self.0).value
    }
}

impl<T: Hash> Shared<T> {
    /// Returns the hash of the value.
    pub fn fingerprint(&self) -> u64 {
        self.0.hash.get().unwrap_or_else(|| {
            let mut hasher = Fingerprint::default();
            self.0.value.hash(&mut hasher);
            let hash = hasher.finish();
            self.0.hash.set(Some(hash));
            hash
        })
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared(Rc::clone(&self.0))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        let inner = Rc::make_mut(&mut self.0);
        inner.hash = Cell::new(None);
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
    fn write_is_hashed_and_does_not_affect_clones() {
        let mut first = Shared::new(vec![1]);
        let copy = first.clone();
        let before = first.fingerprint();
        first.push(2);
        assert_eq!((&*first, &*copy), (&vec![1, 2], &vec![1]));
        assert_eq!(copy.fingerprint(), before);
        assert_eq!(first.fingerprint(), Shared::new(vec![1, 2]).fingerprint());
        assert_ne!(first.fingerprint(), before);
        assert_eq!((first.into_inner(), copy.into_inner()), (vec![1, 2], vec![1]));
    }
}
