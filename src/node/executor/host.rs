//! The node's access to its state machine.
//!
//! The [executor](super) *lends* the state machine to a background job, which precomputes the results of one *task*. A
//! [`Work`] is the code of a job, which the driver runs.
//!
//! Each method here returns the next precomputed result if there is one, and otherwise calls the state machine. In both cases
//! it passes the value to the flight recorder, so that a [`StandIn`](crate::flight::StandIn) can return it in a replay.

use core::cell::{Cell, OnceCell};

use bytes::Bytes;

use super::calls::{
    self, ChangeSummary, HashOptions, HashOutcome, QueryCapabilities, QueryOutcome, RestoreFailure,
};
use super::slot::Slot;
use super::task::{self, ExecutorTask, TaskResults};
use crate::application::access::{Authorizer, Denial, Permissions};
use crate::application::state_machine::stored::RowHasher;
use crate::application::state_machine::{
    CallError, Context, Decoded, Hashes, QueryContext, StateMachine, catch_panic,
};
use crate::base::id::LogIndex;
use crate::cluster_state::ledger::{ClusterState, Effect};
use crate::node::compat::said::ResultCapture;
use crate::node::context::work::Work;
use crate::node::protocol::job::JobResult;

/// The bytes that a client wants to pass to the state machine.
#[derive(Clone, Copy)]
pub(in crate::node) enum ClientPayload<'a> {
    Command(&'a [u8]),
    Query(&'a [u8]),
}

/// A state machine, and the results of its last task. `T` is a [`Slot`], which holds the state machine.
pub(in crate::node) struct StateMachineHost<T: ?Sized> {
    /// The state machine's authorizer, which stays here while the state machine is lent.
    authorizer: OnceCell<Authorizer>,
    /// The encoded initial state, from before the state machine was first lent. The error is the message of a panic.
    prepared_initial_state: Option<Result<Bytes, CallError>>,
    /// Whether a job has the current task, and its results have not been taken back yet.
    is_task_handed_out: bool,
    /// The results of the last task that the node has not used yet.
    results: TaskResults,
    /// `Some` if the state machine must stay on this thread.
    local_executor: Option<LocalExecutor>,
    /// Whether the state has changed since the last [`ChangeSummary`].
    has_unreported_change: bool,
    /// Whether a snapshot has replaced the state since the last [`ChangeSummary`], so that any key may have changed.
    is_state_replaced: bool,
    /// Passes the results of the state machine to the flight recorder.
    pub(in crate::node) capture: ResultCapture,
    /// Set during a call whose panic the node does not catch, so that a panic can be attributed to the state machine.
    pub(in crate::node) is_in_unguarded_call: Cell<bool>,
    pub(in crate::node) slot: T,
}

/// Runs the tasks of a state machine that cannot move to another thread.
#[derive(Default)]
struct LocalExecutor {
    /// The task that waits for [`StateMachineHost::run_local`].
    task: Option<ExecutorTask>,
    results: TaskResults,
}

impl<T> StateMachineHost<T> {
    pub(in crate::node) fn new(slot: T) -> StateMachineHost<T> {
        StateMachineHost {
            authorizer: OnceCell::new(),
            prepared_initial_state: None,
            is_task_handed_out: false,
            results: TaskResults::default(),
            local_executor: None,
            has_unreported_change: false,
            is_state_replaced: false,
            capture: ResultCapture::default(),
            is_in_unguarded_call: Cell::new(false),
            slot,
        }
    }
}

impl StateMachineHost<dyn Slot + '_> {
    /// Returns the state machine. If it is lent, this waits for the end of the job.
    pub(in crate::node) fn state_machine(&self) -> &dyn StateMachine {
        self.slot.machine()
    }

    pub(in crate::node) fn state_machine_mut(&mut self) -> &mut dyn StateMachine {
        self.slot.machine_mut()
    }

    /// Returns the work that drops the state machine and `state_copies` on another thread. The host is unusable afterwards.
    ///
    /// Returns `None` if the slot does not allow that.
    pub(in crate::node) fn dispose(&mut self, state_copies: impl Send + 'static) -> Option<Work> {
        let results = core::mem::take(&mut self.results);
        let authorizer = self.authorizer.take();
        self.slot.dispose(Box::new((state_copies, results, authorizer)))
    }

    pub(in crate::node) fn authorize(
        &self,
        permissions: &Permissions<'_>,
        payload: ClientPayload<'_>,
    ) -> Result<(), Denial> {
        let run_authorizer = || match payload {
            ClientPayload::Command(command) => self.authorizer().command(permissions, command),
            ClientPayload::Query(query) => self.authorizer().query(permissions, query),
        };
        let verdict = match self.slot.replay() {
            Some(replay) => replay.verdict(),
            None => catch_panic(run_authorizer).unwrap_or_else(|panic| {
                Err(Denial::new(format!("the authorizer of the state machine panicked: {panic}")))
            }),
        };
        self.capture.record_verdict(&verdict);
        verdict
    }

    /// Returns the authorizer. The first call needs the state machine, so it must come before the state machine is lent.
    pub(in crate::node) fn authorizer(&self) -> &Authorizer {
        self.authorizer.get_or_init(|| self.state_machine().authorizer())
    }

    /// Encodes the state now, because a node that bootstraps a cluster cannot wait for a job.
    pub(in crate::node) fn prepare_initial_state(&mut self) {
        self.prepared_initial_state = Some(catch_panic(|| self.state_machine().snapshot()));
    }

    pub(in crate::node) fn forget_initial_state(&mut self) {
        self.prepared_initial_state = None;
    }

    /// Keeps the state machine on this thread.
    ///
    /// A job is then only a placeholder, and [`run_local`](StateMachineHost::run_local) carries out its task.
    pub(in crate::node) fn keep_local(&mut self) {
        self.local_executor = Some(LocalExecutor::default());
    }

    pub(in crate::node) fn may_lend(&self) -> bool {
        (self.slot.allows_lending() || self.local_executor.is_some()) && !self.is_task_handed_out
    }

    /// Returns the work that carries out a task. The state machine moves into that work, unless it must stay on this thread.
    ///
    /// Returns `None` if the slot does not allow lending, or has lent the state machine already.
    pub(in crate::node) fn lend(&mut self, task: ExecutorTask) -> Option<Work> {
        let work = if let Some(local_executor) = &mut self.local_executor {
            local_executor.task = Some(task);
            // A driver may run the placeholder instead of calling `run_local`. The node then finds no precomputed results, and
            // makes one call itself.
            let job_result = JobResult::Executed { count: 1 };
            Work::with_state_machine(job_result.clone(), |_should_continue| job_result)
        } else {
            self.slot.lend(task)?
        };
        self.is_task_handed_out = true;
        Some(work)
    }

    /// Carries out the waiting task of a state machine that stays on this thread, if there is such a task.
    ///
    /// Returns the number of entries or read-only calls that the task has completed.
    pub(in crate::node) fn run_local(&mut self, should_continue: &mut dyn FnMut() -> bool) -> Option<usize> {
        let local_executor = self.local_executor.as_mut()?;
        let task = local_executor.task.take()?;
        Some(task.run(self.slot.machine_mut(), &mut local_executor.results, should_continue))
    }

    /// Takes the state machine back from a task that has ended, and keeps the task's results.
    pub(in crate::node) fn finish_task(&mut self) {
        if !self.is_task_handed_out {
            return;
        }
        self.is_task_handed_out = false;
        self.results = match &mut self.local_executor {
            Some(local_executor) => core::mem::take(local_executor).results,
            None => self.slot.take_back(),
        };
    }

    pub(in crate::node) fn drop_unused_results(&mut self) {
        self.results = TaskResults::default();
    }

    /// Takes the copy of the state that the last task has made.
    pub(in crate::node) fn take_frozen_copy(&mut self) -> Option<calls::FreezeResult> {
        self.results.frozen_copy.take()
    }

    /// Applies a command, or another effect of an entry, to the state machine, and returns its answer.
    pub(in crate::node) fn apply_effect(
        &mut self,
        context: &Context,
        effect: Effect<'_>,
    ) -> Result<Bytes, CallError> {
        self.has_unreported_change = true;
        let precomputed = self.results.effect_results.pop_front();
        let result =
            precomputed.unwrap_or_else(|| calls::apply_effect(self.state_machine_mut(), context, effect));
        match &result {
            Ok(answer) => self.capture.record_answer(answer),
            Err(error) => self.capture.record_failure(&error.message),
        }
        result
    }

    /// Returns the next deadline, and the keys that have changed after the index `watched_after` if that is given.
    ///
    /// Returns `None` if the state is unchanged since the last call.
    pub(in crate::node) fn take_change_summary(
        &mut self,
        watched_after: Option<LogIndex>,
    ) -> Option<ChangeSummary> {
        if !self.has_unreported_change {
            return None;
        }
        // After a restore, any key may have changed, so the keys are not requested.
        let watched_after = if self.is_state_replaced { None } else { watched_after };
        self.has_unreported_change = false;
        self.is_state_replaced = false;
        let precomputed = self.results.change_summary.take();
        let summary =
            precomputed.unwrap_or_else(|| calls::change_summary(self.state_machine(), watched_after));
        match &summary.next_deadline {
            Ok(deadline) => self.capture.record_deadline(*deadline),
            Err(error) => self.capture.record_failure(&error.message),
        }
        Some(summary)
    }

    /// Returns the numbers of the waiting queries that a change *releases*, or wakes up. A replay takes them from the recording.
    pub(in crate::node) fn released_queries(&self, find_released: impl FnOnce() -> Vec<u64>) -> Vec<u64> {
        let query_numbers = match self.slot.replay() {
            Some(replay) => replay.released(),
            None => find_released(),
        };
        self.capture.record_released_queries(&query_numbers);
        query_numbers
    }

    pub(in crate::node) fn query(
        &mut self,
        query: &[u8],
        context: &QueryContext,
        capabilities: QueryCapabilities,
    ) -> QueryOutcome {
        let precomputed = self.results.query_outcomes.pop_front();
        let outcome =
            precomputed.unwrap_or_else(|| calls::query(self.state_machine(), context, query, capabilities));
        match &outcome {
            QueryOutcome::Answer(answer) => self.capture.record_answer(answer),
            QueryOutcome::WaitsForKey(_) => self.capture.record_waiting_query(),
            QueryOutcome::Deferred(_frozen_state) => self.capture.record_frozen_query(),
            QueryOutcome::Panicked(error) => self.capture.record_failure(&error.message),
        }
        outcome
    }

    /// Returns whether a command makes the state larger.
    pub(in crate::node) fn would_grow_state(&mut self, command: &[u8]) -> bool {
        let precomputed = self.results.growth_predictions.pop_front();
        let grows = precomputed.unwrap_or_else(|| calls::would_grow_state(self.state_machine(), command));
        self.capture.record_grows(grows);
        grows
    }

    /// Hashes the state at a *mark*, a point in the log at which all nodes [compare](crate::node::divergence::comparison) their states.
    ///
    /// `answers_hash`, the hash of the answers since the last mark, is recorded too. A replay overwrites it with the recorded
    /// value, because the answers in a recording may be redacted, and then have another hash.
    pub(in crate::node) fn hash_state(
        &mut self,
        hash_options: HashOptions,
        answers_hash: &mut Option<u64>,
    ) -> HashOutcome {
        let precomputed = self.results.hash_outcome.take();
        let replayed_hashes = self.state_machine().recorded_hashes();
        let hash_outcome = if let Some(hash_outcome) = precomputed {
            hash_outcome
        } else if let Some(hashes) = replayed_hashes {
            *answers_hash = hashes.answers;
            // In a replay, `restore` ignores its argument, and returns whether the recorded state could be decoded.
            let decode_result = self.state_machine_mut().restore(&[]);
            HashOutcome { encoded_bytes: None, hash: decode_result.map(|()| hashes.state) }
        } else {
            calls::hash_state(self.state_machine(), hash_options)
        };
        let state_hash = match &hash_outcome.hash {
            Ok(state_hash) => *state_hash,
            Err(_) => None,
        };
        let decode_error = hash_outcome.hash.as_ref().err();
        self.capture.record_hashes(Hashes { answers: *answers_hash, state: state_hash }, decode_error);
        hash_outcome
    }

    /// Returns an immutable copy of the state.
    pub(in crate::node) fn freeze(&mut self) -> calls::FreezeResult {
        self.take_frozen_copy().unwrap_or_else(|| calls::freeze(self.state_machine()))
    }

    /// Takes the function that hashes the rows on disk, as they were at the last [`ExecutorTask::Audit`].
    pub(in crate::node) fn take_row_hasher(&mut self) -> Option<RowHasher> {
        self.results.row_hasher.take()
    }

    /// Returns the first state of a new cluster.
    pub(in crate::node) fn initial_state(&self) -> Bytes {
        self.is_in_unguarded_call.set(true);
        let state = match &self.prepared_initial_state {
            Some(Ok(prepared_state)) => prepared_state.clone(),
            // The panic that `prepare_initial_state` has caught is repeated here, where the state is needed.
            Some(Err(panic)) => panic!("{panic}"),
            None => self.state_machine().snapshot(),
        };
        self.is_in_unguarded_call.set(false);
        self.capture.record_initial_state(&state);
        state
    }

    /// Restores the state machine from a snapshot, and returns the cluster state in it. For `is_initial`, see [`calls::restore`].
    pub(in crate::node) fn restore(
        &mut self,
        snapshot: &[u8],
        is_initial: bool,
    ) -> Result<ClusterState, RestoreFailure> {
        let precomputed = self.results.restore_result.take();
        let restore_result =
            precomputed.unwrap_or_else(|| task::restore(self.state_machine_mut(), snapshot, is_initial));
        self.record_restore_attempt(restore_result.as_ref().err());
        restore_result
    }

    /// Swaps the state with one that a job has decoded. Returns `false` if the state machine does not support that.
    pub(in crate::node) fn swap_state(&mut self, decoded: &mut Decoded) -> Result<bool, RestoreFailure> {
        let result =
            catch_panic(|| self.state_machine_mut().exchange(decoded)).map_err(RestoreFailure::Fatal);
        let is_unsupported = matches!(result, Ok(false));
        if !is_unsupported {
            self.record_restore_attempt(result.as_ref().err());
        }
        result
    }

    /// Records an attempt to replace the state, which has succeeded unless there is a `failure`.
    fn record_restore_attempt(&mut self, failure: Option<&RestoreFailure>) {
        self.has_unreported_change = failure.is_none();
        self.is_state_replaced = failure.is_none();
        match failure {
            None => self.capture.record_restore(None),
            Some(RestoreFailure::Error(error)) => self.capture.record_restore(Some(error)),
            Some(RestoreFailure::Fatal(panic)) => self.capture.record_restore_panic(&panic.message),
        }
    }
}
