//! Draws the entries of the log, and applies them to both replicas and to the models.
//!
//! [`Proposal::seal`] encodes an entry with its cluster time. [`LEASES`], [`SESSIONS_END`], [`ACCESS_CONTROL`] and
//! [`ACCESS_CHANGES`] are the feature levels that introduce these features.

use core::num::NonZeroU16;
use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::access::{ACCESS_CHANGES, ACCESS_CONTROL, Access, Change, Grant, Revocation};
use rivven_cluster::id::{BootId, LogIndex, Term, Token};
use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::kv::{Query, WithMap, own_command};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::metadata::command::Registration;
use rivven_cluster::partition::metadata::{Command, FEATURE_LEVEL};
use rivven_cluster::raft::Position;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::{
    Applied, ClusterTime, LEASES, Proposal, Release, SESSIONS_END, SESSIONS_MAX, Ticket,
};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::RulesInForce;
use rivven_cluster::{StateMachine as _, Typed};
use serde::Serialize;

use super::entries::{self, CallerInfo, control_entry, with_caller_info};
use super::keys::{self, KeyValueChecker};
use super::marks::Mark;
use super::replica::{ApplyResult, Call, Replica};
use super::sessions::{Session, SessionRequest};
use super::tokens;
use super::typed::{self, Counter, CounterModel};
use crate::cluster::checkers::model::tokens::{Change as EnrollmentChange, DAY, Enrollment};
use crate::cluster::world::identities::node_id;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::pick;

const STEP_COUNT: usize = 200;
/// Number of changes that suffice to fill the tables of tokens and admissions.
const FLOOD_CHANGE_COUNT: usize = 500;
/// The internal limits of the library that a run may lower.
const KNOBS: [Knob; 8] = [
    Knob::HistoryChanges,
    Knob::ChangeGroups,
    Knob::ScanKeys,
    Knob::ScanBytes,
    Knob::Sessions,
    Knob::SessionsPerEntry,
    Knob::SessionAnswers,
    Knob::MapChunk,
];

/// An index like that at which the log begins after a restore from a backup.
const HIGH_START_INDEX: u64 = 1 << 41;
/// The lineage, which distinguishes a cluster from its restored copies, in each `BEGIN_LINEAGE` entry. Any value will do.
const LINEAGE: u64 = 7;
/// Number of bytes of each entry that are printed.
const PRINTED_BYTES_MAX: usize = 60;

/// One of the two parts of the application.
enum ApplicationPart {
    Store,
    Counter,
}

pub(super) struct World {
    rng: Stream,
    verbose: bool,
    pub(super) marks: MarkCounts,
    last_applied_index: LogIndex,
    /// The cluster time that the next entry carries.
    cluster_time: ClusterTime,
    /// First version of the application that has the key-value store.
    store_version_min: u16,
    /// First version of the application that has the counter.
    counter_version_min: u16,
    /// A replica in its initial state, into which snapshots are restored.
    empty_replica: Replica,
    /// The replica that only applies entries.
    reference_replica: Replica,
    /// The replica that is restored from its snapshot at random points.
    restored_replica: Replica,
    store_checker: KeyValueChecker,
    counter_model: CounterModel,
    /// The model of each session that was ever opened, by its ID.
    sessions: SortedMap<LogIndex, Session>,
    /// The model of the join tokens and admissions.
    enrollment: Enrollment,
}

impl World {
    pub(super) fn new(mut rng: Stream, verbose: bool) -> World {
        // The application begins with both parts, or gains one of them in version 2.
        let (store_version_min, counter_version_min) = *pick(&mut rng, &[(1, 1), (1, 2), (2, 1)]);
        let counter = Counter { reports_keys: rng.chance(1, 2), ..Counter::default() };
        let machine =
            WithMap::new(Typed::new(counter)).map_since(store_version_min).machine_since(counter_version_min);
        let empty_replica = Replica { cluster_state: ClusterState::default(), machine };
        World {
            store_checker: KeyValueChecker::new(&mut rng),
            last_applied_index: LogIndex::new(*pick(&mut rng, &[1, HIGH_START_INDEX])),
            rng,
            verbose,
            marks: MarkCounts::default(),
            cluster_time: ClusterTime::default(),
            store_version_min,
            counter_version_min,
            reference_replica: empty_replica.clone(),
            restored_replica: empty_replica.clone(),
            empty_replica,
            counter_model: CounterModel::default(),
            sessions: SortedMap::new(),
            enrollment: Enrollment::default(),
        }
    }

    pub(super) fn run(&mut self) {
        // The lowered limits apply until this guard is dropped.
        let _knobs_guard = self.random_knobs().enter();
        self.register_node();
        let initial_raise_count = self.rng.below(FEATURE_LEVEL.into());
        for _ in 0..initial_raise_count {
            self.raise_feature_level();
        }
        for _ in 0..STEP_COUNT {
            self.step();
        }
        if self.rng.chance(1, 32) {
            for _ in 0..FLOOD_CHANGE_COUNT {
                let change = tokens::random_addition(&self.enrollment, &mut self.rng);
                self.apply_enrollment_change(change);
            }
        }
        self.restore_and_compare();
    }

    /// Lowers some of the limits, so that a short log reaches them.
    fn random_knobs(&mut self) -> Knobs {
        let mut lowered_knobs = Vec::new();
        for knob in KNOBS {
            // The store merges its groups of changes down to half of their limit, so that limit must be at least 2.
            let lowest_limit = if knob == Knob::ChangeGroups { 2 } else { 1 };
            // `None` keeps the normal limit.
            let limit_choices =
                [None, None, NonZeroU16::new(lowest_limit), NonZeroU16::new(2), NonZeroU16::new(4)];
            if let Some(limit) = *pick(&mut self.rng, &limit_choices) {
                lowered_knobs.push((knob, limit));
            }
        }
        Knobs::from_iter(lowered_knobs)
    }

    /// Registers a node that supports every feature level, so that the level can be raised.
    fn register_node(&mut self) {
        let address = "host:1".parse().expect("an address");
        let registration = Registration::new(node_id(1), Token::new(1), BootId::new(1), address);
        self.apply_metadata(Command::RegisterNode(Registration { features: FEATURE_LEVEL, ..registration }));
    }

    /// Takes one random action. An action that the feature level does not allow is replaced by the use of a session.
    fn step(&mut self) {
        let feature_level = self.reference_replica.feature_level();
        match self.rng.below(100) {
            0 => self.raise_feature_level(),
            1 | 2 => self.raise_version(),
            3 => self.advance_time(DAY / 3),
            4..=8 => {
                let duration = Duration::from_millis(500 * self.rng.below(4));
                self.advance_time(duration);
            }
            9 => self.skip_indexes(),
            10..=12 => self.restore_and_compare(),
            // An entry without content, which fires the state machine's timer if that is due.
            13 | 14 => self.apply_control(entries::TIMER, &()),
            15 if feature_level >= ACCESS_CHANGES => self.apply_control(entries::BEGIN_LINEAGE, &LINEAGE),
            16 if feature_level >= ACCESS_CHANGES => self.terminate_session(),
            17 | 18 => self.change_policy(),
            19..=33 => {
                let change = tokens::random_change(&self.enrollment, &mut self.rng);
                self.apply_enrollment_change(change);
            }
            34..=40 => self.open_session(),
            // A command outside of any session.
            41..=48 => {
                let command = self.random_command();
                self.apply_entry(&Proposal::Command(command).seal(self.cluster_time));
            }
            49..=64 => self.check_random_query(),
            _ => self.apply_session_request(),
        }
    }

    fn advance_time(&mut self, duration: Duration) {
        self.cluster_time = self.cluster_time.after(duration);
    }

    /// Lets the log index jump ahead by up to about four million.
    fn skip_indexes(&mut self) {
        self.last_applied_index = LogIndex::new(self.last_applied_index.value() + self.rng.below(1 << 22));
    }

    /// Activates the next version of the application, or the highest one again.
    fn raise_version(&mut self) {
        let version = typed::VERSION_MAX.min(self.reference_replica.application_version() + 1);
        self.apply_control(entries::RULES_IN_FORCE, &RulesInForce::new(typed::NAME, version));
    }

    fn raise_feature_level(&mut self) {
        let current_level = self.reference_replica.feature_level();
        self.apply_metadata(Command::SetFeatureLevel { from: current_level, to: current_level + 1 });
        assert_eq!(
            self.reference_replica.feature_level(),
            FEATURE_LEVEL.min(current_level + 1),
            "wrong feature level"
        );
    }

    fn apply_metadata(&mut self, command: Command) {
        self.apply_entry(&Proposal::Metadata(Box::new(command)).seal(self.cluster_time));
    }

    /// Applies a control entry, which only a leader can create.
    fn apply_control(&mut self, kind: u8, content: &impl Serialize) {
        self.apply_entry(&control_entry(self.cluster_time, kind, content));
    }

    /// Replaces the restored replica with one that is built from its snapshot, and compares the replicas.
    fn restore_and_compare(&mut self) {
        tokens::check_against_model(&self.enrollment, &self.reference_replica.cluster_state);
        let snapshot = self.restored_replica.snapshot();
        assert!(snapshot == self.reference_replica.snapshot(), "the snapshots of the replicas differ");
        self.restored_replica = self.empty_replica.clone();
        self.restored_replica.restore(&mut self.rng, &snapshot);
        assert!(
            self.restored_replica.cluster_state == self.reference_replica.cluster_state,
            "a snapshot changed the cluster state"
        );
        assert!(
            self.restored_replica.machine.map() == self.reference_replica.machine.map(),
            "a snapshot changed the keys"
        );
        self.marks.add(Mark::Restored, 1);
    }

    /// Restricts or revokes a caller, or adds to its grants.
    fn change_policy(&mut self) {
        let Some(CallerInfo { caller, .. }) = self.random_caller_info() else { return };
        let key_prefix = "a";
        let grants = Grant::all(Access::Read, key_prefix);
        let change = match self.rng.below(3) {
            0 => Change::Restrict(caller, grants),
            1 => Change::Grant(caller, grants),
            _ => Change::Revoke(Revocation::Name(caller)),
        };
        let was_restricted = self.reference_replica.cluster_state.policy().grants_of(&caller).is_some();
        self.apply_control(entries::ACCESS, &change);
        let is_restricted = self.reference_replica.cluster_state.policy().grants_of(&caller).is_some();
        // Only `Restrict` may change whether a caller is restricted.
        assert!(
            matches!(change, Change::Restrict(..)) || is_restricted == was_restricted,
            "`{change}` restricts"
        );
    }

    /// Applies a change of the join tokens or admissions to the replicas and to the model.
    fn apply_enrollment_change(&mut self, change: EnrollmentChange) {
        self.apply_control(entries::ENROLL, &change);
        let highest_admitted_id_before = self.enrollment.last;
        let has_capacity = self.enrollment.apply(self.cluster_time.elapsed(), change);
        self.marks.add_if(Mark::EnrollmentFull, !has_capacity);
        let highest_admitted_id = self.enrollment.last;
        self.marks.add_if(Mark::Admitted, highest_admitted_id != highest_admitted_id_before);
    }

    fn open_session(&mut self) {
        let owner = self.random_caller_info();
        let lifetime = Duration::from_secs(*pick(&mut self.rng, &[1, 2, 60]));
        let open_session_count = self.reference_replica.cluster_state.sessions();
        // The knob overrides the constant if this run has lowered it.
        let session_count_max = Knob::Sessions.or(SESSIONS_MAX);
        let is_full = open_session_count >= session_count_max;
        // Below the feature level `SESSIONS_END`, a full table evicts a session. From that level on, it refuses the new session.
        let evicts_session = is_full && self.reference_replica.feature_level() < SESSIONS_END;
        if evicts_session {
            for session in self.sessions.values_mut() {
                session.may_be_evicted = true;
            }
        }
        let entry = with_caller_info(owner, Proposal::Open { lifetime }.seal(self.cluster_time));
        let Applied::Opened(id) = self.apply_entry(&entry) else {
            let has_no_capacity = is_full && !evicts_session;
            // A restricted client has a quota of sessions, which the model does not track.
            let has_quota = owner.is_some_and(|owner| owner.is_restricted);
            assert!(has_no_capacity || has_quota, "a session was refused");
            return;
        };
        self.sessions.insert(
            id,
            Session { owner, lifetime, expires_at: self.cluster_time.after(lifetime), ..Session::default() },
        );
    }

    /// Ends a session as an operator does.
    fn terminate_session(&mut self) {
        let Some(id) = self.random_session() else { return };
        // The session's ephemeral keys are released when its lifetime is over, or at once.
        let release = *pick(&mut self.rng, &[Release::AtExpiry, Release::UnsafeImmediate]);
        self.session_mut(id).is_ended = true;
        if release == Release::UnsafeImmediate {
            self.session_mut(id).expires_at = self.cluster_time;
        }
        self.apply_control(entries::END_SESSIONS, &(vec![id], release));
    }

    /// Applies a command, a retry, a renewal or the end of a session, sometimes from a caller that does not own it.
    fn apply_session_request(&mut self) {
        let Some(id) = self.random_session() else { return self.open_session() };
        let Session { owner, next_sequence, .. } = self.sessions[&id];
        let has_random_caller = if owner.is_none() { self.rng.chance(3, 4) } else { self.rng.chance(1, 4) };
        let caller_info = if has_random_caller { self.random_caller_info() } else { owner };
        // A request without a command renews or ends the session.
        let supports_leases = self.reference_replica.feature_level() >= LEASES;
        let has_command = !supports_leases || self.rng.chance(4, 5);
        let is_end_or_retry = self.rng.chance(1, 4);
        let sequence = if is_end_or_retry && !has_command {
            Ticket::END
        } else if is_end_or_retry && caller_info == owner {
            // The owner retries one of its last commands.
            next_sequence.saturating_sub(self.rng.below(5))
        } else {
            next_sequence
        };
        let acknowledges_answers = self.rng.chance(1, 10);
        // No sequence number is below 0, so 0 acknowledges nothing.
        let acknowledged_below = if acknowledges_answers { next_sequence } else { 0 };
        let ticket = Ticket { session: id, number: sequence, oldest: acknowledged_below };
        let command = if has_command { self.random_command() } else { Bytes::new() };
        // `Once` is a request in a session, which is applied at most once.
        let entry = with_caller_info(caller_info, Proposal::Once { ticket, command }.seal(self.cluster_time));
        let applied = self.apply_entry(&entry);
        let request = SessionRequest { ticket, caller_info, has_command };
        let session = self.sessions.get_mut(&id).expect("the session was drawn");
        session.check_result(self.cluster_time, &request, &applied, &mut self.marks);
        let is_end_accepted = sequence == Ticket::END && applied != Applied::Expired;
        if is_end_accepted && self.reference_replica.feature_level() >= SESSIONS_END {
            session.is_ended = true;
        }
    }

    fn check_random_query(&mut self) {
        let replica = if self.rng.chance(1, 2) { &self.reference_replica } else { &self.restored_replica };
        if replica.application_version() >= self.store_version_min {
            self.store_checker.check_query(&mut self.rng, &replica.machine, &mut self.marks);
        }
        if replica.application_version() >= self.counter_version_min {
            self.counter_model.check_query(&mut self.rng, &replica.machine);
        }
    }

    /// Applies the next entry to both replicas, and checks its results and the watches that it must wake.
    fn apply_entry(&mut self, entry: &[u8]) -> Applied {
        let previous_index = self.last_applied_index;
        let watch = self.random_watch();
        // The prefix of the keys that the watch waits for. `None` if it does not wait.
        let watched_prefix = self.restored_replica.machine.waits_for(&watch);
        self.last_applied_index = previous_index.next();
        let position = Position { index: self.last_applied_index, term: Term::new(1) };
        if self.verbose {
            let printed_bytes = entry[..entry.len().min(PRINTED_BYTES_MAX)].escape_ascii();
            println!(
                "{} at {:?}, level {}: {printed_bytes}",
                position.index,
                self.cluster_time.elapsed(),
                self.reference_replica.feature_level()
            );
        }
        let result = self.reference_replica.apply(position, entry);
        assert!(
            result == self.restored_replica.apply(position, entry),
            "the replicas apply entry {} differently",
            position.index
        );
        let ApplyResult { applied, calls } = result;
        assert!(applied != Applied::Malformed, "entry {} was not understood", position.index);
        // An entry calls the state machine several times if it both ends a session and has a command, or ends several sessions.
        let has_several_calls = calls.len() > 1;
        for call in calls {
            self.check_call(entry, call);
        }
        if has_several_calls {
            self.store_checker.check_watch_of_each_key(
                previous_index,
                &self.reference_replica.machine,
                &mut self.marks,
            );
        }
        // A node wakes a watch only if a changed key has its prefix, so a watch that no longer waits needs such a key.
        if let Some(prefix) = watched_prefix
            && self.restored_replica.machine.waits_for(&watch).is_none()
            && let Some(changed_keys) = self.restored_replica.machine.changed_keys(previous_index)
        {
            assert!(
                changed_keys.iter().any(|key| key.starts_with(&prefix)),
                "entry {} wakes no watch",
                position.index
            );
        }
        applied
    }

    /// Draws a query that waits for a change after the last applied entry.
    fn random_watch(&mut self) -> Bytes {
        match self.random_part() {
            ApplicationPart::Store => {
                let range = keys::random_range(&mut self.rng);
                Query::Watch { range, after: self.last_applied_index }.encode()
            }
            ApplicationPart::Counter => self.counter_model.watch_query(),
        }
    }

    /// Compares a call of the state machine, which `entry` has caused, with the models.
    fn check_call(&mut self, entry: &[u8], call: Call) {
        // The wrapped empty command is just the prefix that routes a command to the counter.
        let counter_prefix = own_command(b"");
        match call {
            Call::Command { context, command, answer } if command.starts_with(&counter_prefix) => {
                self.counter_model.check_command(&context, &command, &answer);
            }
            Call::Command { context, command, answer } => {
                keys::check_growth(&command, &self.reference_replica.machine);
                self.store_checker.check_command(&context, &command, &answer);
            }
            Call::SessionEnded(id) => {
                if self.verbose {
                    println!("  session {id} ends");
                }
                let is_requested = requests_session_end(entry, id);
                let session = &self.sessions[&id];
                assert!(
                    is_requested || session.may_be_evicted || session.expires_at <= self.cluster_time,
                    "session {id} ends early"
                );
                self.store_checker.end_session(self.last_applied_index, id);
            }
        }
    }

    fn session_mut(&mut self, id: LogIndex) -> &mut Session {
        self.sessions.get_mut(&id).expect("the session was drawn")
    }

    /// Draws one of the three newest sessions. Usually, only live sessions count.
    fn random_session(&mut self) -> Option<LogIndex> {
        let must_be_live = self.rng.chance(7, 8);
        let candidates =
            self.sessions.iter().filter(|(_, session)| !must_be_live || session.is_live(self.cluster_time));
        let newest_ids: Vec<LogIndex> = candidates.rev().take(3).map(|(id, _)| *id).collect();
        if newest_ids.is_empty() { None } else { Some(*pick(&mut self.rng, &newest_ids)) }
    }

    /// Draws the caller that an entry names, if any. Below the feature level `ACCESS_CONTROL`, no entry names one.
    fn random_caller_info(&mut self) -> Option<CallerInfo> {
        let name = *pick(&mut self.rng, &["a.client", "b.client", "c.operator", "client", "operator"]);
        let caller_info = CallerInfo {
            caller: name.parse().expect("a principal"),
            is_restricted: name.ends_with(".client"),
        };
        if self.reference_replica.feature_level() >= ACCESS_CONTROL && self.rng.chance(2, 3) {
            Some(caller_info)
        } else {
            None
        }
    }

    fn random_command(&mut self) -> Bytes {
        match self.random_part() {
            ApplicationPart::Store => self.store_checker.random_command(&mut self.rng),
            ApplicationPart::Counter => typed::random_command(&mut self.rng),
        }
    }

    /// Draws one of the parts that the active version has.
    fn random_part(&mut self) -> ApplicationPart {
        let version = self.reference_replica.application_version();
        if version < self.counter_version_min {
            return ApplicationPart::Store;
        }
        if version < self.store_version_min {
            return ApplicationPart::Counter;
        }
        if self.rng.chance(4, 5) { ApplicationPart::Store } else { ApplicationPart::Counter }
    }
}

/// Returns whether an entry is a client's request to end this session.
fn requests_session_end(entry: &[u8], session_id: LogIndex) -> bool {
    let Some((Some(ticket), _command)) = rivven_cluster::session::command_in(entry) else { return false };
    ticket.session == session_id && ticket.number == Ticket::END
}
