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
enum NodeVerdict {
    Accepts,
    Refuses,
    Unreachable,
    OutOfService,
}

/// What the nodes have said about the certificate during one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Refusals {
    verdicts: SortedMap<PeerName, NodeVerdict>,
    last_refusal: Option<ClientError>,
    /// Number of refused attempts.
    refusal_count: usize,
    /// Number of addresses that the client knows.
    node_count: usize,
    /// Whether most nodes refuse.
    majority_refuses: bool,
}

impl Refusals {
    pub(super) fn record_certificate_refusal(
        &mut self,
        address: &PeerName,
        error: ClientError,
        nodes: &Nodes,
    ) {
        self.record_verdict(address, NodeVerdict::Refuses, nodes);
        self.last_refusal = Some(error);
        self.refusal_count += 1;
    }

    /// Records that a node has rejected the request for another reason.
    ///
    /// A node that has no cluster or has halted does not follow the policy, so it cannot dispute a revocation.
    pub(super) fn record_other_rejection(
        &mut self,
        address: &PeerName,
        rejection: &Rejection,
        nodes: &Nodes,
    ) {
        let is_out_of_service = matches!(rejection, Rejection::NotFormed | Rejection::Halted);
        let verdict = if is_out_of_service { NodeVerdict::OutOfService } else { NodeVerdict::Accepts };
        self.record_verdict(address, verdict, nodes);
    }

    fn record_verdict(&mut self, address: &PeerName, verdict: NodeVerdict, nodes: &Nodes) {
        self.verdicts.insert(address.clone(), verdict);
        self.node_count = nodes.address_count();
        self.majority_refuses =
            nodes.is_majority(|address| self.verdicts.get(address) == Some(&NodeVerdict::Refuses));
    }

    pub(super) fn record_unreachable(&mut self, address: &PeerName) {
        self.verdicts.entry(address.clone()).or_insert(NodeVerdict::Unreachable);
    }

    /// Returns the error of the request if it ends now, and is denied.
    pub(super) fn denial(&self) -> Option<&ClientError> {
        let is_undisputed = |error: &ClientError| {
            error.denial() == Some(DenialKind::Revoked)
                && self.verdicts.values().all(|verdict| *verdict != NodeVerdict::Accepts)
        };
        self.last_refusal.as_ref().filter(|error| self.majority_refuses || is_undisputed(error))
    }

    /// Iterates over the nodes that refuse like most others, and so have no fault.
    pub(super) fn refusing_nodes_if_majority(&self) -> impl Iterator<Item = &PeerName> {
        let refusing = self
            .verdicts
            .iter()
            .filter(|(_, verdict)| self.majority_refuses && **verdict == NodeVerdict::Refuses);
        refusing.map(|(address, _)| address)
    }

    /// Returns whether the request is denied, and each node has had its turn.
    pub(super) fn is_denial_final(&self) -> bool {
        self.denial().is_some()
            && (self.refusal_count >= self.node_count
                || (self.majority_refuses && self.verdicts.len() >= self.node_count))
    }
}
