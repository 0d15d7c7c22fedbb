//! The bounds of an exhaustive exploration.

use core::hash::Hash;

use super::Explored;

/// The function [`explore`](super::explore()) for a protocol, or `None` if the protocol does not support it.
pub type Explorer<P> = Option<fn(&P, u64, Limits, u64) -> Explored<String>>;

/// How often [`explore`](super::explore()) lets each kind of event happen. The number of states grows quickly with each limit.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Limits {
    /// Number of requests.
    pub requests: u8,
    /// Number of timers that fire.
    pub timers: u8,
    /// Number of messages that are lost.
    pub losses: u8,
    /// Number of messages that arrive twice.
    pub copies: u8,
    /// Number of processes that are killed.
    pub kills: u8,
    /// Number of times that a node loses power.
    pub power_losses: u8,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { requests: 2, timers: 2, losses: 0, copies: 0, kills: 1, power_losses: 1 }
    }
}
