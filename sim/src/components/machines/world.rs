//! Draws the entries of the log, and applies them to both replicas and to the models.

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

use super::entries::{self, CallerInfo, control, with_caller_info};
use super::keys::{self, Keys};
use super::marks::Mark;
use super::replica::{Call, Replica};
use super::sessions::{Session, SessionUse};
use super::tokens;
use super::typed::{self, Counter, Total};
use crate::cluster::checkers::model::tokens::{DAY, Enrollment};
use crate::cluster::world::identities::node_id;
use crate::components::Counts;
use crate::kit::runtime::choice::pick;

const STEPS: usize = 200;
/// Number of changes that fill the tables of tokens and admissions.
const FLOOD: usize = 500;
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

pub(super) struct World {
    rng: Stream,
    narrates: bool,
    pub(super) marks: Counts,
    index: LogIndex,
    time: ClusterTime,
    map_since: u16,
    machine_since: u16,
    empty: Replica,
    /// The replica that only applies entries.
    steady: Replica,
    /// The replica that is restored from its snapshot at random points.
    restored: Replica,
    keys: Keys,
    total: Total,
    sessions: SortedMap<LogIndex, Session>,
    enrollment: Enrollment,
}

impl World {
    pub(super) fn new(mut rng: Stream, narrates: bool) -> World {
        let (map_since, machine_since) = *pick(&mut rng, &[(1, 1), (1, 2), (2, 1)]);
        let counter = Counter { reports_keys: rng.chance(1, 2), ..Counter::default() };
        let machine = WithMap::new(Typed::new(counter)).map_since(map_since).machine_since(machine_since);
        let empty = Replica { state: ClusterState::default(), machine };
        World {
            keys: Keys::new(&mut rng),
            // The log of a restored cluster begins far ahead.
            index: LogIndex::new(*pick(&mut rng, &[1, 1 << 41])),
            rng,
            narrates,
            marks: Counts::default(),
            time: ClusterTime::default(),
            map_since,
            machine_since,
            steady: empty.clone(),
            restored: empty.clone(),
            empty,
            total: Total::default(),
            sessions: SortedMap::new(),
            enrollment: Enrollment::default(),
        }
    }

    pub(super) fn run(&mut self) {
        let lowered_knob = |knob| {
            // The groups are joined until half of their limit remains, which must not be 0.
            let lowest = if knob == Knob::ChangeGroups { 2 } else { 1 };
            Some((knob, NonZeroU16::new(*pick(&mut self.rng, &[0, 0, lowest, 2, 4]))?))
        };
        let _scope = KNOBS.into_iter().filter_map(lowered_knob).collect::<Knobs>().enter();
        let address = "host:1".parse().expect("an address");
        let new = Registration::new(node_id(1), Token::new(1), BootId::new(1), address);
        self.apply_metadata(Command::RegisterNode(Registration { features: FEATURE_LEVEL, ..new }));
        for _ in 0..self.rng.below(FEATURE_LEVEL.into()) {
            self.raise_level();
        }
        for _ in 0..STEPS {
            self.step();
        }
        if self.rng.chance(1, 32) {
            for _ in 0..FLOOD {
                self.enroll(true);
            }
        }
        self.restore();
    }

    fn step(&mut self) {
        let time = self.time;
        let level = self.steady.level();
        match self.rng.below(100) {
            0 => self.raise_level(),
            1 | 2 => {
                let rules = RulesInForce::new(typed::NAME, typed::VERSION_MAX.min(self.steady.version() + 1));
                self.apply(&control(time, entries::IN_FORCE, &rules));
            }
            3 => self.time = time.after(DAY / 3),
            4..=8 => self.time = time.after(Duration::from_millis(500 * self.rng.below(4))),
            9 => self.index = LogIndex::new(self.index.value() + self.rng.below(1 << 22)),
            10..=12 => self.restore(),
            13 | 14 => drop(self.apply(&control(time, entries::TIMER, &()))),
            15 if level >= ACCESS_CHANGES => drop(self.apply(&control(time, entries::BEGIN_LINEAGE, &7_u64))),
            16 if level >= ACCESS_CHANGES => self.terminate(),
            17 | 18 => self.change_policy(),
            19..=33 => self.enroll(false),
            34..=40 => self.open(),
            41..=48 => {
                let command = self.random_command();
                self.apply(&Proposal::Command(command).seal(time));
            }
            49..=64 => self.query(),
            _ => self.use_session(),
        }
    }

    fn raise_level(&mut self) {
        let from = self.steady.level();
        self.apply_metadata(Command::SetFeatureLevel { from, to: from + 1 });
        assert_eq!(self.steady.level(), FEATURE_LEVEL.min(from + 1), "wrong feature level");
    }

    fn apply_metadata(&mut self, command: Command) {
        self.apply(&Proposal::Metadata(Box::new(command)).seal(self.time));
    }

    fn restore(&mut self) {
        tokens::check(&self.enrollment, &self.steady.state);
        let snapshot = self.restored.snapshot();
        assert!(snapshot == self.steady.snapshot(), "the snapshots of the replicas differ");
        self.restored = self.empty.clone();
        self.restored.restore(&mut self.rng, &snapshot);
        assert!(self.restored.state == self.steady.state, "a snapshot changed the cluster state");
        assert!(self.restored.machine.map() == self.steady.machine.map(), "a snapshot changed the keys");
        self.marks.add(Mark::Restored, 1);
    }

    fn change_policy(&mut self) {
        let Some(CallerInfo { caller, .. }) = self.random_caller_info() else { return };
        let grants = Grant::all(Access::Read, "a");
        let change = match self.rng.below(3) {
            0 => Change::Restrict(caller, grants),
            1 => Change::Grant(caller, grants),
            _ => Change::Revoke(Revocation::Name(caller)),
        };
        let was_restricted = self.steady.state.policy().grants_of(&caller).is_some();
        self.apply(&control(self.time, entries::ACCESS, &change));
        let is_restricted = self.steady.state.policy().grants_of(&caller).is_some();
        assert!(
            matches!(change, Change::Restrict(..)) || is_restricted == was_restricted,
            "`{change}` restricts"
        );
    }

    fn enroll(&mut self, floods: bool) {
        let change = tokens::random_change(&self.enrollment, &mut self.rng, floods);
        self.apply(&control(self.time, entries::ENROLL, &change));
        let last = self.enrollment.last;
        let has_capacity = self.enrollment.apply(self.time.elapsed(), change);
        self.marks.add(Mark::EnrollmentFull, u64::from(!has_capacity));
        self.marks.add(Mark::Admitted, u64::from(self.enrollment.last > last));
    }

    fn open(&mut self) {
        let owner = self.random_caller_info();
        let lifetime = Duration::from_secs(*pick(&mut self.rng, &[1, 2, 60]));
        let is_full = self.steady.state.sessions() >= Knob::Sessions.or(SESSIONS_MAX);
        let evicts = is_full && self.steady.level() < SESSIONS_END;
        for session in self.sessions.values_mut() {
            session.may_be_evicted |= evicts;
        }
        let Applied::Opened(id) =
            self.apply(&with_caller_info(owner, Proposal::Open { lifetime }.seal(self.time)))
        else {
            assert!(
                (is_full && !evicts) || owner.is_some_and(|it| it.is_restricted),
                "a session was refused"
            );
            return;
        };
        self.sessions.insert(
            id,
            Session { owner, lifetime, expires: self.time.after(lifetime), ..Session::default() },
        );
    }

    fn terminate(&mut self) {
        let Some(id) = self.random_session() else { return };
        let release = *pick(&mut self.rng, &[Release::AtExpiry, Release::UnsafeImmediate]);
        self.session(id).is_ended = true;
        if release == Release::UnsafeImmediate {
            self.session(id).expires = self.time;
        }
        self.apply(&control(self.time, entries::END_SESSIONS, &(vec![id], release)));
    }

    fn use_session(&mut self) {
        let Some(id) = self.random_session() else { return self.open() };
        let Session { owner, next, .. } = self.sessions[&id];
        let other_callers_in_four = if owner.is_none() { 3 } else { 1 };
        let caller_info =
            if self.rng.chance(other_callers_in_four, 4) { self.random_caller_info() } else { owner };
        let has_command = self.steady.level() < LEASES || self.rng.chance(4, 5);
        let number = match self.rng.below(4) {
            0 if !has_command => Ticket::END,
            0 if caller_info == owner => next.saturating_sub(self.rng.below(5)),
            _ => next,
        };
        let ticket = Ticket { session: id, number, oldest: if self.rng.chance(1, 10) { next } else { 0 } };
        let command = if has_command { self.random_command() } else { Bytes::new() };
        let applied =
            self.apply(&with_caller_info(caller_info, Proposal::Once { ticket, command }.seal(self.time)));
        let session = self.sessions.get_mut(&id).expect("the session was drawn");
        session.check(self.time, &SessionUse { ticket, caller_info, has_command }, &applied, &mut self.marks);
        session.is_ended |=
            number == Ticket::END && applied != Applied::Expired && self.steady.level() >= SESSIONS_END;
    }

    fn query(&mut self) {
        let replica = if self.rng.chance(1, 2) { &self.steady } else { &self.restored };
        if replica.version() >= self.map_since {
            self.keys.check_query(&mut self.rng, &replica.machine, &mut self.marks);
        }
        if replica.version() >= self.machine_since {
            self.total.check_query(&mut self.rng, &replica.machine);
        }
    }

    fn apply(&mut self, entry: &[u8]) -> Applied {
        let after = self.index;
        let watch = if self.picks_key_value_store() {
            Query::Watch { range: keys::random_range(&mut self.rng), after }.encode()
        } else {
            self.total.watch()
        };
        let watched = self.restored.machine.waits_for(&watch);
        self.index = after.next();
        let at = Position { index: self.index, term: Term::new(1) };
        if self.narrates {
            let head = entry[..entry.len().min(60)].escape_ascii();
            println!("{} at {:?}, level {}: {head}", at.index, self.time.elapsed(), self.steady.level());
        }
        let result = self.steady.apply(at, entry);
        assert!(
            result == self.restored.apply(at, entry),
            "the replicas apply entry {} differently",
            at.index
        );
        let (applied, calls) = result;
        assert!(applied != Applied::Malformed, "entry {} was not understood", at.index);
        let has_steps = calls.len() > 1;
        for call in calls {
            self.check_call(entry, call);
        }
        if has_steps {
            self.keys.check_watches(after, &self.steady.machine, &mut self.marks);
        }
        if let Some(prefix) = watched
            && self.restored.machine.waits_for(&watch).is_none()
            && let Some(changed) = self.restored.machine.changed_keys(after)
        {
            assert!(changed.iter().any(|key| key.starts_with(&prefix)), "entry {} wakes no watch", at.index);
        }
        applied
    }

    fn check_call(&mut self, entry: &[u8], call: Call) {
        match call {
            Call::Command { context, command, answer } if command.starts_with(&own_command(b"")) => {
                self.total.check_command(&context, &command, &answer);
            }
            Call::Command { context, command, answer } => {
                keys::check_growth(&command, &self.steady.machine);
                self.keys.check_command(&context, &command, &answer);
            }
            Call::Ended(id) => {
                if self.narrates {
                    println!("  session {id} ends");
                }
                let ticket = rivven_cluster::session::command_in(entry).and_then(|(ticket, _)| ticket);
                let is_requested = ticket.is_some_and(|it| it.session == id && it.number == Ticket::END);
                let session = &self.sessions[&id];
                assert!(
                    is_requested || session.may_be_evicted || session.expires <= self.time,
                    "session {id} ends early"
                );
                self.keys.end_session(self.index, id);
            }
        }
    }

    fn session(&mut self, id: LogIndex) -> &mut Session {
        self.sessions.get_mut(&id).expect("the session was drawn")
    }

    fn random_session(&mut self) -> Option<LogIndex> {
        let needs_live = self.rng.chance(7, 8);
        let sessions =
            self.sessions.iter().filter(|(_, it)| !needs_live || (!it.is_ended && self.time < it.expires));
        let recent: Vec<LogIndex> = sessions.rev().take(3).map(|(id, _)| *id).collect();
        if recent.is_empty() { None } else { Some(*pick(&mut self.rng, &recent)) }
    }

    fn random_caller_info(&mut self) -> Option<CallerInfo> {
        let name = *pick(&mut self.rng, &["a.client", "b.client", "c.operator", "client", "operator"]);
        let caller_info = CallerInfo {
            caller: name.parse().expect("a principal"),
            is_restricted: name.ends_with(".client"),
        };
        if self.steady.level() >= ACCESS_CONTROL && self.rng.chance(2, 3) { Some(caller_info) } else { None }
    }

    fn random_command(&mut self) -> Bytes {
        if self.picks_key_value_store() {
            self.keys.random_command(&mut self.rng)
        } else {
            typed::random_command(&mut self.rng)
        }
    }

    /// Draws whether a request is for the key-value store or for the typed state machine.
    fn picks_key_value_store(&mut self) -> bool {
        let version = self.steady.version();
        version < self.machine_since || (version >= self.map_since && self.rng.chance(4, 5))
    }
}
