//! An ordered map that compiles to little code.
//!
//! A `BTreeMap` instantiates about a hundred functions for each pair of key and value types. The library and the simulator
//! have hundreds of such pairs, so B-trees would be a third of their code. Private fields therefore use [`SortedMap`], and
//! only public signatures use `BTreeMap`. Both have the same order, encoding and `Debug` output.
//!
//! A map of a few entries is one sorted vector. A larger one is split into chunks of about √n entries. A lookup takes two
//! binary searches. An insertion or a removal also shifts a part of one chunk, and rarely the list of chunks.

mod entry;
mod iter;
mod map;
mod traits;

pub use self::entry::Entry;
pub use self::iter::{IntoIter, Iter, IterMut, Keys, Range, Values};
pub use self::map::SortedMap;

#[cfg(test)]
mod tests;
