//! Queues in the key-value map: the rule behind locks, elections, semaphores, barriers and registrations.
//!
//! Each participant adds a key that belongs to its session. The log index at which the key was created is its place in the
//! queue. The participant reads the queue, and waits for the changes that can let it go on:
//!
//! ```text
//!   entry ─► read the queue ─► judge by the rule ─┬─► go on
//!                 ▲                               └─► watch ─┐
//!                 └──────────────────────────────────────────┘
//! ```
//!
//! A holder may change the value of its key, so neither the order nor the mode of a lock depends on the value. The order is
//! that of creation, and the mode is the end of the key.
//!
//! # Barriers
//!
//! A barrier is open only for a moment: when the last participant has come, the others may go on and leave at once. One that
//! was paused would find an almost empty queue. So each participant notes that the barrier was open before it goes on, in a key
//! beside the queue:
//!
//! ```text
//!   as many as expected are there ─► the barrier was open for all places up to this one ─► go on
//!   fewer are there ─► was it open for my place? ─┬─► go on
//!                                                 └─► watch
//! ```
//!
//! The last one to leave removes the key.

use bytes::Bytes;

use super::outcome::{ClientError, decode};
use super::session::Numbers;
use super::watch::WatchPosition;
use crate::id::LogIndex;
use crate::kv::{
    self, Entry, Operation, Outcome, Page, Query, Refusal, SYSTEM_PREFIX, Scan, Test, Transacted, Transaction,
};

/// First part of all keys of the queues. Programs should not use it for other keys.
pub const RECIPE_PREFIX: &str = SYSTEM_PREFIX;
/// End of the key of a participant that wants a lock alone, and its first value. Earlier versions read only the value.
const ALONE: &str = "alone";
/// The same for a participant that shares a lock.
const SHARED: &str = "shared";

/// What a queue is for. Equal names of different kinds have nothing to do with each other.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Queue {
    /// A lock, which several participants may share.
    Lock,
    /// The candidates for an office.
    Election,
    /// Those who have a permit, or wait for one.
    Semaphore,
    /// Those who have come to a barrier.
    Barrier,
    /// The instances of a service.
    Service,
}

impl Queue {
    /// Returns the first part of the keys of a queue. The length of the name keeps the keys of names such as `a` and `a/b`
    /// apart.
    #[must_use]
    pub fn prefix(self, name: &str) -> String {
        let kind = match self {
            Queue::Lock => "lock",
            Queue::Election => "election",
            Queue::Semaphore => "semaphore",
            Queue::Barrier => "barrier",
            Queue::Service => "service",
        };
        prefix_of(kind, name)
    }
}

fn prefix_of(kind: &str, name: &str) -> String {
    format!("{RECIPE_PREFIX}{kind}/{}/{name}/", name.len())
}

/// When a participant may go on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Rule {
    /// When it is the first.
    First,
    /// When no participant before it wants to be alone.
    Shared,
    /// When fewer than this many are before it.
    Permits(usize),
    /// When this many have been there at the same time.
    Participants(usize),
    /// At once.
    Always,
}

/// What a participant has to wait for.
enum Turn {
    Now,
    /// Until this key is deleted.
    After(Bytes),
    /// Until any key of the queue changes.
    News,
}

impl Rule {
    fn mode(self) -> &'static str {
        if self == Rule::Shared { SHARED } else { ALONE }
    }

    /// Judges the queue, in its order. `own` is the index of the participant.
    fn judge(self, entries: &[(Bytes, Entry)], own: usize) -> Turn {
        let waits_unless = |goes_on: bool| if goes_on { Turn::Now } else { Turn::News };
        match self {
            // Each waits for the one before, so that a release wakes only one.
            Rule::First => {
                own.checked_sub(1).map_or(Turn::Now, |before| Turn::After(entries[before].0.clone()))
            }
            Rule::Shared => {
                let alone = entries[..own].iter().rfind(|(key, entry)| !shares(key, entry));
                alone.map_or(Turn::Now, |(key, _)| Turn::After(key.clone()))
            }
            Rule::Permits(count) => waits_unless(own < count),
            Rule::Participants(count) => waits_unless(entries.len() >= count),
            Rule::Always => Turn::Now,
        }
    }
}

/// The place of a participant in a queue.
///
/// Execute the [`entry`](Place::entry) in a session, and pass its index to [`entered`](Place::entered). Then carry out each
/// [`query`](Place::query) and each [`change`](Place::change), and pass on the answers, until there are no more: the
/// participant may go on.
#[derive(Clone, Debug)]
pub struct Place {
    prefix: String,
    key: Bytes,
    rule: Rule,
    /// Key that says up to which place a barrier was open.
    opened: Bytes,
    /// Index of the entry, once it was answered.
    token: Option<LogIndex>,
    /// Last place for which the barrier was open, once it was.
    last: Option<LogIndex>,
    /// The queue in its order, as far as it is known.
    entries: Vec<(Bytes, Entry)>,
    state: State,
}

#[derive(Clone, Debug)]
enum State {
    /// The queue is read, as it was at an index or as it is.
    Reads(Scan),
    /// Some change lets the participant go on, or makes it read the queue again.
    Waits {
        watch: WatchPosition,
        reads_again: bool,
    },
    /// Reads for which places the barrier was open. The queue is known up to an index.
    ReadsOpened(LogIndex),
    /// Notes that the barrier was open at this index.
    Opens(LogIndex),
    GoesOn,
    /// The place is removed once all commands below this number have ended.
    Leaves {
        after: u64,
    },
    /// The place is removed. Reads the queue, and perhaps waits until all have left who were at the barrier with it.
    Departs {
        watch: Option<WatchPosition>,
        waits: bool,
    },
    /// Removes the note that the barrier was open.
    Clears,
    Gone,
}

impl Place {
    /// Creates a place. `number` tells the places of a session apart: no other one may have the same number.
    #[must_use]
    pub fn new(queue: Queue, name: &str, rule: Rule, session: LogIndex, number: u64) -> Place {
        let prefix = queue.prefix(name);
        let mode = if queue == Queue::Lock { format!("-{}", rule.mode()) } else { String::new() };
        let key = Bytes::from(format!("{prefix}{:016x}-{number:x}{mode}", session.value()));
        let state = State::Reads(Scan::of(kv::Range::prefix(prefix.clone())));
        let opened = Bytes::from(prefix_of("opened", name));
        Place { prefix, key, rule, opened, token: None, last: None, entries: Vec::new(), state }
    }

    /// Returns the key of the place.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the transaction that enters the queue. Others can read `value`; without one it says whether the participant
    /// shares its turn.
    #[must_use]
    pub fn entry(&self, value: Option<Bytes>) -> Transaction {
        let value = value.unwrap_or(Bytes::from(self.rule.mode()));
        Transaction::new().then(Operation::hold(self.key.clone(), value))
    }

    /// Handles that the entry was executed at an index, which is the fencing token.
    ///
    /// The queue is first read as it was then. So the participant sees everything that happened since, such as the arrival
    /// of the last one at a barrier which some have left already.
    pub fn entered(&mut self, token: LogIndex) {
        self.token = Some(token);
        self.read(Some(token));
    }

    /// Leaves the queue. The participant does not go on any more.
    ///
    /// An entry that was cancelled may still be on its way. It must not arrive after the removal, or the place would be there
    /// as long as the session. So the removal waits for all commands that the session has in flight now.
    pub fn leave(&mut self, numbers: &Numbers) {
        self.state = State::Leaves { after: if self.token.is_some() { 0 } else { numbers.next() } };
    }

    /// Returns the transaction that removes the place for good. `None` if the place was not [left](Place::leave), or if an
    /// earlier command of the session has not ended yet.
    #[must_use]
    pub fn removal(&self, numbers: &Numbers) -> Option<Transaction> {
        let State::Leaves { after } = &self.state else { return None };
        let removal = || {
            Transaction::new()
                .then(Operation::get(self.key.clone()))
                .then(Operation::delete(self.key.clone()))
        };
        (numbers.oldest() >= *after).then(removal)
    }

    /// Handles that the removal was executed. At a barrier, there is more to do: carry out the queries and changes, until there
    /// are no more. With `waits`, that takes until all have left who were there at the same time.
    ///
    /// # Errors
    ///
    /// [`ClientError::LeaseLost`] if the place was gone before.
    pub fn removed(&mut self, done: &Transacted, waits: bool) -> Result<(), ClientError> {
        self.state = if self.last.is_some() { State::Departs { watch: None, waits } } else { State::Gone };
        let was_there = matches!(
            done.outcomes.first(),
            Some(Outcome::Scanned(page)) if page.entries.iter().any(|(_, entry)| is_place(entry))
        );
        was_there.then_some(()).ok_or(ClientError::LeaseLost)
    }

    /// Returns the transaction that has to be executed next, in the session of the place. Pass its answer to
    /// [`changed`](Place::changed).
    #[must_use]
    pub fn change(&self) -> Option<Transaction> {
        let last = |last: LogIndex| Bytes::from(last.to_string());
        match &self.state {
            State::Opens(seen) => {
                let note = Operation::put(self.opened.clone(), last(self.last?));
                Some(Transaction::new().when(self.opened.clone(), Test::UnchangedAfter(*seen)).then(note))
            }
            State::Clears => {
                let clear = Operation::delete(self.opened.clone());
                Some(Transaction::new().when(self.opened.clone(), Test::Value(last(self.last?))).then(clear))
            }
            State::Reads(_)
            | State::Waits { .. }
            | State::ReadsOpened(_)
            | State::GoesOn
            | State::Leaves { .. }
            | State::Departs { .. }
            | State::Gone => None,
        }
    }

    /// Handles the answer to the last [`change`](Place::change).
    pub fn changed(&mut self, done: &Transacted) {
        if let State::Clears = self.state {
            self.state = State::Gone;
        } else if done.is_met {
            self.state = State::GoesOn;
        } else {
            // Another participant was faster.
            self.read(None);
        }
    }

    fn read(&mut self, at: Option<LogIndex>) {
        self.entries.clear();
        self.state = State::Reads(Scan { at, ..Scan::of(kv::Range::prefix(self.prefix.clone())) });
    }

    /// Returns the next query, or `None` if the participant may go on. A node may hold the answer to [`Query::Watch`] back
    /// for some seconds.
    #[must_use]
    pub fn query(&self) -> Option<Query> {
        match &self.state {
            State::Reads(scan) => Some(Query::Scan(scan.clone())),
            State::Waits { watch, .. } | State::Departs { watch: Some(watch), .. } => Some(watch.query()),
            State::ReadsOpened(_) => Some(Query::Scan(Scan::of(kv::Range::key(self.opened.clone())))),
            State::Departs { watch: None, .. } => {
                Some(Query::Scan(Scan::of(kv::Range::prefix(self.prefix.clone()))))
            }
            State::Opens(_) | State::GoesOn | State::Leaves { .. } | State::Clears | State::Gone => None,
        }
    }

    /// Handles the answer to the last query, of a node that had applied the log up to `applied`. Returns whether it had
    /// anything new.
    ///
    /// # Errors
    ///
    /// [`ClientError::LeaseLost`] if the key of the place is gone, [`ClientError::Answer`] if the answer cannot be decoded.
    pub fn answered(&mut self, applied: LogIndex, answer: &[u8]) -> Result<bool, ClientError> {
        match &mut self.state {
            State::Reads(scan) => match decode::<Page>(answer) {
                Ok(page) => {
                    self.entries.extend(page.entries.into_iter().filter(|(_, entry)| is_place(entry)));
                    if let Some(next) = page.next {
                        // All pages show the same moment.
                        (scan.at, scan.range) = (Some(page.at), scan.range.clone().starting_at(next));
                        return Ok(true);
                    }
                    self.entries.sort_by_key(|(_, entry)| entry.created);
                    self.wait(page.at)?;
                }
                Err(ClientError::Refused(Refusal::Compacted(_))) => self.read(None),
                Err(error) => return Err(error),
            },
            State::Waits { watch, reads_again } => {
                let changes = match watch.answered(applied, answer) {
                    Ok(changes) if changes.changes.is_empty() => return Ok(false),
                    Ok(changes) if !*reads_again => changes,
                    Ok(_) | Err(ClientError::Refused(Refusal::Compacted(_))) => {
                        self.read(None);
                        return Ok(true);
                    }
                    Err(error) => return Err(error),
                };
                for change in changes.changes {
                    self.entries.retain(|(key, _)| *key != change.key);
                    let after = change.after.filter(is_place);
                    if let Some(entry) = after {
                        let position =
                            self.entries.partition_point(|(_, other)| other.created <= entry.created);
                        self.entries.insert(position, (change.key, entry));
                    }
                    self.wait(changes.until)?;
                    if !matches!(self.state, State::Waits { .. } | State::ReadsOpened(_)) {
                        break;
                    }
                }
            }
            State::ReadsOpened(seen) => {
                let (seen, page) = (*seen, decode::<Page>(answer)?);
                let last = page.entries.first().and_then(|(_, entry)| index_in(&entry.value));
                if last.is_some() && last >= self.token {
                    (self.last, self.state) = (last, State::GoesOn);
                } else {
                    let watch = WatchPosition::new(kv::Range::prefix(self.prefix.clone()), seen);
                    self.state = State::Waits { watch, reads_again: false };
                }
            }
            State::Departs { watch: watch @ Some(_), .. } => {
                let position = watch.as_mut().map(|watch| watch.answered(applied, answer));
                if matches!(position, Some(Ok(changes)) if changes.changes.is_empty()) {
                    return Ok(false);
                }
                *watch = None;
            }
            State::Departs { watch, waits } => {
                let page = decode::<Page>(answer)?;
                let stays = |(_, entry): &(Bytes, Entry)| is_place(entry) && Some(entry.created) <= self.last;
                if !page.entries.iter().any(stays) && page.next.is_none() {
                    self.state = State::Clears;
                } else if *waits {
                    *watch = Some(WatchPosition::new(kv::Range::prefix(self.prefix.clone()), page.at));
                } else {
                    self.state = State::Gone;
                }
            }
            State::Opens(_) | State::GoesOn | State::Leaves { .. } | State::Clears | State::Gone => {}
        }
        Ok(true)
    }

    /// Judges the queue as it was at an index, and waits for later changes if necessary.
    fn wait(&mut self, seen: LogIndex) -> Result<(), ClientError> {
        let own = self.entries.iter().position(|(key, _)| *key == self.key).ok_or(ClientError::LeaseLost)?;
        let is_barrier = matches!(self.rule, Rule::Participants(_));
        let (range, reads_again) = match self.rule.judge(&self.entries, own) {
            Turn::Now if is_barrier => {
                self.last = self.entries.iter().map(|(_, entry)| entry.created).max();
                self.state = State::Opens(seen);
                return Ok(());
            }
            Turn::Now => {
                self.state = State::GoesOn;
                return Ok(());
            }
            Turn::News if is_barrier => {
                self.state = State::ReadsOpened(seen);
                return Ok(());
            }
            Turn::After(before) => (kv::Range::key(before), true),
            Turn::News => (kv::Range::prefix(self.prefix.clone()), false),
        };
        self.state = State::Waits { watch: WatchPosition::new(range, seen), reads_again };
        Ok(())
    }
}

/// Checks that a participant shares the lock that it has or waits for. Keys of earlier versions do not end with their mode.
pub(crate) fn shares(key: &[u8], entry: &Entry) -> bool {
    key.ends_with(SHARED.as_bytes()) || (!key.ends_with(ALONE.as_bytes()) && entry.value == SHARED)
}

/// Checks that an entry of a queue is the place of a participant. A key without a session, such as a copy, would stay for ever.
pub(crate) fn is_place(entry: &Entry) -> bool {
    entry.session.is_some()
}

fn index_in(value: &[u8]) -> Option<LogIndex> {
    core::str::from_utf8(value).ok()?.parse().ok().map(LogIndex::new)
}

#[cfg(test)]
mod tests;
