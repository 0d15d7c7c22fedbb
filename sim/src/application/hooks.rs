//! Passes the panics and the `tracing` events on the threads of a run to its journal.
//!
//! tokio catches the panic of a spawned task, and only its `JoinHandle` reports it. So a panic hook has to record it. On all other
//! threads, the hook calls the one that was installed before it.

use core::cell::RefCell;
use core::fmt::{self, Write as _};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::{self, PanicHookInfo};
use std::sync::{Arc, LazyLock, Once};

use tracing::dispatcher::{self, DefaultGuard, Dispatch};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use super::journal::{Cause, Journal, name_of};
use crate::kit::report::{Kind, Lane};

/// Parts of tokio's panic messages, and what they mean in a simulation.
const HINTS: [(&str, &str); 4] = [
    (
        "IO is disabled",
        "Real sockets do not work in a simulation. Start the node with `Host::node`, and model other systems as a `Resource`.",
    ),
    ("Cannot block the current thread", BLOCKING),
    ("Cannot start a runtime from within", BLOCKING),
    ("can call blocking only", BLOCKING),
];
const BLOCKING: &str =
    "All tasks and the state machine share one thread in a simulation, so none of them may block.";

thread_local! {
    static JOURNAL: RefCell<Option<Arc<Journal>>> = const { RefCell::new(None) };
}

/// Sends the panics of this thread to a journal.
pub(super) fn catch_panics(journal: &Arc<Journal>) {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(install_hook);
    JOURNAL.set(Some(Arc::clone(journal)));
}

fn install_hook() {
    let hook = Hook { previous: panic::take_hook() };
    panic::set_hook(Box::new(move |panic| hook.call(panic)));
}

struct Hook {
    previous: Box<dyn Fn(&PanicHookInfo<'_>) + Send + Sync>,
}

impl Hook {
    fn call(&self, panic: &PanicHookInfo<'_>) {
        match current() {
            Some(journal) => record_panic(&journal, panic),
            None => (self.previous)(panic),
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

/// Sends the `tracing` events of this thread to its journal, until the result is dropped.
pub(super) fn collect_events() -> DefaultGuard {
    // While there is only one dispatcher, `tracing` disables a call site for good if a thread without it gets there first. That
    // thread may belong to any other test.
    static DISPATCHERS: LazyLock<[Dispatch; 2]> =
        LazyLock::new(|| [Dispatch::new(Collector), Dispatch::new(Collector)]);
    dispatcher::set_default(&DISPATCHERS[0])
}

fn current() -> Option<Arc<Journal>> {
    JOURNAL.try_with(|journal| journal.borrow().clone()).ok().flatten()
}

fn record_panic(journal: &Journal, panic: &PanicHookInfo<'_>) {
    let Some(actor) = journal.actor().filter(|_| !journal.has_failed()) else { return };
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    let message = panic.payload_as_str().unwrap_or("the panic has no message");
    let mut text = format!("{} panicked at {place}:\n{message}", name_of(actor));
    if let Some((_, hint)) = HINTS.iter().find(|(part, _)| message.contains(part)) {
        text = format!("{text}\n{hint}");
    }
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| Arc::new(backtrace));
    journal.fail_with_backtrace(Cause::Panic(place), text, backtrace);
}

/// The source of a `tracing` event.
#[derive(Eq, PartialEq)]
enum Source {
    Application,
    Node,
    /// A crate below the node.
    Dependency,
}

impl Source {
    fn of(metadata: &Metadata<'_>) -> Source {
        match metadata.module_path().unwrap_or(metadata.target()).split("::").next() {
            Some("rivven_cluster") => Source::Node,
            Some("rivven_sim" | "quinn" | "quinn_proto" | "quinn_udp" | "rustls" | "tokio") => {
                Source::Dependency
            }
            Some(_) | None => Source::Application,
        }
    }
}

/// A subscriber for the events of the application from level DEBUG on, and for those of the node from INFO on. It ignores spans.
struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && match Source::of(metadata) {
                Source::Application => *metadata.level() <= Level::DEBUG,
                Source::Node => *metadata.level() <= Level::INFO,
                Source::Dependency => false,
            }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(journal) = current() else { return };
        let Some(actor) = journal.actor().filter(|_| !journal.is_quiet()) else { return };
        let mut text = Text::default();
        event.record(&mut text);
        let text = format!("{}{}", text.message, text.fields).trim_start().to_owned();
        if Source::of(event.metadata()) == Source::Application {
            return journal.event(actor, Kind::Output, &text);
        }
        let lane = if let Lane::Application(host) = actor { Lane::Node(host) } else { actor };
        journal.draw(|picture, at| {
            picture.event(at, lane, Kind::Output, format!("{}: {text}", event.metadata().level()))
        });
    }

    fn new_span(&self, _span: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _span: &span::Id, _values: &span::Record<'_>) {}

    fn record_follows_from(&self, _span: &span::Id, _follows: &span::Id) {}

    fn enter(&self, _span: &span::Id) {}

    fn exit(&self, _span: &span::Id) {}
}

#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // A value that fails to format itself leaves the rest of the event.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
