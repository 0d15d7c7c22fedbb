//! The central concept of this crate: every protocol is a [`Machine`].
//!
//! A machine never uses a socket, a clock, a disk or a random source. Its driver passes in events and the current time,
//! and the machine returns the actions to perform. The driver is a tokio task over QUIC in production, a discrete-event
//! loop in a simulation, or a fuzzer with a byte string. All of them call the same four functions:
//! [the guide](crate::guide::idea) says why.
//!
//! ```text
//!   input, now ──► handle ──┐
//!                           ├──► state ──► poll ──► outputs (until None)
//!   now ──► handle_timeout ─┘      └─────► deadline ──► when to call handle_timeout
//! ```
//!
//! # The laws
//!
//! `tests/machine_laws.rs` checks these laws for every machine, with random inputs:
//!
//! 1. The same seed and the same inputs give the same outputs, in any process and on any platform.
//! 2. `now` never decreases. A machine asserts it.
//! 3. Draining ends: the number of outputs after one input has a documented bound.
//! 4. After `handle_timeout(now)` and a drain, `deadline()` is `None` or later than `now`. The only exception is a node
//!    that has deferred part of its work, such as replies: it is due at once until none is left.
//! 5. A call of `handle_timeout` before the deadline emits nothing.
//! 6. No input from a peer, a client or a disk panics.
//! 7. Several inputs may arrive before one drain. This forms batches, and changes no guarantee.

use crate::time::Instant;

/// Turns inputs and the passing of time into outputs, deterministically and without side effects.
///
/// See the [module](self) for the laws that every implementation upholds.
pub trait Machine {
    /// Event that the machine handles.
    type Input;
    /// Action that the driver must perform.
    type Output;

    /// Handles one input that happened at `now`.
    ///
    /// It never fails: bad input from a peer is counted and dropped.
    ///
    /// # Panics
    ///
    /// If `now` is earlier than in an earlier call: the driver's clock is broken.
    fn handle(&mut self, now: Instant, input: Self::Input);

    /// Handles all timers that are due at `now`. Does nothing if none is.
    ///
    /// # Panics
    ///
    /// If `now` is earlier than in an earlier call: the driver's clock is broken.
    fn handle_timeout(&mut self, now: Instant);

    /// Returns the next output, in order. Call it until it returns `None` before sleeping.
    #[must_use]
    fn poll(&mut self) -> Option<Self::Output>;

    /// Returns the latest time at which [`handle_timeout`](Machine::handle_timeout) must be called.
    ///
    /// Read it again after every drain. `None` means that the machine waits for an input.
    #[must_use]
    fn deadline(&self) -> Option<Instant>;
}
