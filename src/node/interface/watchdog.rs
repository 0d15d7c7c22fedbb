//! Detects the violations of a driver's duties that a node can see. `docs/develop/custom-driver.md` numbers the duties.
//!
//! The node reports the first violation of each duty, and continues as well as it can.
//!
//! *Work* is what the node asks its driver to run: a *task*, which uses the store, or a background *job*. Each carries a
//! [`Receipt`], which comes back with its result.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::receipt::{Issuer, Receipt, TaskReport, WorkKind};
use crate::base::id::{NodeId, PeerName, RequestId};
use crate::base::sorted_map::SortedMap;
use crate::node::Event;
use crate::node::compat::ids::is_reserved;

/// Number of checks after which a result is overdue.
///
/// The watchdog checks whenever the node requests the wall clock, every 10 s, so these checks span at least 30 s. Counting checks
/// instead of time keeps a long pause of the process from causing a report.
const OVERDUE_AFTER_CHECKS: u8 = 4;

/// A duty of the driver.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Duty {
    /// Report link states only for the addresses that the node has dialed.
    DialedConnections,
    /// Give each pending request a unique ID outside the reserved range.
    RequestIds,
    /// Run the store tasks in the order in which the node has issued them.
    TaskOrder,
    /// Pass every result to the node that has asked for it.
    Results,
}

impl Duty {
    /// Returns the number of the duty in `docs/develop/custom-driver.md`.
    fn number(self) -> u8 {
        match self {
            Duty::DialedConnections => 4,
            Duty::RequestIds => 6,
            Duty::TaskOrder => 8,
            Duty::Results => 9,
        }
    }
}

/// A task or a job without a result.
#[derive(Debug)]
struct OutstandingWork {
    receipt_number: u64,
    kind: WorkKind,
    /// Number of consecutive checks at which the driver was running no work of this kind.
    idle_check_count: u8,
}

#[derive(Debug)]
pub(super) struct Watchdog {
    /// Identifies this start of the node in each receipt.
    issuer: Arc<Issuer>,
    last_receipt_number: u64,
    /// The tasks and jobs without a result, in the order of their receipt numbers.
    outstanding_work: VecDeque<OutstandingWork>,
    /// Number of requests for the wall clock since the driver last reported it.
    unanswered_clock_requests: u8,
    /// The set of requests that have no reply yet.
    pending_requests: SortedMap<RequestId, ()>,
    /// Every address that the node has dialed. Hanging up removes none, because the driver may have queued a link state earlier.
    dialed_addresses: BTreeSet<PeerName>,
    /// The duties whose first violation has been reported.
    violated_duties: Vec<Duty>,
    /// The reports that the node has not polled yet.
    violation_events: VecDeque<Event>,
}

impl Watchdog {
    pub(super) fn new(node: NodeId, configured_peers: BTreeSet<PeerName>) -> Watchdog {
        Watchdog {
            issuer: Arc::new(Issuer::new(node)),
            last_receipt_number: 0,
            outstanding_work: VecDeque::new(),
            unanswered_clock_requests: 0,
            pending_requests: SortedMap::new(),
            dialed_addresses: configured_peers,
            violated_duties: Vec::new(),
            violation_events: VecDeque::new(),
        }
    }

    pub(super) fn poll_violation(&mut self) -> Option<Event> {
        self.violation_events.pop_front()
    }

    /// Returns the receipt for a new task or job.
    pub(super) fn issue_receipt(&mut self, kind: WorkKind) -> Receipt {
        self.last_receipt_number += 1;
        let number = self.last_receipt_number;
        self.outstanding_work.push_back(OutstandingWork {
            receipt_number: number,
            kind,
            idle_check_count: 0,
        });
        Receipt { issuer: Arc::clone(&self.issuer), number, kind, task_report: TaskReport::default() }
    }

    pub(super) fn issuer(&self) -> Arc<Issuer> {
        Arc::clone(&self.issuer)
    }

    pub(super) fn has_issued(&self, receipt: &Receipt) -> bool {
        Arc::ptr_eq(&receipt.issuer, &self.issuer)
    }

    /// Records a result. Returns `false` if it belongs to another node, or to an earlier start of this node.
    pub(super) fn accept_result(&mut self, receipt: &Receipt) -> bool {
        if !self.has_issued(receipt) {
            let node = receipt.issuer.node;
            self.report_violation(
                Duty::Results,
                format!("it has passed a result that belongs to another start of node {node}"),
            );
            return false;
        }
        if let Ok(position) =
            self.outstanding_work.binary_search_by_key(&receipt.number, |work| work.receipt_number)
        {
            self.outstanding_work.remove(position);
        }
        if receipt.task_report.is_out_of_order {
            self.report_violation(
                Duty::TaskOrder,
                "it has run a task of the store before an earlier one".to_owned(),
            );
        }
        true
    }

    /// Records that the node asks for the wall clock, and checks for overdue results.
    ///
    /// Slow work is not the driver's fault, so a check counts only if the driver is running no work of the same kind.
    pub(super) fn on_wall_clock_requested(&mut self) {
        self.unanswered_clock_requests = self.unanswered_clock_requests.saturating_add(1);
        let mut overdue_description = None;
        if self.unanswered_clock_requests >= OVERDUE_AFTER_CHECKS {
            overdue_description = Some("`ReadWallClock`");
        }
        for work in &mut self.outstanding_work {
            let is_idle = !self.issuer.is_running(work.kind);
            work.idle_check_count = if is_idle { work.idle_check_count.saturating_add(1) } else { 0 };
            if work.idle_check_count >= OVERDUE_AFTER_CHECKS {
                overdue_description = Some(match work.kind {
                    WorkKind::Task => "a task of the store",
                    WorkKind::Job => "a job",
                });
            }
        }
        if let Some(description) = overdue_description {
            self.report_violation(
                Duty::Results,
                format!("{description} has had no result for 30 s, and is not running"),
            );
        }
    }

    pub(super) fn on_wall_clock_reported(&mut self) {
        self.unanswered_clock_requests = 0;
    }

    pub(super) fn record_dial(&mut self, address: &PeerName) {
        self.dialed_addresses.insert(address.clone());
    }

    /// Checks that the node has dialed an address for which the driver reports a link state.
    pub(super) fn check_was_dialed(&mut self, name: &PeerName) {
        if !self.dialed_addresses.contains(name) {
            self.report_violation(
                Duty::DialedConnections,
                format!("it has passed `link` for {name}, which the node has not dialed"),
            );
        }
    }

    pub(super) fn record_request(&mut self, id: RequestId) {
        if is_reserved(id) {
            self.report_violation(
                Duty::RequestIds,
                format!("the request ID {} is not below 2^63", id.value()),
            );
            return;
        }
        let is_duplicate = self.pending_requests.insert(id, ()).is_some();
        if is_duplicate {
            self.report_violation(
                Duty::RequestIds,
                format!("two pending requests have the ID {}", id.value()),
            );
        }
    }

    pub(super) fn record_reply(&mut self, id: RequestId) {
        self.pending_requests.remove(&id);
    }

    fn report_violation(&mut self, duty: Duty, description: String) {
        if self.violated_duties.contains(&duty) {
            return;
        }
        self.violated_duties.push(duty);
        let number = duty.number();
        let reason =
            format!("the driver has violated duty {number} of docs/develop/custom-driver.md: {description}");
        self.violation_events.push_back(Event::DutyViolated { duty: number, reason });
    }
}

/// Queued tasks and jobs can keep the [`Issuer`] alive after the node has ended. The issuer holds the store's snapshot saver,
/// which must not keep the store locked.
impl Drop for Watchdog {
    fn drop(&mut self) {
        self.issuer.store_guard.release_saver();
    }
}
