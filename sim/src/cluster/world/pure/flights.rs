//! The flight recorder in the pure world: recordings are replayed, and nodes continue from their images.

use rivven_cluster::flight::{Key, Payloads, Ring};

use super::World;
use super::event::Event;
use crate::cluster::app::Application;
use crate::cluster::checkers::Rule;
use crate::cluster::flight::replay;
use crate::cluster::observe::recording::decode_flight;
use crate::kit::runtime::MILLISECOND;
use crate::kit::trace::Trace;
use crate::reachable;

/// Size of a recording in bytes: so small that its halves turn.
const RING_BYTES: usize = 16 * 1024;
/// Key of the random stream for the pauses between two replays.
const PAUSES: u64 = 99;

/// Keys of the built-in clients, and the padding of their values.
const SECRETS: [&str; 3] = ["own 1", "shared 0", "------------"];

impl<A: Application> World<A> {
    /// Replaces the nodes by their images, replays what they have recorded, and schedules the next time.
    pub(super) fn replay_flights(&mut self) {
        // A new node is recorded only after the next recording has begun. An image lacks the exports, which is a fault.
        if !self.scenario.shape.is_on_trial_at(self.now / MILLISECOND) {
            self.write_nodes_down();
        }
        let seed = self.seed;
        let payloads = if self.scenario.seed.is_multiple_of(4) { Payloads::Whole } else { Payloads::Hashed };
        for tape in self.take_tapes(|| Ring::new(RING_BYTES, payloads, Key::draw(&mut seed.stream("key", 0))))
        {
            let file: Vec<u8> = tape.into_chunks().flatten().collect();
            let has = |secret: &&str| file.windows(secret.len()).any(|window| window == secret.as_bytes());
            if let Some(secret) =
                SECRETS.into_iter().find(|secret| payloads == Payloads::Hashed && has(secret))
            {
                self.checkers.broken(Rule::Replay, format!("a flight shows what users wrote: {secret}"));
            }
            let played = decode_flight(&file).map(|flight| replay(&flight, &mut Trace::off()));
            if played.as_ref().is_ok_and(|played| played.is_same()) {
                reachable!(self.marks, FlightReplayed);
                self.checkers.count(Rule::Replay);
            } else {
                self.checkers.broken(Rule::Replay, format!("a flight does not replay: {played:?}"));
            }
        }
        let pause = self.pause(PAUSES, 100, 1000);
        self.queue.push(self.now + pause, Event::Flights);
    }
}
