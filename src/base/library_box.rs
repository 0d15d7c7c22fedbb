//! A box whose content is dropped by code in this library.
//!
//! In an optimized build, a crate compiles the drop glue of every type that it drops, once for each of its codegen units. For a
//! user's crate that owns a node, the glue of the largest protocols can exceed the code of its own driver. [`LibraryBox`] hides
//! that glue behind a function pointer, so that only this library compiles it.

use core::fmt;
use core::mem::ManuallyDrop;
use core::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Behaves like `Box<T>`.
pub(crate) struct LibraryBox<T> {
    /// `None` only after the drop. Because of `ManuallyDrop`, the drop glue of this struct does not mention `T`.
    value: ManuallyDrop<Option<Box<T>>>,
    /// Drops the value. It is compiled by the crate that creates the box, and not by the crate that drops it.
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
