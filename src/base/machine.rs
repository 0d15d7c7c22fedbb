//! The [`Machine`] trait, which every sans-IO protocol in this crate implements.
//!
//! A protocol never uses a socket, a clock, a disk or the operating system's random source. Its *driver* passes in
//! events and the current time, and polls for the actions to perform. The driver is a tokio task in production, a
//! discrete-event loop in the simulator, or a fuzzer. They all call the same four methods, so they all run the same
//! protocol code. `docs/internals/architecture.md` explains the design.
//!
//! ```text
//!   input, now ──► handle ──┐
//!                           ├──► state ──► poll ──► outputs (until None)
//!   now ──► handle_timeout ─┘      └─────► deadline ──► when to call handle_timeout
//! ```
//!
//! # The laws
//!
//! `sim/tests/long/machine_laws/mod.rs` checks the protocols of this crate against these laws, with random inputs:
//!
//! 1. A protocol is deterministic: the same seed and inputs produce the same outputs, in any process and on any
//!    platform.
//! 2. The driver never passes an earlier `now` than before. All protocols assert this, except the consumer group
//!    (`Group`).
//! 3. Draining, which means calling `poll` until it returns `None`, terminates: the number of outputs after one input
//!    has a documented bound.
//! 4. After `handle_timeout(now)` and a drain, `deadline()` is `None` or later than `now`. The only exception is a node
//!    that has deferred part of its work, such as replies: its deadline is due immediately until that work is done.
//! 5. Calling `handle_timeout` before the deadline produces no output.
//! 6. No input from a peer, a client or a disk causes a panic.
//! 7. The driver may pass several inputs before one drain. This batches the work, and weakens no guarantee.

use crate::base::time::Instant;

/// A sans-IO protocol, which deterministically turns inputs and the passage of time into outputs.
///
/// Every implementation upholds the laws in the [module documentation](self). To replicate application state, implement
/// [`StateMachine`](crate::StateMachine) instead.
pub trait Machine {
    /// An event that the driver passes to the protocol.
    type Input;
    /// An action that the driver must perform.
    type Output;

    /// Handles one input that happened at `now`.
    ///
    /// This method cannot fail: invalid input from a peer is counted and dropped.
    ///
    /// # Panics
    ///
    /// May panic if `now` is earlier than in a previous call. The driver's clock must be monotonic.
    fn handle(&mut self, now: Instant, input: Self::Input);

    /// Handles all timers that are due at `now`. Does nothing if none is.
    ///
    /// # Panics
    ///
    /// May panic if `now` is earlier than in a previous call. The driver's clock must be monotonic.
    fn handle_timeout(&mut self, now: Instant);

    /// Returns the next output. Before the driver sleeps, it must call this method until it returns `None`.
    #[must_use]
    fn poll(&mut self) -> Option<Self::Output>;

    /// Returns the time at which the driver must next call [`handle_timeout`](Machine::handle_timeout).
    ///
    /// Read it again after draining the outputs. `None` means that no timer is set.
    #[must_use]
    fn deadline(&self) -> Option<Instant>;
}
