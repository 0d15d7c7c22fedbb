//! What sessions promise, held against a state machine that counts.

use core::assert_matches;
use std::sync::Arc;

use super::table::Session;
use super::*;
use crate::base::features::{ACCESS_CHANGES, LEASES, SESSIONS_END};
use crate::base::id::{LogIndex, Term};
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::raft::Position;

/// Sessions around a state machine that counts how often it executed anything.
#[derive(Default)]
struct Counter {
    sessions: Sessions,
    index: u64,
    executed: u64,
}

impl Counter {
    fn apply(&mut self, millis: u64, proposal: &Proposal) -> Applied {
        self.index += 1;
        let at = Position { index: LogIndex::new(self.index), term: Term::new(1) };
        let executed = &mut self.executed;
        let entry = proposal.seal(ClusterTime(millis));
        let execute = |_: &[u8]| {
            *executed += 1;
            Bytes::from(executed.to_string())
        };
        self.sessions.apply(at, &entry, execute, |_| unreachable!("nothing is asked of the metadata"))
    }

    fn open(&mut self, millis: u64, lifetime: u64) -> LogIndex {
        match self.apply(millis, &Proposal::Open { lifetime: Duration::from_secs(lifetime) }) {
            Applied::Opened(session) => session,
            other @ (Applied::Answered { .. }
            | Applied::Listed(..)
            | Applied::Metadata(_)
            | Applied::Expired
            | Applied::Malformed) => panic!("{other:?}"),
        }
    }
}

fn once(session: LogIndex, number: u64, oldest: u64) -> Proposal {
    let ticket = Ticket { session, number, oldest };
    Proposal::Once { ticket, command: Bytes::from_static(b"count") }
}

#[test]
fn duplicate_command_is_applied_once_and_gets_the_same_response() {
    let mut counter = Counter::default();
    let session = counter.open(0, 60);
    let first = counter.apply(1, &once(session, 7, 0));
    let Applied::Answered { at, answer, is_new: true } = first else { panic!("{first:?}") };
    counter.apply(2, &once(session, 8, 0));
    let again = counter.apply(3, &once(session, 7, 0));
    assert_eq!(again, Applied::Answered { at, answer, is_new: false });
    assert_eq!(counter.executed, 2);
}

#[test]
fn acknowledged_responses_are_discarded_and_their_commands_never_reapplied() {
    let mut counter = Counter::default();
    let session = counter.open(0, 60);
    counter.apply(1, &once(session, 1, 0));
    counter.apply(1, &once(session, 2, 2));
    assert_eq!(counter.apply(1, &once(session, 1, 0)), Applied::Expired);
    assert_eq!(counter.executed, 2);
}

#[test]
fn session_expires_after_its_lifetime_in_cluster_time() {
    let mut counter = Counter::default();
    let session = counter.open(0, 10);
    counter.apply(9_000, &once(session, 1, 0));
    counter.apply(18_999, &Proposal::Command(Bytes::new()));
    assert_eq!(counter.sessions.count(), 1, "using it has put its end off");
    counter.apply(19_000, &Proposal::Command(Bytes::new()));
    assert_eq!(counter.sessions.count(), 0);
    assert_eq!(counter.apply(19_001, &once(session, 2, 0)), Applied::Expired);
}

#[test]
fn cluster_time_is_monotonic() {
    let mut counter = Counter::default();
    counter.open(5_000, 10);
    counter.apply(1_000, &Proposal::Command(Bytes::new()));
    assert_eq!(counter.sessions.time(), ClusterTime(5_000));
}

#[test]
fn full_table_evicts_the_session_that_expires_first() {
    let mut counter = Counter::default();
    let long = counter.open(0, 100);
    let short = counter.open(0, 10);
    for _ in 2..SESSIONS_MAX {
        counter.open(0, 50);
    }
    counter.open(0, 50);
    assert_eq!(counter.sessions.count(), SESSIONS_MAX);
    assert_eq!(counter.apply(1, &once(short, 1, 0)), Applied::Expired);
    assert_matches!(counter.apply(1, &once(long, 1, 0)), Applied::Answered { .. });
}

#[test]
fn session_caches_a_bounded_number_of_responses() {
    let mut counter = Counter::default();
    let session = counter.open(0, 60);
    let many = to_u64(ANSWERS_MAX) + 1;
    for number in 0..many {
        counter.apply(1, &once(session, number, 0));
    }
    assert_eq!(counter.apply(1, &once(session, 0, 0)), Applied::Expired);
    assert_matches!(counter.apply(1, &once(session, 1, 0)), Applied::Answered { is_new: false, .. });
}

#[test]
fn snapshot_contains_sessions_and_their_cached_responses() {
    let mut counter = Counter::default();
    let session = counter.open(0, 60);
    let first = counter.apply(1, &once(session, 1, 0));
    let table = codec::encode(&counter.sessions.snapshot_parts());
    let sessions = Sessions::from_snapshot_parts(codec::decode_state(&table).unwrap());
    assert_eq!(sessions, counter.sessions);
    counter.sessions = sessions;
    let again = counter.apply(2, &once(session, 1, 0));
    let (Applied::Answered { answer, .. }, Applied::Answered { answer: remembered, is_new: false, .. }) =
        (&first, &again)
    else {
        panic!("{first:?} {again:?}")
    };
    assert_eq!(answer, remembered);
}

#[test]
fn undecodable_entry_is_malformed_and_changes_nothing() {
    let mut sessions = Sessions::default();
    let at = Position { index: LogIndex::new(2), term: Term::new(1) };
    let applied = sessions.apply(
        at,
        &[0xff; 4],
        |_| unreachable!("nothing is executed"),
        |_| unreachable!("nothing is asked of the metadata"),
    );
    assert_eq!((applied, sessions), (Applied::Malformed, Sessions::default()));
}

/// All nodes have to make the same of the same entries, those of earlier versions too: that is why the client sends
/// such a command under a new number, and the session does not execute it under its own.
#[test]
fn command_overtaken_by_4_mib_of_responses_needs_a_new_sequence_number() {
    let mut sessions = Sessions::default();
    let mut apply = |index: u64, proposal: &Proposal| {
        let at = Position { index: LogIndex::new(index), term: Term::new(1) };
        let entry = proposal.seal(ClusterTime(index));
        sessions.apply(at, &entry, |_| Bytes::from(vec![0; 1024 * 1024]), |_| unreachable!())
    };
    apply(1, &Proposal::Open { lifetime: Duration::from_secs(60) });
    // Six commands of one client are under way at once; the first one finds a busy leader, and comes again.
    for number in 2..=6 {
        assert_matches!(apply(number, &once(LogIndex::new(1), number, 1)), Applied::Answered { .. });
    }
    assert_eq!(apply(7, &once(LogIndex::new(1), 1, 1)), Applied::Expired);
    let anew = apply(8, &once(LogIndex::new(1), 7, 7));
    assert_matches!(anew, Applied::Answered { is_new: true, .. });
}

/// What the state machine learns from the log.
#[derive(Debug, Eq, PartialEq)]
enum MachineCall {
    Ended(LogIndex),
    Executed(Option<LogIndex>, Bytes),
}

/// Sessions of a cluster of some feature level, and what its state machine has learned.
struct Leases {
    level: u16,
    sessions: Sessions,
    index: u64,
    learned: Vec<MachineCall>,
}

impl Leases {
    fn at_level(level: u16) -> Leases {
        Leases { level, sessions: Sessions::default(), index: 0, learned: Vec::new() }
    }

    fn apply_entry(&mut self, entry: &[u8]) -> Applied {
        self.index += 1;
        let at = Position { index: LogIndex::new(self.index), term: Term::new(1) };
        let learned = &mut self.learned;
        self.sessions.apply_with_callback(
            self.level,
            at,
            entry,
            |_, call| {
                let (news, answer) = match call {
                    Call::SessionEnded(session) => (MachineCall::Ended(session), ""),
                    Call::Execute { session, command, .. } => {
                        (MachineCall::Executed(session, Bytes::copy_from_slice(command)), "executed")
                    }
                    Call::Control(_) => return Bytes::new(),
                };
                learned.push(news);
                Bytes::from(answer)
            },
            |_| unreachable!("nothing is asked of the metadata"),
        )
    }

    fn apply(&mut self, millis: u64, proposal: &Proposal) -> Applied {
        self.apply_entry(&proposal.seal(ClusterTime(millis)))
    }

    /// Applies the entry that a leader appends when a session ends. Returns the number of sessions that are left.
    fn pass(&mut self, millis: u64) -> usize {
        let applied = self.apply_entry(&seal_time(ClusterTime(millis)));
        assert_matches!(applied, Applied::Answered { is_new: false, .. });
        self.sessions.count()
    }

    /// Opens sessions that last for ten seconds.
    fn open(&mut self, millis: u64, count: usize) -> Vec<LogIndex> {
        let open = Proposal::Open { lifetime: Duration::from_secs(10) };
        let opened = (0..count).map(|_| match self.apply(millis, &open) {
            Applied::Opened(session) => session,
            other @ (Applied::Answered { .. }
            | Applied::Listed(..)
            | Applied::Metadata(_)
            | Applied::Expired
            | Applied::Malformed) => panic!("{other:?}"),
        });
        opened.collect()
    }
}

fn empty(session: LogIndex, number: u64, oldest: u64) -> Proposal {
    Proposal::Once { ticket: Ticket { session, number, oldest }, command: Bytes::new() }
}

fn plain(command: &'static str) -> Proposal {
    Proposal::Command(Bytes::from(command))
}

#[test]
fn an_empty_command_renews_a_lease_and_does_nothing_else() {
    let mut leases = Leases::at_level(LEASES);
    let session = leases.open(0, 1)[0];
    let executed = leases.apply(1, &once(session, 1, 1));
    let renewed = leases.apply(9_000, &empty(session, 2, 2));
    assert_matches!(&renewed, Applied::Answered { answer, is_new: false, .. } if answer.is_empty());
    let Applied::Answered { at, answer, is_new: true } = executed else { panic!("{executed:?}") };
    let again = leases.apply(9_000, &once(session, 1, 1));
    assert_eq!(again, Applied::Answered { at, answer, is_new: false }, "the answer is still stored");
    assert_eq!(leases.learned, [MachineCall::Executed(Some(session), "count".into())]);
    leases.apply(18_999, &empty(session, 3, 3));
    assert_eq!((leases.pass(28_998), leases.pass(28_999)), (1, 0));
    assert_eq!(leases.apply(28_999, &empty(session, 4, 4)), Applied::Expired);
}

#[test]
fn one_entry_expires_a_bounded_number_of_leases_and_later_entries_the_rest() {
    let mut leases = Leases::at_level(LEASES);
    let sessions = leases.open(0, 2 * ENDED_AT_ONCE + 1);
    assert_eq!(leases.sessions.next_expiry(), Some(ClusterTime(10_000)));
    assert_eq!(leases.pass(9_999), 2 * ENDED_AT_ONCE + 1);
    assert_eq!([0; 4].map(|_| leases.pass(10_000)), [ENDED_AT_ONCE + 1, 1, 0, 0]);
    assert_eq!(leases.learned, sessions.into_iter().map(MachineCall::Ended).collect::<Vec<_>>());
    assert_eq!(leases.sessions.next_expiry(), None);
}

#[test]
fn expired_lease_awaiting_removal_is_not_renewed() {
    let mut leases = Leases::at_level(LEASES);
    let sessions = leases.open(0, 2 * ENDED_AT_ONCE + 2);
    let [.., first, last] = sessions[..] else { unreachable!("there are more") };
    leases.pass(10_000);
    // This entry ends as many as it may, and two are left.
    assert_eq!(leases.apply(10_000, &empty(last, 1, 1)), Applied::Expired);
    assert_eq!(leases.sessions.count(), 2);
    leases.learned.clear();
    assert_eq!(leases.apply(10_000, &once(first, 1, 1)), Applied::Expired);
    assert_eq!(leases.learned, [MachineCall::Ended(first), MachineCall::Ended(last)], "nothing is executed");
}

#[test]
fn state_machine_is_notified_of_lease_expiry_before_the_command_is_applied() {
    let mut leases = Leases::at_level(LEASES);
    let ended = leases.open(0, 1)[0];
    let lasting = leases.open(5_000, 1)[0];
    leases.apply(10_000, &once(lasting, 1, 1));
    leases.apply(20_000, &plain("next"));
    let expected = [
        MachineCall::Ended(ended),
        MachineCall::Executed(Some(lasting), "count".into()),
        MachineCall::Ended(lasting),
        MachineCall::Executed(None, "next".into()),
    ];
    assert_eq!(leases.learned, expected);
}

#[test]
fn below_level_3_sessions_expire_all_at_once_without_notification() {
    let mut sessions = Leases::at_level(LEASES - 1);
    let first = sessions.open(0, 2 * ENDED_AT_ONCE)[0];
    let executed = sessions.apply(1_000, &empty(first, 1, 1));
    assert_matches!(
        executed,
        Applied::Answered { is_new: true, .. },
        "an empty command is one like any other"
    );
    sessions.apply(10_000, &plain("next"));
    assert_eq!(sessions.sessions.count(), 1);
    sessions.apply(11_000, &plain("last"));
    assert_eq!(sessions.sessions.count(), 0);
    let executed = [(Some(first), ""), (None, "next"), (None, "last")];
    assert_eq!(
        sessions.learned,
        executed.map(|(session, command)| MachineCall::Executed(session, command.into()))
    );
}

/// The level can be raised while sessions are open.
#[test]
fn existing_sessions_become_leases_when_the_feature_level_is_raised() {
    let mut leases = Leases::at_level(LEASES - 1);
    let session = leases.open(0, 1)[0];
    leases.level = LEASES;
    leases.apply(5_000, &empty(session, 1, 1));
    assert_eq!((leases.pass(14_999), leases.pass(15_000)), (1, 0));
    assert_eq!(leases.learned, [MachineCall::Ended(session)]);
}

/// As many sessions as there can be. The last one ends first.
fn full(level: u16) -> Leases {
    let most = to_u64(LEASES_MAX);
    let open = (1..=most).map(|id| {
        let ends = ClusterTime(2 * most - id);
        let session = Session {
            lifetime_ms: 10_000,
            expires_at: ends,
            oldest_number: 0,
            answers: SortedMap::new(),
            cached_bytes: 0,
        };
        (LogIndex::new(id), Arc::new(session))
    });
    let sessions = Sessions::from_snapshot_parts((ClusterTime(0), open.collect()));
    Leases { sessions, index: most, ..Leases::at_level(level) }
}

#[test]
fn at_level_3_a_full_table_evicts_the_lease_that_expires_first() {
    let mut leases = full(LEASES);
    leases.open(0, 1);
    assert_eq!(leases.sessions.count(), LEASES_MAX);
    assert_eq!(leases.learned, [MachineCall::Ended(LogIndex::new(LEASES_MAX.try_into().unwrap()))]);
}

#[test]
fn from_level_4_a_full_table_rejects_new_sessions() {
    let mut leases = full(SESSIONS_END);
    let open = Proposal::Open { lifetime: Duration::from_secs(10) };
    assert_eq!(leases.apply(0, &open), Applied::Expired);
    assert_eq!((leases.sessions.count(), &leases.learned[..]), (LEASES_MAX, &[][..]));
    leases.apply(0, &empty(LogIndex::new(7), Ticket::END, 0));
    assert_eq!(leases.learned, [MachineCall::Ended(LogIndex::new(7))]);
    leases.open(0, 1);
}

#[test]
fn client_can_end_its_session_from_level_4() {
    for level in [LEASES, SESSIONS_END] {
        let mut leases = Leases::at_level(level);
        let session = leases.open(0, 1)[0];
        let ended = leases.apply(1, &empty(session, Ticket::END, 1));
        assert_matches!(ended, Applied::Answered { is_new: false, .. });
        let is_open = level < SESSIONS_END;
        let again = leases.apply(2, &empty(session, Ticket::END, 1));
        assert_eq!((leases.sessions.count() == 1, again != Applied::Expired), (is_open, is_open));
        assert_eq!(leases.learned.len(), usize::from(!is_open));
    }
}

#[test]
fn renewal_also_acknowledges_responses() {
    for level in [LEASES, SESSIONS_END] {
        let mut leases = Leases::at_level(level);
        let session = leases.open(0, 1)[0];
        leases.apply(1, &once(session, 1, 1));
        leases.apply(2, &empty(session, 0, 2));
        let stored = leases.sessions.open.get(&session).unwrap().cached_bytes;
        assert_eq!(stored > 0, level == LEASES, "an answer of {stored} bytes is left");
    }
}

const OPEN: Proposal = Proposal::Open { lifetime: Duration::from_secs(10) };

impl Leases {
    fn apply_restricted(&mut self, millis: u64, client: &str, proposal: &Proposal) -> Applied {
        let caller_info = CallerInfo { caller: client.parse().unwrap(), is_restricted: true };
        self.apply_entry(&proposal.seal_into(&mut BytesMut::new(), ClusterTime(millis), Some(&caller_info)))
    }

    fn open_all(&mut self, client: &str) -> Vec<LogIndex> {
        let open = || {
            if let Applied::Opened(id) = self.apply_restricted(0, client, &OPEN) { Some(id) } else { None }
        };
        core::iter::from_fn(open).collect()
    }

    fn terminate(&mut self, millis: u64, sessions: &[LogIndex], release: Release) {
        let termination = Termination { sessions: sessions.to_vec(), release };
        self.apply_entry(&ControlEntry::EndSessions(termination).encode_at(ClusterTime(millis)));
    }
}

#[test]
fn each_restricted_client_leaves_sessions_for_the_others() {
    let mut leases = full(ACCESS_CHANGES);
    assert_eq!(leases.apply(0, &OPEN), Applied::Expired);
    let ended = Vec::from_iter((1..=to_u64(LEASES_MAX) / 16 + 100).map(LogIndex::new));
    leases.terminate(0, &ended, Release::AtExpiry);
    let first = leases.open_all("a.client");
    assert_eq!((first.len(), leases.open_all("b.client").len()), (50, 25));
    leases.terminate(0, &first, Release::AtExpiry);
    assert_eq!(leases.open_all("a.client").len(), 38);
    assert_eq!(leases.open(0, 1000).len(), 1000);

    let (names, exceptions) = leases.sessions.owners.snapshot_parts();
    assert!(Owners::restore(names.clone(), exceptions.clone()) == leases.sessions.owners);
}

#[test]
fn ended_session_refuses_renewals_and_keeps_its_keys_until_it_expires() {
    let mut leases = Leases::at_level(ACCESS_CHANGES);
    let sessions = leases.open(0, 2);
    leases.terminate(1000, &sessions, Release::AtExpiry);
    for proposal in [empty(sessions[0], 1, 0), once(sessions[0], 2, 0)] {
        assert_eq!(leases.apply(2000, &proposal), Applied::Expired);
    }
    leases.terminate(3000, &sessions[1..], Release::UnsafeImmediate);
    assert_eq!([3000, 9999, 10_000].map(|millis| leases.pass(millis)), [1, 1, 0]);
    assert_eq!(leases.learned, [sessions[1], sessions[0]].map(MachineCall::Ended));
    assert_eq!(leases.sessions.owners, Owners::default());
}

#[test]
fn lease_without_an_owner_survives_a_restriction_and_discloses_no_answer() {
    let mut leases = Leases::at_level(ACCESS_CHANGES);
    let session = leases.open(0, 1)[0];
    leases.apply(0, &once(session, 1, 0));
    leases.apply_restricted(1, "other.client", &empty(session, Ticket::END, 9));
    leases.apply_restricted(9000, "own.client", &empty(session, 2, 0));
    assert_eq!(leases.pass(18_000), 1);
    assert_eq!(leases.apply_restricted(18_000, "own.client", &once(session, 1, 0)), Applied::Expired);
    let next = leases.apply_restricted(18_000, "own.client", &once(session, 3, 0));
    assert_matches!(next, Applied::Answered { is_new: true, .. });
    assert_eq!(leases.apply_restricted(18_000, "other.client", &once(session, 3, 0)), Applied::Expired);
}
