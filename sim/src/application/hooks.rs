//! Passes the panics on the threads of a run to its journal.
//!
//! tokio catches the panic of a spawned task, and only its `JoinHandle` reports it. So a panic hook has to record it. On all other
//! threads, the hook calls the one that was installed before it.

use core::cell::{Cell, RefCell};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write as _};
use std::panic::{self, PanicHookInfo};
use std::sync::{Arc, Once};

use super::journal::{Cause, Journal};

/// The message with which the standard library aborts when a destructor panics during unwinding.
const DOUBLE_PANIC_MESSAGE: &str = "panic in a destructor during cleanup";
/// Parts of the messages with which tokio panics when a task tries to block.
const BLOCKING_MESSAGES: [&str; 3] =
    ["Cannot block the current thread", "Cannot start a runtime from within", "can call blocking only"];

thread_local! {
    static JOURNAL: RefCell<Option<Arc<Journal>>> = const { RefCell::new(None) };
    /// The location and the message of the latest panic. After a double panic, it is the destructor's panic that gets reported.
    static LAST_PANIC: Cell<String> = const { Cell::new(String::new()) };
}

/// Sends the panics of this thread to a journal.
pub(super) fn route_panics_to(journal: &Arc<Journal>) {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(install_hook);
    JOURNAL.set(Some(Arc::clone(journal)));
}

fn install_hook() {
    let hook = Hook { previous: panic::take_hook() };
    panic::set_hook(Box::new(move |info| hook.call(info)));
}

/// The panic hook. On threads without a journal, it calls the hook that it has replaced.
struct Hook {
    previous: Box<dyn Fn(&PanicHookInfo<'_>) + Send + Sync>,
}

impl Hook {
    fn call(&self, info: &PanicHookInfo<'_>) {
        match current_journal() {
            Some(journal) => record_panic(&journal, info),
            None => (self.previous)(info),
        }
    }
}

/// If the application or another test replaces the hook, it is dropped. It then reinstalls itself, and wraps the replacement.
impl Drop for Hook {
    fn drop(&mut self) {
        // A panicking thread must not change the hook.
        if !std::thread::panicking() {
            install_hook();
        }
    }
}

/// Returns the journal of this thread, or `None` if the thread belongs to no run or is ending.
pub(super) fn current_journal() -> Option<Arc<Journal>> {
    JOURNAL.try_with(|journal| journal.borrow().clone()).ok().flatten()
}

fn record_panic(journal: &Journal, info: &PanicHookInfo<'_>) {
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let message = info.payload_as_str().unwrap_or("the panic has no message");
    let mut description = format!("panicked at {location}:\n{message}");
    if let Some(hint) = hint_for(message) {
        description = format!("{description}\n{hint}");
    }
    let previous_panic =
        LAST_PANIC.try_with(|last_panic| last_panic.replace(description.clone())).unwrap_or_default();
    if message == DOUBLE_PANIC_MESSAGE {
        let seed = journal.with_plan(|plan| plan.seed);
        let host = journal.current_host();
        // The test binary aborts next, and loses what libtest has captured from `eprintln!`. So write to stderr directly.
        let _ = writeln!(
            io::stderr(),
            "seed {seed}: while its task was unwinding, a destructor on host {host} {previous_panic}"
        );
    }
    // A panic in a process that has crashed does not fail the run.
    let Some(actor) = journal.live_actor() else { return };
    if journal.has_failed() {
        return;
    }
    let text = format!("{} {description}", journal.actor_name(actor));
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| Arc::new(backtrace));
    journal.fail_with_backtrace(Cause::Panic(location), text, backtrace);
}

/// Explains what a panic message of tokio or the standard library means in a simulation.
fn hint_for(message: &str) -> Option<&'static str> {
    if message.contains("IO is disabled") {
        Some(
            "Real sockets do not work in a simulation, nor do signals. Use `rivven_sim::application::net`, `Host::node` and \
             `Host::terminated`.",
        )
    } else if message.contains("PoisonError") {
        Some(
            "A crash during a file operation unwinds its task, which poisons the mutexes that it holds. Use \
             `PoisonError::into_inner` in destructors, and keep what outlives a process in a `Resource`.",
        )
    } else if BLOCKING_MESSAGES.iter().any(|part| message.contains(part)) {
        Some("All tasks and the state machine share one thread in a simulation, so none of them may block.")
    } else {
        None
    }
}
