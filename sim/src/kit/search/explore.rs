//! Explores every order of events in a small world.
//!
//! Random seeds rarely find a bug that needs one unlikely order of events. Exhaustive search does, but is feasible
//! only for a few nodes, a few records and one or two crashes. The world runs the production sans-IO protocols.
//!
//! The search is depth-first and skips states whose fingerprint it has already seen. Hash collisions are unlikely
//! (Holzmann 1998): with 64 bits and a few million states, about one search in a million misses a state.

use core::fmt::Debug;
use core::hash::Hasher;
use std::collections::BTreeSet;

use rivven_cluster::primitives::to_u64;

use crate::kit::runtime::panics::caught;

/// A world with few possible events.
pub trait SmallWorld: Clone {
    /// Event that can happen in the world.
    type Event: Clone + Debug + PartialEq;

    /// Returns all events that are possible now.
    fn events(&self) -> Vec<Self::Event>;

    /// Carries out an event.
    ///
    /// # Panics
    ///
    /// If the event breaks a rule.
    fn happen(&mut self, event: &Self::Event);

    /// Returns a hash of the state. Worlds with the same fingerprint behave the same from here on.
    fn fingerprint(&self) -> u64;
}

/// Hashes a state for its fingerprint.
///
/// States have many small parts. So each part is mixed in with one multiplication, whose halves are folded together, as
/// in wyhash. XXH3, which is made for long inputs, took a fourth of the time of a search.
#[derive(Default)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// Digits of the square root of 2.
    const OFFSET: u64 = 0x6a09_e667_f3bc_c908;
    /// Digits of the golden ratio.
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

    fn mix(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word ^ Self::OFFSET) * u128::from(Self::FACTOR);
        let low = product & u128::from(u64::MAX);
        let high = product >> 64;
        self.0 = self.0.rotate_left(29) ^ u64::try_from(low ^ high).expect("the halves have 64 bits");
    }
}

impl Hasher for Fingerprint {
    fn write(&mut self, bytes: &[u8]) {
        let (words, tail) = bytes.as_chunks();
        for word in words.iter() {
            self.mix(u64::from_le_bytes(*word));
        }
        if !tail.is_empty() {
            let mut word = [0; 8];
            word[..tail.len()].copy_from_slice(tail);
            self.mix(u64::from_le_bytes(word));
        }
    }

    fn write_u8(&mut self, number: u8) {
        self.mix(number.into());
    }

    fn write_u16(&mut self, number: u16) {
        self.mix(number.into());
    }

    fn write_u32(&mut self, number: u32) {
        self.mix(number.into());
    }

    fn write_u64(&mut self, number: u64) {
        self.mix(number);
    }

    fn write_usize(&mut self, number: usize) {
        self.mix(to_u64(number));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Result of a search.
#[derive(Debug)]
pub struct Explored<E> {
    /// Number of different states.
    pub states: u64,
    /// Number of events that were tried.
    pub steps: u64,
    /// Whether these are all states that can be reached.
    pub is_all: bool,
    /// Shortest sequence of events found that breaks a rule, and the message of the rule.
    pub violation: Option<(Vec<E>, String)>,
}

/// A state on the path to the current one.
struct Frame<W: SmallWorld> {
    world: W,
    /// Events that have not been tried from this state.
    untried_events: Vec<W::Event>,
}

impl<W: SmallWorld> Frame<W> {
    fn new(world: W) -> Frame<W> {
        let untried_events = world.events();
        Frame { world, untried_events }
    }
}

/// Tries all orders of events, until a rule is broken or `states_max` states were seen.
#[must_use]
pub fn explore<W: SmallWorld>(world: &W, states_max: u64) -> Explored<W::Event> {
    let mut visited = BTreeSet::from([world.fingerprint()]);
    let mut explored = Explored { states: 1, steps: 0, is_all: false, violation: None };
    let mut path: Vec<W::Event> = Vec::new();
    let mut stack = vec![Frame::new(world.clone())];
    while let Some(frame) = stack.last_mut() {
        let Some(event) = frame.untried_events.pop() else {
            stack.pop();
            path.pop();
            continue;
        };
        let mut next_world = frame.world.clone();
        explored.steps += 1;
        if let Some(message) = try_event(&mut next_world, &event) {
            path.push(event);
            explored.violation = Some(shrink_path(world, path, message));
            return explored;
        }
        if visited.insert(next_world.fingerprint()) {
            explored.states += 1;
            if explored.states >= states_max {
                return explored;
            }
            path.push(event);
            stack.push(Frame::new(next_world));
        }
    }
    explored.is_all = true;
    explored
}

/// Carries out an event. Returns the message of the rule that it breaks, if any.
fn try_event<W: SmallWorld>(world: &mut W, event: &W::Event) -> Option<String> {
    caught(|| world.happen(event)).err()
}

/// Removes events one by one, as long as a rule is still broken.
fn shrink_path<W: SmallWorld>(
    world: &W,
    mut path: Vec<W::Event>,
    mut message: String,
) -> (Vec<W::Event>, String) {
    let mut index = 0;
    while index < path.len() {
        let mut shorter_path = path.clone();
        shorter_path.remove(index);
        match replay(world, &shorter_path) {
            Some((event_count, new_message)) => {
                shorter_path.truncate(event_count);
                path = shorter_path;
                message = new_message;
                // Events that were needed before may be unnecessary after this removal.
                index = 0;
            }
            None => index += 1,
        }
    }
    (path, message)
}

/// Replays events. Returns the number of events up to a violation, and its message.
///
/// Returns `None` if one of the events is not possible, or no rule is broken.
fn replay<W: SmallWorld>(world: &W, path: &[W::Event]) -> Option<(usize, String)> {
    let mut world = world.clone();
    for (index, event) in path.iter().enumerate() {
        if !world.events().contains(event) {
            return None;
        }
        if let Some(message) = try_event(&mut world, event) {
            return Some((index + 1, message));
        }
    }
    None
}
