//! Translates between the node's [own types](super::protocol) and the released types and bytes.
//!
//! # The problem
//!
//! [`Request`](super::Request), [`Reply`](super::Reply), [`Message`](super::Message) and [`Input`](super::Input) are
//! exhaustive enums, and structs such as [`Status`](super::Status) have only public fields. A new variant or field would
//! break the build of every application that matches or constructs them. It would also break a rolling upgrade: the
//! encoding is positional, so a peer closes the stream on which it receives an unknown variant.
//!
//! # The idea
//!
//! Those types are frozen, which `tests/released/api` enforces. Whatever they have no variant for travels in a *carrier*: a
//! released variant that earlier releases tolerate. This module decodes each input once, where it enters the node, and
//! encodes each message and reply where it leaves. No other code knows a carrier, which `tests/tidy.rs` enforces, and
//! `tests/released/carriers.txt` has the bytes of each.
//!
//! # Adding something
//!
//! Each direction has one envelope. Add the variant to the node's own type, and its encoding to the envelope:
//!
//! | To add | Own type | Envelope | An earlier release |
//! |---|---|---|---|
//! | a request | `NodeRequest` | `envelope::Tagged` | replies with nothing, so decoding its reply fails |
//! | an input of the driver, or the result of a job | `LocalInput`, `JobResult` | the same | never sees it |
//! | a reply | `NodeReply` | `envelope::encode` | never asks for it |
//! | a message | `PeerMessage` | `extension::Extension` | drops it |
//!
//! A field of [`Health`](super::Health) goes last in `health`, and a [`Rejection`](super::Rejection) gets a prefix in
//! `rejection`. A request for records is a question of an exchange. An output is an [`Event`](super::Event) if a driver may
//! ignore it, and otherwise a job or a task of the store.
//!
//! * New variants and fields come last, and none is ever removed or reordered.
//! * Up to feature level 4, a node passes a request that it does not know to its state machine. So a request that is sent
//!   during an upgrade must be a field of an existing answer, not a new request.
//! * An addition that enters the log or a snapshot, or that a peer must not drop, also needs a feature level.
//!
//! # The other carriers
//!
//! Releases use these, so they stay. Add no other.
//!
//! | What | Travels as | Module |
//! |---|---|---|
//! | an exchange of records, and its reply | a stale query, and an answer | `exchange` |
//! | a state transfer | a chunk of a snapshot at index 0 | `message` |
//! | a readiness probe | a request for a read index, with the highest bit set | `message` |
//! | the sender of forwarded proposals | a proposal with the call number 0 | `message` |
//! | a notice for any disk; a member that has not announced itself | the highest token | `token` |
//! | a repair | a fetch in the highest leader epoch | `records` |
//! | a flow-control probe | a fetch of topic 0 | `records` |
//! | the result of a job | a request of the node to itself | `job` |
//! | the reader of records; a forwarded proposal | the highest bits of an ID | `ids` |
//! | a value of the state machine in a flight recording | the nearest variant of `Said` | `said` |

mod envelope;
mod exchange;
mod extension;
mod grants;
mod health;
pub(super) mod ids;
pub(crate) mod input;
pub(super) mod job;
pub(super) mod lineage;
pub(super) mod message;
mod records;
pub(crate) mod redaction;
pub(crate) mod rejection;
pub(super) mod reply;
mod request;
pub(crate) mod said;
mod token;

#[cfg(test)]
mod tests;
