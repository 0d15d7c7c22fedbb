//! One member of a consumer group, for the duration of one session, as a sans-IO machine.
//!
//! # The problem
//!
//! The members of a group share the partitions of a topic. Each partition needs one owner at a time, and the next owner
//! must continue where the previous one stopped, even if the previous owner is only paused.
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
//! A member writes a partition's position when it acquires the partition. If a rival did so before this member read the positions,
//! the read of the members shows the rival as the owner. If the rival did so later, this member's condition fails. A partition
//! therefore has at most one owner, and a member that has lost its key cannot change anything.
//!
//! A member has at most one transaction in flight. If its outcome is unknown, the driver drops the machine and the
//! session, and rejoins. The stored positions then show whether it was applied.

mod deliveries;
mod keys;
mod share;

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use self::deliveries::{Deliveries, TakenBatch};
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

/// Returns the maximum number of positions in one transaction, which leaves one operation for the key of the member. The
/// simulator can lower the limit.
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
    /// Partitions that are added later are always read from their start. The first member stores the end positions in
    /// transactions of 128 partitions each. If it crashes between two of them, or another member joins between them, the
    /// remaining partitions may be read from their start, too.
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
    /// All members of the group, by their keys.
    members: SortedMap<Bytes, KnownMember>,
    /// Log index up to which `members` reflects all changes, inclusive.
    watched_until: LogIndex,
    watch_state: WatchState,
    /// What this member has to acquire and revoke. `None` if that must be computed again.
    rebalance: Option<Rebalance>,
    /// Partitions that this member owns, by partition number. A revoked partition stays owned until it is released.
    owned_partitions: SortedMap<u32, OwnedPartition>,
    /// For each revoked partition, which is no longer read, the deadline for the application to finish its records.
    revocation_deadlines: SortedMap<u32, Instant>,
    /// The records that were read: those that are *ready* for the application, and those that it has *taken*.
    deliveries: Deliveries,
    /// For each partition, the position after processed records that are not committed yet. It is committed at `next_commit_at`.
    uncommitted_positions: SortedMap<u32, RecordPosition>,
    next_commit_at: Instant,
    /// Whether the transaction in flight stores positions of processed records.
    is_storing_positions: bool,
    /// Lowest partition number that the next commit covers. It is above 0 only while a commit spans several transactions.
    next_partition_to_commit: u32,
    requested_commit: Option<RequestedCommit>,
    is_leaving: bool,
    request_state: RequestState,
    outputs: VecDeque<GroupOutput>,
}

#[derive(Clone, Debug)]
struct KnownMember {
    /// Log index at which the member's key was created. It orders the members by age.
    joined_at: LogIndex,
    member: GroupMember,
}

/// A commit that the application waits for.
#[derive(Clone, Debug)]
struct RequestedCommit {
    /// The application's own conditions and operations.
    transaction: Transaction,
    /// Position after the records to commit. `None` if the application has taken no records.
    position: Option<RecordPosition>,
}

/// A partition that this member wants to acquire.
#[derive(Clone, Debug)]
struct Candidate {
    partition_number: u32,
    /// The stored position, as it was read before the members. `None` if the partition never had an owner.
    position_entry: Option<Entry>,
}

/// A partition that the transaction in flight acquires.
#[derive(Clone, Debug)]
struct Acquisition {
    partition_number: u32,
    /// `None` if no position was committed yet.
    committed_position: Option<RecordPosition>,
}

#[derive(Clone, Copy, Debug)]
struct OwnedPartition {
    /// Fencing token: the log index of the transaction that acquired the partition.
    token: LogIndex,
    /// Whether the last read returned no records.
    is_at_end: bool,
}

/// The state of the watch on the members' keys.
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
    /// Reads the members, in order to start the watch or to check that the candidates have no owner.
    ReadingMembers {
        candidates: Vec<Candidate>,
        /// The pages that were read so far, merged into one.
        earlier_pages: Option<Page>,
    },
    Acquiring(Vec<Acquisition>),
    /// Joins the group, stores positions or releases partitions. The result needs no further handling.
    Writing,
    /// Applies the application's transaction, together with positions.
    Committing {
        /// Number of the application's operations, which precede those for the positions.
        application_operation_count: usize,
        positions: Vec<RecordPosition>,
    },
    /// Deletes this member's key.
    Leaving,
    /// The machine has produced its last output.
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
            owned_partitions: SortedMap::new(),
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
        // This is the only transaction that does not require the member's key, because it creates the key.
        let create_member_key = Transaction::new().then(group.put_member_operation(BTreeSet::new()));
        group.outputs.push_back(GroupOutput::Transact(create_member_key));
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
        let TakenBatch { batch, may_reader_continue } = self.deliveries.take(records_max)?;
        if may_reader_continue {
            self.outputs.push_back(GroupOutput::Continue(batch.position.partition().number));
        }
        Some(batch)
    }

    /// Marks the taken records before `offset` as processed. Poll the machine afterwards.
    pub fn finish_before(&mut self, now: Instant, offset: Offset) {
        self.now = now;
        if let Some(position) = self.deliveries.mark_partly_finished(offset) {
            let has_advanced = self.deliveries.drop_taken_before(&position);
            if has_advanced {
                self.mark_processed(position);
            }
        }
        self.handle_timeout(now);
    }

    /// Works as [`GroupInput::Commit`] for the taken records before `offset`. Poll the machine afterwards.
    pub fn commit_before(&mut self, now: Instant, offset: Offset, changes: Transaction) {
        self.requested_commit = Some(RequestedCommit {
            transaction: changes,
            position: self.deliveries.mark_partly_finished(offset),
        });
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
        let is_owned = self.owned_partitions.get(&partition_number).is_some_and(|owned| owned.token == token);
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
        self.deliveries.in_progress_end_position().is_some()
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
            self.rebalance.as_ref().is_some_and(|rebalance| rebalance.quota == self.owned_partitions.len());
        if !has_full_share || self.is_leaving {
            return false;
        }
        !self.deliveries.has_ready_records() && self.owned_partitions.values().all(|owned| owned.is_at_end)
    }

    /// Returns the numbers of the partitions that the member owns.
    pub fn partitions(&self) -> impl Iterator<Item = u32> {
        self.owned_partitions.keys().copied()
    }

    fn on_input(&mut self, input: GroupInput) -> Result<(), ClientError> {
        match input {
            GroupInput::Partitions(count) => {
                self.partition_count = count;
                self.rebalance = None;
            }
            GroupInput::Scanned(page) => self.on_page(page)?,
            // The changes have been compacted.
            GroupInput::Watched(None) => self.watch_state = WatchState::NeedsScan,
            GroupInput::Watched(Some(Changes { changes, until })) => {
                for change in changes {
                    // A scan may have overtaken the watch.
                    if change.at > self.watched_until {
                        let new_entry = change.after;
                        self.update_member(change.key, new_entry)?;
                    }
                }
                self.watched_until = self.watched_until.max(until);
                self.watch_state = WatchState::Idle;
            }
            GroupInput::Transacted(transacted) => self.on_transacted(transacted)?,
            GroupInput::Read(batch) => {
                let partition_number = batch.position.partition().number;
                if let Some(owned) = self.owned_partitions.get_mut(&partition_number)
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
                if let Some(position) = self.deliveries.finish_taken() {
                    self.mark_processed(position);
                }
            }
            GroupInput::Commit(transaction) => {
                let position = self.deliveries.in_progress_end_position().cloned();
                self.requested_commit = Some(RequestedCommit { transaction, position });
            }
            GroupInput::Leave => {
                self.is_leaving = true;
                self.deliveries.clear_ready_records();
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

    /// Records the new entry of a member's key, or the deletion of the key if `entry` is `None`.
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

    fn on_page(&mut self, page: Page) -> Result<(), ClientError> {
        let request_state = core::mem::replace(&mut self.request_state, RequestState::Idle);
        if let RequestState::ReadingPositions(partition_numbers) = request_state {
            self.on_positions_page(page, &partition_numbers);
        } else if let RequestState::ReadingMembers { candidates, earlier_pages } = request_state {
            self.on_members_page(page, earlier_pages, candidates)?;
        }
        Ok(())
    }

    /// Remembers the positions of the partitions to acquire, and then reads the members.
    fn on_positions_page(&mut self, page: Page, partition_numbers: &[u32]) {
        let mut entries: SortedMap<Bytes, Entry> = page.entries.into_iter().collect();
        let mut candidates = Vec::new();
        for &partition_number in partition_numbers {
            let key = self.keys.position(partition_number);
            // Partitions beyond this page are left for a later attempt.
            let is_within_page = page.next.as_ref().is_none_or(|next_key| key < *next_key);
            if is_within_page {
                candidates.push(Candidate { partition_number, position_entry: entries.remove(&key) });
            }
        }
        self.scan(self.keys.members(), RequestState::ReadingMembers { candidates, earlier_pages: None });
    }

    /// Reads the next page of members. After the last page, updates the members and tries to acquire the candidates.
    fn on_members_page(
        &mut self,
        mut page: Page,
        earlier_pages: Option<Page>,
        candidates: Vec<Candidate>,
    ) -> Result<(), ClientError> {
        if let Some(earlier_pages) = earlier_pages {
            // The watch continues after the log index of the first page, so it also reports what has changed between the pages.
            page.at = earlier_pages.at;
            page.entries.extend(earlier_pages.entries);
        }
        if let Some(next_key) = page.next.take() {
            self.scan(
                self.keys.members().starting_at(next_key),
                RequestState::ReadingMembers { candidates, earlier_pages: Some(page) },
            );
            return Ok(());
        }
        let scanned_at_index = page.at;
        let is_watch_ahead = self.watched_until > scanned_at_index;
        if !is_watch_ahead {
            self.members = SortedMap::new();
            self.watched_until = scanned_at_index;
            self.rebalance = None;
            for (key, entry) in page.entries {
                self.update_member(key, Some(entry))?;
            }
        }
        if self.watch_state == WatchState::NeedsScan {
            self.watch_state = WatchState::Idle;
        }
        self.acquire_unowned(candidates)
    }

    /// Acquires the candidates that still have no owner, now that the members were read after the positions.
    fn acquire_unowned(&mut self, mut candidates: Vec<Candidate>) -> Result<(), ClientError> {
        let to_acquire = &self.update_rebalance()?.to_acquire;
        candidates.retain(|candidate| to_acquire.binary_search(&candidate.partition_number).is_ok());
        if candidates.is_empty() {
            return Ok(());
        }
        let new_partitions = candidates.iter().map(|candidate| candidate.partition_number);
        let all_partitions = self.partitions().chain(new_partitions).collect();
        let mut transaction = Transaction::new().then(self.put_member_operation(all_partitions));
        let mut acquisitions = Vec::new();
        for Candidate { partition_number, position_entry } in candidates {
            let key = self.keys.position(partition_number);
            let (unchanged_condition, value) = match position_entry {
                Some(entry) => (Test::ModifiedAt(entry.modified), entry.value),
                // An empty value means that no position was committed yet.
                None => (Test::Absent, Bytes::new()),
            };
            let committed_position = self.keys.decode_position(&value)?;
            acquisitions.push(Acquisition { partition_number, committed_position });
            // Writing the value back makes the condition of a concurrent acquisition fail.
            transaction = transaction.when(key.clone(), unchanged_condition).then(Operation::put(key, value));
        }
        self.transact(transaction, RequestState::Acquiring(acquisitions));
        Ok(())
    }

    fn on_transacted(&mut self, mut transacted: Transacted) -> Result<(), ClientError> {
        // If its conditions fail, a transaction reads this member's key instead. A missing key means that the member was removed.
        let has_read_own_key =
            matches!(&transacted.outcomes[..], [Outcome::Scanned(page)] if !page.entries.is_empty());
        let are_conditions_met = transacted.is_met;
        if !are_conditions_met && !has_read_own_key {
            return Err(ClientError::LeaseLost);
        }
        self.is_storing_positions = false;
        match core::mem::replace(&mut self.request_state, RequestState::Idle) {
            RequestState::Acquiring(acquisitions) if are_conditions_met => {
                self.rebalance = None;
                let token = transacted.at;
                for Acquisition { partition_number, committed_position } in acquisitions {
                    self.owned_partitions
                        .insert(partition_number, OwnedPartition { token, is_at_end: false });
                    self.outputs.push_back(GroupOutput::Start {
                        number: partition_number,
                        token,
                        position: committed_position,
                    });
                }
            }
            RequestState::Committing { application_operation_count, positions } => {
                // The application gets only the outcomes of its own operations.
                if are_conditions_met {
                    for position in &positions {
                        self.uncommitted_positions.remove(&position.partition().number);
                        self.deliveries.drop_taken_before(position);
                    }
                    transacted.outcomes.truncate(application_operation_count);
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

    /// Returns what this member has to acquire and revoke. If that has to be computed again, also revokes its surplus partitions.
    fn update_rebalance(&mut self) -> Result<&Rebalance, ClientError> {
        if self.rebalance.is_none() {
            let this_member = self.members.get_mut(&self.member_key).ok_or(ClientError::LeaseLost)?;
            // The watch may lag behind the transactions of this member.
            this_member.member.partitions = self.owned_partitions.keys().copied().collect();
            let joined_at = this_member.joined_at;
            let partitions_by_join_index: SortedMap<_, _> =
                self.members.values().map(|known| (known.joined_at, &known.member.partitions)).collect();
            let partitions_by_rank: Vec<&BTreeSet<u32>> =
                partitions_by_join_index.values().copied().collect();
            // A member's rank is the number of older members.
            let rank = partitions_by_join_index.range(..joined_at).count();
            let rebalance = plan_rebalance(self.partition_count, &partitions_by_rank, rank);
            for &partition_number in &rebalance.to_revoke {
                if !self.revocation_deadlines.contains_key(&partition_number) {
                    self.outputs.push_back(GroupOutput::Stop(partition_number));
                    self.revocation_deadlines
                        .insert(partition_number, self.now + self.settings.hand_over_within);
                }
            }
            self.deliveries.retain_ready_records(|partition_number| {
                !self.revocation_deadlines.contains_key(&partition_number)
            });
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
                    RequestState::ReadingMembers { candidates: Vec::new(), earlier_pages: None };
                self.scan(self.keys.members(), request_state);
                return Ok(());
            }
            WatchState::Idle => {
                self.outputs.push_back(GroupOutput::Watch(self.keys.members(), self.watched_until));
                self.watch_state = WatchState::Waiting;
            }
            WatchState::Waiting => {}
        }
        let to_acquire: Vec<u32> =
            self.update_rebalance()?.to_acquire.iter().take(positions_max()).copied().collect();
        let releasable_partitions = self.releasable_partitions();
        let is_commit_due = self.next_commit_at <= self.now || self.is_leaving;
        if let Some(requested_commit) = self.requested_commit.take() {
            self.begin_requested_commit(requested_commit);
        } else if !releasable_partitions.is_empty() {
            self.release(&releasable_partitions);
        } else if !self.uncommitted_positions.is_empty() && is_commit_due {
            self.commit_positions_except(None);
        } else if self.is_leaving {
            let delete_member_key = Transaction::new().then(Operation::delete(self.member_key.clone()));
            self.transact(delete_member_key, RequestState::Leaving);
        } else if let Some(first_partition) = to_acquire.first()
            && let Some(last_partition) = to_acquire.last()
        {
            let start_key = self.keys.position(*first_partition);
            let exclusive_end_key = self.keys.position(last_partition + 1);
            self.scan(
                Range::between(start_key, exclusive_end_key),
                RequestState::ReadingPositions(to_acquire),
            );
        }
        Ok(())
    }

    /// Returns the revoked partitions whose records the application has finished, or whose deadline has passed, up to the limit of
    /// one transaction.
    fn releasable_partitions(&self) -> Vec<u32> {
        let busy_partition = self.deliveries.busy_partition();
        let mut releasable_partitions = Vec::new();
        for (&partition_number, &deadline) in self.revocation_deadlines.iter() {
            let is_busy = busy_partition == Some(partition_number);
            if !is_busy || deadline <= self.now {
                releasable_partitions.push(partition_number);
            }
            if releasable_partitions.len() == positions_max() {
                break;
            }
        }
        releasable_partitions
    }

    /// Applies the application's transaction atomically with the position after its records and all other uncommitted positions.
    fn begin_requested_commit(&mut self, requested_commit: RequestedCommit) {
        let RequestedCommit { mut transaction, position } = requested_commit;
        let requested_partition = position.as_ref().map(|position| position.partition().number);
        let positions_of_other_partitions = self
            .uncommitted_positions
            .values()
            .filter(|uncommitted| Some(uncommitted.partition().number) != requested_partition);
        // `OPERATIONS_MAX` positions are enough to show that they do not fit.
        let mut positions: Vec<RecordPosition> =
            positions_of_other_partitions.take(OPERATIONS_MAX).cloned().collect();
        let application_operation_count = transaction.then.len();
        if !positions.is_empty() && application_operation_count + positions.len() > positions_max() {
            // Not everything fits into one transaction, so the positions of the other partitions are committed first.
            self.requested_commit = Some(RequestedCommit { transaction, position });
            self.commit_positions_except(requested_partition);
            return;
        }
        positions.extend(position);
        let put_operations = positions.iter().map(|position| self.keys.store(position));
        transaction.then.extend(put_operations);
        self.transact(transaction, RequestState::Committing { application_operation_count, positions });
    }

    /// Commits as many positions of processed records as fit into one transaction, except that of `skipped_partition`, if any.
    fn commit_positions_except(&mut self, skipped_partition: Option<u32>) {
        let is_not_skipped = |partition_number: &u32, _position: &mut RecordPosition| {
            Some(*partition_number) != skipped_partition
        };
        let due_positions: Vec<_> = self
            .uncommitted_positions
            .extract_if(self.next_partition_to_commit.., is_not_skipped)
            .take(positions_max())
            .collect();
        let is_transaction_full = due_positions.len() == positions_max();
        if is_transaction_full && let Some((last_partition, _)) = due_positions.last() {
            // More positions may be left, so the commit stays due, and the next transaction continues after this partition.
            self.next_partition_to_commit = last_partition + 1;
        } else {
            self.next_partition_to_commit = 0;
            self.next_commit_at = self.now + self.settings.commit_interval;
        }
        self.is_storing_positions = !due_positions.is_empty();
        let put_operations = due_positions.iter().map(|(_, position)| self.keys.store(position)).collect();
        self.transact(Transaction { then: put_operations, ..Transaction::new() }, RequestState::Writing);
    }

    /// Releases revoked partitions to their next owners, and commits their positions in the same transaction.
    fn release(&mut self, partition_numbers: &[u32]) {
        let mut transaction = Transaction::new();
        for partition_number in partition_numbers {
            self.owned_partitions.remove(partition_number);
            self.revocation_deadlines.remove(partition_number);
            self.deliveries.forget_in_progress(*partition_number);
            if let Some(position) = self.uncommitted_positions.remove(partition_number) {
                let put_operation = self.keys.store(&position);
                transaction.then.push(put_operation);
            }
        }
        self.rebalance = None;
        self.is_storing_positions = !transaction.then.is_empty();
        transaction.then.push(self.put_member_operation(self.partitions().collect()));
        self.transact(transaction, RequestState::Writing);
    }

    /// Returns the operation that writes the ephemeral key of this member, as the owner of `partitions`.
    fn put_member_operation(&self, partitions: BTreeSet<u32>) -> Operation {
        let member = GroupMember { name: self.settings.member.clone(), partitions };
        Operation::hold(self.member_key.clone(), keys::encode(&member))
    }

    fn scan(&mut self, range: Range, request_state: RequestState) {
        self.request_state = request_state;
        self.outputs.push_back(GroupOutput::Scan(Scan::of(range)));
    }

    /// Sends a transaction that applies only if this member's key still exists. If any condition fails, the transaction reads
    /// the key, so that `on_transacted` can detect that the member was removed.
    fn transact(&mut self, transaction: Transaction, request_state: RequestState) {
        let fenced_transaction = transaction.when(self.member_key.clone(), Test::Present);
        let otherwise = vec![Operation::get(self.member_key.clone())];
        self.request_state = request_state;
        self.outputs.push_back(GroupOutput::Transact(Transaction { otherwise, ..fenced_transaction }));
    }

    /// Stops the machine, and emits its last output.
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
