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

/// Parts of tokio's panic messages, and what they mean in a simulation.
const HINTS: [(&str, &str); 5] = [
    (
        "IO is disabled",
        "Real sockets do not work in a simulation, nor do signals. Use `rivven_sim::application::net`, `Host::node` and \
         `Host::terminated`.",
    ),
    (
        "PoisonError",
        "A crash during a file operation unwinds its task, which poisons the mutexes that it holds. Use \
         `PoisonError::into_inner` in destructors, and keep what outlives a process in a `Resource`.",
    ),
    ("Cannot block the current thread", BLOCKING_HINT),
    ("Cannot start a runtime from within", BLOCKING_HINT),
    ("can call blocking only", BLOCKING_HINT),
];
const BLOCKING_HINT: &str =
    "All tasks and the state machine share one thread in a simulation, so none of them may block.";

thread_local! {
    static JOURNAL: RefCell<Option<Arc<Journal>>> = const { RefCell::new(None) };
    /// The place and the message of the latest panic.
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

/// The hook is dropped if the application or another test replaces it. It then goes in front of the new one.
impl Drop for Hook {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            install_hook();
        }
    }
}

pub(super) fn current_journal() -> Option<Arc<Journal>> {
    JOURNAL.try_with(|journal| journal.borrow().clone()).ok().flatten()
}

fn record_panic(journal: &Journal, info: &PanicHookInfo<'_>) {
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let message = info.payload_as_str().unwrap_or("the panic has no message");
    let mut description = format!("panicked at {location}:\n{message}");
    if let Some((_, hint)) = HINTS.iter().find(|(message_part, _)| message.contains(message_part)) {
        description = format!("{description}\n{hint}");
    }
    let previous_panic =
        LAST_PANIC.try_with(|last_panic| last_panic.replace(description.clone())).unwrap_or_default();
    if message == "panic in a destructor during cleanup" {
        let seed = journal.with_plan(|plan| plan.seed);
        let host = journal.current_host();
        // The process aborts next, which would lose what the test harness has captured from `eprintln!`.
        let _ = writeln!(
            io::stderr(),
            "seed {seed}: while its task was unwinding, a destructor on host {host} {previous_panic}"
        );
    }
    let Some(actor) = journal.live_actor() else { return };
    if journal.has_failed() {
        return;
    }
    let text = format!("{} {description}", journal.name_of(actor));
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| Arc::new(backtrace));
    journal.fail_with_backtrace(Cause::Panic(location), text, backtrace);
}
