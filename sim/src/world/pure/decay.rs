//! The fault `decay`: records in old segments are damaged on several nodes, while these nodes run.

use super::event::Event;
use super::{MILLISECOND, World, place};
use crate::faults::FaultKind;
use crate::runtime::choice::Draw;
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
        self.queue.push(self.now + random.between(50, 500) * MILLISECOND, Event::Operation { place: fault });
        let (node, pick) = (random.between(1, self.scenario.shape.nodes + 1), random.draw());
        let intact = self.hosts.iter().map(|host| host.disk.intact_batches()).collect::<Vec<_>>();
        let has_copies =
            |batch: &&_| intact.iter().filter(|batches| batches.contains(*batch)).count() > INTACT;
        let candidates: Vec<_> = intact[place(node)].iter().filter(has_copies).collect();
        let Some(pick) = usize::try_from(pick >> 32).ok().and_then(|pick| pick.checked_rem(candidates.len()))
        else {
            return;
        };
        let host = self.host(node);
        if host.process.is_some() && host.disk.decay(*candidates[pick]) {
            self.effects.count(id, FaultKind::Decay);
            self.checkers.has_decayed(self.roster.id(node));
        }
    }
}
