//! Receives datagrams: parses each one, checks its sender, applies its updates, and then answers it.
//!
//! An invalid datagram is counted and dropped. That applies to datagrams that cannot be parsed, that belong to
//! another cluster, whose sender does not match its certificate, or that exceed the rate limit. A datagram for
//! another member (the address has a new owner) is answered with the record of this one.

use core::net::SocketAddr;

use super::member::State;
use super::message::{Body, Datagram, Header, Kind, MAJOR_VERSION, Malformed, NO_SEQUENCE, Update};
use super::send::ExtraUpdate;
use super::state::{ChangedTimers, PEER_CLASSES, RateLimit};
use super::{Event, Swim, Target};
use crate::base::id::NodeId;
use crate::base::primitives::to_usize;

/// Maximum size of a received datagram in bytes.
const DATAGRAM_BYTES_MAX: usize = 65_000;
/// Rate limit: the maximum cost per period of the datagrams and requests from one class of peers.
///
/// Peers are divided into [`PEER_CLASSES`] classes by ID, which bounds the memory for the counters.
const COST_PER_PERIOD_MAX: u16 = 4_000;
/// Cost of one datagram. A request on a stream costs as much as the datagrams that it would fill.
const DATAGRAM_COST: u16 = 1;

impl Default for RateLimit {
    fn default() -> RateLimit {
        RateLimit { cost_by_class: [0; PEER_CLASSES], mismatch_reported_at: None }
    }
}

impl RateLimit {
    pub(super) fn begin_period(&mut self) {
        self.cost_by_class.fill(0);
    }

    /// Charges `cost` to the class of `peer`, even above the limit. Returns whether the class is within the limit.
    pub(super) fn charge(&mut self, peer: NodeId, cost: u16) -> bool {
        // The mask makes the ID fit into a `usize` on every platform.
        let class = to_usize(peer.value() & 0xffff) % PEER_CLASSES;
        self.cost_by_class[class] = self.cost_by_class[class].saturating_add(cost);
        self.cost_by_class[class] <= COST_PER_PERIOD_MAX
    }
}

impl Swim {
    /// Processes a datagram, and keeps its buffer for reuse. Returns which timers it may have changed.
    pub(super) fn handle_datagram(
        &mut self,
        sender_id: NodeId,
        source_address: SocketAddr,
        bytes: Vec<u8>,
    ) -> ChangedTimers {
        let is_within_rate_limit = self.rate_limit.charge(sender_id, DATAGRAM_COST);
        let changed_timers = if is_within_rate_limit {
            match parse(&bytes) {
                Ok(datagram) => self.handle_parsed_datagram(sender_id, source_address, &datagram),
                Err(malformed) => {
                    self.reject_malformed(sender_id, source_address, malformed);
                    ChangedTimers::Any
                }
            }
        } else {
            self.stats.flooding += 1;
            ChangedTimers::Any
        };
        self.send_state.recycle_buffer(bytes);
        changed_timers
    }

    /// Counts a malformed datagram. One with an unsupported version is also answered, at most once per period.
    fn reject_malformed(&mut self, sender_id: NodeId, source_address: SocketAddr, malformed: Malformed) {
        *self.stats.malformed.entry(malformed).or_default() += 1;
        if malformed != Malformed::Version {
            return;
        }
        let is_newly_reported = self.report_version_mismatch(sender_id);
        if !is_newly_reported {
            return;
        }
        let versions = Body::Versions { min: MAJOR_VERSION, max: MAJOR_VERSION };
        let reply_to = Target { id: Some(sender_id), address: source_address };
        self.send(reply_to, Kind::VersionMismatch, versions, NO_SEQUENCE, ExtraUpdate::Nothing);
    }

    /// Reports an incompatible version to the application, at most once per period. Returns whether it did.
    fn report_version_mismatch(&mut self, peer: NodeId) -> bool {
        let is_due = self
            .rate_limit
            .mismatch_reported_at
            .is_none_or(|last_at| self.now >= last_at + self.protocol_period());
        if is_due {
            self.rate_limit.mismatch_reported_at = Some(self.now);
            self.emit(Event::VersionMismatch(peer));
        }
        is_due
    }

    /// Checks the cluster, the sender and the destination of a parsed datagram, then applies and answers it.
    fn handle_parsed_datagram(
        &mut self,
        sender_id: NodeId,
        source_address: SocketAddr,
        datagram: &Datagram<'_>,
    ) -> ChangedTimers {
        let header = &datagram.header;
        if header.cluster_tag != self.cluster_tag {
            self.stats.foreign += 1;
            return ChangedTimers::Any;
        }
        if header.source != sender_id {
            self.stats.forged += 1;
            return ChangedTimers::Any;
        }
        if sender_id == self.id() {
            // A datagram of this process may come back to it. Another boot number proves that a second process has this
            // member's certificate.
            if header.source_boot != self.own.record().boot {
                self.handle_id_conflict(header.source_epoch, header.source_boot);
            }
            return ChangedTimers::Any;
        }
        let reply_to = Target { id: Some(sender_id), address: source_address };
        let is_for_other_member = header.destination.is_some_and(|destination| destination != self.id());
        if is_for_other_member {
            self.stats.misdirected += 1;
            // Answering a `WrongNode` in kind could loop forever.
            if header.kind != Kind::WrongNode {
                self.send(reply_to, Kind::WrongNode, Body::Empty, header.sequence, ExtraUpdate::OwnRecord);
            }
            return ChangedTimers::Any;
        }
        self.stats.received[header.kind.number()] += 1;
        self.grant_grace_period_if_suspect(sender_id);
        // A roll call pings many members at once after a mass failure. Any datagram counts as an answer.
        self.roll_call.record_answer(sender_id);
        for update in datagram.updates() {
            self.apply_update(&update, sender_id, Some(reply_to));
        }
        self.observe_sender(header);
        let is_steady_state = datagram.has_no_updates()
            && header.membership_hash == self.table.membership_hash()
            && self.is_quiet();
        let is_probe_ack = self.answer_datagram(header, datagram.body, reply_to);
        self.compare_membership_hash(header, reply_to);
        // In the steady state, a ping or the ack to a probe affects no timer except the probe's.
        if is_steady_state && (is_probe_ack || header.kind == Kind::Ping) {
            ChangedTimers::ProbeOnly
        } else {
            ChangedTimers::Any
        }
    }

    /// Applies one update from a member.
    fn apply_update(&mut self, update: &Update<'_>, sender_id: NodeId, reply_to: Option<Target>) {
        match *update {
            Update::Alive { record, metadata } => {
                let is_first_hand = sender_id == record.id;
                let should_gossip = true;
                self.apply_alive(&record, metadata, is_first_hand, should_gossip);
            }
            Update::Suspect { id, epoch, accuser } => self.apply_suspect(id, epoch, accuser, reply_to),
            Update::Dead { id, epoch } => self.apply_dead(id, epoch, reply_to),
            Update::Left { id, epoch } => self.apply_left(id, epoch, sender_id, reply_to),
        }
    }

    /// Compares the sender's epoch with the member table. Records that the sender is alive, or that the table is incomplete.
    fn observe_sender(&mut self, header: &Header) {
        if !header.source_epoch.is_plausible_from_owner(self.wall) {
            self.stats.implausible += 1;
            return;
        }
        // Equal hashes mean equal tables, including the sender's own entry. So in a quiet cluster the table is
        // not accessed. With thousands of members, that access would be most of the cost of a datagram.
        let are_tables_equal = header.membership_hash == self.table.membership_hash();
        if are_tables_equal && self.suspicions.is_empty() {
            self.probing.record_sender_alive(header.source, self.now);
            return;
        }
        let known_entry = self.table.find(header.source).map(|index| self.table.entry(index));
        match known_entry {
            Some(entry) if entry.epoch == header.source_epoch && entry.state == State::Alive => {
                self.probing.record_sender_alive(header.source, self.now);
            }
            // The datagram is stale, or its sender has not refuted an accusation yet.
            Some(entry) if entry.epoch >= header.source_epoch => {}
            // The sender's record with this epoch has not arrived yet.
            Some(_) | None => self.syncing.record_unknown_member(),
        }
    }

    /// Replies to a datagram or passes it to the handler for its kind.
    ///
    /// Returns whether it was the ack to this member's current probe.
    fn answer_datagram(&mut self, header: &Header, body: Body, reply_to: Target) -> bool {
        let sequence = header.sequence;
        match (header.kind, body) {
            (Kind::Ping, _) => self.send(reply_to, Kind::Ack, Body::Empty, sequence, ExtraUpdate::Nothing),
            (Kind::Ack, _) => return self.handle_ack(header.source, sequence),
            (Kind::PingReq, Body::PingReq { target, nack_after_ms }) => {
                self.handle_ping_req(reply_to, sequence, target, nack_after_ms);
            }
            (Kind::ForwardedAck, Body::PingReqResponse { target }) => {
                self.handle_forwarded_ack(header.source, target, sequence);
            }
            (Kind::Nack, Body::PingReqResponse { target }) => {
                self.handle_nack(header.source, target, sequence)
            }
            (Kind::HealPing, _) => {
                self.send(reply_to, Kind::HealAck, Body::Empty, sequence, ExtraUpdate::OwnRecord)
            }
            (Kind::HealAck, _) => self.handle_heal_ack(header, reply_to),
            (Kind::WrongNode, _) => self.handle_wrong_node(reply_to, sequence),
            (Kind::VersionMismatch, _) => {
                self.report_version_mismatch(header.source);
            }
            // Gossip has only updates, which are already applied.
            (Kind::Gossip, _) => {}
            // The parser never pairs these kinds with another body.
            (Kind::PingReq | Kind::ForwardedAck | Kind::Nack, _) => {}
        }
        false
    }
}

fn parse(bytes: &[u8]) -> Result<Datagram<'_>, Malformed> {
    if bytes.len() > DATAGRAM_BYTES_MAX {
        return Err(Malformed::TooLong);
    }
    Datagram::parse(bytes)
}
