//! The order of messages: each one arrives after the earlier ones on its path, unless a fault lets it overtake them.

use rivven_cluster::sorted_map::SortedMap;

use crate::kit::faults::Host;

/// Arrival time of the last message on each path, in nanoseconds.
#[derive(Clone, Debug, Default)]
pub struct Arrivals(SortedMap<(Host, Host), u64>);

impl Arrivals {
    /// Returns the arrival time of a message that would arrive at `at` if it were alone on its path.
    pub fn schedule(&mut self, path: (Host, Host), at: u64, overtakes: bool) -> u64 {
        if overtakes {
            return at;
        }
        let last_arrival = self.0.entry(path).or_default();
        *last_arrival = at.max(*last_arrival + 1);
        *last_arrival
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_on_a_link_are_fifo_unless_reordered() {
        let mut arrivals = Arrivals::default();
        let there = (Host(1), Host(2));
        let back = (Host(2), Host(1));
        let sent = [(there, 50, false), (there, 30, false), (there, 10, true), (back, 20, false)];
        let arrive = sent.map(|(path, at, overtakes)| arrivals.schedule(path, at, overtakes));
        assert_eq!(arrive, [50, 51, 10, 20]);
    }
}
