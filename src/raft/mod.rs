//! Raft consensus as a sans-IO machine: a replicated log that tolerates the crash of a minority of its voters.
//!
//! # The problem
//!
//! Several nodes must apply the same commands in the same order, although the network loses, delays and duplicates
//! messages, and although any node can crash at any moment and restart from its disk.
//!
//! # The idea (Ongaro and Ousterhout 2014; Ongaro's thesis)
//!
//! One node is the leader. A *term* has at most one leader, because a candidate needs the votes of a *quorum*, which is
//! a majority of the voters, and each voter votes once per term. The leader appends commands to its log and replicates
//! them to its followers. An entry of the leader's term is *committed* once a quorum has stored it durably, and so are
//! all entries before it. A committed entry never changes: any two quorums intersect, and a voter rejects a candidate
//! whose log is less up to date than its own, so every later leader has every committed entry.
//!
//! The algorithm itself comes from raft-rs, TiKV's `raft` crate. [`Raft`] wraps it in a
//! [`Machine`](crate::base::machine::Machine) that is deterministic, writes to disk asynchronously, and validates every
//! message before raft-rs sees it. raft-rs returns its writes and messages in numbered batches, called `Ready`s.
//!
//! ```text
//!  Message ─► guard ─► raft-rs ─► ready ─┬─► Persist(n)            (write to disk)
//!  Propose ───────────────▲              ├─► Send{after: None}     (send at once)
//!  tick ◄─ election clock ┘              ├─► Send{after: Some(n)}  (send when write n is durable)
//!  Persisted(n) ─► next Ready            └─► Commit(entries) ─► applied ─► Applied(i)
//! ```
//!
//! # Invariants
//!
//! | Invariant | Enforced by (a module, or the caller) |
//! |---|---|
//! | A node votes once per term, even across restarts (Raft §5.2) | the caller: `Persist` before `Send` |
//! | A follower acknowledges only durable entries (Raft §5.3) | the caller: `Persist` before `Send` |
//! | A sole voter that elects itself sends nothing until its term is durable | `ready` |
//! | A message that no correct peer can send never reaches raft-rs | `guard` |
//! | The same seed and inputs produce the same outputs | `election` |
//! | A read sees every write that was acknowledged before it (Raft thesis §6.4) | `read` |
//! | A voter that confirms a read elects no other leader for an election timeout (Raft thesis §6.4.1) | `promise` |
//! | A snapshot is restored before raft-rs receives it (Raft §7) | `snapshot` |
//! | A leader retransmits entries only if they were lost | `resend` |
//! | Any two quorums intersect, even during a membership change (Raft §6) | `membership`, `change` |
//!
//! # What the caller does
//!
//! The caller writes to disk, sends messages, transfers snapshots, and holds each message back until the writes that it
//! depends on are durable. It also serves reads, for which this module reports the read index, and decides which
//! membership changes to make. [`Node`](crate::node::Node) is such a caller, and is the better starting point for most
//! embedders.

mod announce;
mod change;
mod committed;
mod config;
mod election;
mod entries;
mod flow;
mod guard;
mod image;
mod io;
mod log;
mod logger;
mod machine;
mod membership;
mod message;
mod outstanding;
mod payload;
mod pending;
mod promise;
mod quiet;
mod read;
mod ready;
mod recovery;
mod resend;
mod snapshot;
mod timing;

pub use self::change::Progress;
pub(crate) use self::committed::CommittedEntries;
pub use self::election::TICK;
pub use self::flow::{Flow, FlowError};
pub use self::guard::Refusal;
pub(crate) use self::guard::is_well_formed_leader_message;
pub use self::image::Image;
pub use self::io::{Decline, Indexes, Input, Output, Persist, Proposal, ReadyNumber, Role, SoftState};
pub use self::log::BIRTH;
pub use self::machine::Raft;
pub use self::membership::{Change, ChangeError, MEMBERS_MAX, Membership, Step};
pub use self::message::{Ballot, Body, Content, Entry, HardState, Message, Position, Snapshot, Verdict};
pub use self::recovery::{Recovered, RecoveryError};
pub use self::snapshot::admit_first_snapshot;
pub use self::timing::{Timing, TimingError};

/// Renamed to [`SoftState`].
#[deprecated(note = "renamed to `SoftState`")]
pub type Standing = SoftState;

#[cfg(test)]
mod tests;
