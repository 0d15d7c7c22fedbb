//! Anti-entropy: compares the tables of two members, and repairs what gossip has lost.
//!
//! Other implementations use push-pull: they exchange whole tables periodically, whether or not these differ. Here
//! every datagram carries a hash of the membership, so two members that agree send nothing more. A member starts a
//! *sync*, which is one such comparison, if the hashes differ and one of these conditions holds: neither side has updates
//! left to send, there are more updates than gossip can spread, or an unknown member was mentioned.
//!
//! ```text
//!   this member                                 the other member
//!   Digest: 256 bucket hashes            ─────►
//!                                        ◄───── Differences: (id, epoch, state) in buckets that differ
//!   Exchange: IDs of wanted records,
//!             records the other lacks,
//!             its members that are dead
//!             here                       ─────►
//!                                        ◄───── Exchanged: the records, and members that are dead there
//! ```
//!
//! The cost is proportional to the differences. A table entry is summarized as a [`Known`], and a member's record is sent
//! with its metadata as a [`Card`]. An [`Epoch`] is SWIM's incarnation number, extended by the member's start time. An
//! *accusation* is a claim that a member is suspect or dead. A *period* is SWIM's protocol period.
//!
//! *Members that the other side considers dead.* After a network partition, each side considers the other dead. If a
//! sync copied Dead states, a merge would kill all members. If it copied Alive states, dead members would never
//! be removed. It therefore copies neither. Instead, the accused members are notified directly, a few at a time, and
//! refute the accusation with a higher epoch. A member that does not do so within two periods becomes a suspect here,
//! with the local timeout, so the other side's opinion alone never kills a member in a merge. One case is not covered:
//! a local suspicion that began during the partition can time out before the suspect is reached again.
//!
//! Records that are learned through a sync are gossiped only if there are few of them. A joining member that has
//! just learned of ten thousand members must not announce them all.

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::member::State;
use super::message::{Body, Header, Kind, NO_SEQUENCE};
use super::send::ExtraUpdate;
use super::state::{FailedSync, NotifiedMember, Purpose, Syncing};
use super::table::{BUCKET_COUNT, MemberIndex, NO_RECORD_HASH};
use super::{Answer, Card, Epoch, Event, Known, Lifecycle, Question, Swim, Target};
use crate::base::id::NodeId;
use crate::base::primitives::{to_u64, to_usize};
use crate::base::time::Instant;

/// Once a message has this many entries, no further bucket is added. The remaining buckets are left to the next sync.
const SENT_ENTRIES_MAX: usize = 20_000;
/// Maximum number of entries that are read from one message. An answer exceeds [`SENT_ENTRIES_MAX`] by up to one bucket.
const RECEIVED_ENTRIES_MAX: usize = SENT_ENTRIES_MAX * 2;

/// The records from one sync are passed on by gossip only if there are at most this many.
const GOSSIPED_RECORDS_MAX: usize = 64;
/// Maximum number of accused members that wait to be notified. Further ones are not added.
const QUEUED_ACCUSATIONS_MAX: usize = 65_536;
/// Maximum number of accused members that are notified per gossip interval.
const NOTIFIED_PER_INTERVAL_MAX: usize = 64;
/// Number of periods in which a notified member can refute an accusation, before it becomes a suspect.
const REFUTATION_PERIODS: u32 = 2;

/// Maximum number of syncs in progress.
const CONCURRENT_SYNCS_MAX: usize = 3;
/// Number of periods after a failed sync in which a different hash from the same peer starts no other sync.
const BACKOFF_PERIODS: u32 = 30;
/// Maximum number of failed syncs that are remembered.
const FAILED_SYNCS_MAX: usize = 64;
/// Number of consecutive datagrams with an equal hash that count as convergence.
const MATCHES_FOR_CONVERGENCE: u32 = 3;

impl Syncing {
    pub(super) fn new(now: Instant, interval: Duration) -> Syncing {
        Syncing {
            next_sync_at: now + interval,
            not_before: now,
            in_progress: Vec::new(),
            failed: VecDeque::new(),
            is_incomplete: false,
            has_disagreed: false,
            consecutive_matches: 0,
            accused: VecDeque::new(),
            notified: VecDeque::new(),
        }
    }

    /// Records that an unknown member was mentioned.
    pub(super) fn record_unknown_member(&mut self) {
        self.is_incomplete = true;
    }

    pub(super) fn has_queued_accusations(&self) -> bool {
        !self.accused.is_empty()
    }

    /// Returns the number of accused members that wait to be notified.
    pub(super) fn queued_accusation_count(&self) -> usize {
        self.accused.len()
    }

    /// Gives notified members more time after a `pause` of this process, because refutations may have been missed.
    pub(super) fn postpone_deadlines(&mut self, pause: Duration) {
        for notice in &mut self.notified {
            notice.deadline = notice.deadline + pause;
        }
    }
}

impl Swim {
    /// Compares the membership hash in a header with the local one. Starts a sync if needed.
    pub(super) fn compare_membership_hash(&mut self, header: &Header, peer: Target) {
        if header.membership_hash == self.table.membership_hash() {
            self.syncing.consecutive_matches = self.syncing.consecutive_matches.saturating_add(1);
            self.syncing.is_incomplete = false;
            if self.syncing.has_disagreed && self.syncing.consecutive_matches >= MATCHES_FOR_CONVERGENCE {
                self.syncing.has_disagreed = false;
                self.emit(Event::Converged(header.membership_hash));
            }
            return;
        }
        self.syncing.has_disagreed = true;
        self.syncing.consecutive_matches = 0;
        // Gossip will not repair the difference if it has nothing left to send (it is *settled*), or cannot keep up.
        let is_gossip_settled = self.is_gossip_settled() && header.is_settled;
        let is_gossip_backlogged = self.has_lasting_backlog() || header.has_lasting_backlog;
        let needs_sync = is_gossip_settled || is_gossip_backlogged || self.syncing.is_incomplete;
        if needs_sync && self.may_sync_with(peer) {
            self.start_sync(peer);
        }
    }

    /// Returns whether a different hash in a datagram may start a sync with its sender.
    ///
    /// A peer that sends such datagrams but answers no requests must not block syncs with other peers.
    fn may_sync_with(&self, peer: Target) -> bool {
        let has_same_id = |other: &Target| other.id == peer.id;
        let is_backoff_for_peer =
            |failed: &FailedSync| self.now < failed.backoff_until && has_same_id(&failed.peer);
        // An isolated member has no other peer to sync with, so it does not back off.
        let is_isolated = self.table.live_peers().is_empty();
        let is_backing_off = !is_isolated && self.syncing.failed.iter().any(is_backoff_for_peer);
        let is_in_progress = self.syncing.in_progress.iter().any(has_same_id);
        // The last slot is reserved for syncs that this member starts on its own: periodically, to join, or after a partition.
        let unreserved_slot_count = CONCURRENT_SYNCS_MAX - 1;
        let has_capacity = self.syncing.in_progress.len() < unreserved_slot_count;
        !is_backing_off && !is_in_progress && has_capacity
    }

    /// Starts the periodic sync with a random member, if recent datagrams had a different hash.
    pub(super) fn sync_if_due(&mut self) {
        if self.syncing.next_sync_at > self.now {
            return;
        }
        self.syncing.next_sync_at =
            self.now + self.config.timing.scaled_sync_interval(self.table.cluster_size());
        if self.syncing.has_disagreed
            && let Some(index) = self.table.random_live(&mut self.rngs.heal)
        {
            self.start_sync(self.target_at(index));
        }
    }

    /// Starts a sync with `peer`, unless one has just started or too many are in progress.
    pub(super) fn start_sync(&mut self, peer: Target) {
        // An idle member has no seeds and waits to be contacted, but it syncs like any other.
        let is_participating = matches!(
            self.lifecycle,
            Lifecycle::Idle | Lifecycle::Active | Lifecycle::Isolated | Lifecycle::Joining
        );
        if !is_participating
            || self.now < self.syncing.not_before
            || self.syncing.in_progress.len() >= CONCURRENT_SYNCS_MAX
        {
            return;
        }
        let bucket_hashes = self.table.bucket_hashes().to_vec();
        let is_request_sent = self.start_call(peer, Purpose::Digest, Question::Digest(bucket_hashes));
        if is_request_sent {
            self.stats.syncs += 1;
            self.syncing.in_progress.push(peer);
            self.syncing.is_incomplete = false;
            self.syncing.not_before = self.now + self.protocol_period() / 2;
        }
    }

    /// Removes a sync that has finished or failed.
    pub(super) fn end_sync(&mut self, peer: Target) {
        // The ID of a peer may be unknown, but its address never is.
        let has_same_address = |other: &Target| other.address == peer.address;
        if let Some(position) = self.syncing.in_progress.iter().position(has_same_address) {
            self.syncing.in_progress.swap_remove(position);
        }
    }

    /// Ends a sync that has failed, and backs off from its peer.
    pub(super) fn on_sync_failed(&mut self, peer: Target) {
        self.end_sync(peer);
        if self.syncing.failed.len() == FAILED_SYNCS_MAX {
            self.syncing.failed.pop_front();
        }
        let backoff_until = self.now + self.protocol_period().saturating_mul(BACKOFF_PERIODS);
        self.syncing.failed.push_back(FailedSync { backoff_until, peer });
    }

    /// Returns the entries in all buckets whose hashes differ from `remote_hashes`.
    pub(super) fn answer_digest(&mut self, remote_hashes: &[u64]) -> Answer {
        let mut differing_buckets = Vec::new();
        let mut entries = Vec::new();
        // A digest of another length is malformed, and gets an empty answer.
        if remote_hashes.len() == BUCKET_COUNT {
            // The first bucket is random, so that the buckets that do not fit get their turn in a later sync.
            let first_bucket = to_usize(self.rngs.heal.below(to_u64(BUCKET_COUNT)));
            let local_hashes = self.table.bucket_hashes();
            for bucket in (0..BUCKET_COUNT).map(|step| (first_bucket + step) % BUCKET_COUNT) {
                if remote_hashes[bucket] == local_hashes[bucket] {
                    continue;
                }
                if entries.len() >= SENT_ENTRIES_MAX {
                    break;
                }
                differing_buckets.push(u8::try_from(bucket).expect("there are 256 buckets"));
                entries.extend(self.table.members_in_bucket(bucket).map(|index| self.entry_summary(index)));
            }
        }
        Answer::Differences { buckets: differing_buckets, known: entries }
    }

    fn entry_summary(&self, index: MemberIndex) -> Known {
        let entry = self.table.entry(index);
        let record_hash = self.table.record_hash(index);
        Known { id: entry.id(), epoch: entry.epoch, state: entry.state, word: record_hash }
    }

    /// Processes the differences: determines which records to request and which to send.
    pub(super) fn handle_differences(
        &mut self,
        peer: Target,
        mut differing_buckets: Vec<u8>,
        mut remote_entries: Vec<Known>,
    ) {
        // The peer is not trusted to send a bounded answer without duplicates.
        differing_buckets.sort_unstable();
        differing_buckets.dedup();
        remote_entries.truncate(RECEIVED_ENTRIES_MAX);
        remote_entries.sort_unstable_by_key(|summary| summary.id);
        remote_entries.dedup_by_key(|summary| summary.id);
        let mut wanted_ids = Vec::new();
        let mut cards_to_send = Vec::new();
        let mut dead_here = Vec::new();
        for remote in &remote_entries {
            match self.compare_entry(*remote, peer) {
                EntryDiff::NoAction => {}
                EntryDiff::RemoteIsNewer => wanted_ids.push(remote.id),
                EntryDiff::LocalIsNewer(index) => cards_to_send.extend(self.card_if_current(index)),
                EntryDiff::DeadHere(epoch) => dead_here.push((remote.id, epoch)),
            }
        }
        // Add the live members of these buckets that the peer does not know.
        for bucket in differing_buckets {
            // Records that do not fit are sent in a later sync, in which the peer starts at another bucket.
            if cards_to_send.len() >= SENT_ENTRIES_MAX {
                break;
            }
            for index in self.table.members_in_bucket(usize::from(bucket)) {
                let entry = self.table.entry(index);
                let is_known_to_peer =
                    remote_entries.binary_search_by_key(&entry.id(), |summary| summary.id).is_ok();
                if !is_known_to_peer && entry.state.is_live() {
                    cards_to_send.extend(self.card_if_current(index));
                }
            }
        }
        let has_nothing_to_exchange =
            wanted_ids.is_empty() && cards_to_send.is_empty() && dead_here.is_empty();
        let question = Question::Exchange { wanted: wanted_ids, cards: cards_to_send, accused: dead_here };
        if has_nothing_to_exchange || !self.start_call(peer, Purpose::Exchange, question) {
            self.end_sync(peer);
        }
    }

    /// Compares the peer's entry for a member with the local one, and returns what the exchange must contain for it.
    ///
    /// Differences that need no exchange are handled here: accusations, conflicting records and Left states.
    fn compare_entry(&mut self, remote: Known, peer: Target) -> EntryDiff {
        let Some(index) = self.table.find(remote.id) else {
            return if remote.state.is_live() { EntryDiff::RemoteIsNewer } else { EntryDiff::NoAction };
        };
        if remote.id == self.config.id && remote.state == State::Left {
            // The peer remembers that an earlier run of this member has left. Continue with a higher epoch.
            self.start_later_generation(remote.epoch);
        }
        let (local_state, local_epoch) = self.state_and_epoch(index);
        let local_record_hash = self.table.record_hash(index);
        let remote_record_hash = remote.word;
        let has_local_record = local_record_hash != NO_RECORD_HASH;
        let has_remote_record = remote_record_hash != NO_RECORD_HASH;
        let is_same_epoch = remote.epoch == local_epoch;
        let do_records_conflict =
            is_same_epoch && has_local_record && has_remote_record && remote_record_hash != local_record_hash;
        if do_records_conflict && local_state.is_live() && remote.state.is_live() {
            // Only the member itself knows which record is correct. An accusation makes it publish that record with a
            // new epoch.
            self.queue_accusation_to_accused(remote.id, local_epoch);
            return EntryDiff::NoAction;
        }
        if remote.state == State::Left && peer.id == Some(remote.id) {
            // The peer reports its own departure, so the claim is first-hand.
            let sender_id = remote.id;
            let reply_to = None;
            self.apply_left(remote.id, remote.epoch, sender_id, reply_to);
            return EntryDiff::NoAction;
        }
        let is_record_missing = is_same_epoch && !has_local_record && has_remote_record;
        match (local_state.is_live(), remote.state.is_live()) {
            // The member is live on both sides.
            (true, true) if is_record_missing => EntryDiff::RemoteIsNewer,
            (true, true) if remote.epoch > local_epoch => EntryDiff::RemoteIsNewer,
            (true, true) if remote.epoch < local_epoch => EntryDiff::LocalIsNewer(index),
            // Only the peer considers it dead.
            (true, false) if remote.epoch >= local_epoch => {
                self.queue_accusation_to_accused(remote.id, remote.epoch);
                EntryDiff::NoAction
            }
            (true, false) => EntryDiff::LocalIsNewer(index),
            // Only the local table has it as dead.
            (false, true) if remote.epoch > local_epoch => EntryDiff::RemoteIsNewer,
            (false, true) => EntryDiff::DeadHere(local_epoch),
            (true, true) | (false, false) => EntryDiff::NoAction,
        }
    }

    /// Answers an exchange: applies the records and accusations of the other side, and returns the requested
    /// records.
    pub(super) fn answer_exchange(
        &mut self,
        wanted_ids: &[NodeId],
        cards: Vec<Card>,
        dead_at_peer: Vec<(NodeId, Epoch)>,
        sender_id: NodeId,
    ) -> Answer {
        let dead_here = self.apply_cards(cards, Some(sender_id));
        self.queue_accusations(dead_at_peer);
        let mut wanted_cards = Vec::new();
        for &id in wanted_ids.iter().take(RECEIVED_ENTRIES_MAX) {
            if let Some(index) = self.table.find(id)
                && self.table.entry(index).state.is_live()
            {
                wanted_cards.extend(self.card_if_current(index));
            }
        }
        Answer::Exchanged { cards: wanted_cards, accused: dead_here }
    }

    /// Completes a sync: applies the records and accusations in the peer's answer.
    pub(super) fn handle_exchange_answer(
        &mut self,
        peer: Target,
        cards: Vec<Card>,
        dead_at_peer: Vec<(NodeId, Epoch)>,
    ) {
        self.end_sync(peer);
        self.apply_cards(cards, peer.id);
        self.queue_accusations(dead_at_peer);
    }

    /// Applies records from another table. Returns those of their members that are still dead or left in the local table.
    fn apply_cards(&mut self, cards: Vec<Card>, sender_id: Option<NodeId>) -> Vec<(NodeId, Epoch)> {
        let should_gossip = cards.len() <= GOSSIPED_RECORDS_MAX;
        let mut dead_here = Vec::new();
        for card in cards.iter().take(RECEIVED_ENTRIES_MAX) {
            let is_first_hand = sender_id == Some(card.record.id);
            self.apply_card(card, is_first_hand, should_gossip);
            if let Some(index) = self.table.find(card.record.id)
                && let (State::Dead | State::Left, epoch) = self.state_and_epoch(index)
            {
                dead_here.push((card.record.id, epoch));
            }
        }
        dead_here
    }

    fn queue_accusations(&mut self, accusations: Vec<(NodeId, Epoch)>) {
        for (id, epoch) in accusations.into_iter().take(RECEIVED_ENTRIES_MAX) {
            self.queue_accusation_to_accused(id, epoch);
        }
    }

    /// Queues an accusation at `epoch` to be sent to the member `id`, which refutes it by publishing a higher epoch.
    ///
    /// An outdated accusation is dropped, and one against this member is refuted at once.
    pub(super) fn queue_accusation_to_accused(&mut self, id: NodeId, epoch: Epoch) {
        if id == self.config.id {
            let accuser_id = None;
            let reply_to = None;
            self.handle_accusation_against_self(epoch, accuser_id, reply_to);
            return;
        }
        let Some(index) = self.table.find(id) else { return };
        let (state, known_epoch) = self.state_and_epoch(index);
        // An epoch contains a start time, which the wall clock bounds.
        let is_plausible = epoch.is_plausible_accusation(Some(known_epoch), self.wall);
        if !is_plausible {
            self.stats.implausible += 1;
        } else if state.is_live()
            && epoch >= known_epoch
            && self.syncing.accused.len() < QUEUED_ACCUSATIONS_MAX
        {
            self.syncing.accused.push_back((id, epoch));
        }
    }

    /// Sends a batch of queued accusations to the accused members. This is called once per gossip interval.
    pub(super) fn notify_accused(&mut self) {
        let mut notified_count = 0;
        while notified_count < NOTIFIED_PER_INTERVAL_MAX {
            let Some((id, epoch)) = self.syncing.accused.pop_front() else { return };
            let Some(index) = self.table.find(id) else { continue };
            let (state, known_epoch) = self.state_and_epoch(index);
            if !state.is_live() || known_epoch > epoch {
                continue;
            }
            let to = self.target_at(index);
            self.stats.accusations_passed_on += 1;
            self.send(to, Kind::Gossip, Body::Empty, NO_SEQUENCE, ExtraUpdate::Accusation(epoch));
            let deadline = self.now + self.protocol_period().saturating_mul(REFUTATION_PERIODS);
            self.syncing.notified.push_back(NotifiedMember { deadline, id, epoch });
            notified_count += 1;
        }
    }

    /// Starts suspicions of notified members that have not refuted the accusation, a few per period.
    pub(super) fn suspect_unrefuting_members(&mut self) {
        // More suspicions at once would look like a network failure.
        let suspected_count_max = self.mass_suspicion_threshold();
        let mut suspected_count = 0;
        while suspected_count < suspected_count_max
            && let Some(NotifiedMember { id, epoch, .. }) =
                self.syncing.notified.pop_front_if(|notice| notice.deadline <= self.now)
        {
            let Some(index) = self.table.find(id) else { continue };
            let (state, known_epoch) = self.state_and_epoch(index);
            if state == State::Alive && known_epoch <= epoch {
                self.suspect_on_own_evidence(id, epoch);
                suspected_count += 1;
            }
        }
    }
}

/// Result of comparing the entries for one member.
#[derive(Clone, Deserialize, Serialize)]
enum EntryDiff {
    /// The exchange needs nothing for this member.
    NoAction,
    /// The peer's record is newer, or is missing here: request it.
    RemoteIsNewer,
    /// The local record is newer: send it.
    LocalIsNewer(MemberIndex),
    /// The member is live at the peer, and dead here as of this epoch: send an accusation.
    DeadHere(Epoch),
}
