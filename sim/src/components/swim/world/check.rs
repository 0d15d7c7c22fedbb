//! Rules that must hold after every step of a member, whatever happens to it (SWIM §4.2, and this library's own rules).

use rivven_cluster::id::NodeId;
use rivven_cluster::swim::{Epoch, State};

use super::{Claim, World, slot_of};

impl World {
    /// Checks a member after a step: its own invariants, and that no claim in its table was replaced by an older one.
    pub(super) fn check_member(&mut self, slot: usize) {
        let Some(swim) = &self.hosts[slot].swim else { return };
        swim.assert_invariants();
        for subject in swim.members() {
            let id = subject.record.id;
            let claim = Claim { epoch: subject.record.epoch, state: subject.state };
            if let Some(previous_claim) = self.last_claims.insert((slot, id), claim) {
                assert!(
                    claim >= previous_claim,
                    "member {slot} held {id} as {previous_claim:?}, then as {claim:?}"
                );
                // Only the member itself can refute its death, by raising its epoch.
                let is_live_again = !previous_claim.state.is_live() && claim.state.is_live();
                assert!(
                    !is_live_again || claim.epoch > previous_claim.epoch,
                    "{id} came back without a word of its own"
                );
                // A member that has left can rejoin only after a restart, which begins a new generation.
                let is_live_after_leaving = previous_claim.state == State::Left && claim.state.is_live();
                let is_new_generation = claim.epoch.generation() > previous_claim.epoch.generation();
                assert!(
                    !is_live_after_leaving || is_new_generation,
                    "{id} came back in the life that it left"
                );
            }
            if let Some(highest_epoch) = self.highest_epoch(id) {
                // A corrupted datagram can carry any epoch.
                assert!(
                    claim.epoch <= highest_epoch || self.has_corrupted_datagram,
                    "member {slot} holds an epoch that {id} never minted"
                );
            }
        }
    }

    /// Returns the highest epoch that the processes with an ID have created, if one of them runs.
    fn highest_epoch(&self, id: NodeId) -> Option<Epoch> {
        let clone_slots = self.clone_slots.iter().copied().filter(|slot| self.hosts[*slot].id == id);
        let mut highest_epoch = Epoch::default();
        let mut is_running = false;
        for slot in core::iter::once(slot_of(id)).chain(clone_slots) {
            // A corrupted datagram can name an ID that has no host.
            let Some(host) = self.hosts.get(slot) else { continue };
            // A process that lost its memory may begin below the epoch of the process before it.
            highest_epoch = highest_epoch.max(host.highest_earlier_epoch);
            if let Some(swim) = &host.swim {
                is_running = true;
                highest_epoch = highest_epoch.max(swim.record().epoch);
            }
        }
        is_running.then_some(highest_epoch)
    }
}
