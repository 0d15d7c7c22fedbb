//! Decides whether the nodes that refuse a client's certificate speak for the cluster.
//!
//! A single node may have another CA or a wrong clock, or may have missed a reinstatement. A client that believed it would
//! give up its locks. So a request is denied only if most nodes refuse it, or if all that answer know of a revocation.

use super::nodes::Nodes;
use super::outcome::ClientError;
use crate::application::access::DenialKind;
use crate::base::id::PeerName;
use crate::base::sorted_map::SortedMap;
use crate::node::Rejection;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Verdict {
    Accepts,
    Refuses,
    Unreachable,
    OutOfService,
}

/// What the nodes have said about the certificate during one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Refusals {
    verdicts: SortedMap<PeerName, Verdict>,
    last_error: Option<ClientError>,
    /// Number of refused attempts.
    attempts: usize,
    /// Number of addresses that the client knows.
    nodes: usize,
    /// Whether most nodes refuse.
    is_majority: bool,
}

impl Refusals {
    pub(super) fn refused(&mut self, address: &PeerName, error: ClientError, nodes: &Nodes) {
        self.record(address, Verdict::Refuses, nodes);
        self.last_error = Some(error);
        self.attempts += 1;
    }

    /// Records that a node has rejected the request for another reason.
    ///
    /// A node that has no cluster or has halted does not follow the policy, so it cannot dispute a revocation.
    pub(super) fn rejected(&mut self, address: &PeerName, rejection: &Rejection, nodes: &Nodes) {
        let is_out_of_service = matches!(rejection, Rejection::NotFormed | Rejection::Halted);
        let verdict = if is_out_of_service { Verdict::OutOfService } else { Verdict::Accepts };
        self.record(address, verdict, nodes);
    }

    fn record(&mut self, address: &PeerName, verdict: Verdict, nodes: &Nodes) {
        self.verdicts.insert(address.clone(), verdict);
        self.nodes = nodes.count();
        self.is_majority = nodes.is_majority(|address| self.verdicts.get(address) == Some(&Verdict::Refuses));
    }

    pub(super) fn record_unreachable(&mut self, address: &PeerName) {
        self.verdicts.entry(address.clone()).or_insert(Verdict::Unreachable);
    }

    /// Returns the error of the request if it ends now, and is denied.
    pub(super) fn denial(&self) -> Option<&ClientError> {
        let is_undisputed = |error: &ClientError| {
            error.denial() == Some(DenialKind::Revoked)
                && self.verdicts.values().all(|verdict| *verdict != Verdict::Accepts)
        };
        self.last_error.as_ref().filter(|error| self.is_majority || is_undisputed(error))
    }

    /// Iterates over the nodes that refuse like most others, and so have no fault.
    pub(super) fn refusing_with_majority(&self) -> impl Iterator<Item = &PeerName> {
        let refusing =
            self.verdicts.iter().filter(|(_, verdict)| self.is_majority && **verdict == Verdict::Refuses);
        refusing.map(|(address, _)| address)
    }

    /// Returns whether the request is denied, and each node has had its turn.
    pub(super) fn are_final(&self) -> bool {
        self.denial().is_some()
            && (self.attempts >= self.nodes || (self.is_majority && self.verdicts.len() >= self.nodes))
    }
}
