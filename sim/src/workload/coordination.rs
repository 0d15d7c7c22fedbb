//! The coordination workload: clients that use locks, transactions and watches on the built-in key-value store.
//!
//! | Client | Behavior |
//! |---|---|
//! | locker | Acquires a lock, holds it for a while, and releases it or goes silent like a crashed process. |
//! | transactor | Updates several accounts atomically, if they are unchanged since it last read them. |
//! | watcher | Requests the changes to a key range, resuming where it stopped. |
//!
//! In the turmoil world, they use the production [`Lease`](rivven_cluster::Lease), client and
//! [`Watch`](rivven_cluster::Watch). In the pure world, a [`Participant`] drives the underlying sans-IO machines. It
//! keeps several requests in flight, and cancels some.
//!
//! These commands have no tickets, because the production client sends none, and their keys are disjoint from those of
//! the other clients. Everything that these clients learn becomes an [`Observation`] for the checkers.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use rivven_cluster::client::{
    ClientError, ClientInput, ClientMachine, Place, Queue, RECIPE_PREFIX, Rule, WatchPosition,
};
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{
    Entry, Operation, Outcome, Page, Query, Range, SYSTEM_KEYS, Scan, Test, Transacted, Transaction,
    decode_answer,
};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::partition::metadata::{Command, FEATURE_LEVEL_FIRST, Refusal};
use rivven_cluster::rng::Stream;
use rivven_cluster::session::{LEASES, Proposal};
use rivven_cluster::time::Instant;
use rivven_cluster::wire::codec;

use crate::checkers::{Observation, Tenure, Watched};
use crate::workload::app::Ticket;

/// First part of the keys of the accounts.
const ACCOUNTS: &str = "coordination/account ";
/// Keys before and after those of the locks. A program that deletes what is in between does not mean the locks.
const AROUND_LOCKS: (&str, &str) = ("p", "s");
/// First part of all keys of this workload, except those of the locks.
const PREFIX: &str = "coordination/";
/// Maximum number of requests that a program of the pure world has in flight.
const IN_FLIGHT_MAX: usize = 8;
/// Maximum time for which a node holds an answer back.
const HELD_BACK: Duration = Duration::from_secs(6);
/// Number of locks, and of accounts.
const LOCKS_MAX: u64 = 2;
const ACCOUNTS_MAX: u64 = 4;
/// Longest lifetime of a session of these clients, in seconds.
pub const LIFETIME_MAX: u64 = 3;
/// First byte of a transaction in the log.
const TRANSACTION: u8 = 0xc1;
/// One millisecond in nanoseconds.
const MILLISECOND: u64 = 1_000_000;

/// Checks whether a command is a transaction of this workload.
pub fn is_transaction(command: &[u8]) -> bool {
    command.first() == Some(&TRANSACTION) && Ticket::unwrap(command).is_none()
}

/// Decodes a command, if it is a transaction of this workload.
pub fn transaction_in(command: &[u8]) -> Option<Transaction> {
    codec::decode(command.get(1..).filter(|_| is_transaction(command))?).ok()
}

/// What a client of this workload does.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Role {
    /// It takes locks.
    Locker,
    /// It executes transactions.
    Transactor,
    /// It watches keys.
    Watcher,
}

impl Role {
    /// Returns the role of a client by its number, from 0. The first four clients have all roles, and two of them take
    /// locks.
    pub fn of(number: u64) -> Role {
        match number % 4 {
            0 | 1 => Role::Locker,
            2 => Role::Transactor,
            _ => Role::Watcher,
        }
    }
}

/// Draws the lifetime of a session.
pub fn draw_lifetime(choices: &mut Stream) -> Duration {
    Duration::from_secs(choices.between(1, LIFETIME_MAX + 1))
}

/// Draws the time for which a lock is held: sometimes longer than a session lasts without a renewal.
pub fn draw_hold(choices: &mut Stream) -> Duration {
    let (least, most) = if choices.chance(1, 6) { (1000, 5000) } else { (10, 800) };
    Duration::from_millis(choices.between(least, most))
}

/// Draws the name of a lock.
pub fn draw_lock(choices: &mut Stream) -> String {
    choices.below(LOCKS_MAX).to_string()
}

/// Returns the request to read all accounts.
pub fn all_accounts() -> Scan {
    Scan::of(Range::prefix(ACCOUNTS))
}

/// Draws the range of a watch.
pub fn draw_watched(choices: &mut Stream) -> Range {
    match choices.below(4) {
        0 => Range::prefix(ACCOUNTS),
        1 => Range::key(account(choices)),
        2 => Range::prefix(RECIPE_PREFIX),
        _ => Range::prefix(PREFIX),
    }
}

fn account(choices: &mut Stream) -> Bytes {
    Bytes::from(format!("{ACCOUNTS}{}", choices.below(ACCOUNTS_MAX)))
}

/// The accounts as a client last saw them.
#[derive(Clone, Debug, Default)]
pub struct Accounts(BTreeMap<Bytes, Entry>);

impl Accounts {
    /// Draws a transaction, whose condition mostly holds if no other client was faster. The new values are `value`.
    /// With `is_held` the accounts belong to the session of the client.
    ///
    /// With `spares_locks`, the cluster leaves the locks alone when a range around them is deleted.
    pub fn draw(
        &self,
        value: &str,
        (is_held, spares_locks): (bool, bool),
        choices: &mut Stream,
    ) -> Transaction {
        let (from, to) = (account(choices), account(choices));
        let test = match (self.0.get(&from), choices.below(8)) {
            (None, 0) | (Some(_), 1) => Test::Present,
            (None, _) | (Some(_), 0) => Test::Absent,
            (Some(entry), 2) => Test::Value(entry.value.clone()),
            (Some(entry), 3) => Test::CreatedAt(entry.created),
            (Some(entry), 4) => Test::UnchangedAfter(entry.modified),
            (Some(entry), _) => Test::ModifiedAt(entry.modified),
        };
        let value = Bytes::from(value.to_owned());
        let put = |key: Bytes| Operation::Put { key, value: value.clone(), is_held };
        let change = match choices.below(8) {
            0 if choices.chance(1, 2) && spares_locks => {
                Operation::Delete(Range::between(AROUND_LOCKS.0, AROUND_LOCKS.1))
            }
            0 => Operation::Delete(Range::prefix(ACCOUNTS)),
            1 => Operation::delete(to),
            _ => put(to),
        };
        Transaction::new()
            .when(from.clone(), test)
            .then(put(from))
            .then(change)
            .then(Operation::Scan(all_accounts()))
            .otherwise(Operation::Scan(all_accounts()))
    }

    /// Updates the accounts with the answer to a transaction, which ends with reading them.
    pub fn learn(&mut self, done: &Transacted) {
        if let Some(Outcome::Scanned(page)) = done.outcomes.last() {
            self.read(page);
        }
    }

    /// Updates the accounts with those that were read.
    pub fn read(&mut self, page: &Page) {
        self.0 = page.entries.iter().cloned().collect();
    }
}

/// A program of the pure world: decides what its client sends, and learns from the answers. Times are in nanoseconds.
#[derive(Clone, Debug)]
pub struct Participant {
    number: u64,
    choices: Stream,
    /// Time for which it waits for an answer.
    patience: Duration,
    /// Feature level of the cluster, as far as the program knows.
    feature_level: u16,
    session: Option<LogIndex>,
    /// Time before which it does not renew the session again.
    renews_at: u64,
    accounts: Accounts,
    task: Task,
    /// Requests without an answer, by ID.
    asked: BTreeMap<u64, Asked>,
    last: u64,
    rests_until: u64,
    is_done: bool,
    observed: Vec<Observation>,
}

#[derive(Clone, Debug)]
enum Task {
    Lock(Option<Turn>),
    Transact,
    Watch { number: u64, range: Range, position: Option<WatchPosition> },
}

/// A place in the queue of a lock.
#[derive(Clone, Debug)]
struct Turn {
    lock: String,
    place: Place,
    token: Option<LogIndex>,
    /// Index of the state that gave the lock to the program, and the time when it learned of it.
    held: Option<(LogIndex, u64)>,
    /// Time when the program leaves, even if it does not have the lock yet.
    leaves_at: u64,
    has_left: bool,
}

/// A request without an answer.
#[derive(Clone, Debug)]
struct Asked {
    what: What,
    called: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum What {
    FeatureLevel,
    Session,
    Renewal,
    End,
    Entry,
    Turn,
    Removal,
    Transaction,
    Accounts,
    Present,
    News,
}

fn at(nanos: u64) -> Instant {
    Instant::from_nanos(nanos)
}

impl Participant {
    /// Creates a program. The number, from 0, decides its [`Role`].
    pub fn new(number: u64, patience: Duration, mut choices: Stream) -> Participant {
        let task = match Role::of(number) {
            Role::Locker => Task::Lock(None),
            Role::Transactor => Task::Transact,
            Role::Watcher => {
                let range = draw_watched(&mut choices);
                Task::Watch { number: 0, range, position: None }
            }
        };
        Participant {
            number,
            choices,
            patience,
            feature_level: FEATURE_LEVEL_FIRST,
            session: None,
            renews_at: 0,
            accounts: Accounts::default(),
            task,
            asked: BTreeMap::new(),
            last: 0,
            rests_until: 0,
            is_done: false,
            observed: Vec::new(),
        }
    }

    /// Replaces the stream of all later draws.
    pub fn redraw(&mut self, choices: Stream) {
        self.choices = choices;
    }

    /// Returns what the program has learned since the last call.
    pub fn take_observed(&mut self) -> Vec<Observation> {
        core::mem::take(&mut self.observed)
    }

    /// Checks whether this request asks for changes.
    pub fn is_watching(&self, id: u64) -> bool {
        self.asked.get(&id).is_some_and(|asked| asked.what == What::News)
    }

    /// Checks that the program has nothing to do any more.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Takes all steps that are due. Returns when the program wants to be woken. When `is_over`, it only gives back what it
    /// holds.
    pub fn next(&mut self, now: u64, is_over: bool, client: &mut ClientMachine) -> u64 {
        let ends = self.lease_ends(client);
        if self.session.is_some() && ends <= now {
            self.lose_session(now, client);
        }
        self.is_done = is_over && !matches!(self.task, Task::Lock(Some(_)));
        if self.is_done {
            self.cancel(now, client, |_| true);
            return u64::MAX;
        }
        let renewal = self.renew(now, client);
        let wakes_at = if let Task::Lock(Some(_)) = self.task {
            self.stay_in_queue(now, is_over, client)
        } else if self.rests_until > now {
            self.rests_until
        } else {
            self.begin(now, client);
            u64::MAX
        };
        wakes_at.min(renewal).min(self.lease_ends(client))
    }

    /// Returns the time until which the program relies on its session.
    fn lease_ends(&self, client: &ClientMachine) -> u64 {
        let Some(session) = self.session else { return u64::MAX };
        let until = client.session(session).and_then(|numbers| numbers.time().until());
        until.map_or(0, Instant::as_nanos)
    }

    /// Renews the session if that is due. Returns when it is due next.
    fn renew(&mut self, now: u64, client: &mut ClientMachine) -> u64 {
        let Some(numbers) = self.session.and_then(|session| client.session(session)) else { return u64::MAX };
        let time = numbers.time();
        let due = time.due().as_nanos().max(self.renews_at);
        if due > now {
            return due;
        }
        self.renews_at = now + nanos(time.patience());
        self.execute(now, What::Renewal, Bytes::new(), time.patience(), client);
        self.renews_at
    }

    fn is_asking(&self, what: What) -> bool {
        self.asked.values().any(|asked| asked.what == what)
    }

    fn note(&mut self, what: What, called: u64) -> u64 {
        self.last += 1;
        self.asked.insert(self.last, Asked { what, called });
        self.last
    }

    fn ask(&mut self, now: u64, what: What, request: Request, client: &mut ClientMachine) {
        let held_back = if what == What::News || what == What::Turn { HELD_BACK } else { Duration::ZERO };
        let until = at(now) + self.patience + held_back;
        let id = self.note(what, now);
        client.handle(at(now), ClientInput::Ask { id, request, until });
    }

    fn execute(
        &mut self,
        now: u64,
        what: What,
        command: Bytes,
        patience: Duration,
        client: &mut ClientMachine,
    ) {
        let Some(session) = self.session else { return };
        let id = self.note(what, now);
        client.handle(at(now), ClientInput::Execute { id, session, command, until: at(now) + patience });
    }

    fn cancel(&mut self, now: u64, client: &mut ClientMachine, which: impl Fn(What) -> bool) {
        let cancelled = self.asked.extract_if(.., |_, asked| which(asked.what));
        cancelled.for_each(|(id, _)| client.handle(at(now), ClientInput::Cancel { id }));
    }

    /// Begins something new.
    fn begin(&mut self, now: u64, client: &mut ClientMachine) {
        if self.feature_level < LEASES {
            if !self.is_asking(What::FeatureLevel) {
                let command = Command::SetFeatureLevel { from: self.feature_level, to: LEASES };
                let request = Request::Propose(Proposal::Metadata(Box::new(command)));
                self.ask(now, What::FeatureLevel, request, client);
            }
            return;
        }
        let is_watcher = matches!(self.task, Task::Watch { .. });
        if self.session.is_none() && !is_watcher {
            if !self.is_asking(What::Session) {
                let lifetime = draw_lifetime(&mut self.choices);
                self.ask(now, What::Session, Request::Propose(Proposal::Open { lifetime }), client);
            }
            return;
        }
        match &self.task {
            Task::Lock(_) => {
                // As a program that writes through the session of its lease.
                for _ in 0..self.choices.below(3) {
                    self.change_accounts(now, client);
                }
                self.enter_queue(now, client);
            }
            Task::Transact if self.choices.chance(1, 5) => {
                self.ask(now, What::Accounts, query(&Query::Scan(all_accounts())), client);
                self.rest(now, 5, 250);
            }
            Task::Transact => {
                if self.choices.chance(1, 30) {
                    self.cancel(now, client, |what| what == What::Transaction);
                }
                for _ in 0..self.choices.between(1, 4) {
                    self.change_accounts(now, client);
                }
                self.rest(now, 5, 250);
            }
            Task::Watch { .. } => self.watch(now, client),
        }
    }

    /// Sends a transaction, mostly in the session. Others may be in flight.
    fn change_accounts(&mut self, now: u64, client: &mut ClientMachine) {
        if self.asked.len() >= IN_FLIGHT_MAX {
            return;
        }
        let is_in_session = self.choices.chance(2, 3);
        let is_held = is_in_session && self.choices.chance(1, 3);
        let value = format!("{}.{}", self.number, self.last);
        let rules = (is_held, self.feature_level >= SYSTEM_KEYS);
        let command = self.accounts.draw(&value, rules, &mut self.choices).encode();
        if is_in_session {
            self.execute(now, What::Transaction, command, self.patience, client);
        } else {
            self.ask(now, What::Transaction, Request::Propose(Proposal::Command(command)), client);
        }
    }

    fn enter_queue(&mut self, now: u64, client: &mut ClientMachine) {
        let Some(session) = self.session else { return };
        let lock = draw_lock(&mut self.choices);
        let place = Place::new(Queue::Lock, &lock, Rule::First, session, self.last);
        // Some programs do not want to wait.
        let waits =
            if self.choices.chance(1, 4) { self.choices.between(1, 200) * MILLISECOND } else { 1 << 60 };
        let entry = place.entry(None).encode();
        let (token, held, has_left) = (None, None, false);
        self.task = Task::Lock(Some(Turn { lock, place, token, held, leaves_at: now + waits, has_left }));
        self.execute(now, What::Entry, entry, self.patience, client);
    }

    /// Takes the next step of a program in the queue of a lock. Returns when it wants to be woken.
    fn stay_in_queue(&mut self, now: u64, is_over: bool, client: &mut ClientMachine) -> u64 {
        let (Task::Lock(Some(turn)), Some(session)) = (&mut self.task, self.session) else { return u64::MAX };
        let Some(numbers) = client.session(session) else { return u64::MAX };
        if turn.has_left {
            if let Some(removal) = turn.place.removal(numbers).filter(|_| !self.is_asking(What::Removal)) {
                self.execute(now, What::Removal, removal.encode(), self.patience, client);
            }
            return u64::MAX;
        }
        if turn.leaves_at > now && !is_over {
            let (leaves_at, waits) = (turn.leaves_at, turn.token.is_some() && turn.held.is_none());
            if !waits || self.is_asking(What::Turn) {
                return leaves_at;
            }
            if self.rests_until <= now {
                self.wait_for_turn(now, client);
            }
            return leaves_at.min(self.rests_until.max(now + MILLISECOND));
        }
        if turn.held.is_some() && !is_over && self.choices.chance(1, 3) {
            // The program goes silent, as if it had crashed. The lock is free when its session has ended.
            self.lose_session(now, client);
            self.rest(now, 500, 5000);
            return self.rests_until;
        }
        turn.has_left = true;
        turn.place.leave(numbers);
        let held = turn.held.take().map(|held| (turn.lock.clone(), turn.token, held));
        self.stop_relying(now, held, client);
        self.cancel(now, client, |what| matches!(what, What::Entry | What::Turn));
        self.stay_in_queue(now, is_over, client)
    }

    fn wait_for_turn(&mut self, now: u64, client: &mut ClientMachine) {
        let Task::Lock(Some(Turn { place, .. })) = &self.task else { return };
        if let Some(next) = place.query() {
            self.ask(now, What::Turn, query(&next), client);
        }
    }

    /// Records until when the program has relied on a lock: until now, or until its lease ended.
    fn stop_relying(
        &mut self,
        now: u64,
        held: Option<(String, Option<LogIndex>, (LogIndex, u64))>,
        client: &ClientMachine,
    ) {
        let Some((lock, Some(token), (since, from))) = held else { return };
        let until = self.lease_ends(client).min(now).max(from);
        let lock = Bytes::from(lock);
        self.observed.push(Observation::Held(Tenure { lock, token, since, from, until }));
    }

    fn watch(&mut self, now: u64, client: &mut ClientMachine) {
        let Task::Watch { position, .. } = &self.task else { return };
        let (what, next) = match position {
            Some(position) => (What::News, position.query()),
            None => (What::Present, Query::Scan(Scan { limit: 1, ..Scan::of(Range::key("")) })),
        };
        // A watch that stops waiting misses nothing.
        self.cancel(now, client, |what| matches!(what, What::News | What::Present));
        self.ask(now, what, query(&next), client);
        self.rest(now, 50, 7000);
    }

    /// Handles the end of a request.
    pub fn ended(
        &mut self,
        now: u64,
        id: u64,
        result: Result<Reply, ClientError>,
        client: &mut ClientMachine,
    ) {
        let Some(Asked { what, called }) = self.asked.remove(&id) else { return };
        if let (What::Renewal, Ok(Reply::Done { at, .. }), Some(session)) = (what, &result, self.session) {
            self.observed.push(Observation::Executed { session, at: at.index });
        }
        match result {
            Ok(Reply::Opened { session }) => self.session = Some(session),
            Ok(Reply::Ordered { answer, .. }) => match &*answer {
                Ok(_) => self.feature_level = LEASES,
                Err(Refusal::FeatureLevel { current }) => self.feature_level = *current,
                Err(_) => self.rest(now, 100, 1000),
            },
            _ if what == What::End => {}
            Ok(Reply::Done { answer, .. }) if what != What::Renewal => {
                self.on_answer(what, (called, now), &answer, client);
            }
            Ok(Reply::Answer { applied, answer }) => {
                self.on_read(what, (called, now), (applied, &answer), client);
            }
            Ok(_) => {}
            Err(ClientError::SessionExpired) => self.lose_session(now, client),
            Err(_) => match (&mut self.task, what) {
                // The key may be in the queue, or still arrive there.
                (Task::Lock(Some(turn)), What::Entry) => turn.leaves_at = 0,
                (_, What::Renewal | What::Removal | What::Turn) => {}
                _ => self.rest(now, 50, 500),
            },
        }
    }

    /// Handles the answer to a transaction.
    fn on_answer(
        &mut self,
        what: What,
        (called, returned): (u64, u64),
        answer: &[u8],
        client: &mut ClientMachine,
    ) {
        let Ok(Ok(done)) = decode_answer::<Transacted>(answer) else {
            // A transaction is refused if the cluster was restored from a backup with an earlier feature level.
            self.feature_level = FEATURE_LEVEL_FIRST;
            return self.lose_session(returned, client);
        };
        match (&mut self.task, what) {
            (Task::Lock(Some(turn)), What::Entry) => {
                turn.token = Some(done.at);
                turn.place.entered(done.at);
            }
            (Task::Lock(turn), What::Removal) => {
                if let Some(turn) = turn.take() {
                    let key = turn.place.key().clone();
                    self.observed.push(Observation::Left { key, at: done.at });
                }
                self.rest(returned, 5, 250);
                if self.choices.chance(1, 4) {
                    self.end_session(returned, client);
                }
            }
            _ => self.accounts.learn(&done),
        }
        self.observed.push(Observation::Transacted { done, called, returned });
    }

    /// Handles the answer to a query, of a state that was applied up to an index.
    fn on_read(
        &mut self,
        what: What,
        (called, returned): (u64, u64),
        (applied, answer): (LogIndex, &[u8]),
        client: &mut ClientMachine,
    ) {
        match (&mut self.task, what) {
            (Task::Lock(Some(turn)), What::Turn) => {
                let Ok(has_news) = turn.place.answered(applied, answer) else {
                    return self.lose_session(returned, client);
                };
                if !has_news {
                    // Only a node that has too many clients answers without a change.
                    self.rest(returned, 200, 201);
                } else if turn.place.query().is_none() {
                    turn.held = Some((applied, returned));
                    turn.leaves_at = returned + nanos(draw_hold(&mut self.choices));
                }
            }
            (Task::Watch { number, range, position: Some(position) }, What::News) => {
                let after = position.after();
                match position.answered(applied, answer) {
                    Ok(changes) => {
                        let (watch, range) = (self.number << 32 | *number, range.clone());
                        self.observed.push(Observation::Watched(Watched { watch, range, after, changes }));
                    }
                    Err(_) => {
                        self.task = Task::Watch { number: *number, range: range.clone(), position: None }
                    }
                }
                // Some changes come together, and some watchers are far behind.
                let most = if self.choices.chance(1, 10) { 4000 } else { 300 };
                self.rest(returned, 5, most);
            }
            (Task::Watch { number, range, position }, What::Present) => {
                // Before the first transaction the map keeps no changes.
                if let Ok(Ok(page)) = decode_answer::<Page>(answer)
                    && page.at > LogIndex::default()
                {
                    *position = Some(WatchPosition::new(range.clone(), page.at));
                    *number += 1;
                }
                self.rest(returned, 5, 300);
            }
            (_, What::Accounts) => {
                if let Ok(Ok(page)) = decode_answer::<Page>(answer) {
                    self.accounts.read(&page);
                    let range = all_accounts().range;
                    self.observed.push(Observation::Scanned { range, page, called, returned });
                }
            }
            _ => {}
        }
    }

    /// Ends the session, which the program does not need any more.
    fn end_session(&mut self, now: u64, client: &mut ClientMachine) {
        if let Some(session) = self.session {
            self.lose_session(now, client);
            let id = self.note(What::End, now);
            client.handle(at(now), ClientInput::End { id, session, until: at(now) + self.patience });
        }
    }

    /// Stops using the session, and what belongs to it.
    fn lose_session(&mut self, now: u64, client: &mut ClientMachine) {
        if let Task::Lock(turn) = &mut self.task
            && let Some(Turn { lock, token, held: Some(held), .. }) = turn.take()
        {
            self.stop_relying(now, Some((lock, token, held)), client);
        }
        self.cancel(now, client, |what| {
            !matches!(what, What::News | What::Present | What::FeatureLevel | What::End)
        });
        self.session = None;
        self.renews_at = 0;
    }

    fn rest(&mut self, now: u64, least: u64, most: u64) {
        self.rests_until = now + self.choices.between(least, most) * MILLISECOND;
    }
}

fn query(query: &Query) -> Request {
    Request::Query { query: query.encode() }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rivven_cluster::client::{ClientOutput, Nodes};
    use rivven_cluster::id::{BootId, NodeId, Term, Token};
    use rivven_cluster::kv::KeyValue;
    use rivven_cluster::ledger::ClusterState;
    use rivven_cluster::partition::metadata::command::Registration;
    use rivven_cluster::raft::{Content, Position};
    use rivven_cluster::rng::Seed;
    use rivven_cluster::session::{Applied, ClusterTime};
    use rivven_cluster::state_machine::StateMachine;

    use super::*;
    use crate::checkers::Coordination;
    use crate::scenario::shape::Shape;
    use crate::workload::app::Recorded;

    /// A cluster of one node, which answers at once.
    struct Cluster {
        state: ClusterState,
        map: Recorded<KeyValue>,
        last: LogIndex,
        checker: Coordination,
    }

    impl Cluster {
        fn start() -> Cluster {
            let mut cluster = Cluster {
                state: ClusterState::default(),
                map: Recorded::new(KeyValue::default(), true),
                last: LogIndex::new(1),
                checker: Coordination::new(true),
            };
            let address = "node1:1".parse().unwrap();
            let node = Registration::new(NodeId::new(1).unwrap(), Token::new(0), BootId::new(1), address);
            let node = Command::RegisterNode(Registration { features: LEASES, ..node });
            cluster.apply(0, &Proposal::Metadata(Box::new(node)));
            cluster
        }

        fn answer(&mut self, now: u64, request: &Request) -> Reply {
            if let Request::Query { query } = request {
                return Reply::Answer { applied: self.last, answer: self.map.query(query) };
            }
            let Request::Propose(proposal) = request else { panic!("{request:?}") };
            self.apply(now, proposal)
        }

        fn apply(&mut self, now: u64, proposal: &Proposal) -> Reply {
            self.last = self.last.next();
            let at = Position { index: self.last, term: Term::new(2) };
            let entry = proposal.seal(ClusterTime::default().after(Duration::from_nanos(now)));
            let level = self.state.metadata().feature_level();
            let applied = self.state.apply_to(at, &entry, &mut self.map);
            self.checker.committed(at.index, Some(&Content::Command(entry)), level);
            self.map.take_executed().iter().for_each(|executed| self.checker.executed(executed));
            self.map.take_ended().into_iter().for_each(|end| self.checker.session_ended(end));
            match applied {
                Applied::Answered { at, answer, .. } => Reply::Done { at, answer },
                Applied::Opened(session) => Reply::Opened { session },
                Applied::Expired => Reply::Expired,
                Applied::Metadata(ordered) => {
                    Reply::Ordered { at: ordered.at, answer: Box::new(ordered.answer) }
                }
                Applied::Listed(..) | Applied::Malformed => panic!("{applied:?}"),
            }
        }
    }

    /// Plays the programs for this number of seconds. `wrong` changes what they have learned.
    fn play(seconds: u64, wrong: impl Fn(&mut Observation)) -> Coordination {
        let mut cluster = Cluster::start();
        let begin = |number| {
            let nodes = Nodes::new(vec!["node1:1".parse().unwrap()]);
            let choices = Seed::new(1).stream("participant", number);
            let participant = Participant::new(number, Duration::from_secs(1), choices);
            (participant, ClientMachine::new(nodes, Seed::new(number)))
        };
        let mut programs: Vec<(Participant, ClientMachine)> = (0..6).map(begin).collect();
        let mut waking: BTreeSet<(u64, usize)> = (0..6).map(|place| (MILLISECOND, place)).collect();
        while let Some((now, place)) = waking.pop_first() {
            let (participant, client) = &mut programs[place];
            let is_over = now > seconds * 1000 * MILLISECOND;
            client.handle_timeout(at(now));
            let mut wakes_at = participant.next(now, is_over, client);
            while let Some(output) = client.poll() {
                match output {
                    ClientOutput::Send { id, attempt, request, .. } => {
                        let outcome = Ok(cluster.answer(now, &request));
                        client.handle(at(now), ClientInput::Answered { id, attempt, outcome });
                    }
                    ClientOutput::Done { id, result } => {
                        participant.ended(now, id, result, client);
                        wakes_at = participant.next(now, is_over, client);
                    }
                }
            }
            for mut observation in participant.take_observed() {
                wrong(&mut observation);
                cluster.checker.observed(observation);
            }
            if !participant.is_done() {
                let over = (seconds * 1000 + 1) * MILLISECOND;
                let wakes_at = if now < over { wakes_at.min(over) } else { wakes_at };
                waking.insert((wakes_at.max(now + MILLISECOND), place));
            }
        }
        cluster.checker
    }

    #[test]
    fn clients_reach_every_rare_branch_and_invariants_hold() {
        let checker = play(60, |_| {});
        assert_eq!(checker.judge(&Shape::light(60)), vec![Ok(()); 5]);
        let marks = checker.marks();
        assert!(marks.iter().all(|(_, count)| *count > 0), "{marks:?}");
    }

    #[test]
    fn a_client_that_relies_on_its_lock_for_too_long_is_a_violation() {
        let checker = play(60, |observation| {
            if let Observation::Held(tenure) = observation {
                tenure.until += 5000 * MILLISECOND;
            }
        });
        assert!(checker.judge(&Shape::light(60)).iter().any(Result::is_err));
    }

    #[test]
    fn transactions_differ_from_commands_with_tickets() {
        let transaction = Transaction::new().then(Operation::hold("rivven/lock/1/a/1", "alone"));
        assert_eq!(transaction_in(&transaction.encode()), Some(transaction.clone()));
        assert_eq!(transaction_in(&Transaction::new().encode()), Some(Transaction::new()));
        let ticket = Ticket { client: u64::from(TRANSACTION), operation: 1 };
        assert_eq!(transaction_in(&ticket.wrap(&transaction.encode())), None);
    }
}
