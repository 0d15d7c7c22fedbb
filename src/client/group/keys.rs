//! The keys and values of consumer groups in the key-value store.
//!
//! ```text
//!   rivven/group/billing/orders/7041        the member with session 7041, and the partitions that it owns
//!   rivven/position/billing/orders/00003    the position in partition 3; empty before the first commit
//! ```
//!
//! Members watch only the first prefix, so a commit wakes none of them. Each value begins with
//! [`FORMAT_VERSION`].

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::application::kv::system::{escape, unescape};
use crate::application::kv::{Operation, Range, SYSTEM_PREFIX, Transaction};
use crate::base::codec;
use crate::base::id::LogIndex;
use crate::client::outcome::ClientError;
use crate::client::position::RecordPosition;

const FORMAT_VERSION: u8 = 1;

/// A member of a consumer group, as other members and operators see it.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct GroupMember {
    /// The member's name, from [`GroupSettings::member`](super::GroupSettings::member).
    pub name: String,
    /// The numbers of the partitions that the member owns.
    pub partitions: BTreeSet<u32>,
}

/// The keys under which a consumer group stores its members and positions for one topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GroupKeys(String);

impl GroupKeys {
    /// Creates the keys for a group and a topic. Any string is a valid name.
    #[must_use]
    pub fn new(group: &str, topic: &str) -> GroupKeys {
        GroupKeys(format!("{}/{}/", escape(group), escape(topic)))
    }

    /// Returns the part that all keys of the group share, such as `billing/orders/`. Both names are escaped.
    fn group_and_topic(&self) -> &str {
        &self.0
    }

    /// Returns the range that contains the positions of all groups.
    #[must_use]
    pub fn all_positions() -> Range {
        // Without a group and a topic, the prefix covers all of them.
        GroupKeys(String::new()).positions()
    }

    /// Splits the key of a position into its group, topic and partition number.
    #[must_use]
    pub fn parse(key: &[u8]) -> Option<(String, String, u32)> {
        let path = str::from_utf8(key).ok()?.strip_prefix(SYSTEM_PREFIX)?.strip_prefix("position/")?;
        let mut segments = path.split('/').map(unescape);
        let group = segments.next()?;
        let topic = segments.next()?;
        let partition_number = segments.next()?.parse().ok()?;
        Some((group, topic, partition_number))
    }

    /// Returns the range that contains the group's members.
    #[must_use]
    pub fn members(&self) -> Range {
        Range::prefix(format!("{SYSTEM_PREFIX}group/{}", self.group_and_topic()))
    }

    /// Returns the range that contains the group's positions.
    #[must_use]
    pub fn positions(&self) -> Range {
        Range::prefix(format!("{SYSTEM_PREFIX}position/{}", self.group_and_topic()))
    }

    /// Returns the key of the position in one partition.
    #[must_use]
    pub fn position(&self, partition_number: u32) -> Bytes {
        // The padding makes the keys sort by partition number.
        format!("{SYSTEM_PREFIX}position/{}{partition_number:05}", self.group_and_topic()).into()
    }

    /// Returns the key of the member with this session. A session's ID is the index of the log entry that has opened it.
    pub(super) fn member_key(&self, session: LogIndex) -> Bytes {
        format!("{SYSTEM_PREFIX}group/{}{session}", self.group_and_topic()).into()
    }

    /// Returns the operation that stores a position.
    #[must_use]
    pub fn store(&self, position: &RecordPosition) -> Operation {
        Operation::put(self.position(position.partition().number), encode(position))
    }

    /// Returns a transaction that evicts all members, so that they cannot overwrite the changes that you add to it.
    ///
    /// It deletes the members' keys. That fences the members, because a member's transactions succeed only while its key exists.
    /// The members then rejoin.
    #[must_use]
    pub fn fence(&self) -> Transaction {
        Transaction::new().then(Operation::Delete(self.members()))
    }

    /// Decodes the value of a position. Returns `None` if nothing was committed yet.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Answer`] if the value was written by another application or in a newer format.
    pub fn decode_position(&self, value: &[u8]) -> Result<Option<RecordPosition>, ClientError> {
        if value.is_empty() { Ok(None) } else { self.decode(value).map(Some) }
    }

    /// Decodes the value of a member.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupKeys::decode_position`].
    pub fn decode_member(&self, value: &[u8]) -> Result<GroupMember, ClientError> {
        self.decode(value)
    }

    fn decode<T: DeserializeOwned>(&self, value: &[u8]) -> Result<T, ClientError> {
        if let Some(body) = value.strip_prefix(&[FORMAT_VERSION])
            && let Ok(decoded) = codec::decode(body)
        {
            return Ok(decoded);
        }
        let group = self.group_and_topic();
        Err(ClientError::Answer(format!(
            "a key of group {group} has an unknown format: upgrade this client, or reset the group"
        )))
    }
}

/// Encodes a member or a position, after the byte of the format version.
pub(super) fn encode(value: &impl Serialize) -> Bytes {
    codec::encode(&(FORMAT_VERSION, value)).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LeaderEpoch, Offset, PartitionId, TopicId};

    #[test]
    fn group_names_are_escaped_so_key_ranges_do_not_overlap() {
        let key = GroupKeys::new("a/b%2F", "c").position(3);
        assert_eq!(GroupKeys::parse(&key), Some(("a/b%2F".to_owned(), "c".to_owned(), 3)));
        assert!(!GroupKeys::new("a", "b%2F").positions().contains(&key));
    }

    #[test]
    fn stored_value_format_is_stable() {
        let keys = GroupKeys::new("g", "t");
        let partition = PartitionId { topic: TopicId::new(9), number: 3 };
        let mut position = RecordPosition::starting_at(partition, Offset::new(10), LeaderEpoch::new(4));
        position.advance(LeaderEpoch::new(6), Offset::new(60));
        assert_eq!(keys.decode_position(&[1, 9, 3, 60, 1, 6, 10, 1, 4]), Ok(Some(position)));
        let member = GroupMember { name: "m".to_owned(), partitions: [2, 5].into() };
        assert_eq!(keys.decode_member(&[1, 1, b'm', 2, 2, 5]), Ok(member));
        assert!(keys.decode_member(&[2, 1, b'm', 2, 2, 5]).is_err());
    }
}
