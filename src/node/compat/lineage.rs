//! Carries the lineage of a sender, which is the ID and the generation of its cluster, with its messages.
//!
//! A *lineage announcement* is an [extension](super::extension) with that lineage. It is unrelated to `Message::Announce`. The QUIC
//! transport sends one at the start of each stream. An [`OpaqueMessage`](crate::node::OpaqueMessage) has no stream, so each
//! message is wrapped in an announcement of its own.
//!
//! Earlier releases would drop a wrapped message. So wrapping needs feature level 7, and a message that may be addressed to
//! another cluster, whose release is unknown, is never wrapped.

use serde::{Deserialize, Serialize};

use super::extension::Extension;
use super::message::{self, NO_CALL_NUMBER};
use crate::base::codec;
use crate::base::id::{BootId, NodeId};
use crate::node::protocol::Incoming;
use crate::node::{CallId, Lineage, Message, Reply};
use crate::raft::{Entry, Position};

/// A message, with the node ID and the lineage of its sender if those are known.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(from = "Message", into = "Message")]
pub(in crate::node) struct MessageWithLineage {
    pub(in crate::node) sender: Option<(NodeId, Lineage)>,
    pub(in crate::node) message: Message,
}

impl MessageWithLineage {
    #[inline]
    pub(in crate::node) fn into_incoming(self, from: NodeId) -> Incoming {
        let lineage = self.sender.map(|(_, lineage)| lineage);
        Incoming::Message { from, lineage, message: message::decode(from, self.message) }
    }
}

impl From<Message> for MessageWithLineage {
    #[inline]
    fn from(message: Message) -> MessageWithLineage {
        match decode_wrapped(&message) {
            Some(inner) => inner,
            None => MessageWithLineage { sender: None, message },
        }
    }
}

/// Returns the message inside an announcement, with its sender. Returns `None` for any other message.
fn decode_wrapped(wrapper: &Message) -> Option<MessageWithLineage> {
    let Announcement { sender, lineage, trailing_entries } = decode_announcement(wrapper)?;
    let [message_entry] = trailing_entries else { return None };
    let message = codec::decode(message_entry.command()?).ok()?;
    Some(MessageWithLineage { sender: Some((sender, lineage)), message })
}

impl From<MessageWithLineage> for Message {
    fn from(MessageWithLineage { sender, message }: MessageWithLineage) -> Message {
        let Some((node, lineage)) = sender else { return message };
        if message::decode(node, message.clone()).may_cross_lineages() {
            return message;
        }
        let message_entry = Entry::of_command(Position::default(), codec::encode(&message));
        encode_announcement(node, lineage, Some(message_entry))
    }
}

#[cfg(feature = "quic-base")]
impl Message {
    /// Returns the announcement with which `node` begins a stream. It wraps no message.
    pub(crate) fn lineage_announcement(node: NodeId, lineage: Lineage) -> Message {
        encode_announcement(node, lineage, None)
    }

    /// Returns the lineage if this is an announcement that wraps no message.
    pub(crate) fn announced_lineage(&self) -> Option<Lineage> {
        let announcement = decode_announcement(self)?;
        announcement.trailing_entries.is_empty().then_some(announcement.lineage)
    }
}

/// A decoded lineage announcement.
struct Announcement<'a> {
    sender: NodeId,
    lineage: Lineage,
    /// The entry with the wrapped message, if there is one.
    trailing_entries: &'a [Entry],
}

fn encode_announcement(node: NodeId, lineage: Lineage, message_entry: Option<Entry>) -> Message {
    // The entries are only containers, so their positions mean nothing.
    let lineage_entry = Entry::of_command(Position::default(), Extension::SenderLineage(lineage).encode());
    let reply = Reply::Entries([lineage_entry].into_iter().chain(message_entry).collect());
    Message::Forwarded {
        call: CallId { node, boot: BootId::default(), number: NO_CALL_NUMBER },
        reply: Box::new(reply),
    }
}

fn decode_announcement(message: &Message) -> Option<Announcement<'_>> {
    let Message::Forwarded { call, reply } = message else { return None };
    if call.number != NO_CALL_NUMBER {
        return None;
    }
    let Reply::Entries(entries) = reply.as_ref() else { return None };
    let (lineage_entry, trailing_entries) = entries.split_first()?;
    let Extension::SenderLineage(lineage) = Extension::decode(lineage_entry.command()?)? else { return None };
    Some(Announcement { sender: call.node, lineage, trailing_entries })
}
