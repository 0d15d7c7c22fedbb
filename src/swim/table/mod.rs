//! Table of the known members, with about fifty bytes per member.
//!
//! A member publishes a [`Record`] about itself: its address, failure domain (*zone*) and metadata version. The record's
//! [`Epoch`] is SWIM's incarnation number. A member is *live* if it is alive or suspect.
//!
//! Ten thousand simulated members that know each other hold a hundred million entries, so the data that a probe or an
//! update accesses must be small and contiguous. Two entries share a cache line. Besides the entries, there are only a
//! hash table (open addressing, 4 bytes per cell), the probe order, and the position of each member in that order. Not every
//! cluster uses IPv6, failure domains or metadata, so these are in a separate array that takes another 24 bytes per
//! member.
//!
//! ```text
//!   entries   [ own | … two in a cache line … ]     a `MemberIndex` is an index into this array
//!   details   [ own | … ]                           empty until a member needs one
//!   cells     hash of the id ──► index              a collision takes the next free cell
//!   live      [ not yet probed │ probed ]           indexes; also used for random choices
//!   dead      [ … ]                                 indexes
//!   positions for each index, its position in live or dead
//! ```
//!
//! *Probe order* (SWIM §4.3): each step picks a random member that is not yet probed, and swaps it into the probed part
//! of `live`. That is a Fisher-Yates shuffle, spread over the round. All steps cost the same, a new member enters at a
//! uniformly random position, and no member waits longer than `2n - 1` steps.
//!
//! *The membership hash* is the XOR of a fingerprint of each live member, which covers its ID, epoch and
//! record. Two members whose tables agree see that from a single number in every datagram. If the tables
//! differ, the 256 buckets of the hash show where: each is the XOR of the fingerprints whose IDs have the same
//! top byte in their hash. A small table computes them when they are needed, and a large one keeps them, so that
//! no comparison has to read all of it. Dead members are not included, because each member forgets them at a
//! different time.

use core::cell::Cell;
use core::net::SocketAddr;
use core::num::NonZeroU32;
use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::epoch::Epoch;
use super::member::{CompactAddress, NO_METADATA_VERSION, NO_PORT, NO_ZONE, Record, State};
use crate::base::id::NodeId;
use crate::base::primitives::{to_u64, to_usize};
use crate::base::rng::Stream;
use crate::base::sorted_map::SortedMap;

/// Number of top bits of an ID's hash that select its bucket.
const BUCKET_BITS: u32 = 8;
/// Number of buckets of the membership hash.
pub(super) const BUCKET_COUNT: usize = 1 << BUCKET_BITS;
/// A table that grows beyond this number of entries caches the hashes of its buckets.
const BUCKET_CACHE_ENTRIES_MIN: usize = 512;
/// Number of cells of the smallest hash table. The number is always a power of two.
const CELLS_MIN: usize = 16;

/// Number of leading bytes of an IPv6 address that are stored in [`Details`]. The last four are in the [`Entry`].
const IP_PREFIX_BYTES: usize = 12;
/// Record hash of a member whose record for its current epoch has not arrived.
pub(super) const NO_RECORD_HASH: u32 = 0;

/// Index of a member's entry in the table. It is stored plus one, so that an `Option` of it needs no more space.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct MemberIndex(NonZeroU32);

impl MemberIndex {
    /// Index of this member's own entry. It is in neither `live` nor `dead`, because no member probes
    /// itself.
    pub(super) const OWN: MemberIndex = MemberIndex(NonZeroU32::MIN);

    fn new(raw_index: usize) -> MemberIndex {
        let one_based = u32::try_from(raw_index + 1).expect("there are fewer than 2^32 members");
        MemberIndex(NonZeroU32::new(one_based).expect("one more than an index"))
    }

    /// Returns the raw index, counted from 0.
    pub(super) fn as_usize(self) -> usize {
        to_usize(self.0.get() - 1)
    }

    #[cfg(test)]
    pub(super) fn plus(self, offset: u32) -> MemberIndex {
        MemberIndex(self.0.saturating_add(offset))
    }
}

/// Entry for one member: the part of its record that every member has, and its state.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[repr(align(32))]
pub(super) struct Entry {
    /// ID of the member; `None` in a free entry.
    id: Option<NodeId>,
    pub(super) epoch: Epoch,
    /// The IPv4 address, or the last four bytes of the IPv6 address.
    host: [u8; 4],
    port: u16,
    pub(super) state: State,
    /// Whether `epoch` is known only from an accusation. The member's record for that epoch has not arrived, so the
    /// address, the boot number and the details are from an earlier record.
    pub(super) is_record_outdated: bool,
    /// Boot number of the member's process.
    pub(super) boot: u32,
    /// Time of the last change of `state`, in seconds on the monotonic clock.
    pub(super) since: u32,
}

impl Entry {
    fn of(record: &Record, state: State, since_seconds: u32) -> Entry {
        let address = CompactAddress::of(record.address);
        Entry {
            id: Some(record.id),
            epoch: record.epoch,
            host: ip_tail_of(address),
            port: address.port,
            state,
            is_record_outdated: !record.has_address(),
            boot: record.boot,
            since: since_seconds,
        }
    }

    /// Returns the ID of the member.
    pub(super) fn id(&self) -> NodeId {
        self.id.expect("a free entry is not looked at")
    }

    /// Returns whether the address is unknown, because only a Dead or Left claim has arrived.
    pub(super) fn is_address_unknown(&self) -> bool {
        self.port == NO_PORT
    }
}

/// The part of a member's record that needs storing only in clusters with IPv6, failure domains or metadata.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Details {
    /// Prefix of the IP address, which [`Entry::host`] completes.
    network: [u8; IP_PREFIX_BYTES],
    zone: u16,
    metadata_version: u32,
    metadata_hash: u32,
}

impl Details {
    /// Details of a member with an IPv4 address, without a failure domain and without metadata.
    const DEFAULT: Details = Details {
        // The prefix of an IPv4-mapped IPv6 address.
        network: [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff],
        zone: NO_ZONE,
        metadata_version: NO_METADATA_VERSION,
        metadata_hash: 0,
    };

    fn of(record: &Record) -> Details {
        let mut network = [0; IP_PREFIX_BYTES];
        network.copy_from_slice(&CompactAddress::of(record.address).ip[..IP_PREFIX_BYTES]);
        let Record { zone, metadata_version, metadata_hash, .. } = *record;
        Details { network, zone, metadata_version, metadata_hash }
    }
}

fn ip_tail_of(address: CompactAddress) -> [u8; 4] {
    let mut ip_tail = [0; 4];
    ip_tail.copy_from_slice(&address.ip[IP_PREFIX_BYTES..]);
    ip_tail
}

/// Table of all members that one member knows.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Table {
    entries: Vec<Entry>,
    /// Details by index. Members beyond the end have [`Details::DEFAULT`].
    details: Vec<Details>,
    /// Entries of removed members, for reuse.
    free_indexes: Vec<MemberIndex>,
    /// Hash table from the ID of a member to its index.
    cells: Vec<Option<MemberIndex>>,
    /// Other members that are alive or suspect, in probe order.
    live: Vec<MemberIndex>,
    /// Number of members at the front of `live` that are not yet probed in this round.
    unprobed_count: usize,
    /// Members that are dead or have left.
    dead: Vec<MemberIndex>,
    /// Position of each member in `live` or `dead`, by index. The value for [`MemberIndex::OWN`] is unused.
    positions: Vec<u32>,
    /// Number of live members in each failure domain, without this one. [`NO_ZONE`] is not counted.
    count_by_zone: SortedMap<u16, usize>,
    /// The membership hash.
    hash: u64,
    /// Cached hash of each bucket. Empty until the table outgrows [`BUCKET_CACHE_ENTRIES_MIN`].
    buckets: Vec<u64>,
    /// Number of calls of [`Table::entry`] and [`Table::set_list_position`]. Tests use it to check that the cost of an operation
    /// does not grow with the table.
    work: Cell<u64>,
}

impl Table {
    /// Creates a table that contains only this member's own entry.
    pub(super) fn new(own_record: &Record) -> Table {
        let mut table = Table {
            entries: Vec::new(),
            details: Vec::new(),
            free_indexes: Vec::new(),
            cells: vec![None; CELLS_MIN],
            live: Vec::new(),
            unprobed_count: 0,
            dead: Vec::new(),
            // The unused position of this member's own entry.
            positions: vec![0],
            count_by_zone: SortedMap::new(),
            hash: 0,
            buckets: Vec::new(),
            work: Cell::new(0),
        };
        let since_seconds = 0;
        table.entries.push(Entry::of(own_record, State::Alive, since_seconds));
        table.set_details(MemberIndex::OWN, Details::of(own_record));
        table.add_to_hash_table(MemberIndex::OWN);
        table.toggle_in_membership_hash(MemberIndex::OWN);
        table
    }

    /// Returns the number of live members, including this one.
    pub(super) fn cluster_size(&self) -> usize {
        self.live.len() + 1
    }

    /// Returns the number of all entries, including dead members and this one.
    pub(super) fn len(&self) -> usize {
        self.entries.len() - self.free_indexes.len()
    }

    /// Returns the exclusive upper bound of the raw indexes: the number of entries, including free ones.
    pub(super) fn index_bound(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn live_peers(&self) -> &[MemberIndex] {
        &self.live
    }

    pub(super) fn dead_peers(&self) -> &[MemberIndex] {
        &self.dead
    }

    /// Returns the index of the entry at `raw_index`, if it holds a live member other than this one.
    pub(super) fn live_peer_at(&self, raw_index: usize) -> Option<MemberIndex> {
        let index = MemberIndex::new(raw_index);
        let entry = self.entry(index);
        let is_free = entry.id.is_none();
        let is_live_peer = index != MemberIndex::OWN && !is_free && entry.state.is_live();
        is_live_peer.then_some(index)
    }

    /// Returns the number of live members in a failure domain, without this one.
    pub(super) fn zone_size(&self, zone: u16) -> usize {
        if zone == NO_ZONE {
            let zoned_member_count: usize = self.count_by_zone.values().sum();
            return self.live.len() - zoned_member_count;
        }
        self.count_by_zone.get(&zone).copied().unwrap_or_default()
    }

    pub(super) fn membership_hash(&self) -> u64 {
        self.hash
    }

    /// Returns the hash of each bucket.
    pub(super) fn bucket_hashes(&self) -> Cow<'_, [u64]> {
        if self.buckets.is_empty() {
            Cow::Owned(self.compute_bucket_hashes())
        } else {
            Cow::Borrowed(&self.buckets)
        }
    }

    fn compute_bucket_hashes(&self) -> Vec<u64> {
        let mut bucket_hashes = vec![0; BUCKET_COUNT];
        for (raw_index, entry) in self.entries.iter().enumerate() {
            if let Some(id) = entry.id
                && entry.state.is_live()
            {
                bucket_hashes[bucket_of(id)] ^= self.fingerprint(MemberIndex::new(raw_index));
            }
        }
        bucket_hashes
    }

    /// Returns the number of accesses to entries and positions so far.
    pub(super) fn access_count(&self) -> u64 {
        self.work.get()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let index_capacity = self.cells.capacity()
            + self.live.capacity()
            + self.dead.capacity()
            + self.free_indexes.capacity();
        self.entries.capacity() * size_of::<Entry>()
            + self.details.capacity() * size_of::<Details>()
            + index_capacity * size_of::<MemberIndex>()
            + self.positions.capacity() * size_of::<u32>()
            + self.buckets.capacity() * size_of::<u64>()
    }

    pub(super) fn entry(&self, index: MemberIndex) -> &Entry {
        self.count_access();
        &self.entries[index.as_usize()]
    }

    /// Returns the last record that a member published.
    pub(super) fn record(&self, index: MemberIndex) -> Record {
        let entry = self.entry(index);
        let details = self.details(index);
        Record {
            id: entry.id(),
            epoch: entry.epoch,
            address: self.compact_address(index).to_socket_addr(),
            boot: entry.boot,
            zone: details.zone,
            metadata_version: details.metadata_version,
            metadata_hash: details.metadata_hash,
        }
    }

    /// Returns the address of a member.
    pub(super) fn address(&self, index: MemberIndex) -> SocketAddr {
        self.compact_address(index).to_socket_addr()
    }

    /// Returns the failure domain of a member.
    pub(super) fn zone(&self, index: MemberIndex) -> u16 {
        self.details(index).zone
    }

    /// Returns whether `record` has the stored boot number but another address. A process has only one address, so two share this ID.
    pub(super) fn conflicts_with(&self, index: MemberIndex, record: &Record) -> bool {
        self.entry(index).boot == record.boot
            && self.compact_address(index) != CompactAddress::of(record.address)
    }

    /// Returns a hash of the record that belongs to the current epoch, or [`NO_RECORD_HASH`] if that record has not arrived.
    ///
    /// Members of different versions compare these hashes, so the computation never changes.
    pub(super) fn record_hash(&self, index: MemberIndex) -> u32 {
        let entry = &self.entries[index.as_usize()];
        let details = self.details(index);
        if entry.is_record_outdated {
            return NO_RECORD_HASH;
        }
        let ip = self.compact_address(index).ip;
        let (halves, _empty_remainder) = ip.as_chunks::<8>();
        let ip_front = u64::from_le_bytes(halves[0]);
        let ip_back = u64::from_le_bytes(halves[1]);
        let boot_port_zone =
            u64::from(entry.boot) << 32 | u64::from(entry.port) << 16 | u64::from(details.zone);
        let metadata = u64::from(details.metadata_version) << 32 | u64::from(details.metadata_hash);
        let mut combined_hash = 0;
        for part in [ip_front, ip_back, boot_port_zone, metadata] {
            combined_hash = mix(combined_hash ^ part);
        }
        let hash = u32::try_from(combined_hash >> 32).expect("the upper half fits");
        if hash == NO_RECORD_HASH { NO_RECORD_HASH + 1 } else { hash }
    }

    pub(super) fn find(&self, id: NodeId) -> Option<MemberIndex> {
        let mut cell = self.home_cell(id);
        while let Some(index) = self.cells[cell] {
            if self.entry(index).id == Some(id) {
                return Some(index);
            }
            cell = self.wrap_cell(cell + 1);
        }
        None
    }

    /// Adds a member that is not in the table.
    pub(super) fn insert(
        &mut self,
        record: &Record,
        state: State,
        now_seconds: u32,
        rng: &mut Stream,
    ) -> MemberIndex {
        debug_assert!(self.find(record.id).is_none(), "node {} is in the table twice", record.id);
        let entry = Entry::of(record, state, now_seconds);
        let index = self.free_indexes.pop().unwrap_or_else(|| MemberIndex::new(self.entries.len()));
        let is_appended = index.as_usize() == self.entries.len();
        if is_appended {
            let starts_caching_buckets = self.entries.len() == BUCKET_CACHE_ENTRIES_MIN;
            if starts_caching_buckets {
                self.buckets = self.compute_bucket_hashes();
            }
            push_with_slow_growth(&mut self.entries, entry);
            // The actual position is set below.
            push_with_slow_growth(&mut self.positions, 0);
        } else {
            self.entries[index.as_usize()] = entry;
        }
        self.set_details(index, Details::of(record));
        // The load factor of the hash table stays at most 4/5. Growing rehashes all entries, including the new one.
        if self.len() * 5 > self.cells.len() * 4 {
            self.grow_hash_table();
        } else {
            self.add_to_hash_table(index);
        }
        self.add_to_live_or_dead(index, rng);
        index
    }

    /// Changes the state and the epoch of a member.
    pub(super) fn set_state_and_epoch(
        &mut self,
        index: MemberIndex,
        state: State,
        epoch: Epoch,
        now_seconds: u32,
        rng: &mut Stream,
    ) {
        let old_state = self.entry(index).state;
        if old_state.is_live() {
            // This removes the old fingerprint. The new one is added below.
            self.toggle_in_membership_hash(index);
        }
        let changes_liveness = old_state.is_live() != state.is_live();
        if changes_liveness {
            self.remove_from_live_or_dead(index);
        }
        let entry = &mut self.entries[index.as_usize()];
        // A peer's record for the new epoch has yet to arrive.
        if epoch > entry.epoch && index != MemberIndex::OWN {
            entry.is_record_outdated = true;
        }
        entry.state = state;
        entry.epoch = epoch;
        if old_state != state {
            entry.since = now_seconds;
        }
        if changes_liveness {
            self.add_to_live_or_dead(index, rng);
        } else if state.is_live() {
            self.toggle_in_membership_hash(index);
        }
    }

    /// Replaces the record of a member, and sets its state.
    pub(super) fn replace_record(
        &mut self,
        index: MemberIndex,
        record: &Record,
        state: State,
        now_seconds: u32,
        rng: &mut Stream,
    ) {
        let old_state = self.entry(index).state;
        let changes_liveness = old_state.is_live() != state.is_live();
        if old_state.is_live() {
            // This removes the old fingerprint. The new one is added below.
            self.toggle_in_membership_hash(index);
        }
        if changes_liveness {
            self.remove_from_live_or_dead(index);
        }
        let old_zone = self.zone(index);
        self.set_details(index, Details::of(record));
        let since_seconds =
            if old_state == state { self.entries[index.as_usize()].since } else { now_seconds };
        self.entries[index.as_usize()] =
            Entry { is_record_outdated: false, ..Entry::of(record, state, since_seconds) };
        if changes_liveness {
            self.add_to_live_or_dead(index, rng);
        } else if state.is_live() {
            self.toggle_in_membership_hash(index);
            if index != MemberIndex::OWN && old_zone != record.zone {
                self.remove_from_zone(old_zone);
                self.add_to_zone(record.zone);
            }
        }
    }

    /// Removes a member that is not live. Its index is reused, so the caller must first drop any queued update about it.
    pub(super) fn remove(&mut self, index: MemberIndex) {
        assert!(!self.entry(index).state.is_live(), "only the dead are forgotten");
        self.remove_from_live_or_dead(index);
        self.remove_from_hash_table(index);
        self.entries[index.as_usize()].id = None;
        self.free_indexes.push(index);
    }

    /// Returns the next member to probe. Each comes up once per round, in an order that is drawn step by step
    /// (SWIM §4.3).
    pub(super) fn next_to_probe(&mut self, rng: &mut Stream) -> Option<MemberIndex> {
        if self.live.is_empty() {
            return None;
        }
        if self.unprobed_count == 0 {
            self.unprobed_count = self.live.len();
        }
        let chosen_position = random_position(rng, self.unprobed_count);
        self.unprobed_count -= 1;
        self.swap_live(chosen_position, self.unprobed_count);
        Some(self.live[self.unprobed_count])
    }

    /// Returns a random live member.
    pub(super) fn random_live(&self, rng: &mut Stream) -> Option<MemberIndex> {
        (!self.live.is_empty()).then(|| self.live[random_position(rng, self.live.len())])
    }

    /// Returns a random member that is dead or has left.
    pub(super) fn random_dead_or_left(&self, rng: &mut Stream) -> Option<MemberIndex> {
        (!self.dead.is_empty()).then(|| self.dead[random_position(rng, self.dead.len())])
    }

    /// Returns all members in one bucket, including dead ones and this one.
    pub(super) fn members_in_bucket(&self, bucket: usize) -> impl Iterator<Item = MemberIndex> {
        // The *home cell* of a member is where a search for it begins. Those of this bucket are `home_start..home_end`. In a
        // small hash table, several buckets share a cell.
        let cell_count = self.cells.len();
        let home_start = bucket * cell_count / BUCKET_COUNT;
        let home_end = ((bucket + 1) * cell_count).div_ceil(BUCKET_COUNT);
        // Collisions push members beyond that range, but never beyond an empty cell, where `map_while` stops.
        let following_cells = (home_end..home_start + cell_count).map(|cell| self.wrap_cell(cell));
        let overflowed = following_cells.map_while(|cell| self.cells[cell]);
        let in_home_cells = (home_start..home_end).filter_map(|cell| self.cells[cell]);
        in_home_cells.chain(overflowed).filter(move |index| bucket_of(self.entry(*index).id()) == bucket)
    }

    /// Checks the invariants between the parts of the table.
    ///
    /// # Panics
    ///
    /// If an invariant is broken, which is a bug in this crate.
    pub(super) fn assert_invariants(&self) {
        assert_eq!(self.live.len() + self.dead.len() + 1, self.len(), "each is live or dead, but for us");
        assert!(self.unprobed_count <= self.live.len());
        let mut hash = self.fingerprint(MemberIndex::OWN);
        for (list, is_live) in [(&self.live, true), (&self.dead, false)] {
            for (position, index) in list.iter().enumerate() {
                let entry = &self.entries[index.as_usize()];
                assert_eq!(entry.state.is_live(), is_live, "node {} is among the wrong ones", entry.id());
                assert_eq!(self.list_position(*index), position);
                assert_eq!(self.find(entry.id()), Some(*index));
                if is_live {
                    hash ^= self.fingerprint(*index);
                }
            }
        }
        assert_eq!(hash, self.hash, "the membership hash is that of the live members");
        if !self.buckets.is_empty() {
            assert_eq!(self.buckets, self.compute_bucket_hashes(), "the buckets make up the membership hash");
        }
        let zoned_member_count = self.live.iter().filter(|index| self.zone(**index) != NO_ZONE).count();
        assert_eq!(
            zoned_member_count,
            self.count_by_zone.values().sum::<usize>(),
            "each member is counted in its zone"
        );
    }

    fn count_access(&self) {
        self.work.set(self.work.get() + 1);
    }

    fn list_position(&self, index: MemberIndex) -> usize {
        to_usize(self.positions[index.as_usize()])
    }

    fn set_list_position(&mut self, index: MemberIndex, position: usize) {
        self.count_access();
        self.positions[index.as_usize()] =
            u32::try_from(position).expect("there are fewer than 2^32 members");
    }

    fn swap_live(&mut self, a: usize, b: usize) {
        self.live.swap(a, b);
        for position in [a, b] {
            self.set_list_position(self.live[position], position);
        }
    }

    fn details(&self, index: MemberIndex) -> &Details {
        self.details.get(index.as_usize()).unwrap_or(&Details::DEFAULT)
    }

    fn set_details(&mut self, index: MemberIndex, details: Details) {
        if self.details.len() <= index.as_usize() {
            if details == Details::DEFAULT {
                return;
            }
            // `details` gets the same capacity as `entries`.
            self.details.reserve_exact(self.entries.capacity() - self.details.len());
            self.details.resize(index.as_usize() + 1, Details::DEFAULT);
        }
        self.details[index.as_usize()] = details;
    }

    fn compact_address(&self, index: MemberIndex) -> CompactAddress {
        let entry = &self.entries[index.as_usize()];
        let mut ip = [0; 16];
        ip[..IP_PREFIX_BYTES].copy_from_slice(&self.details(index).network);
        ip[IP_PREFIX_BYTES..].copy_from_slice(&entry.host);
        CompactAddress { ip, port: entry.port }
    }

    /// Adds a member to `live` or `dead`. A live one also enters the probe order, the membership hash and its zone's count.
    fn add_to_live_or_dead(&mut self, index: MemberIndex, rng: &mut Stream) {
        if !self.entry(index).state.is_live() {
            self.set_list_position(index, self.dead.len());
            push_with_slow_growth(&mut self.dead, index);
            return;
        }
        push_with_slow_growth(&mut self.live, index);
        let last_position = self.live.len() - 1;
        self.set_list_position(index, last_position);
        // The member is probed in this round if its random position falls into the unprobed part.
        if random_position(rng, self.live.len()) <= self.unprobed_count {
            self.swap_live(last_position, self.unprobed_count);
            self.unprobed_count += 1;
        }
        self.toggle_in_membership_hash(index);
        self.add_to_zone(self.zone(index));
    }

    /// Removes a member from `live` and its zone's count, or from `dead`. The caller updates the membership hash.
    fn remove_from_live_or_dead(&mut self, index: MemberIndex) {
        let mut position = self.list_position(index);
        if !self.entry(index).state.is_live() {
            self.dead.swap_remove(position);
            if let Some(moved_index) = self.dead.get(position).copied() {
                self.set_list_position(moved_index, position);
            }
            return;
        }
        self.remove_from_zone(self.zone(index));
        // An unprobed member first moves into the probed part, so that the unprobed ones stay at the front.
        if position < self.unprobed_count {
            self.unprobed_count -= 1;
            self.swap_live(position, self.unprobed_count);
            position = self.unprobed_count;
        }
        self.swap_live(position, self.live.len() - 1);
        self.live.pop();
    }

    fn add_to_zone(&mut self, zone: u16) {
        if zone != NO_ZONE {
            *self.count_by_zone.entry(zone).or_default() += 1;
        }
    }

    fn remove_from_zone(&mut self, zone: u16) {
        if let Some(member_count) = self.count_by_zone.get_mut(&zone) {
            *member_count -= 1;
            if *member_count == 0 {
                self.count_by_zone.remove(&zone);
            }
        }
    }

    /// Returns a member's contribution to the membership hash. Peers compare that hash, so the computation never changes.
    fn fingerprint(&self, index: MemberIndex) -> u64 {
        let entry = &self.entries[index.as_usize()];
        let id_and_epoch = entry.id().value() ^ entry.epoch.value().rotate_left(17);
        mix(mix(id_and_epoch) ^ u64::from(self.record_hash(index)))
    }

    /// XORs a member's fingerprint into the membership hash, which adds it if it is absent, and removes it otherwise.
    fn toggle_in_membership_hash(&mut self, index: MemberIndex) {
        let fingerprint = self.fingerprint(index);
        self.hash ^= fingerprint;
        let bucket = bucket_of(self.entries[index.as_usize()].id());
        // A small table caches no bucket hashes.
        if let Some(bucket_hash) = self.buckets.get_mut(bucket) {
            *bucket_hash ^= fingerprint;
        }
    }

    /// Returns the home cell of a member, where a search begins. It is given by the top bits of the hash, so
    /// that the cells of a bucket are adjacent.
    fn home_cell(&self, id: NodeId) -> usize {
        to_usize(mix(id.value()) >> (u64::BITS - self.cells.len().ilog2()))
    }

    /// Returns `cell` modulo the number of cells, which is a power of two.
    fn wrap_cell(&self, cell: usize) -> usize {
        cell & (self.cells.len() - 1)
    }

    fn add_to_hash_table(&mut self, index: MemberIndex) {
        let mut cell = self.home_cell(self.entries[index.as_usize()].id());
        while self.cells[cell].is_some() {
            cell = self.wrap_cell(cell + 1);
        }
        self.cells[cell] = Some(index);
    }

    /// Removes a member from the hash table by backward-shift deletion, so that a search can stop at the first empty cell.
    fn remove_from_hash_table(&mut self, index: MemberIndex) {
        let mut gap = self.home_cell(self.entries[index.as_usize()].id());
        while self.cells[gap] != Some(index) {
            gap = self.wrap_cell(gap + 1);
        }
        let mut cell = gap;
        loop {
            cell = self.wrap_cell(cell + 1);
            let Some(occupant) = self.cells[cell] else { break };
            let home_cell = self.home_cell(self.entries[occupant.as_usize()].id());
            let distance_from_home = self.wrap_cell(cell.wrapping_sub(home_cell));
            let distance_from_gap = self.wrap_cell(cell.wrapping_sub(gap));
            // The occupant may move back into the gap, unless that is before its home cell.
            if distance_from_home >= distance_from_gap {
                self.cells[gap] = Some(occupant);
                gap = cell;
            }
        }
        self.cells[gap] = None;
    }

    /// Doubles the hash table, and adds all entries to it.
    fn grow_hash_table(&mut self) {
        self.cells = vec![None; self.cells.len() * 2];
        for raw_index in 0..self.entries.len() {
            if self.entries[raw_index].id.is_some() {
                self.add_to_hash_table(MemberIndex::new(raw_index));
            }
        }
    }
}

/// Hashes a number with the constants of `SplitMix64`. The hash needs no secret key, because IDs
/// come from certificates and not from attackers.
fn mix(value: u64) -> u64 {
    let value = (value ^ 0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 30)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

fn bucket_of(id: NodeId) -> usize {
    to_usize(mix(id.value()) >> (u64::BITS - BUCKET_BITS))
}

/// Returns a random number in `0..bound`.
pub(super) fn random_position(rng: &mut Stream, bound: usize) -> usize {
    to_usize(rng.below(to_u64(bound)))
}

/// Appends a value. A full array grows by about an eighth, because doubling could waste half of the table's memory.
fn push_with_slow_growth<T>(array: &mut Vec<T>, value: T) {
    if array.len() == array.capacity() {
        array.reserve_exact(array.len() / 8 + 4);
    }
    array.push(value);
}

#[cfg(test)]
mod tests;
