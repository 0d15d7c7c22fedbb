//! Rules that must hold after every step of a member, whatever happens to it (SWIM §4.2, and this library's own rules).

use rivven_cluster::id::NodeId;
use rivven_cluster::swim::{Epoch, State};

use super::{World, slot_of};

impl World {
    /// Checks a member after a step: its own invariants, and that no claim in its table was replaced by an older one.
    pub(super) fn check_member(&mut self, slot: usize) {
        let Some(swim) = &self.hosts[slot].swim else { return };
        swim.assert_invariants();
        for subject in swim.members() {
            let id = subject.record.id;
            let epoch = subject.record.epoch.value();
            let claim = (epoch, subject.state);
            if let Some(previous_claim) = self.last_claims.insert((slot, id), claim) {
                assert!(
                    claim >= previous_claim,
                    "member {slot} held {id} as {previous_claim:?}, then as {claim:?}"
                );
                let (old_epoch, old_state) = previous_claim;
                let has_returned = !old_state.is_live() && subject.state.is_live();
                assert!(!has_returned || epoch > old_epoch, "{id} came back without a word of its own");
                let has_rejoined = old_state == State::Left && subject.state.is_live();
                let is_new_generation = Epoch::new(epoch).generation() > Epoch::new(old_epoch).generation();
                assert!(!has_rejoined || is_new_generation, "{id} came back in the life that it left");
            }
            if let Some(highest) = self.highest_epoch(id) {
                assert!(
                    epoch <= highest || self.has_corrupted_datagram,
                    "member {slot} holds an epoch that {id} never minted"
                );
            }
        }
    }

    /// Returns the highest epoch that the processes with an ID have created, if one of them runs.
    fn highest_epoch(&self, id: NodeId) -> Option<u64> {
        let clones = self.clone_slots.iter().filter(|clone| self.hosts[**clone].id == id);
        let slots = [slot_of(id)].into_iter().chain(clones.copied()).filter_map(|slot| self.hosts.get(slot));
        let is_running = slots.clone().any(|slot| slot.swim.is_some());
        if !is_running {
            return None;
        }
        // A process that lost its memory may begin below the epoch of the process before it.
        let highest_epochs = slots.map(|slot| {
            let current_epoch = slot.swim.as_ref().map_or(0, |swim| swim.record().epoch.value());
            current_epoch.max(slot.highest_earlier_epoch)
        });
        highest_epochs.max()
    }
}
