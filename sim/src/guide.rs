//! Complete [examples], and pointers to the manual, which begins at `docs/README.md` in the repository.

/// See `docs/test/application.md`.
pub mod application {}

/// See `docs/test/protocol.md`.
pub mod protocol {}

// Cargo builds these as examples, so the documentation tests need not.
#[cfg(not(doctest))]
pub mod examples {
    //! Complete programs. Run one with `cargo run --release --example NAME`.

    /// Includes programs as modules.
    macro_rules! examples {
        ($($name:ident, $summary:literal;)*) => {$(
            #[doc = concat!($summary, "\n\n```no_run")]
            #[doc = include_str!(concat!("../examples/", stringify!($name), ".rs"))]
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
