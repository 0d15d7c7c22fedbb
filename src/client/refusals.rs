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
        let refusal = self.last_refusal.as_ref()?;
        if self.majority_refuses {
            return Some(refusal);
        }
        let is_revoked = refusal.denial() == Some(DenialKind::Revoked);
        let is_disputed = self.verdicts.values().any(|verdict| *verdict == NodeVerdict::Accepts);
        if is_revoked && !is_disputed { Some(refusal) } else { None }
    }

    /// Returns the nodes that refuse the certificate if they are a majority, and so have no fault. Otherwise returns none.
    pub(super) fn refusing_nodes_if_majority(&self) -> Vec<&PeerName> {
        if !self.majority_refuses {
            return Vec::new();
        }
        let refusals = self.verdicts.iter().filter(|(_, verdict)| **verdict == NodeVerdict::Refuses);
        refusals.map(|(address, _)| address).collect()
    }

    /// Returns whether the request is denied, and each node has had its turn.
    pub(super) fn is_denial_final(&self) -> bool {
        if self.denial().is_none() {
            return false;
        }
        let has_one_refusal_per_node = self.refusal_count >= self.node_count;
        let has_tried_all_nodes = self.verdicts.len() >= self.node_count;
        has_one_refusal_per_node || (self.majority_refuses && has_tried_all_nodes)
    }
}
