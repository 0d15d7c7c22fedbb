//! Packs datagrams, and schedules the dedicated gossip rounds.
//!
//! A datagram begins with a suspicion against the receiver, if there is one, so that the receiver can refute it (the
//! buddy system of Lifeguard §4.3). This member's own record follows if it is queued. Then come the queued Suspect, Dead
//! and Left updates, and last the Alive updates.
//!
//! While updates are queued, they are sent to a few random members several times per period. Otherwise only probes are
//! sent. If the queue is longer than a few datagrams, the fanout increases. If this backlog lasts, a flag in the
//! header reports it, and members fall back to anti-entropy.
//!
//! The queue is `Swim::broadcasts`. A member is *live* if it is Alive or Suspect, and its *epoch* is its incarnation number.

use serde::{Deserialize, Serialize};

use super::member::State;
use super::message::{Body, Header, Kind, NO_SEQUENCE, Update, Writer};
use super::state::SendState;
use super::table::{MemberIndex, Table, random_position};
use super::{Epoch, Event, Lifecycle, Output, Swim, TIMER_DELAY_MIN, Target, random_delay};
use crate::base::id::NodeId;
use crate::base::primitives::to_u64;
use crate::base::time::Instant;

/// Maximum number of buffers that are kept for reuse: slightly more than one step can need.
const SPARE_BUFFERS_MAX: usize = 16;
/// Approximate number of updates that fit into one datagram.
const UPDATES_PER_DATAGRAM: usize = 40;
/// Length of the queue, in datagrams, above which updates are sent to more members at a time.
const BACKLOG_THRESHOLD_DATAGRAMS: usize = 4;
/// Maximum to which a backlog raises the fanout. A configured fanout may be higher.
const FANOUT_MAX: usize = 8;

/// Update that the caller of [`Swim::send`] puts into a datagram, ahead of the queued updates.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum ExtraUpdate {
    /// The caller adds no update.
    Nothing,
    /// This member's own record, even if it is not queued.
    OwnRecord,
    /// A Suspect update about the receiver with this epoch, which passes on another member's accusation.
    Accusation(Epoch),
}

impl SendState {
    pub(super) fn new(now: Instant) -> SendState {
        SendState {
            next_gossip_at: None,
            last_gossip_at: Instant::ORIGIN,
            settled_since: Some(now),
            backlogged_since: None,
            last_buffer: None,
            spare_buffers: Vec::new(),
            chosen: Vec::new(),
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next_gossip_at
    }

    /// Checks that the gossip queue was empty at the last `update_gossip_timer`.
    pub(super) fn is_queue_marked_empty(&self) -> bool {
        self.settled_since.is_some()
    }

    /// Keeps the buffer of a received datagram, to send a datagram in it.
    pub(super) fn recycle_buffer(&mut self, bytes: Vec<u8>) {
        if let Some(previous_buffer) = self.last_buffer.replace(bytes)
            && self.spare_buffers.len() < SPARE_BUFFERS_MAX
        {
            self.spare_buffers.push(previous_buffer);
        }
    }
}

impl Swim {
    /// Checks that no updates have been queued for two periods.
    pub(super) fn is_gossip_settled(&self) -> bool {
        self.send_state
            .settled_since
            .is_some_and(|since| self.now >= since + self.protocol_period().saturating_mul(2))
    }

    /// Checks that the queue has been too long for half a period.
    pub(super) fn has_lasting_backlog(&self) -> bool {
        self.send_state.backlogged_since.is_some_and(|since| self.now >= since + self.protocol_period() / 2)
    }

    /// Returns the destination for messages to a member, if its address is known.
    pub(super) fn target_of(&self, id: NodeId) -> Option<Target> {
        let index = self.table.find(id)?;
        if self.table.entry(index).is_address_unknown() { None } else { Some(self.target_at(index)) }
    }

    pub(super) fn target_at(&self, index: MemberIndex) -> Target {
        Target { id: Some(self.table.entry(index).id()), address: self.table.address(index) }
    }

    /// Sends one datagram, with as many updates as fit.
    pub(super) fn send(
        &mut self,
        to: Target,
        kind: Kind,
        body: Body,
        sequence: u32,
        extra_update: ExtraUpdate,
    ) {
        let header = self.header(to.id, kind, sequence);
        let recycled_buffer =
            self.send_state.last_buffer.take().or_else(|| self.send_state.spare_buffers.pop());
        let buffer = recycled_buffer.unwrap_or_else(|| Vec::with_capacity(self.config.datagram_max));
        let mut writer = Writer::begin(buffer, self.config.datagram_max, &header, body);
        if let Some(accusation) = self.accusation_against(to.id, extra_update, kind) {
            writer.try_push(&accusation);
        }
        if extra_update == ExtraUpdate::OwnRecord || !self.broadcasts.is_empty() {
            self.append_updates(&mut writer, to.id, kind, extra_update);
        }
        let bytes = writer.finish();
        self.stats.sent += 1;
        self.stats.sent_bytes += to_u64(bytes.len());
        self.outputs.push(Output::Datagram { to, bytes });
    }

    /// Appends as many updates as fit, this member's own record first.
    fn append_updates(
        &mut self,
        writer: &mut Writer,
        receiver: Option<NodeId>,
        kind: Kind,
        extra_update: ExtraUpdate,
    ) {
        // `chosen` collects the members whose updates are in the datagram. Its allocation is reused.
        let mut chosen = core::mem::take(&mut self.send_state.chosen);
        if extra_update == ExtraUpdate::OwnRecord || self.broadcasts.is_queued(MemberIndex::OWN) {
            writer.try_push(&self.own_update());
            chosen.push(MemberIndex::OWN);
        }
        // This member's own update was written above. `push` declines an update that does not fit.
        let try_write = |index| index != MemberIndex::OWN && writer.try_push(&self.update_of(index));
        self.broadcasts.select_updates(&mut chosen, try_write);
        if !chosen.is_empty() && self.counts_as_transmission(receiver, kind) {
            let transmissions_max = self.config.timing.transmissions_max(self.table.cluster_size());
            for &index in &chosen {
                self.broadcasts.count_transmission(index, transmissions_max);
            }
        }
        chosen.clear();
        self.send_state.chosen = chosen;
    }

    /// Checks that a datagram counts toward the retransmit limit of its updates.
    ///
    /// That requires a live receiver that this member chose itself. Otherwise the acks to a peer that sends many pings
    /// would use up the transmissions that are meant for all members.
    fn counts_as_transmission(&self, receiver: Option<NodeId>, kind: Kind) -> bool {
        let is_unsolicited = matches!(kind, Kind::Ping | Kind::PingReq | Kind::Gossip);
        let index = receiver.and_then(|id| self.table.find(id));
        is_unsolicited && index.is_some_and(|index| self.table.entry(index).state.is_live())
    }

    fn header(&self, destination: Option<NodeId>, kind: Kind, sequence: u32) -> Header {
        let own_record = self.own.record();
        Header {
            cluster_tag: self.cluster_tag,
            kind,
            is_settled: self.is_gossip_settled(),
            has_lasting_backlog: self.has_lasting_backlog(),
            source: own_record.id,
            source_epoch: own_record.epoch,
            source_boot: own_record.boot,
            destination,
            sequence,
            membership_hash: self.table.membership_hash(),
        }
    }

    /// Returns the Suspect update about the receiver that begins a datagram, if any (Lifeguard §4.3).
    ///
    /// There is one if `extra_update` asks for it, or if the receiver is suspect or dead in the local table.
    fn accusation_against(
        &self,
        receiver: Option<NodeId>,
        extra_update: ExtraUpdate,
        kind: Kind,
    ) -> Option<Update<'static>> {
        let id = receiver?;
        let accuser = self.config.id;
        if let ExtraUpdate::Accusation(epoch) = extra_update {
            return Some(Update::Suspect { id, epoch, accuser });
        }
        // This saves the lookup while all members are alive.
        if self.suspicions.is_empty() && self.table.dead_peers().is_empty() {
            return None;
        }
        // A heal ping goes to a member that is considered dead, so that it can refute that. It therefore carries the accusation
        // even if the buddy system is disabled.
        if !self.config.caution.buddy && kind != Kind::HealPing {
            return None;
        }
        let entry = self.table.entry(self.table.find(id)?);
        let is_accused = matches!(entry.state, State::Suspect | State::Dead);
        is_accused.then_some(Update::Suspect { id, epoch: entry.epoch, accuser })
    }

    fn own_update(&self) -> Update<'_> {
        let record = *self.own.record();
        if self.lifecycle == Lifecycle::Leaving {
            return Update::Left { id: record.id, epoch: record.epoch };
        }
        Update::Alive { record, metadata: self.own_inline_metadata() }
    }

    /// Returns the state of another member as an update.
    fn update_of(&self, index: MemberIndex) -> Update<'_> {
        let entry = self.table.entry(index);
        let id = entry.id();
        let epoch = entry.epoch;
        match entry.state {
            State::Alive => {
                let record = self.table.record(index);
                Update::Alive { record, metadata: self.metadata_cache.inline_metadata(&record) }
            }
            State::Suspect => match self.suspicions.latest_accuser(index) {
                // A secondhand Left claim is only a suspicion in the table, but is gossiped as it arrived.
                Some(accuser) if accuser.reported_left => Update::Left { id, epoch },
                Some(accuser) => Update::Suspect { id, epoch, accuser: accuser.id },
                None => Update::Suspect { id, epoch, accuser: self.config.id },
            },
            State::Dead => Update::Dead { id, epoch },
            State::Left => Update::Left { id, epoch },
        }
    }

    /// Starts the gossip timer if there is something to send. Also tracks how long the queue has been empty or
    /// too long.
    pub(super) fn update_gossip_timer(&mut self) {
        let queue_length = self.broadcasts.len();
        let is_backlogged = queue_length > UPDATES_PER_DATAGRAM * BACKLOG_THRESHOLD_DATAGRAMS;
        if !is_backlogged {
            self.send_state.backlogged_since = None;
        } else if self.send_state.backlogged_since.is_none() {
            self.send_state.backlogged_since = Some(self.now);
            self.emit(Event::BacklogHigh(queue_length));
        }
        if queue_length > 0 {
            self.send_state.settled_since = None;
        } else if self.send_state.settled_since.is_none() {
            self.send_state.settled_since = Some(self.now);
        }
        let needs_gossip_round = queue_length > 0 || self.syncing.has_queued_accusations();
        if needs_gossip_round && self.send_state.next_gossip_at.is_none() {
            let interval = self.config.timing.gossip_interval;
            let since_last_gossip = self.now.saturating_since(self.send_state.last_gossip_at);
            let delay = if since_last_gossip < interval {
                interval - since_last_gossip
            } else {
                random_delay(&mut self.rngs.gossip, interval)
            };
            self.send_state.next_gossip_at = Some(self.now + delay.max(TIMER_DELAY_MIN));
        }
    }

    /// Sends queued updates to a few members when the gossip timer is due.
    pub(super) fn gossip_if_due(&mut self) {
        let is_due = self.send_state.next_gossip_at.is_some_and(|due_at| due_at <= self.now);
        if !is_due {
            return;
        }
        self.send_state.next_gossip_at = None;
        self.send_state.last_gossip_at = self.now;
        self.notify_accused();
        // Each queued datagram beyond `BACKLOG_THRESHOLD_DATAGRAMS` adds one receiver.
        let queued_datagrams = self.broadcasts.len() / UPDATES_PER_DATAGRAM;
        let extra_fanout = queued_datagrams.saturating_sub(BACKLOG_THRESHOLD_DATAGRAMS);
        let configured_fanout = self.config.timing.gossip_fanout;
        let fanout_max = FANOUT_MAX.max(configured_fanout);
        let fanout = (configured_fanout + extra_fanout).min(fanout_max);
        for datagram_number in 0..fanout {
            if self.broadcasts.is_empty() {
                return;
            }
            // At most one datagram per round goes to a member that is considered dead.
            let includes_recently_dead = datagram_number == 0;
            // The same member may be drawn twice. That is rare, and costs one datagram.
            if let Some(to) = self.random_gossip_target(includes_recently_dead) {
                self.send(to, Kind::Gossip, Body::Empty, NO_SEQUENCE, ExtraUpdate::Nothing);
            }
        }
    }

    /// Returns a random live member. With `includes_recently_dead`, it can also be one that died recently and may in fact
    /// be alive.
    fn random_gossip_target(&mut self, includes_recently_dead: bool) -> Option<Target> {
        let recently_dead_count = if includes_recently_dead {
            self.tombstones.recently_dead_count(self.now, self.config.timing.recently_dead)
        } else {
            0
        };
        let live_peers = self.table.live_peers();
        let candidate_count = live_peers.len() + recently_dead_count;
        if candidate_count == 0 {
            return None;
        }
        // The positions of the recently dead members follow those of the live ones.
        let position = random_position(&mut self.rngs.gossip, candidate_count);
        if let Some(index) = live_peers.get(position) {
            return Some(self.target_at(*index));
        }
        let id = self.tombstones.nth_recently_dead(position - live_peers.len())?;
        self.target_of(id)
    }

    /// Returns up to `count` distinct random peers that are not suspects, without `excluded`.
    ///
    /// If possible, they are in different zones than each other and than `excluded`.
    pub(super) fn random_alive_peers(&mut self, count: usize, excluded: NodeId) -> Vec<MemberIndex> {
        // Twice as many candidates as needed leave a choice of zones.
        let candidates_max = count * 2;
        let mut candidates: Vec<MemberIndex> = Vec::with_capacity(candidates_max);
        // A draw can yield a suspect or a duplicate, so there are two draws for each candidate, and eight to spare.
        let draws_max = candidates_max * 2 + 8;
        for _ in 0..draws_max {
            let Some(index) = self.table.random_live(&mut self.rngs.probe) else { break };
            let entry = self.table.entry(index);
            if entry.state == State::Alive && entry.id() != excluded && !candidates.contains(&index) {
                candidates.push(index);
                if candidates.len() == candidates_max {
                    break;
                }
            }
        }
        let excluded_member_zone = self.table.find(excluded).map(|index| self.table.zone(index));
        spread_over_zones(&self.table, candidates, count, excluded_member_zone)
    }
}

/// Selects up to `count` of the `candidates`. The first candidate of each zone is preferred, except in `avoided_zone`.
fn spread_over_zones(
    table: &Table,
    candidates: Vec<MemberIndex>,
    count: usize,
    avoided_zone: Option<u16>,
) -> Vec<MemberIndex> {
    let mut seen_zones: Vec<u16> = avoided_zone.into_iter().collect();
    let mut chosen = Vec::new();
    let mut in_repeated_zones = Vec::new();
    for index in candidates {
        let zone = table.zone(index);
        if seen_zones.contains(&zone) {
            in_repeated_zones.push(index);
        } else {
            seen_zones.push(zone);
            chosen.push(index);
        }
    }
    chosen.extend(in_repeated_zones);
    chosen.truncate(count);
    chosen
}
