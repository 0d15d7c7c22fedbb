//! Tracks the requests that wait for a reply of the node, and routes each reply to its caller.
//!
//! It also collects the node's [`Vitals`]: the latencies, the recent incidents and the uptime, which only the driver knows.
//! They are added to each reply to a health request.

use core::time::Duration;

use super::batch::Replier;
use super::latency::{Latencies, Operation};
use super::observed::ObservedNode;
use crate::base::id::{NodeId, RequestId};
use crate::base::primitives::{to_u64, to_usize};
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
    /// The batches that have requests without a reply, by the ID of their first request. The others have the following IDs.
    pending_batches: SortedMap<RequestId, PendingBatch>,
    /// The pending batches that have received replies since the last flush.
    unflushed_batches: Vec<RequestId>,
    last_request_id: RequestId,
    latencies: Latencies,
    /// Start of the disk write that is in progress, if there is one.
    write_started_at: Option<Instant>,
    pub(super) host: HostFacts,
}

/// The sources of the vitals, apart from the latencies.
pub(super) struct HostFacts {
    started_at: Instant,
    /// The last time that two processes used the same node ID.
    last_duplicate_id: Option<Incident>,
    /// The last time that a peer violated the Raft protocol.
    last_raft_violation: Option<Incident>,
    pub(super) describer: Option<HostDescriber>,
}

/// An event that needs an operator's attention.
#[derive(Clone, Copy)]
struct Incident {
    at: Instant,
    /// The duplicated ID, or the peer that violated the protocol.
    node: NodeId,
}

struct PendingBatch {
    replier: Box<dyn Replier>,
    /// The kind of each request, which decides how it is measured. It is `None` once the request has its reply.
    purposes: Vec<Option<RequestClass>>,
    unanswered_count: usize,
    /// Whether the batch is listed in [`Callers::unflushed_batches`].
    is_unflushed: bool,
    /// Whether the caller is a client, and not an operator or a node.
    is_from_client: bool,
    received_at: Instant,
}

/// Returns the position of a request in the batch that begins with `first_id`.
fn index_in_batch(first_id: RequestId, id: RequestId) -> usize {
    to_usize(id.value() - first_id.value())
}

impl Callers {
    pub(super) fn new(now: Instant) -> Callers {
        Callers {
            pending_batches: SortedMap::new(),
            unflushed_batches: Vec::new(),
            last_request_id: RequestId::default(),
            latencies: Latencies::new(now),
            write_started_at: None,
            host: HostFacts {
                started_at: now,
                last_duplicate_id: None,
                last_raft_violation: None,
                describer: None,
            },
        }
    }

    /// Registers a batch of requests, and returns the ID of the first. The others have the following IDs.
    pub(super) fn register_batch(
        &mut self,
        now: Instant,
        from: Caller,
        requests: &[Request],
        replier: Box<dyn Replier>,
    ) -> RequestId {
        let purposes: Vec<_> = requests.iter().map(|request| Some(request.purpose())).collect();
        let is_data_request =
            |purpose: &&_| !matches!(purpose, Some(RequestClass::Health | RequestClass::Management));
        self.latencies.count_requests(to_u64(purposes.iter().filter(is_data_request).count()));
        let first_id = self.last_request_id.next();
        self.last_request_id = RequestId::new(self.last_request_id.value() + to_u64(requests.len()));
        let batch = PendingBatch {
            replier,
            purposes,
            unanswered_count: requests.len(),
            is_unflushed: false,
            is_from_client: from == Caller::Client,
            received_at: now,
        };
        self.pending_batches.insert(first_id, batch);
        first_id
    }

    /// Records the latency of a request, or adds the vitals to a health reply, and passes the reply to the replier of its batch.
    ///
    /// The caller may not get it before [`flush_replies`](Self::flush_replies).
    pub(super) fn deliver_reply(
        &mut self,
        now: Instant,
        id: RequestId,
        mut reply: Reply,
        node: &(impl ObservedNode + ?Sized),
        read_wall_clock: impl FnOnce() -> WallSeconds,
    ) {
        let Some((&first_id, batch)) = self.pending_batches.floor_mut(&id) else { return };
        let index = index_in_batch(first_id, id);
        let Some(purpose) = batch.purposes.get_mut(index).and_then(Option::take) else { return };
        match purpose {
            // A rejection is not measured, and has no vitals.
            _ if matches!(reply, Reply::Rejected(_)) => {}
            RequestClass::Command => {
                self.latencies.record(Operation::Commit, now.saturating_since(batch.received_at))
            }
            RequestClass::Read => {
                self.latencies.record(Operation::Read, now.saturating_since(batch.received_at))
            }
            RequestClass::Health => {
                let mut vitals = self.host.vitals(now, read_wall_clock());
                self.latencies.fill_vitals(now, &mut vitals);
                vitals.is_disk_full = node.accepts_only_deletions();
                // Clients do not learn when the certificates of other callers expire.
                if batch.is_from_client {
                    vitals.caller_expires = None;
                }
                reply.add_vitals(&vitals);
            }
            RequestClass::OtherData | RequestClass::Management => {}
        }
        batch.replier.reply(index, reply);
        batch.unanswered_count -= 1;
        if batch.unanswered_count == 0 {
            self.pending_batches.remove(&first_id);
        } else if !core::mem::replace(&mut batch.is_unflushed, true) {
            self.unflushed_batches.push(first_id);
        }
    }

    /// Passes on the replies of the batches in which other requests still wait.
    pub(super) fn flush_replies(&mut self) {
        for first_id in self.unflushed_batches.drain(..) {
            if let Some(batch) = self.pending_batches.get_mut(&first_id) {
                batch.is_unflushed = false;
                batch.replier.flush();
            }
        }
    }

    /// Drops all callers without a reply.
    pub(super) fn drop_pending_requests(&mut self) {
        self.pending_batches.clear();
    }

    /// Collects the timings that the node has recorded. Called whenever the node has handled all of its inputs.
    pub(super) fn on_settled(&mut self, now: Instant, node: &mut (impl ObservedNode + ?Sized)) {
        self.latencies.rotate_if_due(now);
        node.drain_timings(&mut |timing| match timing {
            // A watch waits for a change, which is not read latency. `OtherData` excludes it from the measurement.
            RequestTiming::QueryWaits(id) => {
                if let Some((first_id, batch)) = self.pending_batches.floor_mut(&id)
                    && let Some(Some(purpose)) = batch.purposes.get_mut(index_in_batch(*first_id, id))
                {
                    *purpose = RequestClass::OtherData;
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
}

impl HostFacts {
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
        if let Some(describe_host) = &self.describer {
            describe_host(&mut vitals);
        }
        vitals
    }
}
