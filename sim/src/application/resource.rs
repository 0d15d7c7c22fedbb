//! [`Resource`]: a model of an external system.

use core::fmt::{self, Debug};
use core::panic::Location;
use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::context::Context;
use super::journal::host_of;
use super::log::format_seconds;
use crate::kit::report::{Lane, truncated_debug};

/// Time for which a call waits for its answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A model of a system outside the cluster, such as a database. [`World::resource`](super::World::resource) creates it.
///
/// The model is an ordinary value, which never crashes. The application reaches it over the simulated network, with
/// [`call`](Self::call). The other methods are for the test, and bypass the network. An assertion in a call fails the test.
/// The model may be dropped only after the run, so an assertion in its destructor cannot fail the test.
///
/// Clones refer to the same model.
pub struct Resource<T> {
    shared: Arc<Shared<T>>,
}

struct Shared<T> {
    name: &'static str,
    model: Mutex<T>,
    /// Wakes the callers of [`Resource::wait_for`] after each change of the model.
    change_notify: Notify,
    context: Arc<Context>,
}

/// The error of a [call](Resource::call) that was not answered within 2 s. The call may have run, and may still run.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{resource} has not answered within {} s, so the outcome of the call is unknown", CALL_TIMEOUT.as_secs())]
#[non_exhaustive]
pub struct NoAnswer {
    /// Name of the resource.
    pub resource: &'static str,
}

impl From<NoAnswer> for std::io::Error {
    fn from(error: NoAnswer) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::TimedOut, error)
    }
}

impl<T: Send + 'static> Resource<T> {
    pub(super) fn new(name: &'static str, model: T, context: Arc<Context>) -> Resource<T> {
        let shared = Shared { name, model: Mutex::new(model), change_notify: Notify::new(), context };
        Resource { shared: Arc::new(shared) }
    }

    /// Sends a function over the network, runs it on the model, and returns its result.
    ///
    /// The faults of the caller's host apply in both directions, except partitions between hosts. Like a request on a TCP
    /// connection, a call runs at most once. But it can be up to 30 s late, or more if its host is paused. So it can run after its
    /// timeout, after its future was dropped, after its process has crashed, and after later calls. The timeline shows each call
    /// with its result.
    ///
    /// # Errors
    ///
    /// Returns [`NoAnswer`] after 2 s.
    #[track_caller]
    pub fn call<F, R>(&self, call: F) -> impl Future<Output = Result<R, NoAnswer>> + Send + use<T, F, R>
    where
        F: FnOnce(&mut T) -> R + Send + 'static,
        R: Debug + Send + 'static,
    {
        let resource = self.clone();
        let location = Location::caller();
        async move {
            let deadline = Instant::now() + CALL_TIMEOUT;
            // The outer error is the timeout. The inner one means that the call or its answer is lost.
            if let Ok(Ok(result)) = timeout_at(deadline, resource.start_call(call, location)).await {
                return Ok(result);
            }
            // A real caller cannot know that a message is lost, so it waits for the whole timeout.
            sleep_until(deadline).await;
            resource.shared.context.journal.update_tally(|tally| tally.unanswered_call_count += 1);
            Err(NoAnswer { resource: resource.shared.name })
        }
    }

    /// Reads the model.
    pub fn inspect<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&lock(&self.shared.model))
    }

    /// Changes the model at once. A program can use this to record for the test what it has seen.
    pub fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        self.shared.context.journal.unwind_if_crashed();
        let result = change(&mut lock(&self.shared.model));
        self.shared.change_notify.notify_waiters();
        result
    }

    /// Waits until `find` returns something for the model. It is called now, and in each millisecond in which the model changes.
    ///
    /// If that never happens, the test fails at its [deadline](super::Simulation::deadline), and names this call.
    #[track_caller]
    pub fn wait_for<R>(&self, mut find: impl FnMut(&T) -> Option<R>) -> impl Future<Output = R> {
        let location = Location::caller();
        async move {
            let journal = &self.shared.context.journal;
            // A lane is a row of the timeline, and also identifies the actor whose events it shows.
            let is_called_by_test = journal.live_actor() == Some(Lane::Test);
            // If the test misses its deadline, the failure names the places at which it waits.
            let _wait_guard = is_called_by_test.then(|| journal.track_wait(location));
            loop {
                let next_change = self.shared.change_notify.notified();
                match self.inspect(&mut find) {
                    Some(value) => return value,
                    None => next_change.await,
                }
            }
        }
    }

    /// Sends `function` to the model. The returned channel gets the answer, or closes if the call or the answer is lost.
    fn start_call<R>(
        &self,
        function: impl FnOnce(&mut T) -> R + Send + 'static,
        location: &Location<'_>,
    ) -> oneshot::Receiver<R>
    where
        R: Debug + Send + 'static,
    {
        let Shared { name, context, .. } = &*self.shared;
        let Context { journal, messages, .. } = &**context;
        let (answer_sender, answer_receiver) = oneshot::channel();
        // A process that has crashed sends nothing.
        let Some(caller) = journal.live_actor() else { return answer_receiver };
        let caller_host = host_of(caller);
        context.kernel(caller_host).record_resource_call(journal.now_ms());
        journal.update_tally(|tally| tally.resource_call_count += 1);
        let resource_lane = Lane::Resource(name);
        let arrival_text = format!(
            "call from {} at {location}, sent at {}",
            journal.actor_name(caller),
            format_seconds(journal.now_ms())
        );
        let resource = self.clone();
        // Each message is a closure that runs on arrival. The network drops the closure of a lost message.
        let run_on_model = move || {
            let Context { journal, messages, .. } = &*resource.shared.context;
            // The call is logged before it runs, so that the log shows it even if it panics.
            let line_number = journal.log_event(resource_lane, arrival_text);
            let result = resource.update(function);
            let result_text = truncated_debug(&result);
            if let Some(line_number) = line_number {
                journal.append_to_line(line_number, &format!(": {result_text}"));
            }
            let deliver_answer = move || {
                // The caller may have stopped waiting.
                let _ = answer_sender.send(result);
            };
            messages.send_call_or_answer(
                resource_lane,
                caller,
                format!("answer: {result_text}"),
                Box::new(deliver_answer),
            );
        };
        messages.send_call_or_answer(
            caller,
            resource_lane,
            format!("call of {name} at {location}"),
            Box::new(run_on_model),
        );
        answer_receiver
    }
}

impl<T> Clone for Resource<T> {
    fn clone(&self) -> Resource<T> {
        Resource { shared: Arc::clone(&self.shared) }
    }
}

impl<T> Debug for Resource<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resource").field("name", &self.shared.name).finish_non_exhaustive()
    }
}
