//! Runs several threads one at a time. A seed decides which thread continues, so the schedule is deterministic.
//!
//! A thread yields with [`Turns::yield_now`]. It must not yield while it holds a lock that another thread may need, because
//! that thread would block without yielding and deadlock the run.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex};

use rivven_cluster::primitives::{lock, unpoisoned};
use rivven_cluster::rng::Stream;

use crate::kit::runtime::choice::below;
use crate::kit::runtime::panics::catch_panic;

/// Number of the thread that creates the [`Turns`]. The threads that it starts are numbered from 1.
const MAIN_THREAD: u64 = 0;

std::thread_local! {
    /// Number of this thread among those that take turns.
    static THREAD_NUMBER: Cell<u64> = const { Cell::new(MAIN_THREAD) };
}

/// A cooperative scheduler for threads. Only the thread that has the *turn* runs.
#[derive(Clone)]
pub struct Turns {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    turn_changed: Condvar,
}

struct State {
    rng: Stream,
    /// The thread that has the turn.
    running_thread: u64,
    /// Threads that have not ended, including the running one.
    live_threads: BTreeSet<u64>,
    /// Number of the thread that was started last.
    last_thread_number: u64,
    /// Message of the first panic of any started thread.
    first_panic: Option<String>,
}

impl State {
    /// Gives the turn to a random thread, and returns its number.
    fn switch_thread(&mut self) -> u64 {
        let random_index = below(&mut self.rng, self.live_threads.len());
        let next_thread = self.live_threads.iter().nth(random_index);
        // The index is in range, because the main thread never leaves the set.
        self.running_thread = next_thread.copied().unwrap_or(MAIN_THREAD);
        self.running_thread
    }
}

impl Turns {
    /// Gives the first turn to the calling thread.
    #[must_use]
    pub fn new(rng: Stream) -> Turns {
        THREAD_NUMBER.set(MAIN_THREAD);
        let state = State {
            rng,
            running_thread: MAIN_THREAD,
            live_threads: BTreeSet::from([MAIN_THREAD]),
            last_thread_number: MAIN_THREAD,
            first_panic: None,
        };
        Turns { shared: Arc::new(Shared { state: Mutex::new(state), turn_changed: Condvar::new() }) }
    }

    /// Yields: with a probability of 1/3, a random thread gets the turn.
    pub fn yield_now(&self) {
        let mut state = lock(&self.shared.state);
        let should_switch = state.live_threads.len() > 1 && state.rng.chance(1, 3);
        if !should_switch {
            return;
        }
        let next_thread = state.switch_thread();
        if next_thread != THREAD_NUMBER.get() {
            drop(state);
            self.notify_and_wait_for_turn();
        }
    }

    /// Lets the other threads run until `is_done` returns `true`. One of them must make it true.
    pub fn wait_until(&self, is_done: impl Fn() -> bool) {
        while !is_done() {
            assert!(
                lock(&self.shared.state).live_threads.len() > 1,
                "a thread waits for others, and there are none"
            );
            let next_thread = lock(&self.shared.state).switch_thread();
            if next_thread != THREAD_NUMBER.get() {
                self.notify_and_wait_for_turn();
            }
        }
    }

    /// Waits until all other threads have ended.
    pub fn wait_for_all(&self) {
        self.wait_until(|| lock(&self.shared.state).live_threads.len() == 1);
    }

    /// Starts a thread. It gets its first turn later.
    ///
    /// # Panics
    ///
    /// Panics if the system cannot start a thread.
    pub fn spawn(&self, work: impl FnOnce() + Send + 'static) {
        let thread_number = {
            let mut state = lock(&self.shared.state);
            state.last_thread_number += 1;
            let thread_number = state.last_thread_number;
            state.live_threads.insert(thread_number);
            thread_number
        };
        let turns = self.clone();
        let thread_main = move || {
            THREAD_NUMBER.set(thread_number);
            turns.notify_and_wait_for_turn();
            let result = catch_panic(work);
            let mut state = lock(&turns.shared.state);
            if let Err(message) = result
                && state.first_panic.is_none()
            {
                state.first_panic = Some(message);
            }
            state.live_threads.remove(&thread_number);
            state.switch_thread();
            turns.shared.turn_changed.notify_all();
        };
        std::thread::Builder::new().spawn(thread_main).expect("the system can start a thread");
    }

    /// Returns the message of the first panic of any started thread.
    #[must_use]
    pub fn first_panic(&self) -> Option<String> {
        lock(&self.shared.state).first_panic.clone()
    }

    /// Wakes the thread that has the turn, and blocks until the calling thread gets it.
    fn notify_and_wait_for_turn(&self) {
        self.shared.turn_changed.notify_all();
        let mut state = lock(&self.shared.state);
        while state.running_thread != THREAD_NUMBER.get() {
            state = unpoisoned(self.shared.turn_changed.wait(state));
        }
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::rng::Seed;

    use super::*;

    fn order(seed: u64) -> Vec<u64> {
        let turns = Turns::new(Seed::new(seed).stream("turns", 0));
        let order = Arc::new(Mutex::new(Vec::new()));
        for thread in 0..3 {
            let thread_turns = turns.clone();
            let order = Arc::clone(&order);
            turns.spawn(move || {
                for _ in 0..10 {
                    lock(&order).push(thread);
                    thread_turns.yield_now();
                }
            });
        }
        turns.wait_for_all();
        lock(&order).clone()
    }

    #[test]
    fn a_seed_decides_the_order_of_the_threads() {
        let orders: BTreeSet<Vec<u64>> = (0..20).map(order).collect();
        assert!(orders.len() > 15, "{} orders", orders.len());
        assert!((0..20).all(|seed| order(seed) == order(seed)));
    }

    #[test]
    fn a_panic_ends_only_its_thread_and_is_reported() {
        let turns = Turns::new(Seed::new(1).stream("turns", 0));
        turns.spawn(|| panic!("on purpose"));
        turns.wait_for_all();
        assert_eq!(turns.first_panic().as_deref(), Some("on purpose"));
    }
}
