//! Carries the calls of resources, and their answers, over the simulated network.
//!
//! A call is like a request on a TCP connection. If the network drops it, it is sent again for a while, even after its caller has
//! given up or has crashed. So it runs at most once, but possibly much later, and after calls that were made later.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;

use super::journal::{Cause, Journal, name_of};
use crate::cluster::world::hosts::site::Site;
use crate::kit::faults::{Fate, Host};
use crate::kit::report::Lane;
use crate::kit::report::in_words::MessageId;
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::event_queue::Queue;
use crate::kit::runtime::panics::caught;

/// Interval between two attempts to send a message, in milliseconds. It is TCP's shortest retransmission timeout on Linux.
const RETRANSMISSION: u64 = 200;
/// Longest time for which a message is sent again, in milliseconds.
const PERSISTENCE_MAX: u64 = 30_000;
/// Length of a message in bytes, for the faults that depend on it.
const LENGTH: usize = 100;

/// The messages in flight between the hosts and all resources.
#[derive(Clone)]
pub(super) struct Calls {
    site: Site,
    pub(super) journal: Arc<Journal>,
    state: Arc<Mutex<State>>,
}

struct State {
    queue: Queue<Message>,
    sent: u64,
    /// For each host, the number of the last message before the end of its latest process.
    ended: SortedMap<u64, u64>,
    random: Stream,
}

struct Message {
    id: MessageId,
    stage: Stage,
    /// Time after which it is not sent again.
    expires: u64,
    /// Describes its arrival.
    text: String,
    on_arrival: Box<dyn FnOnce() + Send>,
}

#[derive(Clone, Copy)]
enum Stage {
    /// Its process has yet to pass it to the operating system.
    InProcess,
    /// The network has dropped it, and it is sent again when it is due.
    Dropped,
    /// It arrives when it is due.
    OnItsWay,
}

impl Calls {
    pub(super) fn new(site: Site, journal: Arc<Journal>) -> Calls {
        let state = State {
            queue: Queue::default(),
            sent: 0,
            ended: SortedMap::new(),
            random: site.seed.stream("calls", 0),
        };
        Calls { site, journal, state: Arc::new(Mutex::new(state)) }
    }

    /// Sends a message. The two texts describe its sending and its arrival.
    pub(super) fn send(
        &self,
        from: Lane,
        to: Lane,
        sending: String,
        arrival: String,
        on_arrival: Box<dyn FnOnce() + Send>,
    ) {
        let (now, mut state) = (self.journal.now(), lock(&self.state));
        state.sent += 1;
        let id = MessageId { number: state.sent, from, to };
        let expires = now + state.random.below(PERSISTENCE_MAX);
        state.queue.push(now, Message { id, stage: Stage::InProcess, expires, text: arrival, on_arrival });
        self.journal.hash(from, &sending);
        self.journal.draw(|picture, at| picture.sends(at, id, sending));
    }

    /// Sends and delivers the messages that are due, until the run fails. A call does not leave a host that `is_paused`.
    ///
    /// Returns the hosts with such a call.
    pub(super) fn advance(&self, now: u64, is_paused: impl Fn(u64) -> bool) -> BTreeSet<u64> {
        let mut held = BTreeSet::new();
        while let Some(message) = self.pop_due(now).filter(|_| !self.journal.has_failed()) {
            match (message.stage, message.id.from) {
                (Stage::InProcess, Lane::Application(host)) if self.has_ended(host, message.id.number) => {
                    self.journal.unobserved(|| drop(message));
                }
                (Stage::InProcess, Lane::Application(host)) if is_paused(host) => {
                    held.insert(host);
                    lock(&self.state)
                        .queue
                        .push(now + 1, Message { expires: message.expires + 1, ..message });
                }
                (Stage::InProcess | Stage::Dropped, _) => self.transmit(now, message),
                (Stage::OnItsWay, _) => self.deliver(message),
            }
        }
        held
    }

    /// Discards the calls that have not left a process, which has ended.
    pub(super) fn discard_unsent(&self, host: u64) {
        let mut state = lock(&self.state);
        let last = state.sent;
        state.ended.insert(host, last);
    }

    fn has_ended(&self, host: u64, message: u64) -> bool {
        lock(&self.state).ended.get(&host).is_some_and(|last| message <= *last)
    }

    /// Drops all messages, which refer to this network.
    pub(super) fn clear(&self) {
        let messages = core::mem::take(&mut lock(&self.state).queue);
        drop(messages);
    }

    fn pop_due(&self, now: u64) -> Option<Message> {
        let queue = &mut lock(&self.state).queue;
        queue.next_at().filter(|at| *at <= now)?;
        queue.pop().map(|(_, message)| message)
    }

    fn transmit(&self, now: u64, message: Message) {
        let host_of = |lane| if let Lane::Application(host) = lane { Host(host) } else { Host::CLIENTS };
        let effects = Arc::clone(&lock(&self.site.node_faults).effects);
        let (from, to) = (host_of(message.id.from), host_of(message.id.to));
        let fate =
            lock(&self.site.network_faults).fate(from, to, LENGTH, now * MILLISECOND, &mut lock(&effects));
        match fate {
            Fate::Delivered { delay, .. } => {
                lock(&self.state)
                    .queue
                    .push(now + delay.div_ceil(1000), Message { stage: Stage::OnItsWay, ..message });
            }
            Fate::Dropped(_) if now < message.expires => lock(&self.state)
                .queue
                .push(now + RETRANSMISSION, Message { stage: Stage::Dropped, ..message }),
            Fate::Dropped(_) => self.journal.unobserved(|| drop(message)),
        }
    }

    fn deliver(&self, Message { id, text, on_arrival, .. }: Message) {
        self.journal.step(id.to, || {
            if matches!(id.to, Lane::Resource(_)) {
                self.journal.remember(id.to, &text);
            }
            self.journal.draw(|picture, at| picture.arrives(at, id, text));
            if let Err(text) = caught(on_arrival) {
                // The panic hook has reported this already, unless it was `resume_unwind`.
                self.journal
                    .fail(Cause::Panic(String::new()), format!("{} panicked:\n{text}", name_of(id.to)));
            }
        });
    }
}
