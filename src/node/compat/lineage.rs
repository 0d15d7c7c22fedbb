//! Carries the lineage of a sender with its messages.
//!
//! An *announcement* is an [extension](super::extension) with that lineage. The QUIC transport sends one at the start of each stream. An
//! [`OpaqueMessage`](crate::node::OpaqueMessage) has no stream, so each one is encoded as an announcement that contains the message.
//! Earlier releases would drop that, so it needs feature level 7, and the messages between clusters stay bare.

use serde::{Deserialize, Serialize};

use super::extension::Extension;
use super::message::{self, NO_CALL_NUMBER};
use crate::base::codec;
use crate::base::id::{BootId, NodeId};
use crate::node::protocol::Incoming;
use crate::node::{CallId, Lineage, Message, Reply};
use crate::raft::{Entry, Position};

/// A message, with the ID and the lineage of its sender if it has them.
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
        unwrap_announcement(&message).unwrap_or(MessageWithLineage { sender: None, message })
    }
}

/// Returns the message inside an announcement, with its sender. Returns `None` for any other message.
fn unwrap_announcement(announcement: &Message) -> Option<MessageWithLineage> {
    let (node, lineage, [content]) = decode_announcement(announcement)? else { return None };
    let message = codec::decode(content.command()?).ok()?;
    Some(MessageWithLineage { sender: Some((node, lineage)), message })
}

impl From<MessageWithLineage> for Message {
    fn from(MessageWithLineage { sender, message }: MessageWithLineage) -> Message {
        let Some((node, lineage)) = sender else { return message };
        if message::decode(node, message.clone()).may_cross_lineages() {
            return message;
        }
        let content = Entry::of_command(Position::default(), codec::encode(&message));
        encode_announcement(node, lineage, Some(content))
    }
}

#[cfg(feature = "quic-base")]
impl Message {
    /// Returns the message with which `node` names its lineage in a stream.
    pub(crate) fn announcing_lineage(node: NodeId, lineage: Lineage) -> Message {
        encode_announcement(node, lineage, None)
    }

    /// Returns the lineage that a message of [`announcing_lineage`](Message::announcing_lineage) names.
    pub(crate) fn announced_lineage(&self) -> Option<Lineage> {
        let (_, lineage, []) = decode_announcement(self)? else { return None };
        Some(lineage)
    }
}

fn encode_announcement(node: NodeId, lineage: Lineage, content: Option<Entry>) -> Message {
    let announcement = Entry::of_command(Position::default(), Extension::SenderLineage(lineage).encode());
    let reply = Reply::Entries([announcement].into_iter().chain(content).collect());
    Message::Forwarded {
        call: CallId { node, boot: BootId::default(), number: NO_CALL_NUMBER },
        reply: Box::new(reply),
    }
}

/// Returns the sender of an announcement, its lineage, and the entries after it.
fn decode_announcement(message: &Message) -> Option<(NodeId, Lineage, &[Entry])> {
    let Message::Forwarded { call: CallId { node, number: NO_CALL_NUMBER, .. }, reply } = message else {
        return None;
    };
    let Reply::Entries(entries) = &**reply else { return None };
    let (first, rest) = entries.split_first()?;
    let Extension::SenderLineage(lineage) = Extension::decode(first.command()?)? else { return None };
    Some((*node, lineage, rest))
}
