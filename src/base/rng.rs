//! Deterministic randomness: one `u64` seed, split into named streams.
//!
//! A sans-IO protocol never asks the operating system for entropy. Its driver provides a [`Seed`], which is random in
//! production and fixed in a simulation. Each use of randomness opens its own [`Stream`] by name. An additional draw in
//! one place therefore never shifts the draws in another, and recorded runs still replay after unrelated code changes.
//! The generator is ChaCha8, which is portable, seekable and fast.
//!
//! A stream can start with a *tape*: bytes that determine its first decisions, usually one or two bytes each. A fuzzer
//! uses the tape to steer a simulation, because mutating one byte changes one decision.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// Root of all randomness of one node, or of one simulated run.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Seed(u64);

impl Seed {
    /// Creates a seed. Equal seeds produce identical streams on every platform.
    #[must_use]
    pub const fn new(seed: u64) -> Seed {
        Seed(seed)
    }

    /// Opens the stream called `name`. `index` distinguishes streams of the same name (a node ID, a link, a counter).
    #[must_use]
    pub fn stream(self, name: &str, index: u64) -> Stream {
        let mut key = [0; 32];
        let key_parts = [self.0, xxh3_64(name.as_bytes()), index].map(u64::to_le_bytes);
        // The rest of the key stays zero.
        key[..size_of_val(&key_parts)].copy_from_slice(key_parts.as_flattened());
        Stream { seeded: ChaCha8Rng::from_seed(key), tape: None }
    }

    /// Derives a seed for a component, so that the component can open its own streams.
    #[must_use]
    pub fn child(self, name: &str, index: u64) -> Seed {
        Seed(self.stream(name, index).draw())
    }
}

/// Sequence of random numbers that depends only on its seed, its name and its index.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[repr(C)]
pub struct Stream {
    /// Bytes that determine the first decisions, if there are any. Each draw reads this field and the position of the
    /// generator, so `repr(C)` keeps them next to each other in memory.
    tape: Option<Tape>,
    /// The generator, which decides once there is no tape left.
    seeded: ChaCha8Rng,
}

impl Stream {
    /// Prepends a tape whose bytes determine the next decisions, until it is exhausted.
    ///
    /// A decision among up to 2^8 choices consumes one byte, among up to 2^16 choices two bytes, and otherwise eight
    /// bytes. They are read as a little-endian number, modulo the number of choices.
    ///
    /// # Example
    ///
    /// A fuzz target for two SWIM members:
    ///
    /// ```
    /// use std::net::SocketAddr;
    /// use std::time::Duration;
    ///
    /// use rivven_cluster::id::NodeId;
    /// use rivven_cluster::proto::machine::Machine;
    /// use rivven_cluster::proto::rng::Seed;
    /// use rivven_cluster::proto::swim::{Config, Input, Output, Start, Swim};
    /// use rivven_cluster::proto::time::{Instant, WallSeconds};
    ///
    /// fn member(id: u8) -> Swim {
    ///     let node = NodeId::new(id.into()).unwrap();
    ///     let config = Config::new(node, "fuzz".parse().unwrap(), SocketAddr::from(([10, 0, 0, id], 7946)), 1);
    ///     let start = Start { wall: WallSeconds(1), remembered: None, seed: Seed::new(id.into()) };
    ///     Swim::start(config, start, Instant::ORIGIN).unwrap()
    /// }
    ///
    /// pub fn fuzz(tape: &[u8]) {
    ///     let mut choices = Seed::new(0).stream("fuzz", 0).behind(tape);
    ///     let mut members = [member(1), member(2)];
    ///     let records = [*members[0].record(), *members[1].record()];
    ///     members[0].introduce(&records[1]);
    ///     members[1].introduce(&records[0]);
    ///     let mut in_flight: Vec<(usize, Vec<u8>)> = Vec::new();
    ///     let mut now = Instant::ORIGIN;
    ///
    ///     while choices.tape_left() > 0 {
    ///         if in_flight.is_empty() || choices.chance(1, 4) {
    ///             now = now + Duration::from_millis(choices.below(256));
    ///             for member in &mut members {
    ///                 member.handle_timeout(now);
    ///             }
    ///         } else {
    ///             let (sender, mut bytes) = in_flight.remove(choices.below(in_flight.len() as u64) as usize);
    ///             if choices.chance(1, 8) {
    ///                 let position = choices.below(bytes.len() as u64) as usize;
    ///                 bytes[position] ^= 1 << choices.below(8);
    ///             }
    ///             if !choices.chance(1, 8) {
    ///                 let from = records[sender].id;
    ///                 let via = records[sender].address;
    ///                 members[1 - sender].handle(now, Input::Datagram { from, via, bytes });
    ///             }
    ///         }
    ///         for (index, member) in members.iter_mut().enumerate() {
    ///             while let Some(output) = member.poll() {
    ///                 // Pass `Output::Event` to your own code here, and assert its invariants.
    ///                 if let Output::Datagram { bytes, .. } = output {
    ///                     in_flight.push((index, bytes));
    ///                 }
    ///             }
    ///             member.assert_invariants();
    ///         }
    ///     }
    /// }
    ///
    /// fn main() {
    ///     // A smoke test that needs no fuzzer.
    ///     let mut tape = [0; 4096];
    ///     Seed::new(1).stream("tape", 0).fill(&mut tape);
    ///     fuzz(&tape);
    /// }
    /// ```
    #[must_use]
    pub fn behind(self, tape: &[u8]) -> Stream {
        Stream { tape: Some(Tape { bytes: tape.into(), read: 0 }), ..self }
    }

    /// Returns the number of unread bytes of the tape.
    #[must_use]
    pub fn tape_left(&self) -> usize {
        self.tape.as_ref().map_or(0, |tape| tape.bytes.len() - tape.read)
    }

    /// Draws 64 random bits.
    pub fn draw(&mut self) -> u64 {
        // The largest bound reads a full eight bytes from the tape.
        self.read_tape(u64::MAX).unwrap_or_else(|| self.seeded.next_u64())
    }

    /// Draws uniformly from `0..bound` by Lemire's method, without bias.
    ///
    /// # Panics
    ///
    /// Panics if `bound` is zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "cannot draw from an empty range: the bound is 0");
        if let Some(decision) = self.read_tape(bound) {
            return decision % bound;
        }
        loop {
            let (product_low, product_high) = wide_product(self.draw(), bound);
            // A draw is rejected if `product_low` is below 2^64 mod `bound`, which the second comparison computes in 64 bits.
            // That remainder is less than `bound`, so the first comparison usually saves the division.
            if product_low >= bound || product_low >= bound.wrapping_neg() % bound {
                return product_high;
            }
        }
    }

    /// Draws uniformly from `low..high`.
    ///
    /// # Panics
    ///
    /// Panics if the range is empty.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low < high, "cannot draw from the empty range {low}..{high}");
        low + self.below(high - low)
    }

    /// Returns true with a probability of `numerator` / `denominator`.
    ///
    /// # Panics
    ///
    /// Panics if `denominator` is zero.
    pub fn chance(&mut self, numerator: u64, denominator: u64) -> bool {
        self.below(denominator) < numerator
    }

    /// Fills `bytes` with random bytes.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        match &mut self.tape {
            None => self.seeded.fill_bytes(bytes),
            Some(_) => {
                for chunk in bytes.chunks_mut(8) {
                    let drawn = self.draw().to_le_bytes();
                    chunk.copy_from_slice(&drawn[..chunk.len()]);
                }
            }
        }
    }

    /// Reads the next decision among `bound` choices from the tape, unless the tape has ended.
    ///
    /// The bound only selects how many bytes are read. The caller reduces the result modulo `bound`.
    fn read_tape(&mut self, bound: u64) -> Option<u64> {
        let tape = self.tape.as_mut()?;
        let unread = &tape.bytes[tape.read..];
        if unread.is_empty() {
            return None;
        }
        let decision_length = if bound <= 1 << 8 {
            1
        } else if bound <= 1 << 16 {
            2
        } else {
            8
        };
        let consumed_length = unread.len().min(decision_length);
        let mut decision_bytes = [0; 8];
        decision_bytes[..consumed_length].copy_from_slice(&unread[..consumed_length]);
        tape.read += consumed_length;
        Some(u64::from_le_bytes(decision_bytes))
    }
}

/// Bytes that determine decisions.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Tape {
    bytes: Box<[u8]>,
    /// Number of bytes that were consumed.
    read: usize,
}

/// Multiplies into 128 bits, as (low, high).
fn wide_product(a: u64, b: u64) -> (u64, u64) {
    let carry = 0;
    a.carrying_mul(b, carry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tape_is_consumed_first_and_does_not_advance_the_seeded_stream() {
        let seeded = || Seed::new(1).stream("test", 0);
        let mut stream = seeded().behind(&[7, 1, 2, 3]);
        assert_eq!((stream.below(5), stream.below(300), stream.below(1 << 20)), (2, 0x0201 % 300, 3));
        assert_eq!(stream.tape_left(), 0);
        let mut plain = seeded();
        assert_eq!([stream.draw(), stream.below(9)], [plain.draw(), plain.below(9)]);
    }

    #[test]
    fn stream_outputs_are_stable() {
        let mut stream = Seed::new(42).stream("election", 1);
        let drawn: Vec<u64> = (0..3).map(|_| stream.below(1000)).collect();
        assert_eq!(drawn, GOLDEN, "a change here breaks the replay of every recorded run");
    }

    const GOLDEN: [u64; 3] = [711, 311, 131];

    #[test]
    fn streams_are_independent() {
        let seed = Seed::new(7);
        let mut quiet = seed.stream("b", 0);
        let mut busy = seed.stream("a", 0);
        busy.draw();
        assert_eq!(quiet.draw(), seed.stream("b", 0).draw());
        assert_ne!(seed.stream("a", 0).draw(), seed.stream("a", 1).draw());
        assert_ne!(seed.child("a", 0), seed.child("b", 0));
    }

    #[test]
    fn draws_stay_in_their_range_and_reach_its_ends() {
        let mut stream = Seed::new(1).stream("range", 0);
        let drawn: Vec<u64> = (0..200).map(|_| stream.between(5, 8)).collect();
        assert!(drawn.iter().all(|value| (5..8).contains(value)));
        assert!(drawn.contains(&5));
        assert!(drawn.contains(&7));
        assert!(!stream.chance(0, 10));
        assert!(stream.chance(10, 10));
    }
}
