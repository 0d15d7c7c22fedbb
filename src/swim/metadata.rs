//! Metadata of the members: application data such as a rack, further addresses or tags.
//!
//! The record of a member contains the version and the hash of its metadata. Short metadata is sent with the
//! record. Longer metadata is fetched from its *owner*, the member that it describes, and the previous value stays
//! readable until then. Each member starts its fetches at the beginning of its own protocol period, so an owner does not
//! receive all requests at once. A few fetches run at a time, and each answer starts the next one.
//!
//! An answer can be older or newer than the record, because the owner may change its metadata at any time. It is stored
//! whenever it is newer than the stored value. So metadata that changes faster than gossip spreads still arrives, and a
//! reader never sees an older value after a newer one of the same process.

use core::ops::Bound;

use super::member::{NO_METADATA_VERSION, Record};
use super::message::{METADATA_INLINE_MAX, METADATA_MAX, hash_metadata};
use super::state::{CachedMetadata, MetadataCache, MetadataFetch, Purpose};
use super::{Answer, Event, Question, Swim};
use crate::base::id::NodeId;

/// Maximum number of fetches in progress.
const FETCHES_MAX: usize = 8;
/// Maximum number of members that one call of `start_metadata_fetches` examines. Some may be dead, or have a fetch in progress.
const FETCH_CANDIDATES_MAX: usize = 64;

impl MetadataCache {
    /// Returns the cached metadata of a member, which is empty if there is none.
    pub(super) fn get(&self, id: NodeId) -> &[u8] {
        self.by_member.get(&id).map(|cached| cached.bytes.as_slice()).unwrap_or_default()
    }

    /// Returns the metadata to send with a record, if the cached value matches the record and is short enough.
    pub(super) fn inline_metadata(&self, record: &Record) -> Option<&[u8]> {
        let cached = self.by_member.get(&record.id)?;
        let is_sendable = cached.hash == record.metadata_hash && cached.bytes.len() <= METADATA_INLINE_MAX;
        is_sendable.then_some(cached.bytes.as_slice())
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.by_member.remove(&id);
        self.to_fetch.remove(&id);
    }

    /// Returns the version that is cached from the process with the boot number `boot`, or else [`NO_METADATA_VERSION`].
    ///
    /// The versions of different processes of a member are not comparable.
    fn cached_version(&self, id: NodeId, boot: u32) -> u32 {
        match self.by_member.get(&id) {
            Some(cached) if cached.boot == boot => cached.version,
            Some(_) | None => NO_METADATA_VERSION,
        }
    }

    /// Removes and returns the next member of `to_fetch`, in round-robin order.
    fn pop_next_to_fetch(&mut self) -> Option<NodeId> {
        let lower_bound = self.last_requested.map_or(Bound::Unbounded, Bound::Excluded);
        let after_last_requested = self.to_fetch.range((lower_bound, Bound::Unbounded)).next();
        let next = *after_last_requested.or_else(|| self.to_fetch.first())?;
        self.to_fetch.remove(&next);
        self.last_requested = Some(next);
        Some(next)
    }
}

impl Swim {
    /// Stores the metadata that came with a record, or schedules a request for it.
    pub(super) fn store_metadata(&mut self, record: &Record, metadata: Option<&[u8]>) {
        let Record { id, boot, metadata_version: version, metadata_hash: hash, .. } = *record;
        if version == NO_METADATA_VERSION {
            self.metadata_cache.remove(id);
            return;
        }
        let cached_version = self.metadata_cache.cached_version(id, boot);
        let inline_bytes: &[u8] = match metadata {
            Some(bytes) if bytes.len() <= METADATA_INLINE_MAX => bytes,
            // Assume empty metadata. If that is wrong, the hash below differs, and the metadata is fetched from its owner.
            Some(_) | None => &[],
        };
        if let Some(cached) = self.metadata_cache.by_member.get_mut(&id)
            && cached.hash == hash
        {
            // The content is unchanged.
            cached.boot = boot;
            cached.version = version.max(cached_version);
        } else if hash_metadata(inline_bytes) == hash && version >= cached_version {
            let cached = CachedMetadata { bytes: inline_bytes.to_vec(), hash, boot, version };
            self.metadata_cache.by_member.insert(id, cached);
        } else {
            self.schedule_metadata_fetch(id);
            return;
        }
        self.metadata_cache.to_fetch.remove(&id);
    }

    pub(super) fn schedule_metadata_fetch(&mut self, id: NodeId) {
        if self.table.find(id).is_some() {
            self.metadata_cache.to_fetch.insert(id);
        }
    }

    /// Requests missing metadata, up to the limit on fetches in progress.
    pub(super) fn start_metadata_fetches(&mut self) {
        // A member whose fetch cannot start is scheduled again, so the set may never become empty.
        let candidate_count = self.metadata_cache.to_fetch.len().min(FETCH_CANDIDATES_MAX);
        for _ in 0..candidate_count {
            if self.calls.members_with_open_fetch().count() >= FETCHES_MAX {
                return;
            }
            let Some(id) = self.metadata_cache.pop_next_to_fetch() else { return };
            let Some(index) = self.table.find(id) else { continue };
            if !self.table.entry(index).state.is_live() {
                continue;
            }
            let entry = self.table.entry(index);
            let purpose =
                Purpose::Metadata(MetadataFetch { owner: id, epoch: entry.epoch, boot: entry.boot });
            // Only one fetch per owner is open at a time, so that the owner's answers arrive in order.
            let has_open_fetch = self.calls.members_with_open_fetch().any(|owner| owner == id);
            if has_open_fetch {
                self.schedule_metadata_fetch(id);
                continue;
            }
            let has_started = self.start_call(self.target_at(index), purpose, Question::Metadata);
            if !has_started {
                self.schedule_metadata_fetch(id);
            }
        }
    }

    /// Returns this member's metadata, if it is short enough to be sent with the record.
    pub(super) fn own_inline_metadata(&self) -> Option<&[u8]> {
        let metadata = self.config.metadata.as_slice();
        (metadata.len() <= METADATA_INLINE_MAX).then_some(metadata)
    }

    pub(super) fn answer_metadata_request(&self) -> Answer {
        Answer::Metadata { version: self.own.record().metadata_version, bytes: self.config.metadata.clone() }
    }

    /// Stores metadata that was fetched from its owner, and starts the next fetch.
    pub(super) fn handle_metadata_answer(&mut self, fetch: MetadataFetch, version: u32, bytes: Vec<u8>) {
        let owner = fetch.owner;
        let Some(index) = self.table.find(owner) else { return };
        let record = self.table.record(index);
        let hash = hash_metadata(&bytes);
        let matches_record = record.metadata_version == version && record.metadata_hash == hash;
        let is_newer_than_cached =
            record.boot == fetch.boot && version > self.metadata_cache.cached_version(owner, record.boot);
        if (matches_record || is_newer_than_cached) && bytes.len() <= METADATA_MAX {
            let cached = CachedMetadata { bytes, hash, boot: record.boot, version };
            self.metadata_cache.by_member.insert(owner, cached);
            self.emit(Event::Updated(owner));
        }
        let record_predates_fetch = record.epoch == fetch.epoch;
        if matches_record {
            self.metadata_cache.to_fetch.remove(&owner);
        } else if record_predates_fetch && version <= record.metadata_version {
            // The owner's answer must match the record or be newer. It is neither, so a member that forwarded the record
            // has altered it. The owner refutes an accusation, and so publishes its record again.
            self.queue_accusation_to_accused(owner, record.epoch);
        }
        self.start_metadata_fetches();
    }
}
