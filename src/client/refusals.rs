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

/// What one node's last answer shows about the client's certificate.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum NodeVerdict {
    Accepts,
    Refuses,
    Unreachable,
    /// The node has halted or has no cluster, so its answer shows nothing.
    OutOfService,
}

/// What the nodes have said about the certificate during one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Refusals {
    verdicts: SortedMap<PeerName, NodeVerdict>,
    /// Error of the last attempt in which a node refused the certificate.
    last_refusal: Option<ClientError>,
    /// Number of refused attempts.
    refusal_count: usize,
    /// Number of addresses that the client knows.
    node_count: usize,
    /// Whether a majority of the nodes refuses the certificate.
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
    /// Such a node has accepted the certificate. But one that has no cluster or has halted does not know the current
    /// access policy, so it cannot dispute a revocation.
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

    /// Records that a node has not answered. An earlier verdict of that node stays.
    pub(super) fn record_unreachable(&mut self, address: &PeerName) {
        self.verdicts.entry(address.clone()).or_insert(NodeVerdict::Unreachable);
    }

    /// Returns the last refusal if it speaks for the cluster: a majority refuses, or no node disputes a revocation.
    pub(super) fn denial(&self) -> Option<&ClientError> {
        let refusal = self.last_refusal.as_ref()?;
        if self.majority_refuses {
            return Some(refusal);
        }
        let is_revoked = refusal.denial() == Some(DenialKind::Revoked);
        let is_disputed = self.verdicts.values().any(|verdict| *verdict == NodeVerdict::Accepts);
        if is_revoked && !is_disputed { Some(refusal) } else { None }
    }

    /// Returns the nodes that refuse the certificate, or an empty list if they are no majority.
    pub(super) fn refusing_nodes_if_majority(&self) -> Vec<&PeerName> {
        if !self.majority_refuses {
            return Vec::new();
        }
        let refusals = self.verdicts.iter().filter(|(_, verdict)| **verdict == NodeVerdict::Refuses);
        refusals.map(|(address, _)| address).collect()
    }

    /// Returns whether the request is denied, and has made enough attempts to stop retrying.
    pub(super) fn is_denial_final(&self) -> bool {
        if self.denial().is_none() {
            return false;
        }
        // A node may have refused several attempts, so the first condition does not imply the second.
        let has_as_many_refusals_as_nodes = self.refusal_count >= self.node_count;
        let has_tried_all_nodes = self.verdicts.len() >= self.node_count;
        has_as_many_refusals_as_nodes || (self.majority_refuses && has_tried_all_nodes)
    }
}
