//! An operator who backs up the running cluster over the network. The simulator restores each backup, to check it.

use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;
use std::io;

use rivven_cluster::driver::backup::{OnGap, Report};
use rivven_cluster::id::NodeId;
use rivven_cluster::node::Caller;
use rivven_cluster::quic::OnlineBackupError;
use tokio::io::AsyncWrite;
use tokio::time::sleep;

use super::actor::{Actor, WorkloadEvent};
use super::calls::CallError;
use crate::cluster::checkers::{Exemption, Needs};
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::cluster::world::identities::node_id;
use crate::cluster::world::names::Address;
use crate::kit::faults::FaultKind;

/// Shortest time between two backups.
const BACKUP_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How a backup has ended. An interruption is not an `Err`, which [`Actor::call`] would report as an outage of the quorum.
enum BackupOutcome {
    Complete(Report),
    /// The node that was streaming the backup has failed, and no other node can resume the stream.
    Interrupted {
        node: NodeId,
        failure: String,
    },
}

/// The destination of a backup. It reports its growth, so that the checkers can tell a slow backup from one that hangs.
struct BackupFile<'a> {
    actor: &'a Actor,
    bytes: Vec<u8>,
}

impl AsyncWrite for BackupFile<'_> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.bytes.extend_from_slice(bytes);
        self.actor.report(WorkloadEvent::BackupGrows(self.bytes.len()));
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Returns whether a run takes backups. Only the pure world, which drives sans-IO nodes, can restore them.
pub(super) fn is_enabled(scenario: &Scenario) -> bool {
    scenario.world == WorldKind::Pure
        && scenario.shape.backs_up
        && !scenario.faults.iter().any(|window| rules_out_backups(window.fault.kind()))
}

/// Returns whether a fault may replace the cluster or its state machine.
fn rules_out_backups(kind: FaultKind) -> bool {
    let deploys_other_application = kind == FaultKind::WrongProgram;
    let is_scripted = kind.is_operation();
    let is_gray_failure = kind == FaultKind::Ailment;
    let slows_state_machine = kind == FaultKind::SlowMachine;
    let is_timed_fault = kind == FaultKind::Strike;
    let keeps_state = kind.is_procedure() || is_gray_failure || slows_state_machine || is_timed_fault;
    deploys_other_application || (is_scripted && !keeps_state)
}

/// Takes backups in a loop, which ends when the cluster answers a request for one after the workload has stopped.
pub(super) async fn take_backups(actor: Actor) {
    let client = actor.open_client(Caller::Operator);
    loop {
        actor.sleep_random_millis(300, 3000).await;
        actor.report(WorkloadEvent::BackupBegins);
        let began_ns = actor.progress().now_ns;
        let mut file = BackupFile { actor: &actor, bytes: Vec::new() };
        let backup = async {
            match client.back_up(&mut file, OnGap::Continue).await {
                Ok(report) => Ok(BackupOutcome::Complete(report)),
                Err(OnlineBackupError::Interrupted { address, reason }) => {
                    let node = node_id(Address::of(&address).host);
                    let failure = format!("{address} has interrupted a backup: {reason}");
                    Ok(BackupOutcome::Interrupted { node, failure })
                }
                Err(error) => Err(error),
            }
        };
        let has_cluster_answered = match actor.call(backup).await {
            Ok(BackupOutcome::Interrupted { node, failure }) => {
                // The call has needed this node, so the checkers excuse its failure if the node had a fault.
                actor.report_call(began_ns, Needs::Node(node), Some(failure));
                false
            }
            Ok(BackupOutcome::Complete(report)) => {
                // A gap is a part of a topic that could not be copied. The checkers excuse it if the topic was
                // unavailable, and do not expect the backup to be complete.
                for gap in &report.gaps {
                    actor.report(WorkloadEvent::Exempt(Exemption::UncheckedCopy));
                    let needs = Needs::Topic(gap.topic.clone());
                    let failure = Some(format!("a backup has a gap: {gap}"));
                    actor.report_call(began_ns, needs, failure);
                }
                actor.report(WorkloadEvent::BackedUp(file.bytes, report));
                true
            }
            // Any error other than an outage is the cluster's answer.
            Err(error) => !error.is_outage(),
        };
        if has_cluster_answered && actor.is_work_over() {
            return;
        }
        sleep(BACKUP_INTERVAL_MIN).await;
    }
}
