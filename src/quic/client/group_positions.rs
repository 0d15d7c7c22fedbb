//! [`GroupPositions`]: reads and changes the stored state of a consumer group without joining it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Client;
use super::consumer::{ConsumeFailure, Consumer};
use super::partition_manager::PartitionManager;
use crate::application::access::{Access, DenialKind, Grant, Resource};
use crate::application::kv::{OPERATIONS_MAX, Operation, Range, Scan, Test, Transaction, system};
use crate::client::{ClientError, GroupKeys, GroupMember, PartitionError, RecordPosition, StartAt};

/// Number of positions that one transaction changes. One more operation comes from [`GroupKeys::fence`]: it deletes the keys of
/// the running members, so that their commits fail.
const POSITIONS_PER_TRANSACTION: usize = OPERATIONS_MAX - 1;

/// Reads and resets the committed positions of a consumer group, without joining it.
///
/// A group is identified by its name and its topic. The client's [prefix](Client::with_prefix) is part of the name.
#[derive(Clone)]
#[doc(alias = "CommittedOffsets")]
pub struct GroupPositions {
    pub(super) manager: Arc<PartitionManager>,
    pub(super) topic: String,
    /// Builds the group's keys and key ranges in the key-value store, and the operations on them.
    pub(super) keys: GroupKeys,
}

impl GroupPositions {
    /// Creates a handle for a group and a topic. This sends no request.
    #[must_use]
    pub fn new(manager: Arc<PartitionManager>, group: &str, topic: impl Into<String>) -> GroupPositions {
        let topic = topic.into();
        let prefixed_group = manager.client().namespace.name(group);
        let keys = GroupKeys::new(&prefixed_group, &topic);
        GroupPositions { manager, topic, keys }
    }

    /// Returns the name and the topic of each group that has stored positions, and that the client may read.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or has no key-value store.
    pub async fn list(client: &Client) -> Result<Vec<(String, String)>, ClientError> {
        let prefix = group_name_prefix(client);
        // First list all groups in the client's namespace, with a `Grant` that only serves as a pattern for their names. If that
        // is denied, list the groups of each grant that the client has.
        let namespace_grant = Grant::new(Access::Read, Resource::Group, prefix.clone());
        let permission_error = match GroupPositions::list_matching(client, &namespace_grant).await {
            Err(error) if error.denial() == Some(DenialKind::Permission) => error,
            result => return result,
        };
        let grants = match client.own_grants().await {
            Ok(Some(grants)) => grants,
            // The client is unrestricted by now, although it was denied a moment ago.
            Ok(None) => vec![namespace_grant],
            // The cluster is too old to report grants.
            Err(ClientError::NotUpgraded(_)) => return Err(permission_error),
            Err(error) => return Err(error),
        };
        let mut groups = BTreeSet::new();
        for grant in &grants {
            if grant.resource == Resource::Group && grant.prefix.starts_with(&prefix) {
                groups.extend(GroupPositions::list_matching(client, grant).await?);
            }
        }
        Ok(groups.into_iter().collect())
    }

    /// Returns the name and the topic of each group that a grant matches.
    async fn list_matching(client: &Client, grant: &Grant) -> Result<Vec<(String, String)>, ClientError> {
        let prefix = group_name_prefix(client);
        let mut groups = Vec::new();
        // A group has several kinds of keys. Those of this kind store its positions.
        let key_kind = "position";
        let mut range = Range::prefix(system::granted_groups_prefix(key_kind, grant));
        loop {
            let page = client.without_prefix().scan(Scan::of(range.clone())).await?;
            for (key, _) in &page.entries {
                if let Some((prefixed_group, topic, _partition)) = GroupKeys::parse(key)
                    && let Some(group) = prefixed_group.strip_prefix(&prefix)
                {
                    groups.push((group.to_owned(), topic));
                }
            }
            // A group has one key for each partition, and those keys are adjacent.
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
        let position_keys = self.keys.positions();
        let entries = self.unprefixed_client().range(position_keys).await?;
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
        let member_keys = self.keys.members();
        let entries = self.unprefixed_client().range(member_keys).await?;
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
        // A graceful shutdown of the client waits for all transactions of a compound operation.
        let client = self.unprefixed_client().begin_compound_operation().await?;
        for chunk in positions.chunks(POSITIONS_PER_TRANSACTION) {
            let mut transaction = self.keys.fence();
            for position in chunk {
                let put_position = self.keys.store(position);
                transaction = transaction.then(put_position);
            }
            client.transact(&transaction).await?;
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
        // A probe is a minimal read. The consumer may need several probes to learn its position.
        loop {
            consumer.probe().await?;
            let Some(position) = consumer.position() else { continue };
            if let StartAt::Offset(offset) = start_at {
                // The probe may have moved the consumer past `offset`, so rewind to just before the record at `offset`.
                return Ok(position.before(offset));
            }
            return Ok(position.clone());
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
            let mut transaction = self.keys.fence();
            for (key, _) in chunk {
                transaction = transaction.then(Operation::delete(key.clone()));
            }
            client.transact(&transaction).await?;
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
        let partition_count = self.manager.partitions(&self.topic)?;
        for partition in 0..partition_count {
            let position_key = self.keys.position(partition);
            end_positions.push((position_key, self.find(partition, StartAt::Latest).await?));
        }
        let client =
            self.unprefixed_client().begin_compound_operation().await.map_err(PartitionError::from)?;
        for chunk in end_positions.chunks(OPERATIONS_MAX) {
            let mut transaction = Transaction::new();
            // If another member has stored any of these positions meanwhile, the transaction changes nothing.
            for (position_key, end_position) in chunk {
                transaction =
                    transaction.when(position_key.clone(), Test::Absent).then(self.keys.store(end_position));
            }
            client.transact(&transaction).await.map_err(PartitionError::from)?;
        }
        Ok(())
    }

    /// Returns the client for requests with `self.keys`, which contain the client's prefix already.
    pub(super) fn unprefixed_client(&self) -> Client {
        self.manager.client().without_prefix()
    }
}

/// Returns the prefix that a client adds to the names of groups.
fn group_name_prefix(client: &Client) -> String {
    // The prefixed form of an empty name is the prefix itself.
    client.namespace.name("")
}
