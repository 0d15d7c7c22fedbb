//! One member of a consumer group, for the duration of one session, as a sans-IO machine.
//!
//! # The problem
//!
//! The members of a group share the partitions of a topic. Each partition needs one owner at a time, and the next owner
//! must continue where the previous one stopped, even though that one may only be paused.
//!
//! # The idea
//!
//! All state is in the [key-value store](keys), so nodes know nothing about groups. Each member has an ephemeral key
//! that lists its partitions. All members watch these keys, and each computes its own [share](plan_rebalance). There is no coordinator,
//! and rebalancing is incremental, as in KIP-429.
//!
//! ```text
//!   acquire   read the positions ─► read the members: no owner? ─► if the positions are unchanged:
//!                                                                  write them and the member's key
//!   commit    if the member's key exists: write the positions and the application's changes
//!   revoke    stop reading ─► the application finishes its records ─► commit and update the member's key
//! ```
//!
//! Each owner writes the position when it acquires a partition. If that happened before the first read, the second read
//! shows the owner. If it happened later, the condition fails. A partition therefore has at most one owner, and a
//! member that has lost its key cannot change anything.
//!
//! A member has at most one transaction in flight. If its outcome is unknown, the driver drops the machine and the
//! session, and rejoins. The stored positions then show whether it was applied.

mod deliveries;
mod keys;
mod share;

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use self::deliveries::Deliveries;
use self::share::{Rebalance, plan_rebalance};
use super::outcome::ClientError;
use super::position::RecordPosition;
use crate::application::kv::{
    Changes, Entry, OPERATIONS_MAX, Operation, Outcome, Page, Range, Scan, Test, Transacted, Transaction,
};
use crate::base::id::{LogIndex, Offset};
use crate::base::knobs::Knob;
use crate::base::machine::Machine;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

pub use self::deliveries::GroupRecords;
pub use self::keys::{GroupKeys, GroupMember};

/// Returns the maximum number of positions in one transaction, beside the key of the member.
fn positions_max() -> usize {
    Knob::GroupPositions.or(OPERATIONS_MAX - 1)
}

/// The configuration of a member of a consumer group.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "GroupConfig")]
pub struct GroupSettings {
    /// The name under which operators see the member. It does not have to be unique.
    pub member: String,
    /// Whether a new group starts at the end of each partition instead of its start. Defaults to `false`.
    ///
    /// Partitions that are added later are always read from their start. The ends are stored for 128 partitions at a time. If the
    /// first member crashes between two such steps, or another one joins then, the rest may be read from their start, too.
    pub begins_at_end: bool,
    /// Whether a diverged log or a recreated topic is an error. Defaults to `false`.
    ///
    /// By default, the member reports an event and continues at the first record that differs.
    pub stops_at_difference: bool,
    /// The lifetime of the member's lease, after which the others take over from a crashed member. Defaults to 10 s.
    #[doc(alias = "session_timeout")]
    pub lifetime: Duration,
    /// The interval at which processed records are committed. Defaults to 2.5 s.
    pub commit_interval: Duration,
    /// The time that the application has to finish the records of a revoked partition. Defaults to 60 s.
    ///
    /// After that, the next owner receives those records, too.
    #[doc(alias = "rebalance_timeout")]
    pub hand_over_within: Duration,
}

impl Default for GroupSettings {
    fn default() -> GroupSettings {
        GroupSettings {
            member: String::new(),
            begins_at_end: false,
            stops_at_difference: false,
            lifetime: Duration::from_secs(10),
            commit_interval: Duration::from_millis(2500),
            hand_over_within: Duration::from_secs(60),
        }
    }
}

/// Input of a [`Group`].
#[derive(Clone, Debug)]
pub enum GroupInput {
    /// The topic has this number of partitions.
    Partitions(u32),
    /// Result of [`GroupOutput::Scan`].
    Scanned(Page),
    /// Result of [`GroupOutput::Watch`], or `None` if the changes have been compacted.
    Watched(Option<Changes>),
    /// Result of [`GroupOutput::Transact`].
    Transacted(Transacted),
    /// Records that were read from a partition.
    ///
    /// An empty batch means that the reader is at the end of the log and keeps polling. After any other batch, the
    /// reader must wait for [`GroupOutput::Continue`].
    Read(GroupRecords),
    /// The application has processed the records that it has [taken](Group::take).
    Finished,
    /// Commit all records that the application has taken, atomically with this transaction. Its `otherwise` is ignored.
    Commit(Transaction),
    /// Commit the processed records, and leave the group.
    Leave,
}

/// Output of a [`Group`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum GroupOutput {
    /// Run this scan as a linearizable query.
    Scan(Scan),
    /// Wait for the changes of these keys after this index.
    Watch(Range, LogIndex),
    /// Apply this transaction in the member's session.
    Transact(Transaction),
    /// Start reading a partition.
    Start {
        /// Number of the partition.
        number: u32,
        /// Fencing token to put into its [`GroupRecords`].
        token: LogIndex,
        /// Committed position of the group, or `None` for the start of the log.
        position: Option<RecordPosition>,
    },
    /// Read the next records of a partition.
    Continue(u32),
    /// Stop reading a partition.
    Stop(u32),
    /// Result of [`GroupInput::Commit`]. If its conditions were not met, the position was not committed either.
    Committed(Transacted),
    /// The member has left, was removed ([`ClientError::LeaseLost`]), or cannot decode a value. This is the last
    /// output.
    Ended(Result<(), ClientError>),
}

/// A sans-IO member of a consumer group, for the duration of one session.
///
/// It decides which partitions the member reads and what it commits. The group has no coordinator: members watch each
/// other's ephemeral keys in the key-value store, and acquire and revoke partitions with transactions.
///
/// Drive it as a [`Machine`], and get records with [`take`](Self::take). If the outcome of a transaction is unknown,
/// drop the machine and its session, and join again.
#[derive(Clone, Debug)]
pub struct Group {
    keys: GroupKeys,
    /// This member's ephemeral key, which lists its partitions.
    member_key: Bytes,
    settings: GroupSettings,
    now: Instant,
    partition_count: u32,
    /// All members by their keys, as of the log index `watched_until`.
    members: SortedMap<Bytes, KnownMember>,
    watched_until: LogIndex,
    watch_state: WatchState,
    /// What this member has to acquire and revoke. `None` if that must be computed again.
    rebalance: Option<Rebalance>,
    /// Partitions that this member owns, by partition number, which is also the key of the maps below.
    owned: SortedMap<u32, OwnedPartition>,
    /// Revoked partitions, each with the deadline for the application to finish its records.
    revocation_deadlines: SortedMap<u32, Instant>,
    deliveries: Deliveries,
    /// Positions after processed records that are not committed yet. They are committed at `next_commit_at`.
    uncommitted_positions: SortedMap<u32, RecordPosition>,
    next_commit_at: Instant,
    /// Whether the transaction in flight stores positions of processed records.
    is_storing_positions: bool,
    /// Partition at which the next transaction begins, if the positions do not fit into one. Otherwise 0.
    next_partition_to_commit: u32,
    requested_commit: Option<RequestedCommit>,
    is_leaving: bool,
    /// The scan or transaction in flight.
    request_state: RequestState,
    outputs: VecDeque<GroupOutput>,
}

#[derive(Clone, Debug)]
struct KnownMember {
    /// Log index at which the member's key was created. It determines the member's rank.
    joined_at: LogIndex,
    member: GroupMember,
}

/// A commit that the application waits for.
#[derive(Clone, Debug)]
struct RequestedCommit {
    changes: Transaction,
    /// Position after the records that it commits. `None` if the application has taken no records.
    position: Option<RecordPosition>,
}

#[derive(Clone, Copy, Debug)]
struct OwnedPartition {
    /// Fencing token: the log index of the transaction that acquired the partition.
    token: LogIndex,
    /// Whether the last read returned no records.
    is_at_end: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum WatchState {
    /// The members must be read before their changes can be watched.
    NeedsScan,
    /// The next watch can be sent.
    Idle,
    /// A watch is in flight.
    Waiting,
}

/// The scan or transaction in flight. There is at most one, and it runs concurrently with the watch.
#[derive(Clone, Debug)]
enum RequestState {
    Idle,
    /// Reads the committed positions of the partitions with these numbers, in order to acquire them.
    ReadingPositions(Vec<u32>),
    ReadingMembers {
        /// Each partition to acquire, with the entry of its position as it was read before the members.
        position_entries: Vec<(u32, Option<Entry>)>,
        /// The members that were read so far.
        earlier_pages: Option<Page>,
    },
    /// Acquires these partitions, each with its committed position.
    Acquiring(Vec<(u32, Option<RecordPosition>)>),
    /// Joins the group, stores positions or releases partitions. The result needs no further handling.
    Writing,
    /// Applies the application's transaction, together with positions.
    Committing {
        /// Number of the application's operations, which precede those for the positions.
        operation_count: usize,
        positions: Vec<RecordPosition>,
    },
    Leaving,
    Ended,
}

impl Group {
    /// Joins a group with a new session, for a topic with this number of partitions.
    #[must_use]
    pub fn join(
        keys: GroupKeys,
        session: LogIndex,
        settings: GroupSettings,
        partition_count: u32,
        now: Instant,
    ) -> Group {
        let mut group = Group {
            member_key: keys.member_key(session),
            keys,
            settings,
            now,
            partition_count,
            members: SortedMap::new(),
            watched_until: LogIndex::default(),
            watch_state: WatchState::NeedsScan,
            rebalance: None,
            owned: SortedMap::new(),
            revocation_deadlines: SortedMap::new(),
            deliveries: Deliveries::default(),
            uncommitted_positions: SortedMap::new(),
            next_commit_at: now,
            is_storing_positions: false,
            next_partition_to_commit: 0,
            requested_commit: None,
            is_leaving: false,
            request_state: RequestState::Writing,
            outputs: VecDeque::new(),
        };
        group
            .outputs
            .push_back(GroupOutput::Transact(Transaction::new().then(group.put_member_operation([]))));
        group
    }

    /// Returns the next batch, if one is ready and the application has finished the previous one.
    ///
    /// Poll the machine afterwards.
    pub fn take(&mut self) -> Option<GroupRecords> {
        self.take_at_most(usize::MAX)
    }

    /// Works as [`take`](Self::take) for a limited number of records.
    pub fn take_at_most(&mut self, records_max: usize) -> Option<GroupRecords> {
        if self.is_committing() {
            return None;
        }
        let (batch, may_reader_continue) = self.deliveries.take(records_max)?;
        if may_reader_continue {
            self.outputs.push_back(GroupOutput::Continue(batch.position.partition().number));
        }
        Some(batch)
    }

    /// Marks the taken records before `offset` as processed. Poll the machine afterwards.
    pub fn finish_before(&mut self, now: Instant, offset: Offset) {
        self.now = now;
        if let Some(position) = self.deliveries.mark_partly_finished(offset) {
            let has_advanced = self.deliveries.drop_before(&position);
            if has_advanced {
                self.mark_processed(position);
            }
        }
        self.handle_timeout(now);
    }

    /// Works as [`GroupInput::Commit`] for the taken records before `offset`. Poll the machine afterwards.
    pub fn commit_before(&mut self, now: Instant, offset: Offset, changes: Transaction) {
        self.requested_commit =
            Some(RequestedCommit { changes, position: self.deliveries.mark_partly_finished(offset) });
        self.handle_timeout(now);
    }

    /// Requeues the unprocessed rest of the taken records, after [`finish_before`](Self::finish_before) or
    /// [`commit_before`](Self::commit_before). Otherwise it does nothing.
    pub fn put_back(&mut self) {
        self.deliveries.put_back(|partition_number| {
            !self.is_leaving && !self.revocation_deadlines.contains_key(&partition_number)
        });
    }

    /// Returns whether the member still reads the partition under which it has received this token.
    #[must_use]
    pub fn reads(&self, partition_number: u32, token: LogIndex) -> bool {
        let is_owned = self.owned.get(&partition_number).is_some_and(|owned| owned.token == token);
        let is_active = !self.is_leaving && !matches!(self.request_state, RequestState::Ended);
        is_owned && is_active && !self.revocation_deadlines.contains_key(&partition_number)
    }

    /// Returns whether records were processed whose commit is not confirmed.
    #[must_use]
    pub fn has_uncommitted(&self) -> bool {
        self.is_storing_positions || !self.uncommitted_positions.is_empty()
    }

    /// Returns whether the application has taken unfinished records of a partition that the member still owns.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.deliveries.position_after_taken().is_some()
    }

    /// Returns whether a [`GroupInput::Commit`] is in progress. Do not pass another one while it is.
    #[must_use]
    pub fn is_committing(&self) -> bool {
        self.requested_commit.is_some() || matches!(self.request_state, RequestState::Committing { .. })
    }

    /// Returns whether the member owns its full share of partitions, and has reached the end of each.
    #[must_use]
    pub fn is_at_end(&self) -> bool {
        let has_full_share =
            self.rebalance.as_ref().is_some_and(|rebalance| rebalance.quota == self.owned.len());
        if !has_full_share || self.is_leaving {
            return false;
        }
        !self.deliveries.has_ready() && self.owned.values().all(|owned| owned.is_at_end)
    }

    /// Returns the numbers of the partitions that the member owns.
    pub fn partitions(&self) -> impl Iterator<Item = u32> {
        self.owned.keys().copied()
    }

    fn on_input(&mut self, input: GroupInput) -> Result<(), ClientError> {
        match input {
            GroupInput::Partitions(count) => {
                self.partition_count = count;
                self.rebalance = None;
            }
            GroupInput::Scanned(page) => self.on_page(page)?,
            GroupInput::Watched(None) => self.watch_state = WatchState::NeedsScan,
            GroupInput::Watched(Some(Changes { changes, until })) => {
                let watched_until = self.watched_until;
                for change in changes.into_iter().filter(|change| watched_until < change.at) {
                    self.update_member(change.key, change.after)?;
                }
                self.watched_until = watched_until.max(until);
                self.watch_state = WatchState::Idle;
            }
            GroupInput::Transacted(transacted) => self.on_transacted(transacted)?,
            GroupInput::Read(batch) => {
                let partition_number = batch.position.partition().number;
                if let Some(owned) = self.owned.get_mut(&partition_number)
                    && owned.token == batch.token
                    && !self.revocation_deadlines.contains_key(&partition_number)
                {
                    owned.is_at_end = batch.records.is_empty();
                    if !owned.is_at_end && !self.is_leaving {
                        self.deliveries.push(batch);
                    }
                }
            }
            GroupInput::Finished => {
                if let Some(position) = self.deliveries.finish() {
                    self.mark_processed(position);
                }
            }
            GroupInput::Commit(changes) => {
                self.requested_commit = Some(RequestedCommit {
                    changes,
                    position: self.deliveries.position_after_taken().cloned(),
                })
            }
            GroupInput::Leave => {
                self.is_leaving = true;
                self.deliveries.retain_ready(|_| false);
            }
        }
        Ok(())
    }

    fn mark_processed(&mut self, position: RecordPosition) {
        if self.uncommitted_positions.is_empty() {
            self.next_commit_at = self.now + self.settings.commit_interval;
        }
        self.uncommitted_positions.insert(position.partition().number, position);
    }

    fn update_member(&mut self, key: Bytes, entry: Option<Entry>) -> Result<(), ClientError> {
        self.rebalance = None;
        if let Some(entry) = entry {
            let member = self.keys.decode_member(&entry.value)?;
            self.members.insert(key, KnownMember { joined_at: entry.created, member });
        } else {
            self.members.remove(&key);
        }
        Ok(())
    }

    fn on_page(&mut self, mut page: Page) -> Result<(), ClientError> {
        if let RequestState::ReadingPositions(partition_numbers) = &self.request_state {
            let mut entries: SortedMap<Bytes, Entry> = page.entries.into_iter().collect();
            let keys = partition_numbers
                .iter()
                .map(|partition_number| (*partition_number, self.keys.position(*partition_number)));
            let is_within_page = |key: &Bytes| page.next.as_ref().is_none_or(|next_key| key < next_key);
            let keys_in_page = keys.filter(|(_, key)| is_within_page(key));
            let position_entries = keys_in_page
                .map(|(partition_number, key)| (partition_number, entries.remove(&key)))
                .collect();
            self.scan(
                self.keys.members(),
                RequestState::ReadingMembers { position_entries, earlier_pages: None },
            );
            return Ok(());
        }
        let request_state = core::mem::replace(&mut self.request_state, RequestState::Idle);
        if let RequestState::ReadingMembers { position_entries, earlier_pages } = request_state {
            if let Some(earlier_pages) = earlier_pages {
                // The watch continues after the first page, so it also reports what has changed between the pages.
                page.at = earlier_pages.at;
                page.entries.extend(earlier_pages.entries);
            }
            if let Some(next_key) = page.next.take() {
                self.scan(
                    self.keys.members().starting_at(next_key),
                    RequestState::ReadingMembers { position_entries, earlier_pages: Some(page) },
                );
                return Ok(());
            }
            if self.watched_until <= page.at {
                self.members = SortedMap::new();
                self.watched_until = page.at;
                self.rebalance = None;
                for (key, entry) in page.entries {
                    self.update_member(key, Some(entry))?;
                }
            }
            if self.watch_state == WatchState::NeedsScan {
                self.watch_state = WatchState::Idle;
            }
            self.acquire_unowned(position_entries)?;
        }
        Ok(())
    }

    /// Acquires those partitions that still have no owner, now that the members were read after their positions.
    fn acquire_unowned(
        &mut self,
        mut position_entries: Vec<(u32, Option<Entry>)>,
    ) -> Result<(), ClientError> {
        let to_acquire = &self.update_rebalance()?.to_acquire;
        position_entries.retain(|(partition_number, _)| to_acquire.binary_search(partition_number).is_ok());
        if position_entries.is_empty() {
            return Ok(());
        }
        let mut transaction = Transaction::new().then(
            self.put_member_operation(position_entries.iter().map(|(partition_number, _)| *partition_number)),
        );
        let mut acquired = Vec::new();
        for (partition_number, entry) in position_entries {
            let key = self.keys.position(partition_number);
            let unchanged_test =
                entry.as_ref().map_or(Test::Absent, |entry| Test::ModifiedAt(entry.modified));
            // An empty value means that no position was committed yet. Writing the value back makes the condition of a
            // concurrent acquisition fail.
            let value = entry.map(|entry| entry.value).unwrap_or_default();
            acquired.push((partition_number, self.keys.decode_position(&value)?));
            transaction = transaction.when(key.clone(), unchanged_test).then(Operation::put(key, value));
        }
        self.transact(transaction, RequestState::Acquiring(acquired));
        Ok(())
    }

    fn on_transacted(&mut self, mut transacted: Transacted) -> Result<(), ClientError> {
        // If its conditions fail, a transaction reads this member's key instead. A missing key means that the member was removed.
        let has_read_own_key =
            matches!(&transacted.outcomes[..], [Outcome::Scanned(page)] if !page.entries.is_empty());
        if !transacted.is_met && !has_read_own_key {
            return Err(ClientError::LeaseLost);
        }
        self.is_storing_positions = false;
        match core::mem::replace(&mut self.request_state, RequestState::Idle) {
            RequestState::Acquiring(acquired) if transacted.is_met => {
                self.rebalance = None;
                for (partition_number, position) in acquired {
                    self.owned
                        .insert(partition_number, OwnedPartition { token: transacted.at, is_at_end: false });
                    self.outputs.push_back(GroupOutput::Start {
                        number: partition_number,
                        token: transacted.at,
                        position,
                    });
                }
            }
            RequestState::Committing { operation_count, positions } => {
                if transacted.is_met {
                    for position in &positions {
                        self.uncommitted_positions.remove(&position.partition().number);
                        self.deliveries.drop_before(position);
                    }
                    transacted.outcomes.truncate(operation_count);
                } else {
                    transacted.outcomes.clear();
                }
                self.outputs.push_back(GroupOutput::Committed(transacted));
            }
            RequestState::Leaving => self.end(Ok(())),
            RequestState::Idle
            | RequestState::ReadingPositions(_)
            | RequestState::ReadingMembers { .. }
            | RequestState::Acquiring(_)
            | RequestState::Writing
            | RequestState::Ended => {}
        }
        Ok(())
    }

    /// Returns the share of this member, and stops reading what is beyond it.
    fn update_rebalance(&mut self) -> Result<&Rebalance, ClientError> {
        if self.rebalance.is_none() {
            let this_member = self.members.get_mut(&self.member_key).ok_or(ClientError::LeaseLost)?;
            // The watch may lag behind the transactions of this member.
            this_member.member.partitions = self.owned.keys().copied().collect();
            let joined_at = this_member.joined_at;
            let partitions_by_join_index: SortedMap<_, _> =
                self.members.values().map(|known| (known.joined_at, &known.member.partitions)).collect();
            let partitions_by_rank: Vec<&BTreeSet<u32>> =
                partitions_by_join_index.values().copied().collect();
            let rank = partitions_by_join_index.range(..joined_at).count();
            let rebalance = plan_rebalance(self.partition_count, &partitions_by_rank, rank);
            for partition_number in &rebalance.to_revoke {
                self.revocation_deadlines.entry(*partition_number).or_insert_with(|| {
                    self.outputs.push_back(GroupOutput::Stop(*partition_number));
                    self.now + self.settings.hand_over_within
                });
            }
            self.deliveries
                .retain_ready(|partition_number| !self.revocation_deadlines.contains_key(&partition_number));
            self.rebalance = Some(rebalance);
        }
        Ok(self.rebalance.as_ref().expect("the rebalance was computed above"))
    }

    /// Begins the most urgent request, unless one is in progress.
    fn begin_next_request(&mut self) -> Result<(), ClientError> {
        if !matches!(self.request_state, RequestState::Idle) {
            return Ok(());
        }
        match self.watch_state {
            WatchState::NeedsScan => {
                let request_state =
                    RequestState::ReadingMembers { position_entries: Vec::new(), earlier_pages: None };
                self.scan(self.keys.members(), request_state);
                return Ok(());
            }
            WatchState::Idle => {
                self.outputs.push_back(GroupOutput::Watch(self.keys.members(), self.watched_until))
            }
            WatchState::Waiting => {}
        }
        self.watch_state = WatchState::Waiting;
        let to_acquire: Vec<u32> =
            self.update_rebalance()?.to_acquire.iter().take(positions_max()).copied().collect();
        // A revoked partition is released once the application has finished its records, or at its deadline.
        let busy_partition = self.deliveries.busy_partition();
        let releasable_partitions: Vec<u32> = self
            .revocation_deadlines
            .iter()
            .filter(|(partition_number, deadline)| {
                Some(**partition_number) != busy_partition || **deadline <= self.now
            })
            .map(|(partition_number, _)| *partition_number)
            .take(positions_max())
            .collect();
        let is_commit_due = self.next_commit_at <= self.now || self.is_leaving;
        if let Some(RequestedCommit { changes, position }) = self.requested_commit.take() {
            self.commit_with_changes(changes, position);
        } else if !releasable_partitions.is_empty() {
            self.release(&releasable_partitions);
        } else if !self.uncommitted_positions.is_empty() && is_commit_due {
            self.commit_positions_except(None);
        } else if self.is_leaving {
            self.transact(
                Transaction::new().then(Operation::delete(self.member_key.clone())),
                RequestState::Leaving,
            );
        } else if let Some(first_partition) = to_acquire.first()
            && let Some(last_partition) = to_acquire.last()
        {
            let range =
                Range::between(self.keys.position(*first_partition), self.keys.position(last_partition + 1));
            self.scan(range, RequestState::ReadingPositions(to_acquire));
        }
        Ok(())
    }

    /// Commits the application's changes and the position after its records in one transaction.
    fn commit_with_changes(&mut self, mut changes: Transaction, position: Option<RecordPosition>) {
        let committed_partition = position.as_ref().map(|position| position.partition().number);
        let other_partitions = self
            .uncommitted_positions
            .iter()
            .filter(|(partition_number, _)| Some(**partition_number) != committed_partition);
        let mut positions: Vec<RecordPosition> =
            other_partitions.take(OPERATIONS_MAX).map(|(_, other_position)| other_position.clone()).collect();
        let operation_count = changes.then.len();
        if !positions.is_empty() && operation_count + positions.len() > positions_max() {
            // They do not fit into one transaction, so the positions of the other partitions are committed first.
            self.requested_commit = Some(RequestedCommit { changes, position });
            return self.commit_positions_except(committed_partition);
        }
        positions.extend(position);
        changes.then.extend(positions.iter().map(|position| self.keys.store(position)));
        self.transact(changes, RequestState::Committing { operation_count, positions });
    }

    /// Commits as many positions of processed records as fit into one transaction.
    fn commit_positions_except(&mut self, skipped_partition: Option<u32>) {
        let is_not_skipped =
            |partition_number: &u32, _: &mut RecordPosition| Some(*partition_number) != skipped_partition;
        let due_positions: Vec<_> = self
            .uncommitted_positions
            .extract_if(self.next_partition_to_commit.., is_not_skipped)
            .take(positions_max())
            .collect();
        // After a full transaction, more positions may be left. The commit then stays due, and continues after the last one.
        let last_of_full_transaction = due_positions.get(positions_max() - 1);
        match last_of_full_transaction {
            Some((last_partition, _)) => self.next_partition_to_commit = last_partition + 1,
            None => {
                self.next_partition_to_commit = 0;
                self.next_commit_at = self.now + self.settings.commit_interval;
            }
        }
        self.is_storing_positions = !due_positions.is_empty();
        let put_operations = due_positions.iter().map(|(_, position)| self.keys.store(position)).collect();
        self.transact(Transaction { then: put_operations, ..Transaction::new() }, RequestState::Writing);
    }

    /// Gives up revoked partitions, and commits their positions in the same transaction.
    fn release(&mut self, partition_numbers: &[u32]) {
        let mut transaction = Transaction::new();
        for partition_number in partition_numbers {
            self.owned.remove(partition_number);
            self.revocation_deadlines.remove(partition_number);
            self.deliveries.forget_taken(*partition_number);
            transaction.then.extend(
                self.uncommitted_positions
                    .remove(partition_number)
                    .map(|position| self.keys.store(&position)),
            );
        }
        self.rebalance = None;
        self.is_storing_positions = !transaction.then.is_empty();
        self.transact(transaction.then(self.put_member_operation([])), RequestState::Writing);
    }

    /// Returns the operation that writes the key of this member, with its partitions and `acquired_partitions`.
    fn put_member_operation(&self, acquired_partitions: impl IntoIterator<Item = u32>) -> Operation {
        let member = GroupMember {
            name: self.settings.member.clone(),
            partitions: self.partitions().chain(acquired_partitions).collect(),
        };
        Operation::hold(self.member_key.clone(), keys::encode(&member))
    }

    fn scan(&mut self, range: Range, request_state: RequestState) {
        self.request_state = request_state;
        self.outputs.push_back(GroupOutput::Scan(Scan::of(range)));
    }

    /// Executes a transaction, unless this member was removed.
    fn transact(&mut self, transaction: Transaction, request_state: RequestState) {
        let fenced_transaction = transaction.when(self.member_key.clone(), Test::Present);
        let otherwise = vec![Operation::get(self.member_key.clone())];
        self.request_state = request_state;
        self.outputs.push_back(GroupOutput::Transact(Transaction { otherwise, ..fenced_transaction }));
    }

    fn end(&mut self, result: Result<(), ClientError>) {
        self.request_state = RequestState::Ended;
        self.deliveries = Deliveries::default();
        self.rebalance = None;
        self.outputs.push_back(GroupOutput::Ended(result));
    }
}

impl Machine for Group {
    type Input = GroupInput;
    type Output = GroupOutput;

    fn handle(&mut self, now: Instant, input: GroupInput) {
        self.now = now;
        if matches!(self.request_state, RequestState::Ended) {
            return;
        }
        if let Err(error) = self.on_input(input).and_then(|()| self.begin_next_request()) {
            self.end(Err(error));
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        if let Err(error) = self.begin_next_request() {
            self.end(Err(error));
        }
    }

    fn poll(&mut self) -> Option<GroupOutput> {
        self.outputs.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        if !matches!(self.request_state, RequestState::Idle) {
            return None;
        }
        let commit_deadline = (!self.uncommitted_positions.is_empty()).then_some(self.next_commit_at);
        self.revocation_deadlines.values().copied().chain(commit_deadline).min()
    }
}
