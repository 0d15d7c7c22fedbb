//! A box whose content is dropped by code in this library.
//!
//! An optimized crate compiles the drop glue of all that it owns, once for each of its codegen units. For the largest
//! protocols in a node, that is more code than a custom driver has of its own.

use core::fmt;
use core::mem::ManuallyDrop;
use core::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Behaves like `Box<T>`.
pub(crate) struct LibraryBox<T> {
    /// `None` only after the drop.
    value: ManuallyDrop<Option<Box<T>>>,
    /// Drops the value. The pointer makes the crate that creates the box compile the drop glue, instead of its owner's.
    drop_value: fn(&mut Option<Box<T>>),
}

impl<T> LibraryBox<T> {
    pub(crate) fn new(value: T) -> LibraryBox<T> {
        LibraryBox { value: ManuallyDrop::new(Some(Box::new(value))), drop_value: |value| *value = None }
    }
}

impl<T> Drop for LibraryBox<T> {
    fn drop(&mut self) {
        (self.drop_value)(&mut self.value);
    }
}

impl<T> Deref for LibraryBox<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_deref().expect("the box has not been dropped")
    }
}

impl<T> DerefMut for LibraryBox<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_deref_mut().expect("the box has not been dropped")
    }
}

impl<T: Clone> Clone for LibraryBox<T> {
    fn clone(&self) -> LibraryBox<T> {
        LibraryBox::new(T::clone(self))
    }
}

impl<T: fmt::Debug> fmt::Debug for LibraryBox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

impl<T: Serialize> Serialize for LibraryBox<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::serialize(self, serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for LibraryBox<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<LibraryBox<T>, D::Error> {
        T::deserialize(deserializer).map(LibraryBox::new)
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn box_and_its_clone_drop_their_content() {
        let content = Rc::new(());
        let boxed = LibraryBox::new(Rc::clone(&content));
        let clone = boxed.clone();
        assert_eq!(Rc::strong_count(&content), 3);
        drop((boxed, clone));
        assert_eq!(Rc::strong_count(&content), 1);
    }
}
