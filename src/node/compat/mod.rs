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
//! encodes each message and reply where it leaves. `tests/tidy.rs` enforces that no other module depends on a
//! carrier, and `tests/released/carriers.txt` has the bytes of each carrier.
//!
//! # Adding something
//!
//! An *envelope* is a carrier that can hold any number of new variants. Add the variant to the node's own type, and its encoding to
//! the envelope:
//!
//! | To add | Own type | Envelope | An earlier release |
//! |---|---|---|---|
//! | a request | `NodeRequest` | `envelope::Tagged` | sends an empty reply, which fails to decode |
//! | an input of the driver, or the result of a job | `LocalInput`, `JobResult` | `envelope::Tagged` | never sees it |
//! | a reply | `NodeReply` | `envelope::encode` | never asks for it |
//! | a message | `PeerMessage` | `extension::Extension` | drops it |
//!
//! Other additions have their own places:
//!
//! * A field of [`Health`](super::Health) goes last in the list of the module `health`.
//! * A [`Rejection`](super::Rejection) gets a text prefix in the module `rejection`.
//! * A request to a partition becomes a variant of `Question`, which an exchange (a batch of such requests) carries.
//! * An output becomes an [`Event`](super::Event) if a driver may ignore it, and otherwise a job or a task of the store.
//!
//! These rules apply to all additions:
//!
//! * New variants and fields come last, and none is ever removed or reordered.
//! * Up to feature level 4, a node passes a request that it does not know to its state machine. So information that is
//!   needed during an upgrade must be a new field in the reply to an existing request.
//! * An addition that enters the log or a snapshot, or that a peer must not drop, also needs a feature level.
//!
//! # The other carriers
//!
//! Released versions use these carriers, so they must stay. Use an envelope for anything new.
//!
//! | What | Travels as | Module |
//! |---|---|---|
//! | an exchange, and its reply | `Request::QueryStale`, and `Reply::Answer` | `exchange` |
//! | a state transfer | a chunk of a snapshot at index 0 | `message` |
//! | a readiness probe | a request for a read index, with the highest bit of its call number set | `message` |
//! | the sender of forwarded proposals | a proposal with the call number 0 | `message` |
//! | an unknown disk token, in a join response or a member record | the token `u64::MAX` | `token` |
//! | a request to repair damaged records | a fetch in the highest leader epoch | `records` |
//! | a flow-control probe | a fetch of topic 0 | `records` |
//! | the result of a job | a request of the node to itself | `job` |
//! | whether a disk read is for a repair, or a request is a forwarded proposal | the highest bits of its ID | `ids` |
//! | a return value of the state machine in a flight recording | the most similar variant of the released enum `Said` | `said` |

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
