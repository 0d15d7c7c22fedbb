//! Rules that must hold after every step of a member, whatever happens to it (SWIM §4.2, and ours).

use rivven_cluster::id::NodeId;
use rivven_cluster::swim::State;

use super::{World, slot_of};

impl World {
    /// Checks a member after a step: its own invariants, and that no claim in its table was replaced by an older one.
    pub(super) fn check(&mut self, member: usize) {
        let Some(swim) = &self.slots[member].swim else { return };
        swim.assert_invariants();
        for seen in swim.members() {
            let key = (member, seen.record.id);
            let now = (seen.record.epoch.value(), seen.state);
            if let Some(before) = self.before.insert(key, now) {
                assert!(now >= before, "member {member} held {} as {before:?}, then as {now:?}", key.1);
                let returns = !before.1.is_live() && now.1.is_live();
                assert!(!returns || now.0 > before.0, "{} came back without a word of its own", key.1);
                let left = before.1 == State::Left && now.1.is_live();
                assert!(
                    !left || now.0 >> 32 > before.0 >> 32,
                    "{} came back in the life that it left",
                    key.1
                );
            }
            if let Some(minted) = self.minted(seen.record.id) {
                assert!(
                    now.0 <= minted || self.has_forged,
                    "member {member} holds an epoch that {} never minted",
                    key.1
                );
            }
        }
    }

    /// Returns the highest epoch that the processes with an ID have created, if one of them runs.
    fn minted(&self, id: NodeId) -> Option<u64> {
        let clones = self.clones.iter().filter(|clone| self.slots[**clone].id == id);
        let slots = [slot_of(id)].into_iter().chain(clones.copied()).filter_map(|slot| self.slots.get(slot));
        let runs = slots.clone().any(|slot| slot.swim.is_some());
        // A process that lost its memory may begin below the epoch of the process before it.
        let highest = slots.map(|slot| {
            let now = slot.swim.as_ref().map_or(0, |swim| swim.record().epoch.value());
            now.max(slot.minted_before)
        });
        highest.max().filter(|_| runs)
    }
}
