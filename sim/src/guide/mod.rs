//! The simulator's reference, its chapters on [applications](self::application) and [protocols](self::protocol), and
//! [complete examples](self::examples).
//!
// The first definition of a link label wins, so these replace the page's relative paths.
#![cfg_attr(not(doctest), doc = include_str!("rustdoc-links.txt"))]
#![doc = include_str!("README.md")]
//!
//! # Files in the repository
//!
//! Some links lead here, because their targets are source files that are not part of this crate's documentation.

// Its code blocks are the files of one package, which `.ci/chapter` builds and runs.
#[cfg(not(doctest))]
#[expect(clippy::test_attr_in_doctest, reason = "its code blocks are no doctests")]
pub mod application {
    #![doc = include_str!("rustdoc-links.txt")]
    #![doc = include_str!("application.md")]
}

pub mod protocol {
    #![cfg_attr(not(doctest), doc = include_str!("rustdoc-links.txt"))]
    #![doc = include_str!("protocol.md")]
}

// Cargo builds these as examples, so the documentation tests need not.
#[cfg(not(doctest))]
pub mod examples {
    //! Complete programs. Run one with `cargo run --release --example NAME`.

    /// Includes programs as modules.
    macro_rules! examples {
        ($($name:ident, $summary:literal;)*) => {$(
            #[doc = concat!($summary, "\n\n```no_run")]
            #[doc = include_str!(concat!("../../examples/", stringify!($name), ".rs"))]
            #[doc = "```"]
            pub mod $name {}
        )*};
    }

    examples! {
        bank, "Your own state machine in a simulated cluster.";
        register, "The protocol of the tutorial, with its bug.";
        lease, "A lease protocol under clock drift and pauses.";
        two_phase_commit, "Two-phase commit with a durability bug.";
        quic_echo, "A QUIC application on a lossy network.";
    }
}
