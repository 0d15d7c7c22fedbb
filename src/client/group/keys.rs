//! Keys and values of consumer groups in the map.
//!
//! ```text
//!   rivven/group/billing/orders/7041        the member with session 7041, and the partitions that it owns
//!   rivven/position/billing/orders/00003    the position in partition 3; empty before the first commit
//! ```
//!
//! Members watch only the first prefix, so a commit wakes none of them. Each value begins with the number of its format.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::client::outcome::ClientError;
use crate::client::position::RecordPosition;
use crate::id::LogIndex;
use crate::kv::{Operation, Range, SYSTEM_PREFIX, Transaction};
use crate::wire::codec;

const FORMAT: u8 = 1;

/// A member of a group, as the others see it.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct GroupMember {
    /// Its name for operators.
    pub name: String,
    /// Numbers of the partitions that it owns.
    pub partitions: BTreeSet<u32>,
}

/// The keys of one group for one topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GroupKeys(String);

impl GroupKeys {
    /// Returns the keys of a group. Any text is a name.
    #[must_use]
    pub fn new(group: &str, topic: &str) -> GroupKeys {
        let escape = |name: &str| name.replace('%', "%25").replace('/', "%2F");
        GroupKeys(format!("{}/{}/", escape(group), escape(topic)))
    }

    /// Returns the keys of the positions of all groups.
    #[must_use]
    pub fn all_positions() -> Range {
        GroupKeys(String::new()).positions()
    }

    /// Returns the group, the topic and the number of the partition in the key of a position.
    #[must_use]
    pub fn parse(key: &[u8]) -> Option<(String, String, u32)> {
        let names = str::from_utf8(key).ok()?.strip_prefix(SYSTEM_PREFIX)?.strip_prefix("position/")?;
        let mut names = names.split('/').map(|name| name.replace("%2F", "/").replace("%25", "%"));
        Some((names.next()?, names.next()?, names.next()?.parse().ok()?))
    }

    /// Returns the keys of the members.
    #[must_use]
    pub fn members(&self) -> Range {
        Range::prefix(format!("{SYSTEM_PREFIX}group/{}", self.0))
    }

    /// Returns the keys of the positions.
    #[must_use]
    pub fn positions(&self) -> Range {
        Range::prefix(format!("{SYSTEM_PREFIX}position/{}", self.0))
    }

    /// Returns the key of the position in one partition.
    #[must_use]
    pub fn position(&self, number: u32) -> Bytes {
        format!("{SYSTEM_PREFIX}position/{}{number:05}", self.0).into()
    }

    pub(super) fn member(&self, session: LogIndex) -> Bytes {
        format!("{SYSTEM_PREFIX}group/{}{session}", self.0).into()
    }

    /// Returns the operation that stores a position.
    #[must_use]
    pub fn store(&self, position: &RecordPosition) -> Operation {
        Operation::put(self.position(position.partition().number), encode(position))
    }

    /// Returns a transaction that removes all members, so that none overwrites the changes that are added to it. They join again.
    #[must_use]
    pub fn fence(&self) -> Transaction {
        Transaction::new().then(Operation::Delete(self.members()))
    }

    /// Decodes the value of a position. Returns `None` if nothing was committed yet.
    ///
    /// # Errors
    ///
    /// [`ClientError::Answer`] if another program, or a later version, has written it.
    pub fn decode_position(&self, value: &[u8]) -> Result<Option<RecordPosition>, ClientError> {
        if value.is_empty() { Ok(None) } else { self.decode(value).map(Some) }
    }

    /// Decodes the value of a member.
    ///
    /// # Errors
    ///
    /// As [`GroupKeys::decode_position`].
    pub fn decode_member(&self, value: &[u8]) -> Result<GroupMember, ClientError> {
        self.decode(value)
    }

    fn decode<T: DeserializeOwned>(&self, value: &[u8]) -> Result<T, ClientError> {
        value.strip_prefix(&[FORMAT]).and_then(|rest| codec::decode(rest).ok()).ok_or_else(|| {
            let group = &self.0;
            ClientError::Answer(format!(
                "a key of group {group} has an unknown format: upgrade this program, or reset the group"
            ))
        })
    }
}

pub(super) fn encode(value: &impl Serialize) -> Bytes {
    codec::encode(&(FORMAT, value)).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{LeaderEpoch, Offset, PartitionId, TopicId};

    #[test]
    fn any_text_is_a_name_and_no_group_contains_another() {
        let key = GroupKeys::new("a/b%2F", "c").position(3);
        assert_eq!(GroupKeys::parse(&key), Some(("a/b%2F".to_owned(), "c".to_owned(), 3)));
        assert!(!GroupKeys::new("a", "b%2F").positions().contains(&key));
    }

    #[test]
    fn values_keep_their_format() {
        let (keys, partition) = (GroupKeys::new("g", "t"), PartitionId { topic: TopicId::new(9), number: 3 });
        let mut position = RecordPosition::begin(partition, Offset::new(10), LeaderEpoch::new(4));
        position.advance(LeaderEpoch::new(6), Offset::new(60));
        assert_eq!(keys.decode_position(&[1, 9, 3, 60, 1, 6, 10, 1, 4]), Ok(Some(position)));
        let member = GroupMember { name: "m".to_owned(), partitions: [2, 5].into() };
        assert_eq!(keys.decode_member(&[1, 1, b'm', 2, 2, 5]), Ok(member));
        assert!(keys.decode_member(&[2, 1, b'm', 2, 2, 5]).is_err());
    }
}
