//! (Ours, not from a paper) A session expires after its lifetime without use, in cluster time: not earlier, nor much later.
//!
//! The checker reads the times, sessions and commands from the committed log to compute the entry that ends each
//! session. It compares that entry with the one at which the state machines were notified of the end.
//!
//! A session may expire late while there is no leader or the leader is paused. Once the cluster is healthy again, the
//! leader must append an entry in time, even if no client sends a command.
//!
//! A *lease* is a session. *Cluster time* is the time that leaders write into entries, and counts from bootstrap. A *restricted*
//! client is one that the access policy limits to its grants. `LEASES`, `SESSIONS_END` and `ACCESS_CHANGES` are feature levels.
//! `Knob::X.or(default)` is the value of a limit in this run, since the simulator may lower it.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::access::{ACCESS_CHANGES, Principal};
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::session::{
    ANSWERS_MAX, ENDED_AT_ONCE, LEASES, LEASES_MAX, Release, SESSIONS_END, Termination, Ticket, time_in,
};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;

use super::{Rule, Verdict, violated};
use crate::cluster::app::SessionEnd;

/// Index of the enum variant that opens a session, in the encoding of a log entry.
const OPEN_SESSION_TAG: u32 = 2;
/// First byte of an entry that begins with its caller: the client that has proposed it.
const CALLER_TAG: u8 = 7;
/// One in this many slots of the session table is reserved for unrestricted clients.
const RESERVED_SLOTS_DIVISOR: usize = 16;

/// The sessions, as the committed log describes them.
#[derive(Default)]
pub struct Leases {
    /// Latest cluster time in the log.
    cluster_time: Duration,
    /// By session ID, which is the index of the entry that has opened the session.
    open_sessions: SortedMap<LogIndex, OpenSession>,
    /// Ends of sessions that the state machines have to learn of.
    expected_ends: SortedMap<SessionEnd, EndCause>,
    /// Ends of sessions that a state machine has learned of.
    notified_ends: BTreeSet<SessionEnd>,
    /// Number of commands that only renewed a session.
    renewal_count: u64,
    /// Simulated time until which the client of each session has relied on it, in nanoseconds.
    relied_until_ns: SortedMap<LogIndex, u64>,
}

/// What a command of a session does, beside renewing the session.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CommandEffect {
    /// The session has ended, or the command is a duplicate or empty.
    NotExecuted,
    /// It is executed.
    Executes,
    /// It ends the session.
    EndsSession,
}

struct OpenSession {
    /// The client that the session belongs to; `None` if the entry that opened it had no caller.
    owner: Option<Principal>,
    /// The first restricted client that has sent a command while there was no owner. No other restricted client may send one.
    claimant: Option<Principal>,
    /// Whether an operator has terminated it. It then accepts no command, and stays open until it expires.
    is_terminated: bool,
    lifetime: Duration,
    /// Cluster time at which it expires.
    expires_at: Duration,
    /// Lowest sequence number of a command that may still be executed.
    executable_number_min: u64,
    /// Sequence numbers of the commands that were executed, from `executable_number_min` on.
    executed_numbers: BTreeSet<u64>,
}

enum EndCause {
    /// The client has asked for the end, so its time is not checked.
    Requested,
    Expired(Expiry),
}

struct Expiry {
    lifetime: Duration,
    /// Cluster time between the end of the lifetime and the entry that ended the session.
    delay: Duration,
    /// Simulated time when the entry was committed, in nanoseconds.
    committed_at_ns: u64,
}

impl Leases {
    /// Returns the ID and the lifetime of each open session.
    pub(super) fn lifetimes(&self) -> impl Iterator<Item = (&LogIndex, &Duration)> + Clone {
        self.open_sessions.iter().map(|(session_id, session)| (session_id, &session.lifetime))
    }

    /// Advances the cluster time to that of the committed entry at `index`. Returns the IDs of the sessions that expire at this
    /// entry, earliest first. `now_ns` is the simulated time.
    pub fn advance_time(
        &mut self,
        index: LogIndex,
        entry: &[u8],
        feature_level: u16,
        now_ns: u64,
    ) -> Vec<LogIndex> {
        if let Some(entry_time) = time_in(entry) {
            let since_bootstrap = entry_time.elapsed();
            self.cluster_time = self.cluster_time.max(since_bootstrap);
        }
        let mut expired = Vec::new();
        for (session_id, session) in &self.open_sessions {
            if session.expires_at <= self.cluster_time {
                expired.push((session.expires_at, *session_id));
            }
        }
        expired.sort_unstable();
        // From this feature level on, one entry ends only a limited number of sessions.
        if feature_level >= LEASES {
            expired.truncate(Knob::SessionsPerEntry.or(ENDED_AT_ONCE));
        }
        for (expires_at, session_id) in &expired {
            let lifetime = self.open_sessions.remove(session_id).expect("it was open").lifetime;
            // State machines are not notified below this feature level.
            if feature_level >= LEASES {
                let expiry =
                    Expiry { lifetime, delay: self.cluster_time - *expires_at, committed_at_ns: now_ns };
                self.expected_ends
                    .insert(SessionEnd { session: *session_id, index }, EndCause::Expired(expiry));
            }
        }
        expired.into_iter().map(|(_, session_id)| session_id).collect()
    }

    /// Checks whether an entry opens a session in a full table, which below `SESSIONS_END` evicts one that may be in use.
    pub fn evicts_session(&self, entry: &[u8], feature_level: u16) -> bool {
        // Only a table whose limit the simulator has lowered becomes full.
        let is_table_full = self.open_sessions.len() >= Knob::Sessions.or(usize::MAX);
        feature_level < SESSIONS_END && is_table_full && opens_session(entry)
    }

    /// Applies an entry without a command: it opens a session unless the table is full, or it terminates sessions.
    pub fn apply_session_entry(&mut self, index: LogIndex, entry: &[u8], feature_level: u16) {
        if let Some(Termination { sessions: terminated_ids, release, .. }) = Termination::in_entry(entry) {
            for (_, session) in self.open_sessions.iter_mut().filter(|(id, _)| terminated_ids.contains(id)) {
                session.is_terminated = true;
                // With this option, the operator does not wait for the rest of the lifetime.
                if release == Release::UnsafeImmediate {
                    session.expires_at = session.expires_at.min(self.cluster_time);
                }
            }
        }
        let Some(lifetime) = opened_session_lifetime(entry) else { return };
        let (caller, _) = split_caller(entry);
        let owner = caller.map(|caller| caller.principal);
        let is_restricted = caller.is_some_and(|caller| caller.is_restricted);
        let capacity = Knob::Sessions.or(LEASES_MAX);
        let live_sessions = self.open_sessions.values().filter(|session| !session.is_terminated);
        let mut used_slots = live_sessions.clone().count();
        if is_restricted && feature_level >= ACCESS_CHANGES {
            // For a restricted client, its own sessions count twice, and the reserved slots count as used.
            let own_session_count = live_sessions.filter(|session| session.owner == owner).count();
            let reserved_slots = capacity / RESERVED_SLOTS_DIVISOR;
            used_slots += own_session_count + reserved_slots;
        }
        if used_slots < capacity {
            let expires_at = self.cluster_time + lifetime;
            let executed_numbers = BTreeSet::new();
            self.open_sessions.insert(
                index,
                OpenSession {
                    owner,
                    claimant: None,
                    is_terminated: false,
                    lifetime,
                    expires_at,
                    executable_number_min: 0,
                    executed_numbers,
                },
            );
        }
    }

    /// Returns whether the caller of an entry may use the session in the ticket. The first caller of a session without an owner
    /// becomes its owner, or its claimant if that caller is restricted. A refused entry can still renew the session.
    pub fn admit_caller(
        &mut self,
        entry: &[u8],
        ticket: &Ticket,
        command: &[u8],
        feature_level: u16,
    ) -> bool {
        let Some(session) = self.open_sessions.get_mut(&ticket.session) else { return false };
        if session.expires_at <= self.cluster_time || session.is_terminated {
            return false;
        }
        let (caller, _) = split_caller(entry);
        let Some(EntryCaller { principal, is_restricted }) = caller else { return true };
        if let Some(owner) = session.owner {
            // Unrestricted clients whose certificates have no name share their sessions.
            let are_both_unnamed = owner.name().is_none() && principal.name().is_none();
            return owner == principal || (are_both_unnamed && !is_restricted);
        }
        if feature_level < ACCESS_CHANGES {
            return !is_restricted;
        }
        if !is_restricted {
            session.owner = Some(principal);
            return true;
        }
        // A restricted client uses a session without an owner. With an empty command, it may renew the session, but not end it.
        if command.is_empty() {
            if ticket.number != Ticket::END {
                session.expires_at = self.cluster_time + session.lifetime;
            }
            return false;
        }
        if let Some(claimant) = session.claimant {
            return claimant == principal;
        }
        session.claimant = Some(principal);
        // The claimant cannot repeat the commands that were executed before its claim.
        if let Some(last_number) = session.executed_numbers.last() {
            session.executable_number_min = last_number + 1;
        }
        true
    }

    /// Applies the command at an index to its session: renews the session, detects a duplicate, or ends the session.
    pub fn apply_command(
        &mut self,
        index: LogIndex,
        ticket: &Ticket,
        command: &[u8],
        feature_level: u16,
    ) -> CommandEffect {
        let cluster_time = self.cluster_time;
        let Some(session) = self.open_sessions.get_mut(&ticket.session) else {
            return CommandEffect::NotExecuted;
        };
        if session.expires_at <= cluster_time {
            return CommandEffect::NotExecuted;
        }
        session.expires_at = cluster_time + session.lifetime;
        if !command.is_empty() || feature_level >= SESSIONS_END {
            // The client has received the answers below `ticket.oldest`, so the session forgets those commands.
            session.executable_number_min = session.executable_number_min.max(ticket.oldest);
            session.executed_numbers = session.executed_numbers.split_off(&session.executable_number_min);
        }
        if !command.is_empty() {
            let is_new = ticket.number >= session.executable_number_min
                && !session.executed_numbers.contains(&ticket.number);
            if is_new {
                session.executed_numbers.insert(ticket.number);
            }
            // A session keeps a limited number of answers. A command whose answer is dropped cannot be repeated.
            if session.executed_numbers.len() > Knob::SessionAnswers.or(ANSWERS_MAX)
                && let Some(dropped_number) = session.executed_numbers.pop_first()
            {
                session.executable_number_min = dropped_number + 1;
            }
            return if is_new { CommandEffect::Executes } else { CommandEffect::NotExecuted };
        }
        // An empty command only renews the session, unless it has the sequence number that ends it.
        if feature_level >= SESSIONS_END && ticket.number == Ticket::END {
            self.open_sessions.remove(&ticket.session);
            let end = SessionEnd { session: ticket.session, index };
            self.expected_ends.insert(end, EndCause::Requested);
            return CommandEffect::EndsSession;
        }
        self.renewal_count += 1;
        CommandEffect::NotExecuted
    }

    /// Ends all sessions, as a forced recovery does, and returns their IDs.
    pub fn on_forced_recovery(&mut self) -> Vec<LogIndex> {
        let open_sessions = core::mem::take(&mut self.open_sessions);
        *self = Leases { cluster_time: self.cluster_time, ..Leases::default() };
        open_sessions.into_keys().collect()
    }

    /// Records that a state machine has learned of the end of a session.
    pub fn record_session_end(&mut self, end: SessionEnd) {
        self.notified_ends.insert(end);
    }

    /// Records that a client may rely on a session until a simulated time, in nanoseconds.
    pub fn record_reliance(&mut self, session_id: LogIndex, until_ns: u64) {
        self.relied_until_ns.insert(session_id, until_ns);
    }

    /// Checks that no session has expired before the time that its client was promised.
    ///
    /// `try_excuse(lifetime, expired_at)` returns whether a clock fault explains an early expiry, and counts the exemption.
    /// `expired_at` is in simulated time.
    pub fn check_no_early_expiry(&self, try_excuse: &mut dyn FnMut(Duration, Duration) -> bool) -> Verdict {
        for (SessionEnd { session: session_id, index }, cause) in &self.expected_ends {
            let EndCause::Expired(expiry) = cause else { continue };
            let Some(&relied_until_ns) = self.relied_until_ns.get(session_id) else { continue };
            if relied_until_ns < expiry.committed_at_ns {
                continue;
            }
            if try_excuse(expiry.lifetime, Duration::from_nanos(expiry.committed_at_ns)) {
                continue;
            }
            let early_by = Duration::from_nanos(relied_until_ns - expiry.committed_at_ns);
            let description = format!(
                "session {session_id} expired at index {index}, {early_by:?} before its client expected that"
            );
            return violated(Rule::Leases, description);
        }
        Ok(())
    }

    /// Returns an open session whose lifetime is not longer than `lifetime_max`.
    pub fn short_lived_session(&self, lifetime_max: Duration) -> Option<LogIndex> {
        self.open_sessions
            .iter()
            .find(|(_, session)| session.lifetime <= lifetime_max)
            .map(|(session_id, _)| *session_id)
    }

    /// Returns the indexes at which sessions have ended.
    pub fn end_indexes(&self) -> BTreeSet<LogIndex> {
        self.expected_ends.keys().map(|end| end.index).collect()
    }

    /// Returns the number of commands that only renewed a session.
    pub fn renewal_count(&self) -> u64 {
        self.renewal_count
    }

    /// Compares the ends in the log with those that the state machines have learned of. The log was read up to `last_read_index`, and
    /// some state machine has applied it up to `applied_index`.
    pub fn check_notified_ends(&self, last_read_index: LogIndex, applied_index: LogIndex) -> Verdict {
        let is_unexpected =
            |end: &&SessionEnd| end.index <= last_read_index && !self.expected_ends.contains_key(*end);
        if let Some(SessionEnd { session: session_id, index }) = self.notified_ends.iter().find(is_unexpected)
        {
            let expected_index =
                self.expected_ends.keys().find(|end| end.session == *session_id).map(|end| end.index);
            let description = format!(
                "session {session_id} ended at index {index}, by the times in the log it ends at {expected_index:?}"
            );
            return violated(Rule::Leases, description);
        }
        let last_checked_index = last_read_index.min(applied_index);
        let is_missed =
            |end: &&SessionEnd| end.index <= last_checked_index && !self.notified_ends.contains(*end);
        if let Some(SessionEnd { session: session_id, index }) = self.expected_ends.keys().find(is_missed) {
            let description =
                format!("no state machine has learned that session {session_id} ended at index {index}");
            return violated(Rule::Leases, description);
        }
        Ok(())
    }

    /// Checks that no session ended later than `delay_max` after its lifetime, once the cluster was healthy. `healthy_since_ns` is
    /// the simulated time from which the cluster counts as healthy.
    pub fn check_expiry_delays(&self, healthy_since_ns: u64, delay_max: Duration) -> Verdict {
        for (SessionEnd { session: session_id, .. }, cause) in &self.expected_ends {
            if let EndCause::Expired(Expiry { delay, committed_at_ns, .. }) = cause
                && *committed_at_ns >= healthy_since_ns
                && *delay > delay_max
            {
                let description =
                    format!("session {session_id} of a healthy cluster ended {delay:?} too late");
                return violated(Rule::Leases, description);
            }
        }
        Ok(())
    }
}

/// The caller that an entry names.
#[derive(Clone, Copy)]
struct EntryCaller {
    principal: Principal,
    is_restricted: bool,
}

/// Splits an entry into its caller, if it names one, and the rest.
fn split_caller(entry: &[u8]) -> (Option<EntryCaller>, &[u8]) {
    let Some(after_tag) = entry.strip_prefix(&[CALLER_TAG]) else { return (None, entry) };
    let Ok(((principal, is_restricted), caller_length)) = codec::decode_prefix(after_tag) else {
        return (None, entry);
    };
    (Some(EntryCaller { principal, is_restricted }), &after_tag[caller_length..])
}

fn opens_session(entry: &[u8]) -> bool {
    opened_session_lifetime(entry).is_some()
}

/// Returns the lifetime of the session that an entry opens, or `None` for any other entry.
pub(super) fn opened_session_lifetime(entry: &[u8]) -> Option<Duration> {
    let (_, body) = split_caller(entry);
    let (tag, _cluster_time, lifetime_ms): (u32, u64, u64) = codec::decode(body).ok()?;
    (tag == OPEN_SESSION_TAG).then_some(Duration::from_millis(lifetime_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rivven_cluster::session::{ClusterTime, Proposal};

    const SESSION: LogIndex = LogIndex::new(2);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn at(elapsed: Duration) -> ClusterTime {
        ClusterTime::default().after(elapsed)
    }

    /// A log in which a session of two seconds is opened at second 1 and renewed at second 2. It ends at index 5, which
    /// has the time `ends`.
    fn log(ends: Duration) -> Leases {
        let mut leases = Leases::default();
        let open_entry = Proposal::Open { lifetime: seconds(2) }.seal(at(seconds(1)));
        leases.advance_time(SESSION, &open_entry, LEASES, 0);
        leases.apply_session_entry(SESSION, &open_entry, LEASES);
        let ticket = Ticket { session: SESSION, number: 1, oldest: 1 };
        let renewal = Proposal::Once { ticket, command: Bytes::new() }.seal(at(seconds(2)));
        assert_eq!(leases.advance_time(LogIndex::new(3), &renewal, LEASES, 0), []);
        assert_eq!(leases.apply_command(LogIndex::new(3), &ticket, b"", LEASES), CommandEffect::NotExecuted);
        let command = |time| Proposal::Command(Bytes::from("a")).seal(at(time));
        assert_eq!(leases.advance_time(LogIndex::new(4), &command(seconds(3)), LEASES, 0), []);
        assert_eq!(leases.advance_time(LogIndex::new(5), &command(ends), LEASES, 7), [SESSION]);
        leases
    }

    fn check(ends: &[u64]) -> Verdict {
        let mut leases = log(seconds(4));
        for index in ends.iter() {
            leases.record_session_end(SessionEnd { session: SESSION, index: LogIndex::new(*index) });
        }
        leases.check_notified_ends(LogIndex::new(5), LogIndex::new(5))
    }

    #[test]
    fn early_or_unnoticed_session_expiry_is_a_violation() {
        assert_eq!(check(&[5]), Ok(()));
        assert!(check(&[4]).is_err(), "it was renewed");
        assert!(check(&[5, 4]).is_err(), "one node was too early");
        assert!(check(&[]).is_err(), "its keys are never deleted");
    }

    #[test]
    fn late_session_expiry_in_a_healthy_cluster_is_a_violation() {
        assert_eq!(log(seconds(5)).check_expiry_delays(0, seconds(1)), Ok(()));
        assert_eq!(
            log(seconds(6)).check_expiry_delays(8, seconds(1)),
            Ok(()),
            "the cluster was not healthy yet"
        );
        assert!(log(seconds(6)).check_expiry_delays(7, seconds(1)).is_err());
    }

    #[test]
    fn duplicate_command_is_not_applied() {
        let mut leases = Leases::default();
        leases.apply_session_entry(
            SESSION,
            &Proposal::Open { lifetime: seconds(2) }.seal(at(seconds(0))),
            LEASES,
        );
        let index = LogIndex::new(9);
        let renew = |leases: &mut Leases, number, oldest, command: &[u8]| {
            leases.apply_command(index, &Ticket { session: SESSION, number, oldest }, command, SESSIONS_END)
        };
        assert_eq!(renew(&mut leases, 1, 1, b"a"), CommandEffect::Executes);
        assert_eq!(renew(&mut leases, 1, 1, b"a"), CommandEffect::NotExecuted);
        assert_eq!(renew(&mut leases, 3, 3, b"a"), CommandEffect::Executes);
        assert_eq!(renew(&mut leases, 2, 2, b"a"), CommandEffect::NotExecuted, "its client has given it up");
        assert_eq!(renew(&mut leases, Ticket::END, 4, b""), CommandEffect::EndsSession);
        assert_eq!(renew(&mut leases, 4, 4, b"d"), CommandEffect::NotExecuted);
        assert_eq!(leases.end_indexes(), BTreeSet::from([index]));
    }
}
