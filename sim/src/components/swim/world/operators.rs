//! Actions of operators: swapped addresses, clocks that are set back, cloned hosts, DNS records.

use core::net::SocketAddr;

use rivven_cluster::id::PeerName;
use rivven_cluster::swim::{Answer, CallId, Input, Target};

use super::{MemberEvent, World, original_slot_at};

impl World {
    /// Restarts two members, each at the address of the other one.
    pub fn swap_addresses(&mut self, first_slot: usize, second_slot: usize) {
        self.crash(first_slot);
        self.crash(second_slot);
        let first_address = self.hosts[first_slot].address;
        self.hosts[first_slot].address = self.hosts[second_slot].address;
        self.hosts[second_slot].address = first_address;
        for slot in [first_slot, second_slot] {
            let original_owner = original_slot_at(self.hosts[slot].address).expect("one of ours");
            self.address_owners[original_owner] = slot;
            self.restart(slot);
        }
    }

    /// Restarts a stopped member with a wall clock that is behind by `lag_seconds`.
    pub fn restart_with_clock_lag(&mut self, slot: usize, lag_seconds: u32) {
        self.hosts[slot].clock_lag_seconds = lag_seconds;
        self.restart(slot);
    }

    /// Crashes a member, and restarts it at once with this metadata.
    pub fn restart_with_metadata(&mut self, slot: usize, metadata: Vec<u8>) {
        self.crash(slot);
        self.hosts[slot].metadata = metadata;
        self.restart(slot);
    }

    /// Sets the addresses that the name server of a member returns for a name.
    pub fn set_dns_record(&mut self, slot: usize, name: &PeerName, addresses: Vec<SocketAddr>) {
        self.hosts[slot].dns_records.insert(name.clone(), addresses);
    }

    /// Clones the host of a stopped member, starts the clone at a new address, and returns the clone's slot. When the
    /// original member restarts, both have the same ID and the same boot number.
    pub fn start_clone(&mut self, slot: usize) -> usize {
        let clone_slot = self.add_host();
        self.hosts[clone_slot].id = self.hosts[slot].id;
        self.hosts[clone_slot].boot_number = self.hosts[slot].boot_number;
        self.clone_slots.push(clone_slot);
        self.start(clone_slot);
        clone_slot
    }

    /// Handles a request whose recipient has the same ID as the requester in `slot`, such as its clone.
    ///
    /// A member pings its own ID on purpose to detect a clone, and gets a pong. Any other such request fails.
    pub(super) fn answer_request_to_own_id(&mut self, slot: usize, call: CallId, to: Target) {
        let own_id = self.hosts[slot].id;
        if to.id != Some(own_id) {
            self.fail_request(slot, call);
            return;
        }
        let at = self.now + self.random_stream_latency();
        let input = Box::new(Input::Answered { call, from: own_id, answer: Answer::Pong });
        self.schedule(at, slot, MemberEvent::Input(input));
    }
}
