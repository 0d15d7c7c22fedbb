//! The single steps that the fuzzer or a seed chooses from. The fuzz corpus depends on the order of the draws.

use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId, Offset, PartitionId};
use rivven_cluster::kv::{self, Command, Range};
use rivven_cluster::node::{Caller, LinkState, NodeInput, Request};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::partition::replicas::io::{Consume, PartitionRequest, Produce};
use rivven_cluster::session::{Proposal, Ticket};

use super::checker::ExpectedReply;
use super::settings::NODE_COUNT;
use super::world::{Packet, World};
use crate::cluster::workload::admin;
use crate::cluster::world::identities::node_id;
use crate::components::driver::{Driver as _, link_up_input, node_address};
use crate::kit::runtime::choice::pick;

/// Maximum number of packets in flight. If there are more, the oldest are lost.
const PACKETS_IN_FLIGHT_MAX: usize = 96;
/// Number of sequence numbers that [`World::random_request`] draws from. With so few, many commands look like retries.
pub(super) const REUSED_SEQUENCE_NUMBER_COUNT: u64 = 4;

impl World {
    /// Takes one random step. The width of each range is the weight of its step.
    pub(super) fn step(&mut self) {
        let node = self.random_node();
        match self.draw_below(64) {
            0..=3 => {
                let millis = self.rng.between(1, 60);
                self.advance_clock(Duration::from_millis(millis));
            }
            4..=37 => self.deliver_with_faults(),
            38..=55 => {
                let is_disk_failing = self.draw_below(200) == 0;
                self.complete_next_task_or_job(node, is_disk_failing);
            }
            56..=61 => self.send_request(node),
            62 => self.flap_link(node),
            _ => {
                if self.draw_below(4) == 0 {
                    self.restart(node);
                }
            }
        }
        let excess_count = self.packets_in_flight.len().saturating_sub(PACKETS_IN_FLIGHT_MAX);
        self.packets_in_flight.drain(..excess_count);
    }

    /// Delivers a packet, usually the oldest. It may also be lost, be corrupted, or stay in flight as a duplicate.
    fn deliver_with_faults(&mut self) {
        if self.packets_in_flight.is_empty() {
            return;
        }
        let is_reordered = self.draw_below(4) == 0;
        let position = if is_reordered { self.draw_below(self.packets_in_flight.len()) } else { 0 };
        // One draw decides all faults, so a duplicate is also corrupted if this world corrupts messages.
        let fault_draw = self.draw_below(24);
        let is_duplicated = fault_draw == 0;
        let is_lost = fault_draw == 1;
        let may_be_corrupted = fault_draw < 5;
        let packet = if is_duplicated {
            self.packets_in_flight.get(position).cloned()
        } else {
            self.packets_in_flight.remove(position)
        };
        if is_lost {
            return;
        }
        let Some(Packet { from, to, mut bytes }) = packet else { return };
        if self.checker.corrupts_messages && may_be_corrupted {
            self.corrupt(&mut bytes);
        }
        self.receive(from, to, &bytes);
    }

    /// Flips one or two bits.
    fn corrupt(&mut self, bytes: &mut [u8]) {
        let flip_count = 1 + self.draw_below(2);
        for _ in 0..flip_count {
            let position = self.draw_below(bytes.len());
            let bit = self.draw_below(8);
            bytes[position] ^= 1 << bit;
        }
    }

    /// Takes the link from a node to a random peer down, and brings it up again.
    fn flap_link(&mut self, node: NodeId) {
        // The IDs form a ring that begins at 1. The distance is less than a full turn, so the peer is never the node itself.
        let distance = 1 + self.rng.below(NODE_COUNT - 1);
        let peer_position = (node.value() - 1 + distance) % NODE_COUNT;
        let peer = node_id(1 + peer_position);
        self.handle_and_drain(
            node,
            NodeInput::link(node_address(peer), LinkState::Down { reason: "a cable".to_owned() }),
        );
        self.handle_and_drain(node, NodeInput::unreachable(peer));
        self.handle_and_drain(node, link_up_input(peer));
    }

    /// Sends a request of a client or an operator to a node, and carries out the node's outputs. Any reply is acceptable.
    fn send_request(&mut self, node: NodeId) {
        let request = self.random_request(node);
        let caller = if self.draw_below(2) == 0 { Caller::Client } else { Caller::Operator };
        self.submit(node, caller.into(), request, ExpectedReply::Anything);
        self.drain_outputs(node);
    }

    /// Draws a request of any kind. Its log indexes are arbitrary, and small enough to be in the log at times.
    pub(super) fn random_request(&mut self, node: NodeId) -> Request {
        let key = Bytes::from(*pick(&mut self.rng, &["a", "b", "c", "d"]));
        let command = Command::Put { key: key.clone(), value: key.clone() }.encode();
        match self.draw_below(13) {
            0..=2 => Request::Propose(Proposal::Command(command)),
            // Opens a client session.
            3 => Request::Propose(Proposal::Open { lifetime: Duration::from_secs(2) }),
            // A command that is applied at most once. Its ticket names the session, and the oldest unanswered command.
            4 => match self.checker.sessions.last() {
                Some(session) => {
                    let sequence_number = self.rng.below(REUSED_SEQUENCE_NUMBER_COUNT);
                    let ticket =
                        Ticket { session: *session, number: sequence_number, oldest: sequence_number };
                    Request::Propose(Proposal::Once { ticket, command })
                }
                None => Request::Members,
            },
            5 => Request::Query { query: key },
            6 => Request::Entries { from: LogIndex::new(self.rng.below(40)), limit: 10 },
            // A leadership transfer.
            7 => Request::HandOver { to: Some(self.random_node()) },
            // A long poll for the metadata commands after an index.
            8 => Request::FollowMetadata { after: LogIndex::new(self.rng.below(60)) },
            9 => match admin::draw_command(self.processes.node(node).metadata(), &mut self.rng) {
                Some(command) => Request::Propose(Proposal::Metadata(Box::new(command))),
                None => Request::Metadata,
            },
            10 => {
                let watch =
                    kv::Query::Watch { range: Range::key(key), after: LogIndex::new(self.rng.below(60)) };
                Request::Query { query: watch.encode() }
            }
            _ => self.random_partition_request(node),
        }
    }

    /// Draws a produce or consume request for the first partition, or returns a status request if the node knows no topic.
    pub(super) fn random_partition_request(&mut self, node: NodeId) -> Request {
        let metadata = self.processes.node(node).metadata();
        let Some((topic, _)) = metadata.topics().next() else { return Request::Status };
        let partition = PartitionId { topic, number: 0 };
        let record = Record { key: None, value: Bytes::from_static(b"a record") };
        let partition_request = if self.draw_below(2) == 0 {
            let acks = *pick(&mut self.rng, &[Acks::None, Acks::Leader, Acks::All]);
            let timeout = Duration::from_secs(1);
            PartitionRequest::Produce(Produce {
                acks,
                timeout,
                count: 1,
                stamp: None,
                records: records::encode(&[record]),
            })
        } else {
            PartitionRequest::Consume(Consume {
                from: Offset::new(self.rng.below(9)),
                bytes: 100,
                wait: Duration::ZERO,
                // Only the leader may serve the read.
                from_anybody: false,
            })
        };
        // Without an epoch, a leader of any epoch accepts the request.
        Request::Ask { partition, epoch: None, ask: partition_request }
    }
}
