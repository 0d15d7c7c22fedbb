//! Tracks the requests that wait for a reply of the node, and routes each reply to its caller.
//!
//! It also collects the node's [`Vitals`]: the latencies, the recent incidents and the uptime, which only the driver knows.
//! They are added to each reply to a health request.

use core::time::Duration;

use super::ReplyTo;
use super::latency::{Latencies, Operation};
use super::observed::ObservedNode;
use crate::base::id::{NodeId, RequestId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::{Instant, WallSeconds};
use crate::node::protocol::request::RequestClass;
use crate::node::{Caller, Event, Reply, Request, RequestTiming, Vitals};
use crate::swim;

/// Time for which the vitals report an incident. The alerting rules for the metrics use the same duration.
const INCIDENT_WINDOW: Duration = Duration::from_mins(15);

/// Fills in the vitals that depend on the node's directory and transport. It must not block.
pub(crate) type HostDescriber = Box<dyn Fn(&mut Vitals) + Send>;

/// The pending requests of a node, and the measurements for its vitals.
pub(super) struct Callers {
    pending_requests: SortedMap<RequestId, PendingRequest>,
    last_request_id: RequestId,
    started_at: Instant,
    latencies: Latencies,
    /// Start of the disk write that is in progress, if there is one.
    write_started_at: Option<Instant>,
    /// The last time that two processes used the same node ID.
    last_duplicate_id: Option<Incident>,
    /// The last time that a peer violated the Raft protocol.
    last_raft_violation: Option<Incident>,
    pub(super) host_describer: Option<HostDescriber>,
}

/// An event that needs an operator's attention.
#[derive(Clone, Copy)]
struct Incident {
    at: Instant,
    /// The duplicated ID, or the peer that violated the protocol.
    node: NodeId,
}

struct PendingRequest {
    reply_to: ReplyTo,
    /// The kind of request, which decides how it is measured.
    purpose: RequestClass,
    /// Whether the caller is a client, and not an operator or a node.
    is_from_client: bool,
    received_at: Instant,
}

impl Callers {
    pub(super) fn new(now: Instant) -> Callers {
        Callers {
            pending_requests: SortedMap::new(),
            last_request_id: RequestId::default(),
            started_at: now,
            latencies: Latencies::new(now),
            write_started_at: None,
            last_duplicate_id: None,
            last_raft_violation: None,
            host_describer: None,
        }
    }

    /// Registers a request, and returns its ID.
    pub(super) fn register_request(
        &mut self,
        now: Instant,
        from: Caller,
        request: &Request,
        reply_to: ReplyTo,
    ) -> RequestId {
        let purpose = request.purpose();
        let is_data_request = !matches!(purpose, RequestClass::Health | RequestClass::Management);
        if is_data_request {
            self.latencies.count_request();
        }
        self.last_request_id = self.last_request_id.next();
        let pending_request =
            PendingRequest { reply_to, purpose, is_from_client: from == Caller::Client, received_at: now };
        self.pending_requests.insert(self.last_request_id, pending_request);
        self.last_request_id
    }

    /// Records the latency of a request, or adds the vitals to a health reply, and passes the reply to its caller.
    pub(super) fn deliver_reply(
        &mut self,
        now: Instant,
        id: RequestId,
        mut reply: Reply,
        node: &(impl ObservedNode + ?Sized),
        read_wall_clock: impl FnOnce() -> WallSeconds,
    ) {
        let Some(PendingRequest { reply_to, purpose, is_from_client, received_at }) =
            self.pending_requests.remove(&id)
        else {
            return;
        };
        // A rejection is not measured, and has no vitals.
        if matches!(reply, Reply::Rejected(_)) {
            reply_to(reply);
            return;
        }
        match purpose {
            RequestClass::Command => {
                self.latencies.record(Operation::Commit, now.saturating_since(received_at))
            }
            RequestClass::Read => self.latencies.record(Operation::Read, now.saturating_since(received_at)),
            RequestClass::Health => {
                let mut vitals = self.vitals(now, read_wall_clock());
                vitals.is_disk_full = node.accepts_only_deletions();
                // Clients do not learn when the certificates of other callers expire.
                if is_from_client {
                    vitals.caller_expires = None;
                }
                reply.add_vitals(&vitals);
            }
            RequestClass::OtherData | RequestClass::Management => {}
        }
        reply_to(reply);
    }

    /// Drops all callers without a reply.
    pub(super) fn drop_pending_requests(&mut self) {
        self.pending_requests.clear();
    }

    /// Collects the timings that the node has recorded. Called whenever the node has handled all of its inputs.
    pub(super) fn on_settled(&mut self, now: Instant, node: &mut (impl ObservedNode + ?Sized)) {
        self.latencies.rotate_if_due(now);
        node.drain_timings(&mut |timing| match timing {
            // A watch waits for a change, which is not read latency. `OtherData` excludes it from the measurement.
            RequestTiming::QueryWaits(id) => {
                if let Some(pending_request) = self.pending_requests.get_mut(&id) {
                    pending_request.purpose = RequestClass::OtherData;
                }
            }
            // A batch of produced records was acknowledged.
            RequestTiming::BatchAnswered(arrived_at) => {
                self.latencies.record(Operation::Produce, now.saturating_since(arrived_at));
            }
        });
    }

    pub(super) fn on_write_started(&mut self, now: Instant) {
        self.write_started_at = Some(now);
    }

    pub(super) fn on_write_completed(&mut self, now: Instant) {
        if let Some(started_at) = self.write_started_at.take() {
            self.latencies.record(Operation::Sync, now.saturating_since(started_at));
        }
    }

    /// Remembers an event if the vitals report it as an incident.
    pub(super) fn on_event(&mut self, now: Instant, local_id: NodeId, event: &Event) {
        if let Event::Alarm { from: violating_peer, .. } = event {
            self.last_raft_violation = Some(Incident { at: now, node: *violating_peer });
        } else if let Event::Gossip(swim::Event::IdConflict(node)) = event {
            self.last_duplicate_id = Some(Incident { at: now, node: *node });
        } else if let Event::Gossip(swim::Event::Fenced) = event {
            // This process has lost an ID conflict with another one.
            self.last_duplicate_id = Some(Incident { at: now, node: local_id });
        }
    }

    fn vitals(&self, now: Instant, wall_time: WallSeconds) -> Vitals {
        let node_if_recent = |last_incident: Option<Incident>| match last_incident {
            Some(incident) if now < incident.at + INCIDENT_WINDOW => Some(incident.node),
            Some(_) | None => None,
        };
        let mut vitals = Vitals {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            uptime: now.saturating_since(self.started_at),
            wall_clock: if wall_time == WallSeconds::UNKNOWN { None } else { Some(wall_time.unix()) },
            duplicate_id: node_if_recent(self.last_duplicate_id),
            raft_violation: node_if_recent(self.last_raft_violation),
            ..Vitals::default()
        };
        self.latencies.fill_vitals(now, &mut vitals);
        if let Some(describe_host) = &self.host_describer {
            describe_host(&mut vitals);
        }
        vitals
    }
}
