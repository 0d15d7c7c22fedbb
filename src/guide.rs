//! Complete [examples], and pointers to the manual, which begins at `docs/README.md` in the repository.

/// Keeps the released module paths.
macro_rules! pointers {
    ($($name:ident $page:literal)*) => {$(
        #[doc = concat!("See `", $page, "`.")]
        pub mod $name {}
    )*};
}

pointers! {
    access "docs/operate/access.md"
    backups "docs/operate/backup.md"
    configuration "docs/reference/configuration.md"
    consensus "docs/internals/consensus.md"
    coordination "docs/develop/locks.md"
    damage "docs/operate/disk-problems.md"
    driving "docs/develop/custom-driver.md"
    embedding "docs/develop/embedding.md"
    found "docs/test/simulator.md"
    fuzzing "docs/test/fuzzing.md"
    gate "docs/internals/durability.md"
    idea "docs/internals/architecture.md"
    joining "docs/operate/deploy.md"
    kubernetes "docs/operate/kubernetes.md"
    limits "docs/limits.md"
    membership "docs/develop/gossip.md"
    metrics "docs/reference/metrics.md"
    operating "docs/operate/membership.md"
    partitions "docs/develop/topics.md"
    performance "docs/reference/performance.md"
    simulating "docs/test/simulator.md"
    state_machine "docs/develop/state-machine.md"
    state_machine_reference "docs/develop/state-machine-rules.md"
    state_on_disk "docs/develop/on-disk-state.md"
    troubleshooting "docs/operate/troubleshooting.md"
    upgrading "docs/operate/upgrade.md"
}

/// Makes the code blocks of Markdown pages documentation tests.
macro_rules! doctests {
    ($($name:ident $page:literal)*) => {$(
        #[cfg(doctest)]
        #[doc = include_str!(concat!("../", $page))]
        struct $name;
    )*};
}

doctests! {
    Readme "README.md"
    ConsumerGroups "docs/develop/consumer-groups.md"
    Embedding "docs/develop/embedding.md"
    Gossip "docs/develop/gossip.md"
    KeysAndWatches "docs/develop/keys-and-watches.md"
    Locks "docs/develop/locks.md"
    StateMachine "docs/develop/state-machine.md"
    Topics "docs/develop/topics.md"
    Versioning "docs/develop/versioning.md"
    Architecture "docs/internals/architecture.md"
}

pub mod examples {
    //! Complete programs. Run one with `cargo run --example NAME`.

    /// Includes programs as modules. The documentation tests run those that are marked `"rust"`.
    macro_rules! examples {
        ($($name:ident, $language:literal, $summary:literal;)*) => {$(
            #[doc = concat!($summary, "\n\n```", $language)]
            #[doc = include_str!(concat!("../examples/", stringify!($name), ".rs"))]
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
        tcp_node, "no_run", "A sans-IO node over TCP, on the segment log, with a topic.";
        udp_swim, "no_run", "Sans-IO membership over UDP.";
    }
}
