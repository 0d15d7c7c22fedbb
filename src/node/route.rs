//! Passes messages and outputs between the machines of a node, one function for each edge.
//!
//! Every output of a machine and every message of a peer goes through this file. If an edge has to wait for
//! something, it continues in the file that keeps what waits: `reads`, `forward`, `snapshots`, `transfer` or
//! `gossip`.

use bytes::{Bytes, BytesMut};

use super::features::Registrations;
use super::gate::{self, OutboundMessage};
use super::rules::introduction_in;
use super::{Event, Halt, LinkState, Message, Node, NodeId, Output, Peer, PeerName, Rejection, Reply};
use crate::effort;
use crate::formation::{self, Addressee};
use crate::id::{RequestId, WriteId};
use crate::machine::Machine;
use crate::raft::{self, Content, Decline, Entry, Membership, Position, Raft, Recovered, Refusal, Role};
use crate::session::{Applied, Call, Note};
use crate::state_machine::{Context, StateMachine};
use crate::swim;

/// Maximum number of command bytes in one proposal, unless a single command is larger.
const PROPOSAL_BYTES_MAX: usize = 1024 * 1024;
/// Factor of the longest election timeout after which a write that is not confirmed counts as stalled.
const STALL_FACTOR: u32 = 4;

impl<S: StateMachine> Node<S> {
    /// Processes everything that needs no further input.
    pub(super) fn route(&mut self) {
        self.propose_queued();
        self.send_forwards();
        self.begin_reads();
        while let Some(output) = self.formation.poll() {
            self.route_formation(output);
        }
        self.route_log();
        // Replicas may propose changes to the log of this node, so the log has to be processed again.
        while self.halted.is_none() && self.route_records() {
            self.route_log();
        }
        self.route_gossip();
        self.beat_if_urgent();
        if self.halted.is_some() {
            return;
        }
        self.finish_incoming_snapshot();
        self.free_garbage();
        self.flush();
    }

    fn route_log(&mut self) {
        // A node that has halted applies no more entries: it may not understand them.
        while self.halted.is_none()
            && let Some(output) = self.raft.as_mut().and_then(Machine::poll)
        {
            self.route_raft(output);
        }
    }

    /// Gate -> disk: writes the open batch if it must be written and no write is in flight.
    fn flush(&mut self) {
        if let (true, Some(replicas)) = (self.gate.is_due(), &mut self.replica_host.replicas) {
            let (committed, marks) = replicas.close_batch();
            self.gate.close_logs(committed, marks);
        }
        if let Some(batch) = self.gate.flush() {
            self.stats.writes += 1;
            self.gate.write_began = Some(self.now);
            self.outputs.push_back(Output::Write(batch));
        }
    }

    fn route_formation(&mut self, output: formation::Output) {
        match output {
            formation::Output::Record(standing) => self.record_standing(standing),
            formation::Output::Send { to, message } => self.send_formation(to, message),
            formation::Output::Refused(refusal) => self.event(Event::FormationRefused(refusal)),
        }
    }

    fn route_raft(&mut self, output: raft::Output) {
        match output {
            raft::Output::Persist(persist) => {
                self.note_logged(&persist);
                if let Some(durable) = self.gate.persist(persist) {
                    self.handle_raft(raft::Input::Persisted(durable));
                }
            }
            raft::Output::Send { message, after } => {
                if self.is_stalled() {
                    self.stats.stalled += 1;
                    return;
                }
                let to = Peer::Node(message.to);
                self.send_when_durable(OutboundMessage { to, message: Message::Raft(message) }, after);
            }
            raft::Output::SendSnapshot { to } => self.begin_transfer(to),
            raft::Output::Commit(entries) => self.apply_committed(entries),
            raft::Output::Appended { first, ids } => self.note_appended(first, ids),
            raft::Output::Declined { ids, reason } => self.decline(&ids, reason),
            raft::Output::ReadAt { round, index } => self.confirm_reads(round, index),
            raft::Output::ReadLost { round } => self.lose_reads(round),
            raft::Output::Standing(standing) => self.note_standing(standing),
            raft::Output::Membership(membership) => self.note_membership(membership),
            raft::Output::Refused { from, refusal } => {
                if refusal.is_alarming() {
                    self.event(Event::Alarm { from, refusal });
                }
                if refusal == Refusal::Departed {
                    self.notify_removed_node(from);
                }
            }
        }
    }

    /// Link -> formation: reports which node answers at an address, according to its certificate.
    pub(super) fn handle_link(&mut self, name: PeerName, state: LinkState) {
        if !self.links.note(&name, state.clone()) {
            return;
        }
        match state {
            LinkState::Up { node } => {
                if node != self.config.id {
                    self.note_lost_parts(node);
                    self.introduce_program(node);
                    self.introduce_to(node);
                }
                self.formation.handle(self.now, formation::Input::Identified { name, node });
            }
            LinkState::Down { .. } => self.formation.note_unreached(self.now, &name),
        }
        // A node that is connected here needs no second link, and one that is disconnected may need another one.
        self.update_links();
    }

    /// Message -> formation, raft, or the part of the node that waits for it.
    pub(super) fn handle_message(&mut self, from: NodeId, message: Message) {
        if self.is_from_other_cluster(from, &message) {
            if let Some(raft) = &mut self.raft {
                raft.count_refusal(from, Refusal::Stranger);
            }
            return;
        }
        if self.is_from_other_machine(from, &message) {
            return;
        }
        match message {
            Message::Formation(message) => {
                if let formation::Message::Greeting { address, .. } = &message {
                    self.add_temporary_peer(from, address);
                }
                self.compare_founders(from, message.standing());
                self.formation.handle(self.now, formation::Input::Message { from, message });
            }
            Message::Raft(message) if self.raft.is_none() => {
                self.stats.early += 1;
                if message.to == self.config.id {
                    self.formation.note_member(self.now, from);
                }
            }
            Message::Raft(_) if self.is_stalled() => self.stats.stalled += 1,
            Message::Raft(message) => {
                self.member_tracker.hear(from, self.now);
                self.hear_leader(from);
                self.handle_raft(raft::Input::Message { from, message });
            }
            Message::Announce { listing, life, proves } => {
                self.handle_announce(from, listing, life, proves);
            }
            Message::Notice { to, token, notice } if self.is_to_us(to, token) => {
                self.handle_notice(from, notice);
            }
            Message::Beat(beat) => self.handle_heartbeat(from, *beat),
            Message::Alterations(alterations) => self.take_alterations(from, alterations),
            Message::Records(_) if self.is_stalled() => self.stats.stalled += 1,
            Message::Records(message) => {
                if let Some(replicas) = &mut self.replica_host.replicas {
                    replicas.handle_message(self.now, from, message);
                }
            }
            Message::Meet { address } => self.handle_gossip(swim::Input::Met { id: from, address }),
            Message::Dismissed { node } if node == self.config.id => self.handle_removal_notice(from),
            Message::Notice { .. } | Message::Dismissed { .. } => {}
            Message::Forward { call, term, proposal } => self.forwarded_to_us(from, call, term, proposal),
            Message::Forwards { term, wanted } => {
                for (call, proposal) in wanted {
                    self.forwarded_to_us(from, call, term, proposal);
                }
            }
            Message::Forwarded { call, reply } if call.node == from => match introduction_in(&reply) {
                Some(introduction) => self.meet_program(from, call.boot, introduction),
                None => self.hear_time(from, &reply),
            },
            Message::Forwarded { call, reply } => self.forward_answered(from, call, *reply),
            Message::Transfer(message) => self.handle_transfer(from, message),
            Message::ReadIndex(call) => self.read_for(from, call),
            Message::ReadIndexAt { call, index } => self.read_answered(from, call, index),
        }
    }

    /// Input -> raft, if consensus has started.
    pub(super) fn handle_raft(&mut self, input: raft::Input) {
        if matches!(input, raft::Input::HandOver(_)) {
            self.give_up_read_leases();
        }
        if let Some(raft) = &mut self.raft {
            raft.handle(self.now, input);
        }
    }

    /// Driver or SWIM -> raft, reads and forwards: stops waiting for answers of an unreachable node.
    pub(super) fn handle_unreachable(&mut self, node: NodeId) {
        self.lose_reads_at(node);
        self.lose_forwards_to(node);
        self.note_lost_parts(node);
        self.handle_raft(raft::Input::Unreachable(node));
    }

    /// Written -> gate -> raft, formation, swim, and peers: releases everything that waited for this write.
    pub(super) fn handle_written(&mut self, id: WriteId) {
        let released = self.gate.written(id);
        self.gate.write_began = None;
        self.note_boot_is_durable();
        if let Some(number) = released.ready {
            self.handle_raft(raft::Input::Persisted(number));
        }
        self.records_written(released.marks);
        for outbound in released.outbound_messages {
            self.send(outbound);
        }
        if released.snapshot {
            self.snapshot_recorded();
        }
        if released.standing {
            self.formation.handle(self.now, formation::Input::Recorded);
            self.begin_membership();
        }
    }

    /// Formation -> gate: makes a formation state durable before peers learn of it. A new member's first snapshot is
    /// written in the same batch.
    fn record_standing(&mut self, standing: formation::FormationState) {
        let birth = match &standing {
            formation::FormationState::Formed(voters) => Some(self.birth_record(voters)),
            formation::FormationState::Joined { .. } => self.snapshots.first.as_ref().map(gate::first_of),
            formation::FormationState::Fresh
            | formation::FormationState::Pledged(_)
            | formation::FormationState::Joining { .. }
            | formation::FormationState::Damaged
            | formation::FormationState::Removed => None,
        };
        self.gate.record(standing, birth);
    }

    /// Formation -> raft: starts consensus when the membership of this node is durable, and halts a removed node.
    fn begin_membership(&mut self) {
        match self.formation.standing() {
            formation::FormationState::Formed(voters) => {
                let voters = voters.clone();
                self.begin_consensus(self.birth_of(&voters));
                self.founded = Some(self.now);
                self.event(Event::Formed { voters: voters.voters().to_vec() });
            }
            formation::FormationState::Joined { .. } => {
                if let Some(first) = self.snapshots.first.take() {
                    self.start_raft(first).expect("what a leader sent contradicts nothing");
                    self.event(Event::TakenIn);
                }
            }
            formation::FormationState::Removed => self.halt(Halt::Removed),
            formation::FormationState::Fresh
            | formation::FormationState::Pledged(_)
            | formation::FormationState::Joining { .. }
            | formation::FormationState::Damaged => {}
        }
        self.update_links_and_announcements();
    }

    fn begin_consensus(&mut self, snapshot: raft::Snapshot) {
        self.applied = snapshot.at.index;
        self.snapshots.latest = Some(snapshot.clone());
        let hard_state = gate::birth(snapshot.clone()).hard_state.expect("a birth has a hard state");
        let recovered = Recovered { snapshot, hard_state, entries: Vec::new() };
        self.start_raft(recovered).expect("a newborn log contradicts nothing");
    }

    /// Formation -> gate -> peers.
    fn send_formation(&mut self, to: Addressee, message: formation::Message) {
        let to = match to {
            Addressee::Address(name) => Peer::Address(name),
            Addressee::Node(node) => Peer::Node(node),
        };
        self.send_when_durable(OutboundMessage { to, message: Message::Formation(message) }, None);
    }

    pub(super) fn send_when_durable(&mut self, outbound: OutboundMessage, after: Option<raft::ReadyNumber>) {
        let held_before = self.gate.held();
        if let Some(outbound) = self.gate.send_when_durable(outbound, after) {
            self.send(outbound);
        } else {
            self.stats.held += u64::from(self.gate.held() > held_before);
        }
    }

    fn send(&mut self, outbound: OutboundMessage) {
        self.stats.sent += 1;
        self.outputs.push_back(Output::Send { to: outbound.to, message: outbound.message });
    }

    /// Requests -> raft: proposes all commands that wait, if it is time to append them, in as few proposals as possible.
    ///
    /// Raft accepts or declines each proposal as a whole, by its limit on uncommitted bytes. So a proposal has at
    /// most [`PROPOSAL_BYTES_MAX`], unless a single command is larger.
    fn propose_queued(&mut self) {
        let in_flight = self.requests.appended.len();
        let Some((queued, length)) = self.requests.queued.take_due(self.now, in_flight) else { return };
        let time = self.cluster_time();
        // The entries share one allocation, because the log also keeps them together. Only a large burst needs more.
        let mut buffer = BytesMut::with_capacity(length.min(2 * PROPOSAL_BYTES_MAX));
        let mut chunk = Vec::new();
        let mut bytes = 0;
        for (id, proposal) in queued {
            if let Some(objection) = self.objection_to(&proposal) {
                self.answer(id, objection);
                continue;
            }
            let command = proposal.seal_into(&mut buffer, time);
            if bytes + command.len() > PROPOSAL_BYTES_MAX && !chunk.is_empty() {
                self.handle_raft(raft::Input::Propose(core::mem::take(&mut chunk)));
                bytes = 0;
            }
            bytes += command.len();
            chunk.push(raft::Proposal { id, command });
        }
        if !chunk.is_empty() {
            self.handle_raft(raft::Input::Propose(chunk));
        }
    }

    /// Checks whether the disk has not confirmed a write for longer than any voter waits for a leader.
    ///
    /// A stalled node drops Raft messages in both directions, and incoming replication messages. It must not lead a
    /// cluster that it cannot serve, nor queue promises that it cannot make durable. Losing messages is always safe.
    pub(super) fn is_stalled(&self) -> bool {
        let patience = self.config.timing.election_timeout.end * STALL_FACTOR;
        self.gate.write_began.is_some_and(|began| self.now.saturating_since(began) > patience)
    }

    fn note_appended(&mut self, first: Position, ids: Vec<RequestId>) {
        let mut index = first.index;
        for id in ids {
            self.requests.appended.insert(index, (first.term, id));
            self.stats.appended += 1;
            index = index.next();
        }
    }

    fn decline(&mut self, ids: &[RequestId], reason: Decline) {
        for id in ids {
            let rejection = match reason {
                Decline::NotLeader => self.not_leader(),
                Decline::Busy => Rejection::Busy,
                Decline::Change(error) => Rejection::Change(error),
            };
            let reply = self.reject(rejection);
            self.answer(*id, reply);
        }
    }

    /// Raft -> sessions -> state machine -> callers: applies committed entries. A new leader appends an empty one
    /// (Raft §8).
    ///
    /// A few short entries can change thousands of partitions each. So the rest waits for the next step as soon as this
    /// one has done enough.
    fn apply_committed(&mut self, entries: Vec<Entry>) {
        let mut entries = entries.into_iter();
        for entry in entries.by_ref() {
            self.applied_bytes += u64::try_from(entry.length()).unwrap_or(u64::MAX);
            let applied = self.apply_entry(&entry);
            self.applied = entry.at.index;
            if self.halted.is_some() {
                return;
            }
            self.answer_proposal(entry.at, applied);
            if self.raft.as_ref().is_some_and(Raft::is_step_full) {
                break;
            }
        }
        if let Some(raft) = &mut self.raft {
            raft.postpone(entries);
        }
        self.handle_raft(raft::Input::Applied(self.applied));
        self.serve_reads();
        self.consider_snapshot();
    }

    /// Answers the caller that waits for this entry, if there is one.
    fn answer_proposal(&mut self, at: Position, applied: Option<Applied>) {
        let Some((term, id)) = self.requests.appended.remove(&at.index) else { return };
        let reply = match applied {
            Some(applied) if term == at.term => {
                let reply = self.reply_to(applied);
                self.bounded(reply)
            }
            // Another leader's entry has replaced this proposal.
            Some(_) | None => self.unknown(),
        };
        self.answer(id, reply);
    }

    fn apply_entry(&mut self, entry: &Entry) -> Option<Applied> {
        effort::spend(10);
        match &entry.content {
            Content::Change(change) => {
                self.cluster_state.apply_change(change);
                Some(Applied::Answered { at: entry.at, answer: Bytes::new(), is_new: false })
            }
            Content::Command(command) => (!command.is_empty()).then(|| self.apply(entry.at, command)),
        }
    }

    fn apply(&mut self, at: Position, entry: &[u8]) -> Applied {
        let (state_machine, overheard, comparison) =
            (&mut self.state_machine, &self.tap, &mut self.comparison);
        let (partitions_before, mut ended) = (self.cluster_state.metadata().partitions(), 0);
        let (version_before, mut noted) = (self.cluster_state.version(), None);
        let applied = self.cluster_state.apply_by(at, entry, |context, call| match call {
            Call::Execute(_, command) => {
                overheard.asks();
                let answer = state_machine.apply_in(&context, command);
                overheard.answer(&answer);
                comparison.add(at.index, &answer);
                answer
            }
            Call::Note(note) => {
                noted = Some((context, note.clone()));
                Bytes::new()
            }
            Call::Ended(session) => {
                overheard.asks();
                effort::spend(10);
                ended += 1;
                state_machine.session_ended(&context, session);
                overheard.returns();
                Bytes::new()
            }
        });
        self.note_work(ended);
        if let Some((context, note)) = noted {
            self.handle_note(&context, version_before, note);
            return applied;
        }
        match &applied {
            Applied::Answered { is_new: true, .. } => {
                self.stats.applied += 1;
                self.plan_comparison();
                self.snapshots.note_smaller(self.now);
            }
            Applied::Answered { is_new: false, .. } => self.stats.repeated += 1,
            Applied::Listed(node, ..) => {
                self.update_links_and_announcements();
                if let Some(conflict) =
                    self.cluster_state.directory().conflict_of(*node).filter(|_| self.leads())
                {
                    self.event(Event::AddressConflict(conflict));
                }
            }
            Applied::Metadata(ordered) => {
                let metadata = self.cluster_state.metadata();
                self.note_work(metadata.examined(&ordered.answer, &ordered.deltas, partitions_before));
                self.note_ordered(ordered);
            }
            Applied::Opened(_) | Applied::Expired | Applied::Malformed => {}
        }
        applied
    }

    /// Handles an entry about the state machine.
    fn handle_note(&mut self, context: &Context, version_before: u16, note: Note) {
        match note {
            Note::InForce(rules) => self.enact_rules(context, version_before, &rules),
            Note::Mark { with_state } => self.compute_hashes(context.index, with_state),
            Note::Compare { node, versions, mark, hashes } => {
                self.compare_hashes(node, versions, mark, hashes)
            }
            Note::Introduction { .. } => {}
            Note::Enroll(_) => self.plan_review(),
        }
    }

    /// Counts work towards the limit of this step, beyond 1 for each entry.
    fn note_work(&mut self, work: usize) {
        if let Some(raft) = &mut self.raft {
            raft.note_work(work);
        }
    }

    fn reply_to(&mut self, applied: Applied) -> Reply {
        match applied {
            Applied::Answered { at, answer, .. } => Reply::Done { at, answer },
            Applied::Opened(session) => Reply::Opened { session },
            Applied::Expired => Reply::Expired,
            Applied::Metadata(ordered) => Reply::Ordered { at: ordered.at, answer: Box::new(ordered.answer) },
            Applied::Listed(..) | Applied::Malformed => self.unknown(),
        }
    }

    /// Raft -> callers: gives up requests that this node cannot answer any more after a change of role, term or
    /// leader.
    ///
    /// A former leader does not know whether its entries will be committed. The leader that was to append a forwarded
    /// command or to confirm a read may be gone.
    fn note_standing(&mut self, standing: raft::SoftState) {
        self.give_up_forwards();
        self.keep_time(standing);
        if standing.role == Role::Leader {
            self.stats.elections_won += 1;
        } else {
            self.give_up_transfers();
            self.give_up_requests();
        }
        self.reset_member_tracker();
        self.registrations = Registrations::default();
        self.begin_rules();
        self.resume_comparisons();
        self.begin_control();
        self.notify_other_clusters();
        self.note_new_leader();
        self.consider_announcing();
        self.event(Event::Standing(standing));
    }

    /// Raft -> links, members, reads and partitions: handles a change of the membership, and notifies removed nodes.
    fn note_membership(&mut self, membership: Membership) {
        for node in membership.removed().iter().copied().filter(|node| !membership.contains(*node)) {
            if let Some(address) = self.links.address_of(node).cloned() {
                self.keep_as_temporary_peer(node, address);
                self.dismiss(node);
            }
        }
        self.end_read_lease();
        self.update_member_tracker();
        self.update_links_and_announcements();
        self.event(Event::Membership(membership));
    }

    /// Notifies a node that it was removed from the cluster, for it may have missed the change.
    fn notify_removed_node(&mut self, node: NodeId) {
        let is_removed = |raft: &Raft| raft.membership().removed().contains(&node);
        if self.raft.as_ref().is_some_and(is_removed) {
            self.dismiss(node);
        }
    }

    /// Notifies a removed node, as soon as this one knows durably that the removal is committed.
    ///
    /// The removed node stops when a majority has notified it. If all of them then forgot the removal in a crash, they
    /// would need its vote to elect a leader, and never have one again.
    pub(super) fn dismiss(&mut self, node: NodeId) {
        let outbound = OutboundMessage { to: Peer::Node(node), message: Message::Dismissed { node } };
        if let Some(outbound) = self.gate.send_when_commit_is_durable(outbound) {
            self.send(outbound);
        }
    }

    pub(super) fn give_up_requests(&mut self) {
        let appended = core::mem::take(&mut self.requests.appended);
        for (_, id) in appended.into_values() {
            let reply = self.unknown();
            self.answer(id, reply);
        }
        for (id, _) in self.requests.queued.take() {
            let reply = self.reject(Rejection::NotLeader { leader: None, address: None });
            self.answer(id, reply);
        }
        self.give_up_reads();
        self.give_up_forwards();
    }

    pub(super) fn event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}

#[cfg(test)]
mod tests;
