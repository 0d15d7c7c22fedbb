//! [`GroupPositions`]: reads and changes the stored state of a consumer group without joining it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Client;
use super::consumer::{ConsumeFailure, Consumer};
use super::partition_manager::PartitionManager;
use crate::application::access::{Access, DenialKind, Grant, Resource};
use crate::application::kv::{OPERATIONS_MAX, Operation, Range, Scan, Test, Transaction, system};
use crate::client::{ClientError, GroupKeys, GroupMember, PartitionError, RecordPosition, StartAt};

/// Number of positions that one transaction changes. Its remaining operation fences the running members.
const POSITIONS_PER_TRANSACTION: usize = OPERATIONS_MAX - 1;

/// Reads and resets the committed positions of a consumer group, without joining it.
///
/// A group is identified by its name and its topic. The client's [prefix](Client::with_prefix) is part of the name.
#[derive(Clone)]
#[doc(alias = "CommittedOffsets")]
pub struct GroupPositions {
    pub(super) manager: Arc<PartitionManager>,
    pub(super) topic: String,
    pub(super) keys: GroupKeys,
}

impl GroupPositions {
    /// Creates a handle for a group and a topic. This sends no request.
    #[must_use]
    pub fn new(manager: Arc<PartitionManager>, group: &str, topic: impl Into<String>) -> GroupPositions {
        let topic = topic.into();
        let keys = GroupKeys::new(&manager.client().namespace.name(group), &topic);
        GroupPositions { manager, topic, keys }
    }

    /// Returns the name and the topic of each group that has stored positions, and that the client may read.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or has no key-value store.
    pub async fn list(client: &Client) -> Result<Vec<(String, String)>, ClientError> {
        let prefix = group_name_prefix(client);
        // First try all groups of the client's namespace. If that is denied, list those of each of its grants.
        let namespace_grant = Grant::new(Access::Read, Resource::Group, prefix.clone());
        let denial = match GroupPositions::list_within(client, &namespace_grant).await {
            Err(error) if error.denial() == Some(DenialKind::Permission) => error,
            result => return result,
        };
        let grants = match client.own_grants().await {
            Ok(Some(grants)) => grants,
            // The client is unrestricted by now.
            Ok(None) => vec![namespace_grant],
            Err(ClientError::NotUpgraded(_)) => return Err(denial),
            Err(error) => return Err(error),
        };
        let mut groups = BTreeSet::new();
        for grant in &grants {
            if grant.resource == Resource::Group && grant.prefix.starts_with(&prefix) {
                groups.extend(GroupPositions::list_within(client, grant).await?);
            }
        }
        Ok(groups.into_iter().collect())
    }

    /// Returns the name and the topic of each group that a grant matches.
    async fn list_within(client: &Client, grant: &Grant) -> Result<Vec<(String, String)>, ClientError> {
        let prefix = group_name_prefix(client);
        let mut groups = Vec::new();
        let mut range = Range::prefix(system::groups_prefix("position", grant));
        loop {
            let page = client.without_prefix().scan(Scan::of(range.clone())).await?;
            for (key, _) in &page.entries {
                if let Some((prefixed_group, topic, _partition)) = GroupKeys::parse(key)
                    && let Some(group) = prefixed_group.strip_prefix(&prefix)
                {
                    groups.push((group.to_owned(), topic));
                }
            }
            // A group has one key for each partition.
            groups.dedup();
            let Some(next_key) = page.next else { return Ok(groups) };
            range = range.starting_at(next_key);
        }
    }

    /// Returns the committed positions by partition number.
    ///
    /// `None` means that the partition has had an owner but no commit, so the group reads it from the start.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupPositions::list`].
    pub async fn committed(&self) -> Result<BTreeMap<u32, Option<RecordPosition>>, ClientError> {
        let entries = self.unprefixed_client().range(self.keys.positions()).await?;
        let mut positions = BTreeMap::new();
        for (key, entry) in &entries {
            if let Some((_group, _topic, partition)) = GroupKeys::parse(key) {
                positions.insert(partition, self.keys.decode_position(&entry.value)?);
            }
        }
        Ok(positions)
    }

    /// Returns the current members of the group, with their partitions.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupPositions::list`].
    pub async fn members(&self) -> Result<Vec<GroupMember>, ClientError> {
        let entries = self.unprefixed_client().range(self.keys.members()).await?;
        entries.iter().map(|(_, entry)| self.keys.decode_member(&entry.value)).collect()
    }

    /// Overwrites the committed positions of some partitions.
    ///
    /// Running members discard their uncommitted progress, rejoin the group, and continue at the stored positions.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::transact`]. Some of the positions may have been stored, so retry the call.
    pub async fn store(&self, positions: &[RecordPosition]) -> Result<(), ClientError> {
        let client = self.unprefixed_client().begin_compound_operation().await?;
        for chunk in positions.chunks(POSITIONS_PER_TRANSACTION) {
            let writes = chunk.iter().map(|position| self.keys.store(position));
            client.transact(&writes.fold(self.keys.fence(), Transaction::then)).await?;
        }
        Ok(())
    }

    /// Resolves a [`StartAt`] to a position in a partition, which you can pass to [`store`](Self::store).
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`], including when the offset is out of range.
    pub async fn find(&self, partition: u32, start_at: StartAt) -> Result<RecordPosition, ConsumeFailure> {
        let mut consumer = Consumer::new(self.manager.clone(), &self.topic, partition, start_at);
        loop {
            consumer.probe().await?;
            if let Some(position) = consumer.position() {
                return Ok(if let StartAt::Offset(offset) = start_at {
                    position.before(offset)
                } else {
                    position.clone()
                });
            }
        }
    }

    /// Deletes the group's positions, and returns whether it had any.
    ///
    /// Running members rejoin the group and read from the start.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupPositions::store`].
    pub async fn delete(&self) -> Result<bool, ClientError> {
        let client = self.unprefixed_client().begin_compound_operation().await?;
        let entries = client.range(self.keys.positions()).await?;
        for chunk in entries.chunks(POSITIONS_PER_TRANSACTION) {
            let deletions = chunk.iter().map(|(key, _)| Operation::delete(key.clone()));
            client.transact(&deletions.fold(self.keys.fence(), Transaction::then)).await?;
        }
        Ok(!entries.is_empty())
    }

    /// Stores the end of each partition as the group's position, unless the group already has positions.
    pub(super) async fn initialize_at_end(&self) -> Result<(), ConsumeFailure> {
        let position_count =
            self.unprefixed_client().count(self.keys.positions()).await.map_err(PartitionError::from)?;
        if position_count > 0 {
            return Ok(());
        }
        let mut end_positions = Vec::new();
        for partition in 0..self.manager.partitions(&self.topic)? {
            end_positions.push((self.keys.position(partition), self.find(partition, StartAt::Latest).await?));
        }
        let client =
            self.unprefixed_client().begin_compound_operation().await.map_err(PartitionError::from)?;
        for chunk in end_positions.chunks(OPERATIONS_MAX) {
            let mut transaction = Transaction::new();
            for (key, end_position) in chunk {
                transaction = transaction.when(key.clone(), Test::Absent).then(self.keys.store(end_position));
            }
            client.transact(&transaction).await.map_err(PartitionError::from)?;
        }
        Ok(())
    }

    /// Returns a client without a prefix.
    pub(super) fn unprefixed_client(&self) -> Client {
        self.manager.client().without_prefix()
    }
}

/// Returns the prefix that a client adds to the names of groups.
fn group_name_prefix(client: &Client) -> String {
    client.namespace.name("")
}
