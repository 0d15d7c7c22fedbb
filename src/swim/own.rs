//! The member's own record: refuting false claims about it, and detecting other processes with its ID.
//!
//! Only this member increments its own epoch. If another member claims that it is suspect, dead or gone, with its
//! current epoch or a higher one, it announces that it is alive with an even higher epoch (SWIM §4.2). It gossips this
//! refutation, and also sends it directly to the accuser and to the member that forwarded the accusation. An accusation
//! with an older epoch needs no new epoch: its sender just receives the current record.
//!
//! *ID conflicts.* An Alive claim with this member's ID that it did not make has one of three sources: an earlier run
//! (the disk was lost, or the clock was set back), a malicious member, or another process with the same ID. Such a
//! process may run on a cloned host, and then even has the same boot numbers. An earlier run cannot react, so one
//! higher epoch settles that case. If that epoch is exceeded in turn, this member pings the address in the claim. A
//! process that responds there with *this member's* certificate is a conflict. The conflict is reported, and
//! [`IdConflictPolicy`] decides which process is fenced. Until then, this member keeps announcing higher epochs, with
//! backoff. Peers may remember several records of an earlier run and return them one by one. Without a response to the
//! ping, a conflict is therefore reported only if the claims persist for longer than that, as they do for a clone at
//! this member's own address.
//!
//! *Other members claim that this member has left.* That is final for the generation that announced it. If the clock
//! was set back between a graceful shutdown and this start, the current generation is not a later one. In that case the
//! member starts a later generation.

use core::cmp::Ordering;
use core::net::SocketAddr;
use core::time::Duration;

use super::config::{Config, IdConflictPolicy};
use super::epoch::Epoch;
use super::member::{CompactAddress, Record, State};
use super::message::{Body, Kind, METADATA_MAX, NO_SEQUENCE, hash_of};
use super::send::FirstItem;
use super::state::{DuplicateProcess, LocalMember, Purpose, RelativeStart};
use super::table::MemberIndex;
use super::{Event, Lifecycle, Question, Swim, Target};
use crate::base::backoff::Backoff;
use crate::base::id::NodeId;
use crate::base::time::WallSeconds;

/// Delay between two refutations of claims by another process with this ID.
const DUPLICATE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Number of times that another process must exceed this member's epoch before it counts as running.
///
/// If the claims came from this member's own past, its peers would have to remember that many records, each
/// with a higher epoch.
const REFUTATIONS_BEFORE_CONFLICT: u32 = 4;
/// Amount by which an accusation against this member raises its health score.
const ACCUSATION_PENALTY: u32 = 1;
/// Number of other members whose epochs are compared, to find out whether the local clock is behind.
const CLOCK_CHECK_PEERS_MAX: usize = 16;

impl RelativeStart {
    fn of(duplicate_epoch: Epoch, own_epoch: Epoch) -> RelativeStart {
        match duplicate_epoch.generation().cmp(&own_epoch.generation()) {
            Ordering::Greater => RelativeStart::Later,
            Ordering::Equal if duplicate_epoch.incarnation() == 0 => RelativeStart::InTheSameSecond,
            Ordering::Equal | Ordering::Less => RelativeStart::Earlier,
        }
    }
}

impl LocalMember {
    pub(super) fn new(config: &Config, epoch: Epoch) -> LocalMember {
        let has_metadata = !config.metadata.is_empty();
        let record = Record {
            id: config.id,
            epoch,
            address: config.address,
            boot: config.boot,
            zone: config.zone,
            metadata_version: if has_metadata { 1 } else { 0 },
            metadata_hash: if has_metadata { hash_of(&config.metadata) } else { 0 },
        };
        LocalMember {
            record,
            stale_accusation_answered_at: None,
            conflict_reported_at: None,
            duplicate: None,
        }
    }

    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    /// Checks that a claim with this member's current epoch is its own.
    fn is_own_claim(&self, boot: u32, address: Option<SocketAddr>) -> bool {
        let is_own_address = |address| CompactAddress::of(address) == CompactAddress::of(self.record.address);
        boot == self.record.boot && address.is_none_or(is_own_address)
    }
}

impl Swim {
    /// Handles a claim that this member is suspect, dead or gone.
    pub(super) fn handle_accusation_against_self(
        &mut self,
        epoch: Epoch,
        accuser_id: Option<NodeId>,
        reply_to: Option<Target>,
    ) {
        if self.lifecycle == Lifecycle::Leaving {
            return;
        }
        let own_epoch = self.own.record.epoch;
        if !epoch.is_plausible_accusation(Some(own_epoch), self.wall) {
            self.stats.implausible += 1;
            return;
        }
        if epoch < own_epoch {
            self.answer_stale_accusation(reply_to);
            return;
        }
        self.stats.refutations += 1;
        self.raise_epoch_above(epoch);
        self.raise_awareness(ACCUSATION_PENALTY);
        // The refutation goes to the member that forwarded the accusation, and to the accuser if that is another member.
        let forwarder = reply_to.and_then(|to| to.id);
        let accuser =
            if accuser_id == forwarder { None } else { accuser_id.and_then(|id| self.target_of(id)) };
        for to in [reply_to, accuser].into_iter().flatten() {
            self.send_own_record(to);
        }
    }

    fn answer_stale_accusation(&mut self, reply_to: Option<Target>) {
        self.stats.stale_accusations += 1;
        let is_due =
            self.own.stale_accusation_answered_at.is_none_or(|last_at| self.now >= last_at + self.period());
        if is_due && let Some(to) = reply_to {
            self.own.stale_accusation_answered_at = Some(self.now);
            self.send_own_record(to);
        }
    }

    pub(super) fn send_own_record(&mut self, to: Target) {
        self.send(to, Kind::Gossip, Body::Empty, NO_SEQUENCE, FirstItem::OwnRecord);
    }

    /// Announces this member with an epoch above both its own and `epoch`.
    pub(super) fn raise_epoch_above(&mut self, epoch: Epoch) {
        self.publish_epoch(self.own.record.epoch.max(epoch).next());
    }

    /// Starts a later generation than the one in which this member has left, as a peer remembers it.
    pub(super) fn start_later_generation(&mut self, left_epoch: Epoch) {
        let own_epoch = self.own.record.epoch;
        let needs_later_generation =
            self.lifecycle != Lifecycle::Leaving && left_epoch.generation() >= own_epoch.generation();
        if needs_later_generation && left_epoch.is_plausible_accusation(None, self.wall) {
            self.publish_epoch(left_epoch.next_generation());
        }
    }

    /// Publishes this member's record with a new epoch.
    fn publish_epoch(&mut self, epoch: Epoch) {
        self.own.record.epoch = epoch;
        let now_seconds = self.now_seconds();
        self.table.set(MemberIndex::OWN, State::Alive, epoch, now_seconds, &mut self.rngs.order);
        self.broadcasts.enqueue(&self.table, MemberIndex::OWN);
    }

    /// Handles an Alive claim with this member's ID, made by itself or by another process.
    pub(super) fn handle_claim_with_own_id(&mut self, epoch: Epoch, boot: u32, address: Option<SocketAddr>) {
        let own_epoch = self.own.record.epoch;
        if epoch < own_epoch || (epoch == own_epoch && self.own.is_own_claim(boot, address)) {
            return;
        }
        if !epoch.is_plausible_accusation(Some(own_epoch), self.wall) {
            self.stats.implausible += 1;
            return;
        }
        if self.lifecycle == Lifecycle::Leaving {
            return;
        }
        // A process that was refuted before has answered. Its boot number may equal this member's own, because a cloned
        // host continues to count from the same value.
        if let Some(duplicate) = &self.own.duplicate
            && duplicate.boot == boot
            && epoch >= duplicate.refutation_epoch
        {
            self.refute_duplicate(epoch, address);
            return;
        }
        self.stats.refutations += 1;
        self.raise_epoch_above(epoch);
        self.own.duplicate = Some(DuplicateProcess {
            boot,
            relative_start: RelativeStart::of(epoch, own_epoch),
            refutation_epoch: self.own.record.epoch,
            refutation_count: 0,
            backoff_until: self.now,
        });
    }

    /// Handles proof that another process has this member's certificate. The policy decides which one stays.
    pub(super) fn handle_id_conflict(&mut self, epoch: Epoch, boot: u32) {
        self.report_id_conflict(self.config.id);
        let own_record = self.own.record;
        let known_duplicate = self.own.duplicate.as_ref().filter(|duplicate| duplicate.boot == boot);
        let relative_start = known_duplicate
            .map_or_else(|| RelativeStart::of(epoch, own_record.epoch), |duplicate| duplicate.relative_start);
        let loses_conflict = match self.config.id_conflict {
            IdConflictPolicy::KeepNewest => {
                relative_start == RelativeStart::Later
                    || (relative_start == RelativeStart::InTheSameSecond && boot > own_record.boot)
            }
            IdConflictPolicy::KeepOldest => relative_start == RelativeStart::Earlier,
            IdConflictPolicy::Report => false,
        };
        if loses_conflict {
            self.lifecycle = Lifecycle::Fenced;
            self.emit(Event::Fenced);
        }
    }

    /// Handles a claim that exceeds the epoch of an earlier refutation.
    ///
    /// It comes from a running process, from a malicious member, or from a later record of this member's own
    /// past.
    fn refute_duplicate(&mut self, epoch: Epoch, address: Option<SocketAddr>) {
        let now = self.now;
        let Some(duplicate) = &mut self.own.duplicate else { return };
        if now < duplicate.backoff_until {
            return;
        }
        duplicate.backoff_until = now + DUPLICATE_BACKOFF.after_retries(duplicate.refutation_count);
        duplicate.refutation_count += 1;
        self.stats.refutations += 1;
        let boot = duplicate.boot;

        let is_conflict_certain = duplicate.refutation_count >= REFUTATIONS_BEFORE_CONFLICT;
        self.raise_epoch_above(epoch);
        let refutation_epoch = self.own.record.epoch;
        if let Some(duplicate) = &mut self.own.duplicate {
            duplicate.refutation_epoch = refutation_epoch;
        }
        if is_conflict_certain {
            self.report_id_conflict(self.config.id);
        }
        if let Some(address) = address
            && address != self.config.address
        {
            // A pong from that address proves that another process has this member's certificate.
            let to = Target { id: Some(self.config.id), address };
            self.start_call(to, Purpose::DuplicateProcess { epoch, boot }, Question::Ping);
        }
    }

    /// Updates the wall clock, and corrects an epoch that is too far ahead of it.
    ///
    /// If the clock was so far ahead at the start that no member accepts this member's epoch, the member starts
    /// again with an epoch of the present: no peer can have stored the old one. If the epochs of other members
    /// are as far ahead, the local clock is wrong now, and the epoch stays.
    pub(super) fn set_wall_clock(&mut self, wall_clock: WallSeconds) {
        self.wall = wall_clock;
        let is_ahead = |epoch: Epoch| !epoch.is_plausible_from_owner(wall_clock);
        // The first member is this one.
        let is_any_peer_ahead =
            || self.members().skip(1).take(CLOCK_CHECK_PEERS_MAX).any(|peer| is_ahead(peer.record.epoch));
        if is_ahead(self.own.record.epoch) && !is_any_peer_ahead() {
            self.publish_epoch(Epoch::at_start(wall_clock, None));
        }
    }

    /// Reports that two processes have this ID, at most once per period.
    pub(super) fn report_id_conflict(&mut self, id: NodeId) {
        self.stats.id_conflicts += 1;
        if self.own.conflict_reported_at.is_none_or(|last_at| self.now >= last_at + self.period()) {
            self.own.conflict_reported_at = Some(self.now);
            self.emit(Event::IdConflict(id));
        }
    }

    /// Replaces this member's metadata. Metadata that is too long is ignored, because the caller has checked
    /// the length.
    pub(super) fn set_metadata(&mut self, metadata: Vec<u8>) {
        if metadata.len() > METADATA_MAX || self.lifecycle == Lifecycle::Leaving {
            return;
        }
        let record = &mut self.own.record;
        record.metadata_version = record.metadata_version.saturating_add(1);
        record.metadata_hash = hash_of(&metadata);
        self.config.metadata = metadata;
        self.publish_changed_record();
    }

    /// Changes this member's address.
    pub(super) fn change_address(&mut self, address: SocketAddr) {
        if self.lifecycle != Lifecycle::Leaving && address != self.config.address {
            self.config.address = address;
            self.own.record.address = address;
            self.publish_changed_record();
        }
    }

    /// Publishes a changed record with the next epoch.
    fn publish_changed_record(&mut self) {
        self.own.record.epoch = self.own.record.epoch.next();
        let record = self.own.record;
        let now_seconds = self.now_seconds();
        self.table.replace_record(MemberIndex::OWN, &record, State::Alive, now_seconds, &mut self.rngs.order);
        self.broadcasts.enqueue(&self.table, MemberIndex::OWN);
    }
}
