//! Actions of operators: swapped addresses, clocks that are set back, cloned hosts, DNS records.

use core::net::SocketAddr;

use rivven_cluster::id::PeerName;
use rivven_cluster::swim::{Answer, CallId, Input, Target};

use super::{MemberEvent, World, slot_at};

impl World {
    /// Restarts two members, each at the address of the other one.
    pub fn swap(&mut self, one: usize, other: usize) {
        self.crash(one);
        self.crash(other);
        let address_of_one = self.slots[one].address;
        let address_of_other = self.slots[other].address;
        self.slots[other].address = address_of_one;
        self.slots[one].address = address_of_other;
        for slot in [one, other] {
            let position = slot_at(self.slots[slot].address).expect("one of ours");
            self.address_owners[position] = slot;
            self.restart(slot);
        }
    }

    /// Restarts a stopped member with a wall clock that is behind by `seconds`.
    pub fn restart_behind(&mut self, member: usize, seconds: u32) {
        self.slots[member].clock_lag_seconds = seconds;
        self.restart(member);
    }

    /// Crashes a member, and restarts it at once with this metadata.
    pub fn restart_with(&mut self, member: usize, metadata: Vec<u8>) {
        self.crash(member);
        self.slots[member].metadata = metadata;
        self.restart(member);
    }

    /// Sets the addresses that the name server of a member returns for a name.
    pub fn set_addresses(&mut self, member: usize, name: &PeerName, addresses: Vec<SocketAddr>) {
        self.slots[member].dns_records.insert(name.clone(), addresses);
    }

    /// Starts a copy of the host of a stopped member at its own address, and returns its slot. When the original
    /// member restarts, both have the same ID and the same boot number.
    pub fn start_clone(&mut self, member: usize) -> usize {
        let copy = self.add_slot();
        self.slots[copy].id = self.slots[member].id;
        self.slots[copy].boot = self.slots[member].boot;
        self.clones.push(copy);
        self.start(copy);
        copy
    }

    /// Handles a request that reached a process with the member's own ID. It is answered only if the member addressed
    /// its own ID, to search for a second process.
    pub(super) fn answer_request_to_own_id(&mut self, member: usize, call: CallId, to: Target) {
        let own_id = self.slots[member].id;
        if to.id != Some(own_id) {
            return self.fail_request(member, call);
        }
        let at = self.now + self.random_latency() * 2;
        let input = Box::new(Input::Answered { call, from: own_id, answer: Answer::Pong });
        self.push(at, member, MemberEvent::Input(input));
    }
}
