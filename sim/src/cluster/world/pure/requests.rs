//! Carries the requests of clients to the nodes, and the replies back.
//!
//! Lost packets are sent again, as QUIC does. A connection breaks if nothing arrives for some time.
//!
//! `node` is the number of a host. Times are in nanoseconds, except for those of the shape, which are in milliseconds.

use core::ops::Range;

use rivven_cluster::client::Failure;
use rivven_cluster::id::RequestId;
use rivven_cluster::node::{Input, Reply, Request};
use rivven_cluster::primitives::to_usize;

use super::event::{Attempt, CLIENT_HOST, Event, Path};
use super::links::LinkMessage;
use super::{World, client_stream_key, index_of};
use crate::cluster::app::Application;
use crate::cluster::checkers::Exemption;
use crate::kit::faults::Transition;
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};

/// Time after which a connection without contact breaks, in nanoseconds.
pub(super) const IDLE_TIMEOUT: u64 = 2000 * MILLISECOND;
/// Times of the transmissions of a packet, in milliseconds after the first one. The packet arrives with the first that
/// is not lost.
const TRANSMISSION_DELAYS_MILLIS: [u64; 4] = [0, 100, 300, 700];

/// While the network has a fault, the stream of one in this many commands stalls.
const STALL_ONE_IN: u64 = 16;

/// Range of the duration of such a stall, in milliseconds.
const STALL_MILLIS: Range<u64> = 20..500;
/// Range of the time until a client notices that its connection was closed, in milliseconds.
const CLOSE_DETECTION_MILLIS: Range<u64> = 1..80;
/// Range of the time until a client notices that its connection was refused, in milliseconds.
const REFUSAL_DETECTION_MILLIS: Range<u64> = 1..100;

impl<A: Application> World<A> {
    /// Sends a request. The client gives up at `connect_deadline` if it has no connection by then.
    pub(super) fn send_request(&mut self, attempt: Attempt, request: Request, connect_deadline: u64) {
        let now = self.now;
        let node = attempt.node;
        self.trace.update_timeline(|timeline| {
            timeline.add_client_request(now, attempt.timeline_lane(), node, attempt.timeline_id(), &request)
        });
        if attempt.is_local {
            self.queue.push(now + MICROSECOND, Event::Request { node, attempt, request });
        } else {
            let message = LinkMessage::Request { attempt, request, connect_deadline };
            self.transmit(Path { from: CLIENT_HOST, to: node }, message);
        }
    }

    /// Schedules the arrival of a request or a reply, or the failure that its client sees if it is lost.
    pub(super) fn deliver_client_message(&mut self, path: Path, leaves_at: u64, message: LinkMessage) {
        let message_bytes = || to_usize(message.wire_bytes());
        // `None` if all transmissions are lost.
        let mut arrival_at = None;
        for delay_millis in TRANSMISSION_DELAYS_MILLIS {
            // Each call draws independently whether the packet is lost.
            if let Some(undelayed_arrival) = self.schedule_stream_packet(path, leaves_at, message_bytes) {
                arrival_at = Some(undelayed_arrival + delay_millis * MILLISECOND);
                break;
            }
        }
        // A fault that outlives the fault phase is a lasting one. No connection survives it.
        let is_lasting_fault = self.has_fault_phase_ended();
        // A process that stays paused accepts no new connection.
        if path.to != CLIENT_HOST && self.stays_paused(path.to) {
            arrival_at = None;
        }
        let stall_duration = self.draw_stall_duration(&message);
        match (message, arrival_at) {
            (LinkMessage::Request { attempt, request, .. }, Some(mut arrives_at)) => {
                if let Some(stall_duration) = stall_duration {
                    arrives_at += stall_duration;
                }
                self.queue.push(arrives_at, Event::Request { node: attempt.node, attempt, request });
            }
            (LinkMessage::Reply(attempt, reply), Some(arrives_at)) => match stall_duration {
                // A reply on a stalled stream is lost.
                Some(stall_duration) => self.break_connection(attempt, stall_duration),
                None => self.queue.push(arrives_at, Event::ClientOutcome { attempt, outcome: Ok(reply) }),
            },
            // Without a connection, the client knows that its request was not sent.
            (LinkMessage::Request { attempt, connect_deadline, .. }, None)
                if is_lasting_fault || !self.client_connections.contains(&(attempt.client, attempt.node)) =>
            {
                let outcome = Err(Failure::NotSent("no connection in time".to_owned()));
                let gives_up_at = connect_deadline.clamp(self.now, self.now + IDLE_TIMEOUT);
                self.queue.push(gives_up_at, Event::ClientOutcome { attempt, outcome });
            }
            (LinkMessage::Request { attempt, .. } | LinkMessage::Reply(attempt, _), None) => {
                self.break_connection(attempt, IDLE_TIMEOUT)
            }
            (LinkMessage::BetweenNodes(..), _) => unreachable!("messages between nodes are not sent again"),
        }
    }

    /// Returns whether a process is paused by a lasting fault.
    pub(super) fn stays_paused(&mut self, node: u64) -> bool {
        self.has_fault_phase_ended() && self.host(node).is_paused
    }

    fn has_fault_phase_ended(&self) -> bool {
        self.now >= self.scenario.shape.faults_until * MILLISECOND
    }

    /// Draws the time for which the stream of a message stalls while other streams overtake it. `None` if it does not stall.
    ///
    /// Only the streams of commands and of requests to partitions stall. An *exchange* is a batch of such requests.
    fn draw_stall_duration(&mut self, message: &LinkMessage) -> Option<u64> {
        let (attempt, can_stall) = match message {
            LinkMessage::Request { attempt, request, .. } => {
                let is_partition_request = request.is_of_records();
                (attempt, matches!(request, Request::Propose(_)) || is_partition_request)
            }
            LinkMessage::Reply(attempt, reply) => {
                let is_exchange_reply = reply.exchanged().is_some();
                (attempt, matches!(reply, Reply::Done { .. }) || is_exchange_reply)
            }
            LinkMessage::BetweenNodes(..) => return None,
        };
        if !can_stall || self.has_fault_phase_ended() {
            return None;
        }
        let stream_key = client_stream_key(attempt.client);
        let is_stalled = !self.network_faults.active().is_empty()
            && self.choices.stream(Draw::Stall, stream_key).chance(1, STALL_ONE_IN);
        if is_stalled { Some(self.random_delay(stream_key, STALL_MILLIS)) } else { None }
    }

    /// Lets a client learn after some time that the connection of its request is lost.
    fn break_connection(&mut self, attempt: Attempt, delay: u64) {
        self.client_connections.remove(&(attempt.client, attempt.node));
        let outcome = Err(Failure::Lost("the connection broke".to_owned()));
        self.queue.push(self.now + delay, Event::ClientOutcome { attempt, outcome });
    }

    /// Lets a client learn that the node of its request has closed the connection.
    pub(super) fn break_connection_soon(&mut self, attempt: Attempt) {
        let delay = self.random_delay(client_stream_key(attempt.client), CLOSE_DETECTION_MILLIS);
        self.break_connection(attempt, delay);
    }

    /// Lets a client learn that no process listens at the address of its request.
    fn refuse_connection(&mut self, attempt: Attempt) {
        let delay = self.random_delay(client_stream_key(attempt.client), REFUSAL_DETECTION_MILLIS);
        let outcome = Err(Failure::NotSent("no process listens there".to_owned()));
        self.queue.push(self.now + delay, Event::ClientOutcome { attempt, outcome });
    }

    /// Passes a request that has arrived to the process of a node, or refuses the connection.
    pub(super) fn on_request(&mut self, node: u64, attempt: Attempt, request: Request) {
        // A node that was lost in a forced recovery may run again, but the operator has made it unreachable for clients.
        if self.roster.has_lost_node_returned(node) {
            self.checkers.record_exemption(Exemption::LostNodesUnreachable);
            return self.refuse_connection(attempt);
        }
        let Some(process) = &mut self.hosts[index_of(node)].process else {
            return self.refuse_connection(attempt);
        };
        let request_id = process.register_request(attempt);
        let role = attempt.sender.principal.role();
        let node_id = self.roster.node_id_on(node);
        // The checkers judge the reply by the leader epochs at the arrival of the request.
        process
            .partition_requests
            .record_request(request_id, &request, |partition| self.checkers.leader_epoch(node_id, partition));
        // The node attributes a request to the last sender that was announced to it, or else to the bare role of the
        // caller.
        let assumed_sender = match process.announced_sender {
            Some(announced_sender) => announced_sender,
            None => role.into(),
        };
        let must_announce_sender = assumed_sender != attempt.sender;
        if must_announce_sender {
            process.announced_sender = Some(attempt.sender);
        }
        self.client_connections.insert((attempt.client, node));
        // An export is a step of a backup, for which a targeted fault may be waiting. That fault may drop the reply.
        let may_trigger_fault = !self.armed_faults.is_empty() && request.is_export();
        let peer_host = None;
        let is_reply_lost =
            may_trigger_fault && self.trigger_faults_at_step(node, Transition::Backup, peer_host);
        if is_reply_lost {
            if let Some(process) = &mut self.host(node).process {
                process.client_attempts.remove(&request_id);
            }
            self.break_connection_soon(attempt);
        }
        self.coverage.observe_request(&request);
        self.trace.update_timeline(|timeline| {
            timeline.expect_client_request(attempt.timeline_lane(), node, attempt.timeline_id())
        });
        if must_announce_sender {
            self.deliver_input(node, Input::sender(attempt.sender));
        }
        self.deliver_input(node, Input::Request { id: request_id, from: role, request });
    }

    /// Passes the reply of a node to the checkers and the client.
    pub(super) fn send_reply(&mut self, node: u64, request_id: RequestId, reply: Reply) {
        let node_id = self.roster.node_id_on(node);
        let Some(process) = &mut self.hosts[index_of(node)].process else { return };
        let Some(attempt) = process.client_attempts.remove(&request_id) else { return };
        for response in process.partition_requests.take_responses(request_id, &reply) {
            self.checkers.on_node_response(node_id, response);
        }
        self.trace.update_timeline(|timeline| {
            timeline.mark_last_event_as_reply(attempt.timeline_lane(), attempt.timeline_id())
        });
        if attempt.is_local {
            self.queue.push(self.now + MICROSECOND, Event::ClientOutcome { attempt, outcome: Ok(reply) });
        } else {
            self.transmit(Path { from: attempt.node, to: CLIENT_HOST }, LinkMessage::Reply(attempt, reply));
        }
    }
}
