//! Reads the replicated state from the [export](crate::node::backup::data) of one node.
//!
//! An export is a pinned view of the node's snapshot, Raft log and database. It is sent as a sequence of [`StatePart`]s, each of
//! which is split into numbered fragments.

use core::time::Duration;

use bytes::Bytes;

use super::cluster::ClusterClient;
use super::error::OnlineBackupError;
use super::output::Output;
use crate::application::access::DenialKind;
use crate::base::codec;
use crate::base::id::{LogIndex, PeerName};
use crate::client::{Call, ClientError, Failure, Next};
use crate::node::backup::data::{ExportRequest, ExportResult, ExportSource, StatePart};
use crate::node::protocol::request::NodeRequest;
use crate::node::{Health, Owner, Rejection, Reply, Request};
use crate::raft::{HardState, Snapshot};
use crate::storage::backup::format::{BackupFrame, Head};

/// Timeout of a short request, after which another node is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a fragment is retried after a network error. It is short, because a node that restarts loses the export.
const NETWORK_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// An export that a node has begun.
pub(super) struct Export<'a> {
    client: &'a dyn ClusterClient,
    address: PeerName,
    /// Random number by which the requests name this export.
    id: u64,
    /// The Raft state of the exporting node when the export began.
    pub(super) source: ExportSource,
}

impl Export<'_> {
    /// Begins an export on any node that supports it and has the entry at `required_index`.
    pub(super) async fn begin(
        client: &dyn ClusterClient,
        required_index: LogIndex,
    ) -> Result<Export<'_>, OnlineBackupError> {
        let export_id = client.random_u64();
        let request =
            Request::from(NodeRequest::Export(export_id, ExportRequest::Begin { includes: required_index }));
        let mut call = Call::new(&request, client.now() + client.request_timeout());
        // The last node that was too old to support backups.
        let mut outdated_address = None;
        let error = loop {
            // A separate statement unlocks the list of nodes before the next `await`.
            let next_address = call.begin(client.now(), &mut client.lock_known_nodes());
            let address = match next_address {
                Ok(address) => address,
                Err(error) => break error,
            };
            let outcome = match request_if_supported(client, &address, request.clone()).await {
                Some(outcome) => outcome,
                None => {
                    outdated_address = Some(address.clone());
                    Err(Failure::Refused("it does not support backups".to_owned()))
                }
            };
            let next_action = call.answered(client.now(), &address, outcome, &mut client.lock_known_nodes());
            match next_action {
                Next::Done(Ok(reply)) => {
                    let source_result = match reply.decode_export_reply() {
                        Some((ExportResult::Opened, data)) => {
                            codec::decode(&data).map_err(|error| error.to_string())
                        }
                        other => Err(interruption_reason(other)),
                    };
                    return match source_result {
                        Ok(source) => Ok(Export { client, address, id: export_id, source }),
                        Err(reason) => Err(OnlineBackupError::Interrupted { address, reason }),
                    };
                }
                Next::Done(Err(error)) => break error,
                // Both kinds of retry get the same fixed delay.
                Next::AtOnce | Next::Pause => client.sleep(RETRY_DELAY).await,
            }
        };
        let advice = "does not support backups over the network; upgrade it, or stop it and back up its data directory";
        // If no node could serve the request, a node that was too old is the most useful explanation. Its `Failure::Refused`
        // can surface as the denial `Untrusted`.
        let found_no_usable_node =
            matches!(error, ClientError::Unavailable(_)) || error.denial() == Some(DenialKind::Untrusted);
        if found_no_usable_node && let Some(address) = outdated_address {
            return Err(ClientError::NotUpgraded(format!("{address} {advice}")).into());
        }
        Err(error.into())
    }

    /// Copies the snapshot, the entries and the database. `owner` is the node whose store the backup represents.
    pub(super) async fn copy_to(
        &self,
        owner: &Owner,
        output: &mut Output<'_>,
    ) -> Result<(), OnlineBackupError> {
        let ExportSource {
            standing: formation_state,
            snapshot: snapshot_position,
            membership,
            term,
            last: last_index,
            ..
        } = self.source.clone();
        // The head is the frame with the Raft metadata. The snapshot's state and the entries get frames of their own.
        let snapshot = Snapshot { at: snapshot_position, membership, state: Bytes::new() };
        let hard_state = HardState { term, vote: None, commit: last_index };
        let head = Head {
            owner: owner.clone(),
            snapshot,
            entries: Vec::new(),
            hard_state,
            standing: formation_state,
        };
        // The head is written after the snapshot and the entries: before the database, or last if there is no database.
        let mut pending_head = Some(BackupFrame::Head(Box::new(head)));
        let mut next_fragment_number = 0;
        // The first frame marks this as the backup of a cluster, not of a single node.
        output.writer.write_frame(&BackupFrame::OfCluster)?;
        let interrupted_error =
            |reason| OnlineBackupError::Interrupted { address: self.address.clone(), reason };
        while let Some(part) = self.read_part(&mut next_fragment_number).await.map_err(interrupted_error)? {
            let frame = match part {
                StatePart::Snapshot(bytes) => BackupFrame::Snapshot(bytes),
                StatePart::Entries(entries) => BackupFrame::Entries(entries),
                StatePart::Database(bytes) => {
                    if let Some(head) = pending_head.take() {
                        output.writer.write_frame(&head)?;
                    }
                    BackupFrame::Database(bytes)
                }
            };
            output.writer.write_frame(&frame)?;
            output.flush().await?;
        }
        if let Some(head) = pending_head {
            output.writer.write_frame(&head)?;
        }
        Ok(())
    }

    /// Lets the node release the export. If this request is lost, the node does so after a timeout.
    pub(super) async fn release(self) {
        let request = NodeRequest::Export(self.id, ExportRequest::End).into();
        let _ = self
            .client
            .request_once(&self.address, request, ATTEMPT_TIMEOUT.min(self.client.request_timeout()))
            .await;
    }

    /// Reads the fragments of the next part, and advances `next_fragment_number` past them.
    ///
    /// Returns `None` at the end of the export. The error is the reason for the interruption.
    async fn read_part(&self, next_fragment_number: &mut u64) -> Result<Option<StatePart>, String> {
        let mut encoded_part = Vec::new();
        loop {
            let reply = self.read_fragment(*next_fragment_number).await?;
            *next_fragment_number += 1;
            match reply.decode_export_reply() {
                Some((ExportResult::Fragment { ends_part }, data)) => {
                    encoded_part.extend_from_slice(&data);
                    if ends_part {
                        return codec::decode_state(&encoded_part)
                            .map(Some)
                            .map_err(|error| error.to_string());
                    }
                }
                Some((ExportResult::Complete, _)) => return Ok(None),
                other => return Err(interruption_reason(other)),
            }
        }
    }

    /// Requests one fragment, with retries. The error is the reason for the last failure.
    async fn read_fragment(&self, fragment_number: u64) -> Result<Reply, String> {
        // The first failure sets the deadline.
        let mut retry_deadline = None;
        loop {
            let request = NodeRequest::Export(self.id, ExportRequest::Read(fragment_number)).into();
            let (reason, retry_timeout) = match self.client.request(&self.address, request).await {
                // The node may still be reading for an earlier attempt.
                Ok(Reply::Rejected(Rejection::Busy)) => {
                    (Rejection::Busy.to_string(), self.client.request_timeout())
                }
                Ok(Reply::Rejected(rejection)) => return Err(rejection.to_string()),
                Ok(reply) => return Ok(reply),
                Err(error) => (error.to_string(), NETWORK_RETRY_TIMEOUT),
            };
            let now = self.client.now();
            let deadline = *retry_deadline.get_or_insert(self.client.now() + retry_timeout);
            if now >= deadline {
                return Err(reason);
            }
            self.client.sleep(RETRY_DELAY).await;
        }
    }
}

/// Sends a request about an export. Returns `None` if the node's release does not support exports.
async fn request_if_supported(
    client: &dyn ClusterClient,
    address: &PeerName,
    request: Request,
) -> Option<Result<Reply, Failure>> {
    let timeout = ATTEMPT_TIMEOUT.min(client.request_timeout());
    // A health request probes the release first: one too old to report its health would pass the export request to its state machine.
    match client.request_once(address, NodeRequest::Health.into(), timeout).await {
        Ok(reply @ Reply::Answer { .. }) if Health::from_reply(&reply).is_none() => return None,
        Ok(Reply::Answer { .. }) => {}
        rejection_or_failure => return Some(rejection_or_failure),
    }
    match client.request_once(address, request, timeout).await {
        Ok(reply @ Reply::Answer { .. }) if reply.decode_export_reply().is_none() => None,
        outcome => Some(outcome),
    }
}

/// Describes an answer with which an export cannot continue.
fn interruption_reason(answer: Option<(ExportResult, Bytes)>) -> String {
    match answer {
        Some((ExportResult::Failed, reason)) => {
            format!("its database could not be read: {}", String::from_utf8_lossy(&reason))
        }
        // The node no longer has the export.
        Some(_) | None => "it has restarted, or the output was blocked for minutes".to_owned(),
    }
}
