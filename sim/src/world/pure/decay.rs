//! The fault `decay`: records in old segments are damaged on several nodes, while these nodes run.

use super::event::Event;
use super::{MILLISECOND, World, place};
use crate::faults::FaultKind;
use crate::runtime::choice::Draw;
use crate::storage::block_device::Cut;
use crate::workload::app::Application;

/// Number of other hosts on which a batch stays intact.
const INTACT: usize = 2;

impl<A: Application> World<A> {
    /// Damages a batch on a random host, and schedules the next one while the fault lasts.
    pub(super) fn decay(&mut self, fault: usize) {
        let (id, ends) = (self.scenario.faults[fault].id, self.scenario.faults[fault].ends);
        if self.now >= ends * MILLISECOND {
            return;
        }
        let random = self.choices.stream(Draw::Fault, id);
        self.queue.push(self.now + random.between(20, 150) * MILLISECOND, Event::Operation { place: fault });
        let (node, pick) = (random.between(1, self.scenario.shape.nodes + 1), random.draw());
        let (restarts, is_with_neighbor) = (random.chance(1, 4), pick.is_multiple_of(2));
        let Some(listing) = self.hosts[place(node)].disk.listing() else { return };
        let own = listing.intact();
        let pick =
            usize::try_from(pick >> 32).ok().and_then(|pick| own.iter().nth(pick.checked_rem(own.len())?));
        let Some(batch) = pick.copied() else { return };
        let intact: Vec<_> =
            self.hosts.iter().filter_map(|host| Some(host.disk.listing()?.intact())).collect();
        let has_copies = |batch| intact.iter().filter(|batches| batches.contains(&batch)).count() > INTACT;
        let may_decay = listing.companions(batch).into_iter().all(has_copies);
        // Damage next to state of Raft is a known failure, which would end most runs early.
        let may_decay = may_decay && (!listing.is_mixed(batch) || self.scenario.seed.is_multiple_of(4));
        let host = self.host(node);
        if may_decay && host.process.is_some() && host.disk.decay(batch) {
            let is_mixed = host.disk.listing().is_some_and(|listing| listing.is_mixed(batch));
            self.effects.count(id, FaultKind::Decay);
            self.checkers.has_decayed(self.roster.id(node), is_mixed);
            if restarts {
                // A checkpoint is only a cache. Without it, the start reads the damaged segment.
                self.end_process(node, Cut::Killed);
                self.host(node).disk.lose_checkpoint();
                let (other, timeout) =
                    (node % self.scenario.shape.nodes + 1, self.scenario.shape.election_max);
                let left = ends - self.now / MILLISECOND;
                if is_with_neighbor && left > 3 * timeout && self.host(other).process.is_some() {
                    // The node asks to be rebuilt before the metadata shows that another one has failed.
                    self.end_process(other, Cut::Killed);
                    self.start_within(other, left / 2, left);
                }
                self.start_within(node, 50, 300);
            }
        }
    }
}
