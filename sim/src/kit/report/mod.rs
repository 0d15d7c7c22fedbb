//! Renders a run as an HTML timeline of events, messages, faults and node states.
//!
//! A failing seed proves that there is a bug, but the explanation is the order of a few events among tens of
//! thousands. The timeline has a lane for each node and client, an arrow for each message and a band for each fault,
//! and shows the state of every node at the cursor. It can hide all events outside the *causal past* of the violation.
//! The causal past of an event consists of the earlier events in its lane and, if it receives a message, the causal
//! past of the send (Lamport 1978).
//!
//! ```text
//!   Trace ───Record───► Picture ─ events, arrows, faults ─┐
//!   worlds ──NodeView─►         ─ states ─────────────────┴─► page: one HTML file without external resources
//! ```
//!
//! The timeline is built from the trace, so it works for both worlds. A received message is matched with the earliest
//! unmatched send of the same bytes between the same two hosts, and any further arrival is a duplicate. The worlds add
//! what the trace lacks: the state of each node and, in the pure world, the client of each request.
//!
//! Other protocols use [`in_words`]: their world describes the events as text, and numbers the messages.

pub mod in_words;
mod node_view;
mod page;
mod picture;
mod words;

pub use self::node_view::{NodeView, Role};
pub use self::page::{Caption, Verdict, html};
pub use self::picture::{Lane, Picture, SharedPicture};
pub use self::words::{EventKind, truncated_debug};
