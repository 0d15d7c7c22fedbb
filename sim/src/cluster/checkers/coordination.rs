//! (Ours) Reads the committed log for the invariants of the [coordination workload](crate::cluster::workload::coordination).
//!
//! These checks compare the log with what the state machines did and what the clients observed. They run at the end,
//! when every node has applied the whole log.
//!
//! A forced recovery or a restore continues the cluster with one node, the *survivor*. That splits the log into two *branches*:
//! the lost one and the survivor's. Each observation is checked on the branch that has its index.
//!
//! The constants `LEASES` and `SYSTEM_KEYS` are the feature levels that introduce those features.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::kv::{Entry, Range, SYSTEM_KEYS, Transacted};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::Durable;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{BIRTH, Content};
use rivven_cluster::session::{LEASES, command_in};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;

use super::Rule;
use super::leases::{CommandEffect, Leases};
use super::mutual_exclusion::{MutualExclusion, Tenure};
use super::transactions::{CommandContext, Transactions};
use super::watches::{WatchResponse, Watches};
use super::{Verdict, groups};
use crate::cluster::app::formats::{
    SESSION_LIFETIME_SECONDS_MAX, decode_transaction, is_modelled_transaction,
};
use crate::cluster::app::{Executed, SessionEnd, Ticket as SimulatorTicket};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::shape::Shape;
use crate::kit::runtime::MILLISECOND;

/// Longest time for which a slow disk can delay the entry that ends a session. In a healthy cluster, a session may end late by
/// this time plus two election timeouts.
const SLOW_DISK_DELAY_MAX: Duration = Duration::from_secs(1);

/// Something that a client of the coordination workload has learned.
#[derive(Clone, Debug)]
pub enum Observation {
    /// A transaction was executed.
    Transacted(Transacted),
    /// A watch was answered.
    Watched(WatchResponse),
    /// A watch was rejected, because the changes after its position were compacted.
    Compacted {
        /// The watched keys.
        range: Range,
        /// Index after which the watch wanted to continue.
        after: LogIndex,
        /// Last index of the longest log at the time of the rejection.
        until: LogIndex,
    },
    /// A command of a session was executed.
    Executed {
        /// ID of the session.
        session: LogIndex,
        /// Index of the command.
        at: LogIndex,
    },
    /// A client may rely on its lease until some time.
    LeaseReliance {
        /// ID of the session.
        session: LogIndex,
        /// Simulated time at which the client stops relying on the lease, in nanoseconds.
        until: u64,
    },
    /// A client has held a lock, a semaphore or a similar recipe until now.
    Held(Tenure),
}

/// The log of a run with the coordination workload, and all observations.
#[derive(Default)]
pub struct Coordination {
    /// Simulated time in nanoseconds.
    now_ns: u64,
    /// Index up to which the log was read.
    last_read_index: LogIndex,
    /// Feature level before the entry at `last_read_index`.
    feature_level: u16,
    /// Highest index that some state machine has applied.
    highest_applied_index: LogIndex,
    /// Whether the models no longer follow the log, so that nothing can be checked. There are two causes:
    ///
    /// - An entry is missing, because a joining node got a snapshot of entries that were not on the leader's own disk yet.
    /// - A full session table has evicted a session.
    is_incomplete: bool,
    /// Number of observations for each rule.
    observation_counts: SortedMap<Rule, u64>,
    leases: Leases,
    transactions: Transactions,
    watches: Watches,
    locks: MutualExclusion,
    /// Session ID of each transaction that was sent in a session, by the index of the transaction.
    transaction_sessions: SortedMap<LogIndex, LogIndex>,
    /// The entries that were read, from which the branch of a survivor is replayed.
    command_entries: Vec<CommandEntry>,
    /// `None` until a forced recovery.
    lost_branch: Option<LostBranch>,
    /// Index after which this branch begins; 0 for the first branch. Reports of state machines up to this index are ignored.
    base_index: LogIndex,
}

/// A log entry that is neither a membership change nor a no-op.
struct CommandEntry {
    index: LogIndex,
    payload: Bytes,
    /// Feature level before the entry.
    feature_level: u16,
}

/// The branch of the log that ended with a forced recovery.
struct LostBranch {
    checker: Box<Coordination>,
    /// Last index of its longest log.
    last_index: LogIndex,
}

impl Observation {
    /// Returns the log index that decides to which branch the observation belongs.
    fn index(&self) -> LogIndex {
        match self {
            Observation::Transacted(transacted) => transacted.at,
            Observation::Watched(watched) => watched.after,
            Observation::Compacted { after, .. } => *after,
            Observation::Executed { session, .. } | Observation::LeaseReliance { session, .. } => *session,
            // A fencing token is a log index.
            Observation::Held(tenure) => tenure.token,
        }
    }
}

impl Coordination {
    /// Creates the checker at `BIRTH`, the position of the initial snapshot of every cluster.
    pub(super) fn new() -> Coordination {
        Coordination { last_read_index: BIRTH.index, ..Coordination::default() }
    }

    /// Ends the current branch at `lost_last_index`, and begins the survivor's branch after `base_index`.
    pub fn on_forced_recovery(
        &mut self,
        survivor_state: &Durable,
        lost_last_index: LogIndex,
        base_index: LogIndex,
    ) {
        let lost_checker = core::mem::replace(self, Coordination::new());
        let snapshot_index =
            survivor_state.snapshot.as_ref().map_or(BIRTH.index, |snapshot| snapshot.at.index);
        for entry in lost_checker.command_entries.iter().filter(|entry| entry.index <= snapshot_index) {
            self.feature_level = entry.feature_level;
            self.apply_entry(entry.index, &entry.payload);
        }
        let restored =
            survivor_state.snapshot.as_ref().and_then(|snapshot| ClusterState::restore(&snapshot.state).ok());
        let has_read_up_to_snapshot =
            !lost_checker.is_incomplete && lost_checker.last_read_index >= snapshot_index;
        if !has_read_up_to_snapshot || restored.is_none() {
            self.is_incomplete = true;
        }
        // The cluster state is replayed only to learn the feature level before each entry, so it needs no state machine.
        let (mut cluster_state, _machine_snapshot) = restored.unwrap_or_default();
        for entry in &survivor_state.entries {
            if let Content::Change(change) = &entry.content {
                cluster_state.apply_change(change);
            } else if let Some(payload) = entry.command() {
                self.feature_level = cluster_state.metadata().feature_level();
                self.apply_entry(entry.at.index, payload);
                cluster_state.apply(entry.at, payload, |_command| Bytes::new());
            }
        }
        let ended_sessions = self.leases.on_forced_recovery();
        for session in ended_sessions {
            self.transactions.on_session_end(base_index, session);
        }
        self.transactions.forget_answers();
        self.last_read_index = base_index;
        self.base_index = base_index;
        self.now_ns = lost_checker.now_ns;
        self.lost_branch = Some(LostBranch { checker: Box::new(lost_checker), last_index: lost_last_index });
    }

    /// Sets the simulated time, in nanoseconds since the run began.
    pub fn set_time(&mut self, now_ns: u64) {
        self.now_ns = now_ns;
    }

    /// Reads the committed entry at `index`. `content` is `None` if the entry is missing, and `feature_level` is the level before it.
    pub fn on_commit(&mut self, index: LogIndex, content: Option<&Content>, feature_level: u16) {
        if index <= self.last_read_index {
            return;
        }
        if content.is_none() || index != self.last_read_index.next() {
            self.is_incomplete = true;
        }
        self.last_read_index = index;
        self.feature_level = feature_level;
        // An empty entry is the no-op with which a new leader begins its term.
        if !self.is_incomplete
            && let Some(Content::Command(payload)) = content
            && !payload.is_empty()
        {
            self.apply_entry(index, payload);
        }
    }

    /// Applies an entry to the models of the sessions, the keys and the locks.
    fn apply_entry(&mut self, index: LogIndex, payload: &Bytes) {
        self.command_entries.push(CommandEntry {
            index,
            payload: payload.clone(),
            feature_level: self.feature_level,
        });
        let expired_sessions = self.leases.advance_time(index, payload, self.feature_level, self.now_ns);
        for session in expired_sessions {
            self.transactions.on_session_end(index, session);
        }
        if self.leases.evicts_session(payload, self.feature_level) {
            self.is_incomplete = true;
        }
        let Some((ticket, command)) = command_in(payload) else {
            self.leases.apply_session_entry(index, payload, self.feature_level);
            return;
        };
        // A command in a session has a ticket: the session ID and a sequence number.
        if let Some(ticket) = ticket {
            if !self.leases.admit_caller(payload, &ticket, command, self.feature_level) {
                return;
            }
            match self.leases.apply_command(index, &ticket, command, self.feature_level) {
                CommandEffect::Executes => {}
                CommandEffect::EndsSession => {
                    self.transactions.on_session_end(index, ticket.session);
                    return;
                }
                CommandEffect::NotExecuted => return,
            }
        }
        // The simulator tags the commands of the application's clients with a ticket of its own. Other rules check those.
        let is_application_command = SimulatorTicket::unwrap(command).is_some();
        if is_application_command {
            return;
        }
        let context = CommandContext {
            index,
            session: ticket.map(|ticket| ticket.session),
            feature_level: self.feature_level,
        };
        if let Some(transaction) = decode_transaction(command) {
            if let Some(session) = context.session {
                self.transaction_sessions.insert(index, session);
            }
            self.locks.on_transaction(index, &transaction);
            self.transactions.execute(context, transaction);
        } else if let Ok(plain_command) = codec::decode(command) {
            self.transactions.execute_single_key_command(context, plain_command);
        }
    }

    /// Records a command that a state machine has executed.
    pub fn on_execute(&mut self, executed: &Executed) {
        self.highest_applied_index = self.highest_applied_index.max(executed.index);
        if executed.index > self.base_index && is_modelled_transaction(&executed.command) {
            self.transactions.record_machine_answer(executed.index, &executed.answer);
        }
    }

    /// Records that a state machine has learned of the end of a session.
    pub fn on_session_end(&mut self, end: SessionEnd) {
        self.highest_applied_index = self.highest_applied_index.max(end.index);
        if end.index > self.base_index {
            self.leases.record_session_end(end);
        }
    }

    /// Records what a client has learned.
    pub fn on_observation(&mut self, observation: Observation) {
        if let Some(branch) = &mut self.lost_branch
            && observation.index() <= branch.last_index
        {
            branch.checker.on_observation(observation);
            return;
        }
        let rule = match observation {
            Observation::Watched(_) | Observation::Compacted { .. } => Rule::Watches,
            Observation::Held(_) => Rule::MutualExclusion,
            Observation::LeaseReliance { .. } => Rule::Leases,
            Observation::Transacted(_) | Observation::Executed { .. } => Rule::Transactions,
        };
        *self.observation_counts.entry(rule).or_default() += 1;
        match observation {
            Observation::Transacted(transacted) => self.transactions.record_client_answer(transacted),
            Observation::Watched(watched) => self.watches.record_response(watched),
            // The checker `AfterLoss` verifies these observations.
            Observation::Executed { .. } => {}
            Observation::Held(tenure) => self.locks.record_tenure(tenure),
            Observation::Compacted { range, after, until: last_index } => {
                self.watches.record_rejection(range, after, last_index)
            }
            Observation::LeaseReliance { session, until: until_ns } => {
                self.leases.record_reliance(session, until_ns)
            }
        }
    }

    /// Returns an open session of the coordination workload. At the end of a run, the leader must let all of those expire.
    ///
    /// They are recognized by their short lifetimes, since the sessions of other clients may last for hours.
    pub fn unexpired_session(&self) -> Option<LogIndex> {
        if self.is_incomplete || self.feature_level < LEASES {
            return None;
        }
        self.leases.short_lived_session(Duration::from_secs(SESSION_LIFETIME_SECONDS_MAX))
    }

    /// Returns whether the models have followed the whole log.
    pub(super) fn has_seen_whole_log(&self) -> bool {
        !self.is_incomplete
    }

    /// Returns the ID and the lifetime of each open session.
    pub(super) fn session_lifetimes(&self) -> impl Iterator<Item = (&LogIndex, &Duration)> + Clone {
        self.leases.lifetimes()
    }

    pub(super) fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// Returns all changes of the keys, in the order of the log.
    pub fn key_changes(&self) -> &[Change<Entry>] {
        self.transactions.changes()
    }

    /// Returns the number of observations that each rule checks, or `None` if this branch is incomplete.
    pub fn observation_counts_by_rule(&self) -> Option<BTreeMap<Rule, u64>> {
        let mut counts = match &self.lost_branch {
            // An incomplete branch is not checked, so it counts nothing.
            Some(branch) => branch.checker.observation_counts_by_rule().unwrap_or_default(),
            None => BTreeMap::new(),
        };
        for (rule, count) in &self.observation_counts {
            *counts.entry(*rule).or_default() += count;
        }
        (!self.is_incomplete).then_some(counts)
    }

    /// Checks all rules, on each complete branch.
    ///
    /// `try_excuse(lifetime, ended_at)` returns whether a clock fault explains the early end of a lease, and counts the exemption.
    pub fn check(
        &self,
        shape: &Shape,
        try_excuse: &mut dyn FnMut(Duration, Duration) -> bool,
    ) -> Vec<Verdict> {
        let mut verdicts = match &self.lost_branch {
            Some(branch) => branch.checker.check(shape, try_excuse),
            None => Vec::new(),
        };
        if self.is_incomplete {
            return verdicts;
        }
        let changes = self.transactions.changes();
        // The faults of a minority may last until `quorum_until`, and all others end at `faults_until`. Only in liveness mode
        // must a quorum serve in between.
        let is_liveness_mode = shape.trial.is_some();
        let healed_at_ms = if is_liveness_mode { shape.faults_until } else { shape.quorum_until };
        let healthy_since_ns = (healed_at_ms + shape.recovery_bound_ms()) * MILLISECOND;
        let lifetime_max = Duration::from_secs(SESSION_LIFETIME_SECONDS_MAX)
            .max(Duration::from_millis(shape.call_timeout_ms()));
        let expiry_delay_max = shape.timing().election_timeout.end * 2 + SLOW_DISK_DELAY_MAX;
        // The store remembers which key prefixes its compacted changes had only if its history began at `SYSTEM_KEYS` or later,
        // and if the run has not lowered the number of those prefixes (`Knob::ChangeGroups`).
        let knows_compacted_keys = self
            .transactions
            .first_transaction_context()
            .is_some_and(|first| first.feature_level >= SYSTEM_KEYS)
            && !shape.knobs.contains_key(&Knob::ChangeGroups);
        verdicts.extend([
            self.leases.check_notified_ends(self.last_read_index, self.highest_applied_index),
            self.leases.check_no_early_expiry(try_excuse),
            if knows_compacted_keys {
                self.watches.check_rejections(changes, self.last_read_index)
            } else {
                Ok(())
            },
            groups::check_single_owner(changes),
            groups::check_position_commits(changes, &self.transaction_sessions),
            self.leases.check_expiry_delays(healthy_since_ns, expiry_delay_max),
            self.transactions.check(self.last_read_index, self.highest_applied_index),
            self.watches.check(changes, self.last_read_index),
            self.locks
                .check(changes, self.last_read_index, &mut |ended_at| try_excuse(lifetime_max, ended_at)),
        ]);
        verdicts
    }

    /// Returns the coverage marks that the log and the observations have hit, each with its count.
    pub fn marks(&self) -> [(Mark, u64); 5] {
        let session_end_indexes: BTreeSet<LogIndex> = self.leases.end_indexes();
        let handover_count =
            self.locks.count_handovers_by_session_end(self.transactions.changes(), &session_end_indexes);
        [
            (Mark::LeaseRenewed, self.leases.renewal_count()),
            (Mark::LeaseEnded, to_u64(session_end_indexes.len())),
            (Mark::LockPassedOn, to_u64(handover_count)),
            (Mark::ConditionUnmet, to_u64(self.transactions.unmet_count())),
            (Mark::ChangeWatched, to_u64(self.watches.delivered_change_count())),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rivven_cluster::id::{BootId, NodeId, Term, Token};
    use rivven_cluster::kv::{KeyValue, Operation, Transaction};
    use rivven_cluster::partition::metadata::Command;
    use rivven_cluster::partition::metadata::command::Registration;
    use rivven_cluster::raft::Position;
    use rivven_cluster::session::{ClusterTime, Proposal, Ticket};

    use crate::cluster::app::Recorded;

    /// Entries from index 2 on, each with its time in seconds. They raise the feature level, and open a session at
    /// index 4, which ends at index 8.
    fn log() -> Vec<(u64, Proposal)> {
        let hold = || Transaction::new().then(Operation::hold("k", "v")).encode();
        let in_session = |number, command| {
            let ticket = Ticket { session: LogIndex::new(4), number, oldest: 1 };
            Proposal::Once { ticket, command }
        };
        let address = "node1:1".parse().unwrap();
        let node = Registration::new(NodeId::new(1).unwrap(), Token::new(0), BootId::new(1), address);
        let register = Command::RegisterNode(Registration { features: LEASES, ..node });
        vec![
            (0, Proposal::Metadata(Box::new(register))),
            (0, Proposal::Metadata(Box::new(Command::SetFeatureLevel { from: 1, to: LEASES }))),
            (1, Proposal::Open { lifetime: Duration::from_secs(1) }),
            (1, in_session(1, hold())),
            (1, in_session(1, hold())),
            (1, in_session(2, Bytes::new())),
            (3, Proposal::Command(Transaction::new().encode())),
            (3, in_session(3, hold())),
        ]
    }

    /// The goal: that the checker reads the log as the nodes do. The method: a node applies the same entries.
    #[test]
    fn checker_interprets_the_log_like_a_node() {
        let mut state = ClusterState::default();
        let mut machine = Recorded::new(KeyValue::default(), true);
        let mut checker = Coordination::new();
        for (index, (seconds, proposal)) in (2..).map(LogIndex::new).zip(log()) {
            let entry = proposal.seal(ClusterTime::default().after(Duration::from_secs(seconds)));
            let level = state.metadata().feature_level();
            state.apply_to(Position { index, term: Term::new(2) }, &entry, &mut machine);
            checker.on_commit(index, Some(&Content::Command(entry)), level);
        }
        let executed = machine.take_executed();
        let indexes: Vec<u64> = executed.iter().map(|executed| executed.index.value()).collect();
        assert_eq!(indexes, [5, 8], "one command came twice, one too late");
        for executed in executed.iter() {
            checker.on_execute(executed);
        }
        let shape = Shape::light(1);
        assert!(
            checker.check(&shape, &mut |_, _| false).iter().any(Result::is_err),
            "no state machine has learned of the end of the session"
        );
        let ended = machine.take_ended_sessions();
        assert_eq!(ended, [SessionEnd { session: LogIndex::new(4), index: LogIndex::new(8) }]);
        for end in ended {
            checker.on_session_end(end);
        }
        assert_eq!(checker.check(&shape, &mut |_, _| false), vec![Ok(()); 9]);
        assert_eq!(checker.unexpired_session(), None);
        assert_eq!(checker.marks()[..2], [(Mark::LeaseRenewed, 1), (Mark::LeaseEnded, 1)]);
        checker.on_commit(LogIndex::new(11), Some(&Content::Command(Bytes::new())), LEASES);
        assert_eq!(checker.check(&shape, &mut |_, _| false), [], "an entry is missing");
    }
}
