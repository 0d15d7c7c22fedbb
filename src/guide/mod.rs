//! The guide: how to use, operate and test a cluster, and how the library works inside.
//!
//! Begin with [setting up a cluster](joining), and continue with [embedding a node](embedding),
//! [keys, locks and leases](coordination), [your own state machine](state_machine) or [topics](partitions). The [architecture](idea) introduces the internals.
//!
//! # Files in the repository
//!
//! Some links in the guide lead here, because their targets are not part of this crate's documentation. Run
//! `cargo doc --open -p rivven-sim` for the reference, tutorial and examples of the simulator. The deployment files
//! (`examples/deploy`), the store on redb (`examples/disk_store`), fuzz targets (`fuzz`), tests, changelog and
//! `CONTRIBUTING.md` are in the repository.

/// Includes Markdown pages as modules.
///
/// A page defines its links as relative paths, which work on a git host. Markdown uses the first definition of a label, so the
/// ones in `rustdoc-links.txt` replace them here. `tests/library/guide.rs` checks both sets.
macro_rules! chapters {
    ($($name:ident)*) => {$(
        pub mod $name {
            #![cfg_attr(not(doctest), doc = include_str!("rustdoc-links.txt"))]
            #![doc = include_str!(concat!(stringify!($name), ".md"))]
        }
    )*};
}

chapters!(joining embedding coordination state_machine state_machine_reference state_on_disk partitions);
chapters!(operating access backups troubleshooting kubernetes);
chapters!(configuration metrics upgrading damage limits performance);
chapters!(simulating fuzzing found);
chapters!(idea driving gate consensus membership);

pub mod examples {
    //! Complete programs. Run one with `cargo run --example NAME`.

    /// Includes programs as modules. The documentation tests run those that are marked `"rust"`.
    macro_rules! examples {
        ($($name:ident, $language:literal, $summary:literal;)*) => {$(
            #[doc = concat!($summary, "\n\n```", $language)]
            #[doc = include_str!(concat!("../../examples/", stringify!($name), ".rs"))]
            #[doc = "```"]
            pub mod $name {}
        )*};
    }

    examples! {
        counter, "no_run", "The shortest service with its own state machine.";
        store, "rust", "A replicated store with a versioned state machine.";
        http_service, "no_run", "An HTTP service on axum that embeds a node.";
        jobs, "rust", "A job queue that survives worker crashes.";
        one_active, "rust", "A service with one active instance, and its failover.";
        swim_node, "no_run", "Membership between processes, over QUIC.";
        own_loop, "rust", "Three sans-IO nodes in one loop, without sockets.";
        tcp_node, "no_run", "A sans-IO node over TCP, with a file as its disk.";
        udp_swim, "no_run", "Sans-IO membership over UDP.";
    }
}
