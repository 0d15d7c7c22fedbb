//! The flight recorder in the pure world: recordings are replayed, and nodes continue from their images.

use super::World;
use super::event::Event;
use crate::cluster::app::Application;
use crate::cluster::world::flights::RecorderSettings;

/// Key of the random stream for the delays between two replays.
const DELAY_KEY: u64 = 99;

impl<A: Application> World<A> {
    /// Serializes and restores each node, checks that its flight recording replays, and schedules the next check.
    pub(super) fn replay_flights(&mut self) {
        self.round_trip_nodes();
        let settings = RecorderSettings::from_seed(self.seed);
        // A node that is not being recorded yet gets a ring buffer here, and is checked next time.
        for tape in self.take_flight_recordings(|| settings.new_ring()) {
            settings.check_recording(tape, &mut self.checkers, &mut self.coverage);
        }
        let delay = self.random_delay(DELAY_KEY, 100..1000);
        self.queue.push(self.now + delay, Event::ReplayFlights);
    }
}
