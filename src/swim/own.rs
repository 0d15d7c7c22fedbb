//! The member's own record: refuting false claims about it, and detecting other processes with its ID.
//!
//! An [*epoch*](Epoch) is SWIM's incarnation number, prefixed with the start time of the process (its *generation*). A *boot*
//! number differs on every start, and so distinguishes two processes with the same ID.
//!
//! Only this member increments its own epoch. An *accusation* is a Suspect, Dead or Left claim by another member. If one
//! has this member's current epoch or a higher one, this member announces that it is alive with an even higher epoch
//! (SWIM §4.2). It gossips this refutation, and also sends it directly to the accuser and to the member that forwarded
//! the accusation. An accusation with an older epoch needs no new epoch: its sender just receives the current record.
//!
//! *ID conflicts.* An Alive claim with this member's ID that it did not make has one of three sources: an earlier run
//! (the disk was lost, or the clock was set back), a malicious member, or another running process with the same ID. The
//! code calls any of them a *duplicate*. An earlier run cannot react, so one higher epoch settles that case. If that
//! epoch is exceeded in turn, this member pings the address in the claim. A process that responds there with *this
//! member's* certificate is a conflict. The conflict is reported, and [`IdConflictPolicy`] decides which process is
//! fenced, which means that it stops gossiping. Until then, this member keeps announcing higher epochs, with backoff.
//!
//! A duplicate at this member's own address cannot be pinged, and peers may return several records of an earlier run one
//! by one. Without a response to a ping, a conflict is therefore reported only after several refutations were exceeded.
//!
//! *Left claims from an earlier run.* Leaving is final for the [generation](Epoch::generation) that announced it. If the
//! clock was set back between a graceful shutdown and this start, the current generation is not later than the one that
//! left. The member then switches to a later generation.

use core::cmp::Ordering;
use core::net::SocketAddr;
use core::time::Duration;

use super::config::{Config, IdConflictPolicy};
use super::epoch::Epoch;
use super::member::{NO_METADATA_VERSION, Record, State, is_same_address};
use super::message::{Body, Kind, METADATA_MAX, NO_SEQUENCE, hash_metadata};
use super::send::ExtraUpdate;
use super::state::{DuplicateProcess, LocalMember, Purpose, RelativeStart};
use super::table::MemberIndex;
use super::{Event, Lifecycle, Question, Swim, Target};
use crate::base::backoff::Backoff;
use crate::base::id::NodeId;
use crate::base::time::WallSeconds;

/// Delay between two refutations of claims by another process with this ID.
const DUPLICATE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Number of times that a duplicate must exceed a refutation before it is reported as a running process.
///
/// If the claims came from an earlier run, the peers would have to remember that many of its records, each with a
/// higher epoch.
const REFUTATIONS_BEFORE_CONFLICT: u32 = 4;
/// Amount by which an accusation against this member raises (worsens) its health score.
const ACCUSATION_PENALTY: u32 = 1;
/// Number of other members whose epochs are compared, to find out whether the local clock is behind.
const CLOCK_CHECK_PEERS_MAX: usize = 16;

impl RelativeStart {
    /// Derives from the epochs when a duplicate started, relative to this process. A generation is a start time in
    /// seconds, and a process starts with incarnation 0.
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
        // Metadata versions start at 1. A member without metadata has the hash 0.
        let has_metadata = !config.metadata.is_empty();
        let record = Record {
            id: config.id,
            epoch,
            address: config.address,
            boot: config.boot,
            zone: config.zone,
            metadata_version: if has_metadata { 1 } else { NO_METADATA_VERSION },
            metadata_hash: if has_metadata { hash_metadata(&config.metadata) } else { 0 },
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

    /// Checks that a claim has the boot number of this process, and also its address if the claim has one.
    fn is_own_claim(&self, boot: u32, address: Option<SocketAddr>) -> bool {
        let is_own_address = |address| is_same_address(address, self.record.address);
        boot == self.record.boot && address.is_none_or(is_own_address)
    }
}

impl Swim {
    /// Refutes a Suspect, Dead or Left claim about this member. `reply_to` is the member that forwarded the claim.
    pub(super) fn handle_accusation_against_self(
        &mut self,
        accused_epoch: Epoch,
        accuser_id: Option<NodeId>,
        reply_to: Option<Target>,
    ) {
        if self.lifecycle == Lifecycle::Leaving {
            return;
        }
        let own_epoch = self.own.record.epoch;
        if !accused_epoch.is_plausible_accusation(Some(own_epoch), self.wall) {
            self.stats.implausible += 1;
            return;
        }
        if accused_epoch < own_epoch {
            self.answer_stale_accusation(reply_to);
            return;
        }
        self.stats.refutations += 1;
        self.raise_epoch_above(accused_epoch);
        self.raise_health_score(ACCUSATION_PENALTY);
        if let Some(forwarder) = reply_to {
            self.send_own_record(forwarder);
        }
        let forwarder_id = reply_to.and_then(|forwarder| forwarder.id);
        if let Some(accuser_id) = accuser_id
            && Some(accuser_id) != forwarder_id
            && let Some(accuser) = self.target_of(accuser_id)
        {
            self.send_own_record(accuser);
        }
    }

    /// Sends the current record in answer to an accusation with an older epoch, at most once per protocol period.
    fn answer_stale_accusation(&mut self, reply_to: Option<Target>) {
        self.stats.stale_accusations += 1;
        let is_due = self
            .own
            .stale_accusation_answered_at
            .is_none_or(|last_at| self.now >= last_at + self.protocol_period());
        if is_due && let Some(to) = reply_to {
            self.own.stale_accusation_answered_at = Some(self.now);
            self.send_own_record(to);
        }
    }

    /// Sends a gossip message whose first item is this member's record.
    pub(super) fn send_own_record(&mut self, to: Target) {
        self.send(to, Kind::Gossip, Body::Empty, NO_SEQUENCE, ExtraUpdate::OwnRecord);
    }

    /// Announces this member with an epoch above both its own and `epoch`.
    pub(super) fn raise_epoch_above(&mut self, epoch: Epoch) {
        self.publish_epoch(self.own.record.epoch.max(epoch).next());
    }

    /// Switches to a generation after that of `left_epoch`, the epoch at which a peer has this member marked as left.
    pub(super) fn start_later_generation(&mut self, left_epoch: Epoch) {
        let own_epoch = self.own.record.epoch;
        let needs_later_generation =
            self.lifecycle != Lifecycle::Leaving && left_epoch.generation() >= own_epoch.generation();
        // `left_epoch` belongs to an earlier run, so it is not checked against the current epoch.
        let known_epoch = None;
        if needs_later_generation && left_epoch.is_plausible_accusation(known_epoch, self.wall) {
            self.publish_epoch(left_epoch.next_generation());
        }
    }

    /// Publishes this member's record with a new epoch.
    fn publish_epoch(&mut self, epoch: Epoch) {
        self.own.record.epoch = epoch;
        let now_seconds = self.now_seconds();
        self.table.set_state_and_epoch(
            MemberIndex::OWN,
            State::Alive,
            epoch,
            now_seconds,
            &mut self.rngs.order,
        );
        self.broadcasts.enqueue(&self.table, MemberIndex::OWN);
    }

    /// Handles an Alive claim with this member's ID, made by itself or by another process.
    pub(super) fn handle_claim_with_own_id(
        &mut self,
        claimed_epoch: Epoch,
        boot: u32,
        address: Option<SocketAddr>,
    ) {
        let own_epoch = self.own.record.epoch;
        let is_echo = claimed_epoch == own_epoch && self.own.is_own_claim(boot, address);
        if claimed_epoch < own_epoch || is_echo {
            return;
        }
        // This member must exceed the claimed epoch, so the same limit applies as for an accusation.
        if !claimed_epoch.is_plausible_accusation(Some(own_epoch), self.wall) {
            self.stats.implausible += 1;
            return;
        }
        if self.lifecycle == Lifecycle::Leaving {
            return;
        }
        // The known duplicate has answered a refutation. Its boot number may equal this member's own, because a cloned
        // host continues to count boots from the same value.
        if let Some(duplicate) = &self.own.duplicate
            && duplicate.boot == boot
            && claimed_epoch >= duplicate.refutation_epoch
        {
            self.refute_duplicate(claimed_epoch, address);
            return;
        }
        self.stats.refutations += 1;
        self.raise_epoch_above(claimed_epoch);
        self.own.duplicate = Some(DuplicateProcess {
            boot,
            relative_start: RelativeStart::of(claimed_epoch, own_epoch),
            refutation_epoch: self.own.record.epoch,
            refutation_count: 0,
            backoff_until: self.now,
        });
    }

    /// Handles proof that another process, with `epoch` and `boot`, has this member's certificate. The policy decides
    /// which process stays.
    pub(super) fn handle_id_conflict(&mut self, epoch: Epoch, boot: u32) {
        self.report_id_conflict(self.config.id);
        let own_record = self.own.record;
        let relative_start = match &self.own.duplicate {
            // Refutations have raised both epochs since the first claim, so only that claim shows the order.
            Some(duplicate) if duplicate.boot == boot => duplicate.relative_start,
            Some(_) | None => RelativeStart::of(epoch, own_record.epoch),
        };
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

    /// Refutes the known duplicate again, with backoff, and pings it to find out whether it is a running process.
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
    /// If the clock was so far ahead at the start that no peer accepts this member's epoch, the member takes a lower
    /// epoch from the corrected clock. That is safe, because no peer can have stored the old epoch. If the epoch of a
    /// peer is too far ahead as well, the local clock is behind, and the epoch stays.
    pub(super) fn set_wall_clock(&mut self, wall_clock: WallSeconds) {
        self.wall = wall_clock;
        let is_ahead = |epoch: Epoch| !epoch.is_plausible_from_owner(wall_clock);
        // `members` yields this member first.
        let is_any_peer_ahead =
            || self.members().skip(1).take(CLOCK_CHECK_PEERS_MAX).any(|peer| is_ahead(peer.record.epoch));
        if is_ahead(self.own.record.epoch) && !is_any_peer_ahead() {
            let stored_epoch = None;
            self.publish_epoch(Epoch::at_start(wall_clock, stored_epoch));
        }
    }

    /// Reports that two processes share `id`, which may be that of any member. Emits at most one event per period.
    pub(super) fn report_id_conflict(&mut self, id: NodeId) {
        self.stats.id_conflicts += 1;
        if self.own.conflict_reported_at.is_none_or(|last_at| self.now >= last_at + self.protocol_period()) {
            self.own.conflict_reported_at = Some(self.now);
            self.emit(Event::IdConflict(id));
        }
    }

    /// Replaces this member's metadata, unless it is too long or the member is leaving.
    pub(super) fn set_metadata(&mut self, metadata: Vec<u8>) {
        if metadata.len() > METADATA_MAX || self.lifecycle == Lifecycle::Leaving {
            return;
        }
        let record = &mut self.own.record;
        record.metadata_version = record.metadata_version.saturating_add(1);
        record.metadata_hash = hash_metadata(&metadata);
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
