//! Queues in the key-value store: the algorithm behind locks, elections, semaphores, barriers and registrations.
//!
//! Each participant adds an *entry*: an ephemeral key with its value and metadata, a [`kv::Entry`]. The log index at which the
//! key was created orders the queue, and is the participant's *fencing token*. The participant reads the queue, and watches for
//! the changes that can let it proceed:
//!
//! ```text
//!   enter ─► read the queue ─► check the rule ─┬─► proceed
//!                 ▲                            └─► watch ─┐
//!                 └───────────────────────────────────────┘
//! ```
//!
//! A holder may change the value of its key, so neither the order nor the mode of a lock depends on the value. The
//! order is that of creation, and the mode is a suffix of the key.
//!
//! # Barriers
//!
//! A barrier may be open only for a moment: when the last participant arrives, the others can proceed and leave
//! immediately. A paused participant would then find an almost empty queue. So before it proceeds, each participant
//! records in a separate key, the *marker*, that the barrier was open:
//!
//! ```text
//!   enough participants ─► write the marker: open for all present entries ─► proceed
//!   too few ─► marker covers this entry? ───┬─► proceed
//!                                           └─► watch
//! ```
//!
//! The participants for which the barrier was open at the same time form a *round*. The marker holds the highest fencing token of the
//! round, and the last participant of the round to leave deletes it.

use bytes::Bytes;

use super::outcome::{ClientError, decode_kv_answer};
use super::session::Numbers;
use super::watch::WatchPosition;
use crate::application::kv::{
    self, Entry, Operation, Outcome, Page, Query, Refusal, SYSTEM_PREFIX, Scan, Test, Transacted, Transaction,
};
use crate::base::id::LogIndex;

/// The prefix of the keys of locks and the other recipes. Applications should not write keys under it.
pub const RECIPE_PREFIX: &str = SYSTEM_PREFIX;
/// Suffix of the key of an exclusive lock entry, and its initial value. Clients of 0.1.2 and earlier read only the
/// value.
const EXCLUSIVE_MODE: &str = "alone";
/// Suffix of the key of a shared lock entry, and its initial value.
const SHARED_MODE: &str = "shared";

/// The kind of a queue. Each kind has its own namespace.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Queue {
    /// The holders and waiters of an exclusive or shared lock.
    Lock,
    /// The candidates of a leader election.
    Election,
    /// The holders and waiters of a semaphore.
    Semaphore,
    /// The participants that have arrived at a barrier.
    Barrier,
    /// The instances of a service.
    Service,
}

impl Queue {
    /// Returns the key prefix of the queue with this name.
    ///
    /// The prefix contains the length of the name, so the queues `a` and `a/b` do not overlap.
    #[must_use]
    pub fn prefix(self, name: &str) -> String {
        let kind = match self {
            Queue::Lock => "lock",
            Queue::Election => "election",
            Queue::Semaphore => "semaphore",
            Queue::Barrier => "barrier",
            Queue::Service => "service",
        };
        kv::system::queue_prefix(kind, name)
    }

    /// Returns the kind and the name of the queue to which a key belongs.
    #[cfg(feature = "quic-base")]
    pub(crate) fn of_key(key: &[u8]) -> Option<(Queue, &str)> {
        let (name_bytes, _prefix_length) = kv::system::parse_queue_key(key)?;
        let name = str::from_utf8(name_bytes).ok()?;
        let kinds = [Queue::Lock, Queue::Election, Queue::Semaphore, Queue::Barrier, Queue::Service];
        let kind = kinds.into_iter().find(|kind| key.starts_with(kind.prefix(name).as_bytes()))?;
        Some((kind, name))
    }
}

/// The condition under which a participant of a queue may proceed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Rule {
    /// Its entry is the first, as for an exclusive lock or an election.
    First,
    /// No earlier entry is exclusive, as for a shared lock.
    Shared,
    /// There are fewer earlier entries than this, as for a semaphore.
    Permits(usize),
    /// This many participants have been present at the same time, as for a barrier.
    Participants(usize),
    /// It proceeds immediately, as for a service registration.
    Always,
}

/// What a participant has to wait for.
enum WaitCondition {
    /// Nothing: the rule is met.
    Ready,
    /// The deletion of this key.
    KeyDeleted(Bytes),
    /// A change of any key of the queue.
    AnyChange,
}

impl Rule {
    /// Returns the lock mode of a participant with this rule, as it is written in keys and values.
    fn mode(self) -> &'static str {
        if self == Rule::Shared { SHARED_MODE } else { EXCLUSIVE_MODE }
    }

    /// Returns what the participant at `position` of the ordered queue has to wait for.
    fn wait_condition(self, entries: &[(Bytes, Entry)], position: usize) -> WaitCondition {
        match self {
            // Each participant waits for its predecessor, so that a release wakes only one waiter.
            Rule::First => match entries[..position].last() {
                Some((previous_key, _)) => WaitCondition::KeyDeleted(previous_key.clone()),
                None => WaitCondition::Ready,
            },
            Rule::Shared => {
                let last_exclusive =
                    entries[..position].iter().rfind(|(key, entry)| !is_shared_entry(key, entry));
                match last_exclusive {
                    Some((exclusive_key, _)) => WaitCondition::KeyDeleted(exclusive_key.clone()),
                    None => WaitCondition::Ready,
                }
            }
            Rule::Permits(permit_count) if position < permit_count => WaitCondition::Ready,
            Rule::Participants(required_count) if entries.len() >= required_count => WaitCondition::Ready,
            Rule::Permits(_) | Rule::Participants(_) => WaitCondition::AnyChange,
            Rule::Always => WaitCondition::Ready,
        }
    }
}

/// One participant's entry in the queue of a lock, an election, a semaphore, a barrier or a service.
///
/// 1. Apply the transaction from [`entry`](Place::entry) in a session, and pass its log index to
///    [`entered`](Place::entered).
/// 2. Run each [`query`](Place::query) and each [`change`](Place::change), and pass the results to
///    [`answered`](Place::answered) and [`changed`](Place::changed). When `query` and `change` both return `None`,
///    the participant may proceed.
/// 3. To release the entry, call [`leave`](Place::leave), apply the [`removal`](Place::removal), and pass its result to
///    [`removed`](Place::removed).
#[derive(Clone, Debug)]
#[doc(alias = "QueueEntry")]
pub struct Place {
    /// Prefix of all keys of the queue.
    prefix: String,
    /// Key of this participant's entry.
    key: Bytes,
    rule: Rule,
    /// Key of the marker that says up to which entry a barrier was open.
    marker_key: Bytes,
    /// Fencing token: the log index at which the entry was added, once that is known.
    token: Option<LogIndex>,
    /// Highest fencing token in this participant's round. `None` until the barrier has opened, and for all other queues.
    last_token_of_round: Option<LogIndex>,
    /// The known keys of the queue with their entries. Once all pages are read, they are in the order of their creation.
    entries: Vec<(Bytes, Entry)>,
    state: State,
}

#[derive(Clone, Debug)]
enum State {
    /// Reads the queue. The scan requests the next page.
    Reading(Scan),
    /// Watches for a change that may let the participant proceed.
    Waiting {
        watch: WatchPosition,
        /// Whether the watch covers only the predecessor's key, so that the queue must be read again after a change.
        rereads_on_change: bool,
    },
    /// Reads the marker, because the queue had too few participants at the log index `known_until`.
    ReadingMarker {
        known_until: LogIndex,
    },
    /// Writes the marker, because the barrier was open at the log index `known_until`.
    WritingMarker {
        known_until: LogIndex,
    },
    /// The rule is met: the participant holds the lock or permit, or has passed the barrier.
    Proceeding,
    /// Waits until the entry can be removed.
    Leaving {
        /// If the command that adds the entry may still be in flight, all commands of the session below this sequence number
        /// must complete first. `None` if the entry is known to be added.
        awaits_commands_below: Option<u64>,
    },
    /// The participant has left a barrier, and checks whether others of its round remain in the queue.
    Draining {
        /// Part of the queue that may still contain participants of its round.
        unread_range: kv::Range,
        /// Watch for the departure of a participant. `None` while the queue is being read.
        watch: Option<WatchPosition>,
        /// Whether to wait until the whole round has left, instead of finishing if a participant remains.
        waits_for_round: bool,
    },
    /// Removes the marker that says that the barrier was open.
    ClearingMarker,
    Finished,
}

impl Place {
    /// Creates an entry for the queue `name`. `number` must be unique among the entries of the session.
    #[must_use]
    pub fn new(queue: Queue, name: &str, rule: Rule, session: LogIndex, number: u64) -> Place {
        let prefix = queue.prefix(name);
        let mode_suffix = if queue == Queue::Lock { format!("-{}", rule.mode()) } else { String::new() };
        let key = Bytes::from(format!("{prefix}{:016x}-{number:x}{mode_suffix}", session.value()));
        let state = State::Reading(Scan::of(kv::Range::prefix(prefix.clone())));
        let marker_key = Bytes::from(kv::system::queue_prefix("opened", name));
        Place {
            prefix,
            key,
            rule,
            marker_key,
            token: None,
            last_token_of_round: None,
            entries: Vec::new(),
            state,
        }
    }

    /// Returns the key of the entry.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the transaction that adds the entry to the queue, as an ephemeral key.
    ///
    /// Other clients can read `value`. It defaults to the mode of the entry, `alone` or `shared`.
    #[must_use]
    pub fn entry(&self, value: Option<Bytes>) -> Transaction {
        let value = value.unwrap_or(Bytes::from(self.rule.mode()));
        Transaction::new().then(Operation::hold(self.key.clone(), value))
    }

    /// Records the log index at which the entry was added, which is its fencing token.
    ///
    /// The first query reads the queue as of that index. The participant therefore sees all later changes, such as the
    /// last arrival at a barrier that others have already left.
    pub fn entered(&mut self, token: LogIndex) {
        self.token = Some(token);
        self.entries.clear();
        self.state =
            State::Reading(Scan { at: Some(token), ..Scan::of(kv::Range::prefix(self.prefix.clone())) });
    }

    /// Starts to leave the queue. `numbers` are the sequence numbers of the entry's session.
    ///
    /// A cancelled transaction that adds the entry may still be in flight. If it were applied after the removal, the
    /// entry would remain until the session ends. In that case, the removal waits for the session's commands in flight.
    pub fn leave(&mut self, numbers: &Numbers) {
        let is_entry_confirmed = self.token.is_some();
        let awaits_commands_below = if is_entry_confirmed { None } else { Some(numbers.next_number()) };
        self.state = State::Leaving { awaits_commands_below };
    }

    /// Returns the transaction that removes the entry.
    ///
    /// Returns `None` before [`leave`](Place::leave), and while the removal has to wait for an earlier command.
    #[must_use]
    pub fn removal(&self, numbers: &Numbers) -> Option<Transaction> {
        let State::Leaving { awaits_commands_below } = &self.state else { return None };
        if let Some(first_unawaited_number) = *awaits_commands_below {
            let lowest_number_in_flight = numbers.lowest_in_flight();
            if lowest_number_in_flight < first_unawaited_number {
                return None;
            }
        }
        // The read lets `removed` detect that the entry was already gone.
        let read_entry = Operation::get(self.key.clone());
        let delete_entry = Operation::delete(self.key.clone());
        Some(Transaction::new().then(read_entry).then(delete_entry))
    }

    /// Handles the result of the removal.
    ///
    /// For a barrier, continue to run the queries and changes until there are none. With `waits_for_round`, that lasts until all
    /// participants of the round have left.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::LeaseLost`] if the entry was already gone.
    pub fn removed(&mut self, transacted: &Transacted, waits_for_round: bool) -> Result<(), ClientError> {
        let has_passed_barrier = self.last_token_of_round.is_some();
        self.state = if has_passed_barrier {
            let unread_range = kv::Range::prefix(self.prefix.clone());
            State::Draining { unread_range, watch: None, waits_for_round }
        } else {
            State::Finished
        };
        let was_in_queue = matches!(
            transacted.outcomes.first(),
            Some(Outcome::Scanned(page)) if page.entries.iter().any(|(_, entry)| is_queue_entry(entry))
        );
        if was_in_queue { Ok(()) } else { Err(ClientError::LeaseLost) }
    }

    /// Returns the next transaction to apply in the entry's session, if there is one.
    ///
    /// Pass its result to [`changed`](Place::changed).
    #[must_use]
    pub fn change(&self) -> Option<Transaction> {
        // Only a barrier that has opened needs further transactions.
        let last_token_of_round = self.last_token_of_round?;
        let marker_value = || Bytes::from(last_token_of_round.to_string());
        match &self.state {
            State::WritingMarker { known_until } => {
                let marker_is_unchanged = Test::UnchangedAfter(*known_until);
                let put_marker = Operation::put(self.marker_key.clone(), marker_value());
                Some(Transaction::new().when(self.marker_key.clone(), marker_is_unchanged).then(put_marker))
            }
            State::ClearingMarker => {
                let marker_is_of_this_round = Test::Value(marker_value());
                let delete_marker = Operation::delete(self.marker_key.clone());
                Some(
                    Transaction::new()
                        .when(self.marker_key.clone(), marker_is_of_this_round)
                        .then(delete_marker),
                )
            }
            State::Reading(_)
            | State::Waiting { .. }
            | State::ReadingMarker { .. }
            | State::Proceeding
            | State::Leaving { .. }
            | State::Draining { .. }
            | State::Finished => None,
        }
    }

    /// Handles the result of the last [`change`](Place::change).
    pub fn changed(&mut self, transacted: &Transacted) {
        if let State::ClearingMarker = self.state {
            self.state = State::Finished;
        } else if transacted.is_met {
            self.state = State::Proceeding;
        } else {
            // Another participant has changed the marker first.
            self.begin_reading_latest();
        }
    }

    /// Starts to read the latest state of the queue.
    fn begin_reading_latest(&mut self) {
        self.entries.clear();
        self.state = State::Reading(Scan::of(kv::Range::prefix(self.prefix.clone())));
    }

    /// Returns the next query to run, if there is one.
    ///
    /// A node may delay its answer to a [`Query::Watch`] for a few seconds.
    #[must_use]
    pub fn query(&self) -> Option<Query> {
        match &self.state {
            State::Reading(scan) => Some(Query::Scan(scan.clone())),
            State::Waiting { watch, .. } | State::Draining { watch: Some(watch), .. } => Some(watch.query()),
            State::ReadingMarker { .. } => {
                Some(Query::Scan(Scan::of(kv::Range::key(self.marker_key.clone()))))
            }
            State::Draining { unread_range, watch: None, .. } => {
                Some(Query::Scan(Scan::of(unread_range.clone())))
            }
            State::WritingMarker { .. }
            | State::Proceeding
            | State::Leaving { .. }
            | State::ClearingMarker
            | State::Finished => None,
        }
    }

    /// Handles the answer to the last [`query`](Place::query), from a node that had applied the log up to the index `applied`.
    ///
    /// Returns `false` if a watch has timed out without a change, and `true` otherwise.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::LeaseLost`] if the entry's key is gone, and [`ClientError::Answer`] if the answer cannot
    /// be decoded.
    pub fn answered(&mut self, applied: LogIndex, answer: &[u8]) -> Result<bool, ClientError> {
        match &mut self.state {
            State::Reading(scan) => match decode_kv_answer::<Page>(answer) {
                Ok(page) => {
                    self.entries.extend(page.entries.into_iter().filter(|(_, entry)| is_queue_entry(entry)));
                    if let Some(next_key) = page.next {
                        // Read the remaining pages as of the same log index.
                        scan.at = Some(page.at);
                        scan.range = scan.range.clone().starting_at(next_key);
                        return Ok(true);
                    }
                    self.entries.sort_by_key(|(_, entry)| entry.created);
                    self.proceed_or_wait(page.at)?;
                }
                // The store no longer has the state as of the scan's log index.
                Err(ClientError::Refused(Refusal::Compacted(_))) => self.begin_reading_latest(),
                Err(error) => return Err(error),
            },
            State::Waiting { watch, rereads_on_change } => match watch.answered(applied, answer) {
                Ok(watch_page) if watch_page.changes.is_empty() => return Ok(false),
                Ok(_) if *rereads_on_change => self.begin_reading_latest(),
                Ok(watch_page) => self.apply_changes(watch_page)?,
                Err(ClientError::Refused(Refusal::Compacted(_))) => self.begin_reading_latest(),
                Err(error) => return Err(error),
            },
            State::ReadingMarker { known_until } => {
                let known_until = *known_until;
                self.on_marker_read(&decode_kv_answer(answer)?, known_until);
            }
            State::Draining { unread_range, watch, waits_for_round } => {
                if let Some(active_watch) = watch {
                    let watch_result = active_watch.answered(applied, answer);
                    if watch_result.is_ok_and(|watch_page| watch_page.changes.is_empty()) {
                        return Ok(false);
                    }
                    // After a change or an error, read the queue again.
                    *watch = None;
                    return Ok(true);
                }
                let page = decode_kv_answer::<Page>(answer)?;
                let is_of_round = |entry: &Entry| {
                    self.last_token_of_round.is_some_and(|last_token| entry.created <= last_token)
                };
                let has_participant_of_round =
                    page.entries.iter().any(|(_, entry)| is_queue_entry(entry) && is_of_round(entry));
                if !has_participant_of_round {
                    match page.next {
                        Some(next_key) => *unread_range = unread_range.clone().starting_at(next_key),
                        None => self.state = State::ClearingMarker,
                    }
                } else if *waits_for_round {
                    *watch = Some(WatchPosition::new(kv::Range::prefix(self.prefix.clone()), page.at));
                } else {
                    self.state = State::Finished;
                }
            }
            State::WritingMarker { .. }
            | State::Proceeding
            | State::Leaving { .. }
            | State::ClearingMarker
            | State::Finished => {}
        }
        Ok(true)
    }

    /// Proceeds if the marker shows that the barrier was open for this entry, and otherwise waits for changes.
    fn on_marker_read(&mut self, page: &Page, known_until: LogIndex) {
        let marked_token = page.entries.first().and_then(|(_, entry)| parse_marker_value(&entry.value));
        if let Some(marked_token) = marked_token
            && self.token.is_none_or(|own_token| own_token <= marked_token)
        {
            self.last_token_of_round = Some(marked_token);
            self.state = State::Proceeding;
        } else {
            let watch = WatchPosition::new(kv::Range::prefix(self.prefix.clone()), known_until);
            self.state = State::Waiting { watch, rereads_on_change: false };
        }
    }

    /// Applies changes to the known queue, until the participant may proceed.
    fn apply_changes(&mut self, watch_page: kv::Changes) -> Result<(), ClientError> {
        let mut remaining_changes = watch_page.changes.into_iter().peekable();
        while let Some(change) = remaining_changes.next() {
            self.entries.retain(|(key, _)| *key != change.key);
            if let Some(entry) = change.after
                && is_queue_entry(&entry)
            {
                let position = self.entries.partition_point(|(_, other)| other.created <= entry.created);
                self.entries.insert(position, (change.key, entry));
            }
            // Changes with the same log index are atomic, so check the rule only after the last of them.
            if remaining_changes.peek().is_some_and(|next_change| next_change.at == change.at) {
                continue;
            }
            self.proceed_or_wait(watch_page.until)?;
            let is_rule_met = matches!(self.state, State::Proceeding | State::WritingMarker { .. });
            if is_rule_met {
                break;
            }
        }
        Ok(())
    }

    /// Checks the rule against the known queue. If it is not met, waits for the changes after the log index `known_until`.
    fn proceed_or_wait(&mut self, known_until: LogIndex) -> Result<(), ClientError> {
        let position =
            self.entries.iter().position(|(key, _)| *key == self.key).ok_or(ClientError::LeaseLost)?;
        let is_barrier = matches!(self.rule, Rule::Participants(_));
        self.state = match self.rule.wait_condition(&self.entries, position) {
            WaitCondition::Ready if is_barrier => {
                self.last_token_of_round = self.entries.iter().map(|(_, entry)| entry.created).max();
                State::WritingMarker { known_until }
            }
            WaitCondition::Ready => State::Proceeding,
            WaitCondition::AnyChange if is_barrier => State::ReadingMarker { known_until },
            WaitCondition::AnyChange => {
                let watch = WatchPosition::new(kv::Range::prefix(self.prefix.clone()), known_until);
                State::Waiting { watch, rereads_on_change: false }
            }
            WaitCondition::KeyDeleted(predecessor_key) => {
                let watch = WatchPosition::new(kv::Range::key(predecessor_key), known_until);
                State::Waiting { watch, rereads_on_change: true }
            }
        };
        Ok(())
    }
}

/// Returns whether an entry of a lock is in shared mode. The mode is the suffix of the key, or, for keys that earlier releases
/// wrote without one, the value.
pub(crate) fn is_shared_entry(key: &[u8], entry: &Entry) -> bool {
    if key.ends_with(SHARED_MODE.as_bytes()) {
        true
    } else if key.ends_with(EXCLUSIVE_MODE.as_bytes()) {
        false
    } else {
        entry.value == SHARED_MODE
    }
}

/// Returns whether a key under a queue's prefix belongs to a participant. A key that is not attached to a session, such as one
/// that an operator has copied, is ignored, because it would block the queue forever.
pub(crate) fn is_queue_entry(entry: &Entry) -> bool {
    entry.session.is_some()
}

/// Parses the value of a marker, which is a fencing token in decimal.
fn parse_marker_value(value: &[u8]) -> Option<LogIndex> {
    let index = str::from_utf8(value).ok()?.parse().ok()?;
    Some(LogIndex::new(index))
}

#[cfg(test)]
mod tests;
