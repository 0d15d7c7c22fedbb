//! Guards the promise that a program written for a release compiles with later ones.
//!
//! This target is such a program: it uses everything that was ever released. It has nothing to run, because the check is
//! that it compiles.
//!
//! | file | fails to compile if |
//! |---|---|
//! | `paths.rs` | a path is gone, or a re-export or an alias names another type |
//! | `enums.rs` | a variant is gone or has other fields, or an exhaustive enum has a new variant |
//! | `structs.rs` | a public field is gone, or a struct whose fields are all public has a new field |
//! | `traits.rs` | a trait requires something new, or can no longer be used with `dyn` |
//! | `members.rs` | a method, an associated item or an implementation of a trait is gone |
//!
//! **A release only adds to these lists.** If this target does not compile, change the library, never a line here.
//! They cover the releases up to 0.1.4. They leave out the items that were hidden from their first release and that no guide
//! or example shows, such as the hooks for the simulator.
//!
//! The types of fields and the signatures of functions are not checked here, except for the required methods of traits.
//! `tests/public-api.txt` lists them.
#![cfg(all(feature = "config", feature = "quic"))]

mod enums;
mod members;
mod paths;
mod structs;
mod traits;

/// Stands for a value of any type, in code that is compiled but never runs.
fn any<T>() -> T {
    unreachable!("this target runs nothing")
}
