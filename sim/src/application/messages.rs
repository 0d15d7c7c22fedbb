//! Carries TCP segments, and the calls to a [`Resource`](super::Resource) with their answers, over the simulated network.
//!
//! A message that the network drops is sent again for a while, even after its sender has given up or has crashed. So it arrives
//! at most once, but possibly much later, and after messages that were sent later. Times are in milliseconds.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;

use super::journal::{Cause, Journal, host_of};
use super::log::format_seconds;
use crate::cluster::world::hosts::site::Site;
use crate::kit::faults::{Host, NetworkOutcome};
use crate::kit::report::Lane;
use crate::kit::report::in_words::MessageId;
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::event_queue::Queue;
use crate::kit::runtime::panics::catch_panic;

/// Interval between two attempts to send a message. It is TCP's shortest retransmission timeout on Linux.
const RETRANSMIT_INTERVAL_MS: u64 = 200;
/// Longest interval, if the sender backs off.
const RETRANSMIT_INTERVAL_MAX_MS: u64 = 3200;
/// Longest time for which a call to a resource is sent again.
const CALL_RETRANSMIT_FOR_MAX_MS: u64 = 30_000;
/// The length that every message is assumed to have, for the faults that depend on the length.
const NOMINAL_MESSAGE_BYTES: usize = 100;

/// The messages in flight in one run.
#[derive(Clone)]
pub(super) struct Messages {
    /// What all hosts share, including the faults of the network.
    site: Site,
    journal: Arc<Journal>,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The messages, by the time at which their next stage is due.
    queue: Queue<Message>,
    /// Messages are numbered from 1, in the order in which they are sent.
    last_message_number: u64,
    /// By host: the value of `last_message_number` when a process of that host last ended.
    last_message_before_exit: SortedMap<u64, u64>,
    /// By host: the value of `last_message_number` at its latest [`flush`](Messages::flush).
    last_flushed_message: SortedMap<u64, u64>,
    is_backoff_enabled: bool,
    /// Decides for how long a call to a resource is retransmitted.
    rng: Stream,
}

/// The route of a message, and its description.
pub(super) struct Envelope {
    /// The sender. An actor, such as a host or the test, is identified by its [`Lane`]: its row in the timeline.
    pub(super) from: Lane,
    pub(super) to: Lane,
    /// Whether a process sends it, and not its operating system. Only then can a pause hold it back.
    pub(super) is_from_process: bool,
    /// Time for which the message is retransmitted if the network drops it.
    pub(super) retransmit_for_ms: u64,
    pub(super) text: String,
}

/// The content of a message.
pub(super) trait Payload: Send {
    /// Called when the message reaches its destination.
    fn arrive(self: Box<Self>);

    /// Checks whether the sender has stopped retransmitting the message.
    fn is_abandoned(&self) -> bool {
        false
    }

    /// Called if the message has expired, or if its process has ended before the message left it.
    fn fail(self: Box<Self>) {}
}

impl<F: FnOnce() + Send> Payload for F {
    fn arrive(self: Box<Self>) {
        self();
    }
}

/// The state of a host, as far as it affects messages.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum HostState {
    Normal,
    /// The host has an active pause fault, which holds back the messages of its process.
    Paused,
    /// It has no power, so it receives nothing.
    PoweredOff,
}

struct Message {
    id: MessageId,
    stage: Stage,
    /// Time until the next attempt, if the network drops it.
    retransmit_interval_ms: u64,
    /// Time after which it is not sent again.
    expires_at: u64,
    /// The text that the timeline shows when the message arrives.
    arrival_text: String,
    payload: Box<dyn Payload>,
}

#[derive(Clone, Copy)]
enum Stage {
    /// The sending process has yet to pass the message to the operating system.
    Buffered,
    /// The operating system sends it when it is due.
    Queued,
    /// The network has dropped it, and it is sent again when it is due.
    Dropped,
    /// It arrives when it is due.
    InFlight,
}

impl Messages {
    pub(super) fn new(site: Site, journal: Arc<Journal>) -> Messages {
        let state = State {
            queue: Queue::default(),
            last_message_number: 0,
            last_message_before_exit: SortedMap::new(),
            last_flushed_message: SortedMap::new(),
            is_backoff_enabled: false,
            rng: site.seed.stream("calls", 0),
        };
        Messages { site, journal, state: Arc::new(Mutex::new(state)) }
    }

    /// Sends a call to a resource, or its answer.
    pub(super) fn send_call_or_answer(&self, from: Lane, to: Lane, text: String, payload: Box<dyn Payload>) {
        let retransmit_for_ms = lock(&self.state).rng.below(CALL_RETRANSMIT_FOR_MAX_MS);
        self.send(Envelope { from, to, is_from_process: true, retransmit_for_ms, text }, payload);
    }

    pub(super) fn send(&self, envelope: Envelope, payload: Box<dyn Payload>) {
        let Envelope { from, to, is_from_process, retransmit_for_ms, text } = envelope;
        let now = self.journal.now_ms();
        let mut state = lock(&self.state);
        state.last_message_number += 1;
        let id = MessageId { number: state.last_message_number, from, to };
        self.journal.add_to_trace(from, &text);
        let arrival_text = format!("{text}, sent at {}", format_seconds(now));
        self.journal.update_timeline(|timeline, at| timeline.add_send(at, id, text));
        let stage = if is_from_process { Stage::Buffered } else { Stage::Queued };
        state.queue.push(
            now,
            Message {
                id,
                stage,
                retransmit_interval_ms: RETRANSMIT_INTERVAL_MS,
                expires_at: now + retransmit_for_ms,
                arrival_text,
                payload,
            },
        );
    }

    /// Sends and delivers the messages that are due, until the run fails.
    ///
    /// Returns the paused hosts that hold a message back.
    pub(super) fn process_due(&self, now: u64, host_state: impl Fn(u64) -> HostState) -> BTreeSet<u64> {
        let mut hosts_with_held_messages = BTreeSet::new();
        while !self.journal.has_failed()
            && let Some(message) = self.pop_due(now)
        {
            let sender = host_of(message.id.from);
            match message.stage {
                Stage::Buffered if self.is_flushed(sender, message.id.number) => self.transmit(now, message),
                Stage::Buffered if self.was_sent_by_ended_process(sender, message.id.number) => {
                    self.fail_message(message)
                }
                Stage::Buffered if host_state(sender) == HostState::Paused => {
                    hosts_with_held_messages.insert(sender);
                    // Try again in the next millisecond. The time of the pause does not count towards the expiry.
                    self.schedule(now + 1, Message { expires_at: message.expires_at + 1, ..message });
                }
                // The sender no longer retransmits this message, so it is discarded.
                Stage::Dropped if message.payload.is_abandoned() => {}
                Stage::Buffered | Stage::Queued | Stage::Dropped => self.transmit(now, message),
                Stage::InFlight if host_state(host_of(message.id.to)) == HostState::PoweredOff => {
                    self.schedule_retransmission(now, message);
                }
                Stage::InFlight => self.deliver(message),
            }
        }
        hosts_with_held_messages
    }

    /// Sets whether half of the senders double their interval after each loss, as TCP does.
    ///
    /// A retry then often overtakes its first attempt. Backoff is enabled only during random faults, because a test that ends a
    /// scripted fault must know by when the dropped messages arrive.
    pub(super) fn set_backoff_enabled(&self, is_enabled: bool) {
        let mut state = lock(&self.state);
        state.is_backoff_enabled = is_enabled;
        if is_enabled {
            return;
        }
        // Messages that have already backed off are sent again within the normal interval.
        let latest_due_at = self.journal.now_ms() + RETRANSMIT_INTERVAL_MS;
        let mut old_queue = core::mem::take(&mut state.queue);
        while let Some((due_at, message)) = old_queue.pop() {
            let due_at =
                if matches!(message.stage, Stage::Dropped) { due_at.min(latest_due_at) } else { due_at };
            state.queue.push(due_at, message);
        }
    }

    /// Passes the buffered messages of a host to its operating system, so that they are sent even if the process ends now.
    pub(super) fn flush(&self, host: u64) {
        let mut state = lock(&self.state);
        let last_number = state.last_message_number;
        state.last_flushed_message.insert(host, last_number);
    }

    /// Records that the process of a host has ended. Its unflushed messages are discarded when they are due.
    pub(super) fn discard_unsent(&self, host: u64) {
        let mut state = lock(&self.state);
        let last_number = state.last_message_number;
        state.last_message_before_exit.insert(host, last_number);
    }

    /// Drops all messages, to break the reference cycle between their payloads and `self`. They are dropped outside the lock.
    pub(super) fn clear(&self) {
        let messages = core::mem::take(&mut lock(&self.state).queue);
        drop(messages);
    }

    /// Checks whether [`flush`](Self::flush) has passed a message to the operating system.
    fn is_flushed(&self, host: u64, message_number: u64) -> bool {
        lock(&self.state)
            .last_flushed_message
            .get(&host)
            .is_some_and(|last_number| message_number <= *last_number)
    }

    fn was_sent_by_ended_process(&self, host: u64, message_number: u64) -> bool {
        lock(&self.state)
            .last_message_before_exit
            .get(&host)
            .is_some_and(|last_number| message_number <= *last_number)
    }

    fn pop_due(&self, now: u64) -> Option<Message> {
        let queue = &mut lock(&self.state).queue;
        let next_due_at = queue.next_at()?;
        if next_due_at > now {
            return None;
        }
        queue.pop().map(|(_, message)| message)
    }

    fn schedule(&self, due_at: u64, message: Message) {
        lock(&self.state).queue.push(due_at, message);
    }

    /// Makes one attempt to send a message. The active network faults decide whether it is delayed or dropped.
    fn transmit(&self, now: u64, message: Message) {
        // No fault reaches the loopback interface.
        if message.id.from == message.id.to {
            self.schedule(now, Message { stage: Stage::InFlight, ..message });
            return;
        }
        let from = Host(host_of(message.id.from));
        let to = Host(host_of(message.id.to));
        // The network records here which faults have had an effect.
        let effects = Arc::clone(&lock(&self.site.node_faults).effects);
        let now_ns = now * MILLISECOND;
        let outcome = lock(&self.site.network_faults).decide_outcome(
            from,
            to,
            NOMINAL_MESSAGE_BYTES,
            now_ns,
            &mut lock(&effects),
        );
        match outcome {
            NetworkOutcome::Delivered { delay: delay_micros, .. } => {
                let delay_ms = delay_micros.div_ceil(1000);
                self.schedule(now + delay_ms, Message { stage: Stage::InFlight, ..message });
            }
            NetworkOutcome::Dropped(_) => self.schedule_retransmission(now, message),
        }
    }

    /// Schedules the next attempt for a message that was lost, unless it has expired.
    fn schedule_retransmission(&self, now: u64, message: Message) {
        if now >= message.expires_at {
            self.fail_message(message);
            return;
        }
        // Only the messages with an even number back off.
        let is_backing_off = lock(&self.state).is_backoff_enabled && message.id.number.is_multiple_of(2);
        let delay_ms = if is_backing_off { message.retransmit_interval_ms } else { RETRANSMIT_INTERVAL_MS };
        let next_interval_ms =
            if is_backing_off { RETRANSMIT_INTERVAL_MAX_MS.min(2 * delay_ms) } else { delay_ms };
        self.schedule(
            now + delay_ms,
            Message { stage: Stage::Dropped, retransmit_interval_ms: next_interval_ms, ..message },
        );
    }

    /// Fails a message. Its destructors belong to a sender that may have ended, so the journal ignores their events and panics.
    fn fail_message(&self, message: Message) {
        self.journal.run_as_killed(message.id.from, || message.payload.fail());
    }

    fn deliver(&self, message: Message) {
        let Message { id, arrival_text, payload, .. } = message;
        self.journal.run_step(id.to, || {
            self.journal.update_timeline(|timeline, at| timeline.add_arrival(at, id, arrival_text));
            if let Err(panic_message) = catch_panic(|| payload.arrive()) {
                // The panic hook has failed the run already, unless the panic came from `resume_unwind`, which skips the hook.
                let actor_name = self.journal.actor_name(id.to);
                self.journal.fail(Cause::UNLOCATED_PANIC, format!("{actor_name} panicked:\n{panic_message}"));
            }
        });
    }
}
