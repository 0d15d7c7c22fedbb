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

use crate::kit::runtime::panics::catch_panic;

/// A world with few possible events.
pub trait SmallWorld: Clone {
    /// Event that can happen in the world.
    type Event: Clone + Debug + PartialEq;

    /// Returns all events that are possible now.
    fn events(&self) -> Vec<Self::Event>;

    /// Applies an event.
    ///
    /// # Panics
    ///
    /// If the event violates an invariant.
    fn handle_event(&mut self, event: &Self::Event);

    /// Returns a hash of the state. Worlds with the same fingerprint behave the same from here on.
    fn fingerprint(&self) -> u64;
}

/// Hashes a state for its fingerprint.
///
/// A state consists of many small values. So each one is mixed in with one multiplication, and the two halves of the
/// product are combined with XOR, as in wyhash. XXH3, which is made for long inputs, would take a quarter of a search's time.
#[derive(Default)]
pub struct FingerprintHasher {
    hash: u64,
}

impl FingerprintHasher {
    /// The fractional bits of the square root of 2. It keeps the product from being zero if `hash ^ word` is zero.
    const OFFSET: u64 = 0x6a09_e667_f3bc_c908;
    /// The fractional bits of the golden ratio.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    /// Rotation of the previous hash before it is combined with the product.
    const ROTATION_BITS: u32 = 29;

    fn mix(&mut self, word: u64) {
        let product = u128::from(self.hash ^ word ^ Self::OFFSET) * u128::from(Self::MULTIPLIER);
        let low = product & u128::from(u64::MAX);
        let high = product >> 64;
        let folded_product = u64::try_from(low ^ high).expect("the halves have 64 bits");
        self.hash = self.hash.rotate_left(Self::ROTATION_BITS) ^ folded_product;
    }
}

impl Hasher for FingerprintHasher {
    fn write(&mut self, bytes: &[u8]) {
        let (words, tail) = bytes.as_chunks::<8>();
        for word in words {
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
        self.hash
    }
}

/// Result of a search.
#[derive(Debug)]
pub struct Explored<E> {
    /// Number of distinct states that were visited.
    pub states: u64,
    /// Number of events that were tried.
    pub steps: u64,
    /// Whether the search has visited every reachable state.
    pub is_all: bool,
    /// The shortest counterexample that was found, as `(events, panic_message)`.
    pub violation: Option<(Vec<E>, String)>,
}

/// A sequence of events whose last one violates an invariant.
struct Counterexample<E> {
    events: Vec<E>,
    panic_message: String,
}

/// An entry of the stack of the depth-first search: a state on the path to the current one.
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

/// Tries all orders of events, until an invariant is violated or `states_max` states were seen.
#[must_use]
pub fn explore<W: SmallWorld>(initial_world: &W, states_max: u64) -> Explored<W::Event> {
    let mut visited = BTreeSet::from([initial_world.fingerprint()]);
    let mut explored = Explored { states: 1, steps: 0, is_all: false, violation: None };
    // The events that lead from the initial state to the top of the stack.
    let mut path: Vec<W::Event> = Vec::new();
    let mut stack = vec![Frame::new(initial_world.clone())];
    while let Some(frame) = stack.last_mut() {
        let Some(event) = frame.untried_events.pop() else {
            stack.pop();
            path.pop();
            continue;
        };
        let mut next_world = frame.world.clone();
        explored.steps += 1;
        if let Err(panic_message) = try_event(&mut next_world, &event) {
            path.push(event);
            let shortest = shrink(initial_world, Counterexample { events: path, panic_message });
            explored.violation = Some((shortest.events, shortest.panic_message));
            return explored;
        }
        let is_new_state = visited.insert(next_world.fingerprint());
        if is_new_state {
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

/// Applies an event. Fails with the panic message if the event violates an invariant.
fn try_event<W: SmallWorld>(world: &mut W, event: &W::Event) -> Result<(), String> {
    catch_panic(|| world.handle_event(event))
}

/// Removes events one by one, as long as an invariant is still violated.
fn shrink<W: SmallWorld>(
    initial_world: &W,
    mut shortest: Counterexample<W::Event>,
) -> Counterexample<W::Event> {
    let mut index = 0;
    while index < shortest.events.len() {
        let mut events = shortest.events.clone();
        events.remove(index);
        match replay(initial_world, events) {
            Some(shorter) => {
                shortest = shorter;
                // Events that were needed before may be unnecessary after this removal.
                index = 0;
            }
            None => index += 1,
        }
    }
    shortest
}

/// Replays events, and returns those up to the first violation.
///
/// Returns `None` if one of the events is not possible, or no invariant is violated.
fn replay<W: SmallWorld>(initial_world: &W, mut events: Vec<W::Event>) -> Option<Counterexample<W::Event>> {
    let mut world = initial_world.clone();
    for (index, event) in events.iter().enumerate() {
        let is_possible = world.events().contains(event);
        if !is_possible {
            return None;
        }
        if let Err(panic_message) = try_event(&mut world, event) {
            events.truncate(index + 1);
            return Some(Counterexample { events, panic_message });
        }
    }
    None
}
