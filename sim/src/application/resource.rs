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
use crate::kit::report::{Lane, brief};

/// Time for which a call waits for its answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A model of a system outside the cluster, such as a database. [`World::resource`](super::World::resource) creates it.
///
/// The model is an ordinary value, which never crashes. The application reaches it over the simulated network, with
/// [`call`](Self::call). The other methods are for the test, and bypass the network. An assertion in a call fails the test.
/// The model may be dropped only after the run, so an assertion in its destructor cannot fail the test.
///
/// Clones refer to the same model.
pub struct Resource<T>(Arc<Shared<T>>);

struct Shared<T> {
    name: &'static str,
    model: Mutex<T>,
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
        Resource(Arc::new(Shared { name, model: Mutex::new(model), change_notify: Notify::new(), context }))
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
            // The caller must not learn earlier that a message is lost.
            sleep_until(deadline).await;
            resource.0.context.journal.update_tally(|tally| tally.unanswered_call_count += 1);
            Err(NoAnswer { resource: resource.0.name })
        }
    }

    /// Reads the model.
    pub fn inspect<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&lock(&self.0.model))
    }

    /// Changes the model at once. A program can use this to record for the test what it has seen.
    pub fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        self.0.context.journal.unwind_if_interrupted();
        let result = change(&mut lock(&self.0.model));
        self.0.change_notify.notify_waiters();
        result
    }

    /// Waits until `find` returns something for the model. It is called now, and in each millisecond in which the model changes.
    ///
    /// If that never happens, the test fails at its [deadline](super::Simulation::deadline), and names this call.
    #[track_caller]
    pub fn wait_for<R>(&self, mut find: impl FnMut(&T) -> Option<R>) -> impl Future<Output = R> {
        let location = Location::caller();
        async move {
            let journal = &self.0.context.journal;
            let is_called_by_test = journal.live_actor() == Some(Lane::Test);
            let _wait_guard = is_called_by_test.then(|| journal.track_wait(location));
            loop {
                let next_change = self.0.change_notify.notified();
                match self.inspect(&mut find) {
                    Some(value) => return value,
                    None => next_change.await,
                }
            }
        }
    }

    fn start_call<R>(
        &self,
        function: impl FnOnce(&mut T) -> R + Send + 'static,
        location: &Location<'_>,
    ) -> oneshot::Receiver<R>
    where
        R: Debug + Send + 'static,
    {
        let Shared { name, context, .. } = &*self.0;
        let Context { journal, messages, .. } = &**context;
        let (answer_sender, answer_receiver) = oneshot::channel();
        // A process that has crashed sends nothing.
        let Some(caller) = journal.live_actor() else { return answer_receiver };
        context.kernel(host_of(caller)).record_resource_call(journal.now());
        journal.update_tally(|tally| tally.resource_call_count += 1);
        let resource_lane = Lane::Resource(name);
        let arrival_text = format!(
            "call from {} at {location}, sent at {}",
            journal.name_of(caller),
            format_seconds(journal.now())
        );
        let resource = self.clone();
        let run_on_model = move || {
            let Context { journal, messages, .. } = &*resource.0.context;
            let log_line = journal.log_event(resource_lane, arrival_text);
            let result = resource.update(function);
            let result_text = brief(&result);
            if let Some(log_line) = log_line {
                journal.append_to_line(log_line, &format!(": {result_text}"));
            }
            messages.send_call(
                resource_lane,
                caller,
                format!("answer: {result_text}"),
                Box::new(move || drop(answer_sender.send(result))),
            );
        };
        messages.send_call(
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
        Resource(Arc::clone(&self.0))
    }
}

impl<T> Debug for Resource<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resource").field("name", &self.0.name).finish_non_exhaustive()
    }
}
