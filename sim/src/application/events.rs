//! Passes the `tracing` events on the thread of a run to its journal, with their levels and their spans.

use core::cell::RefCell;
use core::fmt::{self, Write as _};
use std::sync::LazyLock;

use rivven_cluster::sorted_map::SortedMap;
use tracing::dispatcher::{self, DefaultGuard, Dispatch};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};
use tracing_core::span::Current;

use super::hooks::current_journal;
use crate::kit::report::Lane;

/// ID of the spans that are created after [`SPANS`] has been destroyed, while the thread ends.
const UNTRACKED_SPAN_ID: u64 = u64::MAX;

thread_local! {
    static SPANS: RefCell<Spans> = RefCell::default();
}

/// Sends the `tracing` events of this thread to its journal, until the result is dropped.
pub(super) fn collect_events() -> DefaultGuard {
    // The second dispatcher is never used, but must exist. With a single dispatcher, `tracing` permanently disables a call
    // site that is first reached by a thread without a dispatcher, such as the thread of another test.
    static DISPATCHERS: LazyLock<[Dispatch; 2]> =
        LazyLock::new(|| [Dispatch::new(Collector), Dispatch::new(Collector)]);
    dispatcher::set_default(&DISPATCHERS[0])
}

/// The source of a `tracing` event.
#[derive(Eq, PartialEq)]
enum EventSource {
    Application,
    /// A dependency of the application from a Cargo registry, such as an HTTP server.
    Library,
    /// The crate `rivven_cluster`.
    Node,
    /// The simulator, or a crate that the node uses, such as quinn.
    Infrastructure,
}

impl EventSource {
    fn of(metadata: &Metadata<'_>) -> EventSource {
        let module_path = metadata.module_path().unwrap_or(metadata.target());
        let crate_name = module_path.split("::").next();
        match crate_name {
            Some("rivven_cluster") => EventSource::Node,
            Some("rivven_sim" | "quinn" | "quinn_proto" | "quinn_udp" | "rustls" | "tokio") => {
                EventSource::Infrastructure
            }
            _ if metadata.file().is_some_and(|file| file.contains("/registry/src/")) => EventSource::Library,
            Some(_) | None => EventSource::Application,
        }
    }
}

#[derive(Default)]
struct Spans {
    /// ID of the span that was created last. IDs count from 1.
    last_id: u64,
    open_by_id: SortedMap<u64, Span>,
    /// IDs of the spans that the running code has entered, outermost first.
    entered: Vec<u64>,
}

struct Span {
    metadata: &'static Metadata<'static>,
    /// The span's ancestors, as they were formatted when it was created.
    ancestors: String,
    /// The formatted fields, each with a leading space.
    fields: String,
    /// Number of handles to the span. It closes when the last one is dropped.
    handle_count: usize,
}

impl Spans {
    /// Formats the parent of an event or span, with its ancestors, as in `outer{a=1}: inner: `.
    ///
    /// As in `tracing`, the parent is the current span if `is_contextual`, and otherwise `explicit_parent`.
    fn format_parent(&self, explicit_parent: Option<&span::Id>, is_contextual: bool) -> String {
        let parent_id = if is_contextual {
            self.entered.last().copied()
        } else {
            explicit_parent.map(span::Id::into_u64)
        };
        let Some(Span { metadata, ancestors, fields, .. }) =
            parent_id.and_then(|id| self.open_by_id.get(&id))
        else {
            return String::new();
        };
        if fields.is_empty() {
            format!("{ancestors}{}: ", metadata.name())
        } else {
            format!("{ancestors}{}{{{}}}: ", metadata.name(), fields.trim_start())
        }
    }
}

/// Calls `work` with the spans of this thread. Returns `None` if the thread is ending and has already destroyed them.
fn with_spans<T>(work: impl FnOnce(&mut Spans) -> T) -> Option<T> {
    SPANS.try_with(|spans| work(&mut spans.borrow_mut())).ok()
}

/// A subscriber that records the application at level DEBUG and above, and its libraries and the node at INFO and above.
struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // In `tracing`, a more severe level compares as lower.
        match EventSource::of(metadata) {
            EventSource::Application => *metadata.level() <= Level::DEBUG,
            EventSource::Library => *metadata.level() <= Level::INFO,
            EventSource::Node => metadata.is_event() && *metadata.level() <= Level::INFO,
            EventSource::Infrastructure => false,
        }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(journal) = current_journal() else { return };
        // Events of a process that has crashed or is exiting are not recorded.
        let Some(actor_lane) = journal.live_actor() else { return };
        if journal.is_exiting() {
            return;
        }
        let mut formatter = FieldFormatter::default();
        event.record(&mut formatter);
        let event_text = format!("{}{}", formatter.message, formatter.fields);
        let level = event.metadata().level();
        if EventSource::of(event.metadata()) == EventSource::Node {
            // A node runs in the process of the application, but has its own lane in the timeline.
            let lane = if let Lane::Application(host) = actor_lane { Lane::Node(host) } else { actor_lane };
            journal.record_node_event(lane, &format!("{level:<5} {}", event_text.trim_start()));
            return;
        }
        let span_prefix = with_spans(|spans| spans.format_parent(event.parent(), event.is_contextual()));
        journal.record_application_event(
            actor_lane,
            &format!("{level:<5} {}", span_prefix.unwrap_or_default()),
            event_text.trim_start(),
        );
    }

    fn new_span(&self, span: &span::Attributes<'_>) -> span::Id {
        let mut formatter = FieldFormatter::default();
        span.record(&mut formatter);
        let id = with_spans(|spans| {
            let ancestors = spans.format_parent(span.parent(), span.is_contextual());
            spans.last_id += 1;
            spans.open_by_id.insert(
                spans.last_id,
                Span { metadata: span.metadata(), ancestors, fields: formatter.fields, handle_count: 1 },
            );
            spans.last_id
        });
        span::Id::from_u64(id.unwrap_or(UNTRACKED_SPAN_ID))
    }

    fn record(&self, id: &span::Id, values: &span::Record<'_>) {
        let mut formatter = FieldFormatter::default();
        values.record(&mut formatter);
        with_spans(|spans| {
            if let Some(span) = spans.open_by_id.get_mut(&id.into_u64()) {
                span.fields.push_str(&formatter.fields);
            }
        });
    }

    fn record_follows_from(&self, _span: &span::Id, _follows: &span::Id) {}

    fn enter(&self, id: &span::Id) {
        with_spans(|spans| spans.entered.push(id.into_u64()));
    }

    fn exit(&self, id: &span::Id) {
        with_spans(|spans| {
            if let Some(index) = spans.entered.iter().rposition(|entered| *entered == id.into_u64()) {
                spans.entered.remove(index);
            }
        });
    }

    fn current_span(&self) -> Current {
        let current = with_spans(|spans| {
            let id = *spans.entered.last()?;
            Some(Current::new(span::Id::from_u64(id), spans.open_by_id.get(&id)?.metadata))
        });
        current.flatten().unwrap_or_else(Current::none)
    }

    fn clone_span(&self, id: &span::Id) -> span::Id {
        with_spans(|spans| {
            if let Some(span) = spans.open_by_id.get_mut(&id.into_u64()) {
                span.handle_count += 1;
            }
        });
        id.clone()
    }

    fn try_close(&self, id: span::Id) -> bool {
        let is_closed = with_spans(|spans| {
            let Some(span) = spans.open_by_id.get_mut(&id.into_u64()) else { return false };
            span.handle_count -= 1;
            if span.handle_count > 0 {
                return false;
            }
            spans.open_by_id.remove(&id.into_u64());
            true
        });
        is_closed.unwrap_or(false)
    }
}

/// Formats the message of an event or span, and its other fields as ` name=value`.
#[derive(Default)]
struct FieldFormatter {
    message: String,
    fields: String,
}

impl Visit for FieldFormatter {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // If a value fails to format itself, the rest of the event is still recorded.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
