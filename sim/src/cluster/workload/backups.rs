//! An operator who backs up the running cluster over the network. The world restores each backup elsewhere.

use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;
use std::io;

use rivven_cluster::driver::backup::OnGap;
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
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The destination of a backup. It reports its growth, so that a slow backup differs from one that hangs.
struct File<'a> {
    actor: &'a Actor,
    bytes: Vec<u8>,
}

impl AsyncWrite for File<'_> {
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

/// Returns whether a run takes backups. No operation may replace the cluster or its state machine.
pub(super) fn is_planned(scenario: &Scenario) -> bool {
    use FaultKind::{Ailment, SlowMachine, Strike, WrongProgram};
    let loses_data = |kind: FaultKind| {
        let is_harmless = kind.is_procedure() || matches!(kind, Ailment | SlowMachine | Strike);
        kind == WrongProgram || (kind.is_operation() && !is_harmless)
    };
    scenario.world == WorldKind::Pure
        && scenario.shape.backs_up
        && !scenario.faults.iter().any(|window| loses_data(window.fault.kind()))
}

/// Takes backups until one has succeeded after the work is over.
pub(super) async fn take(actor: Actor) {
    let client = actor.open(Caller::Operator);
    loop {
        actor.pause(300, 3000).await;
        actor.report(WorkloadEvent::BackupBegins);
        let began = actor.moment().now;
        let mut file = File { actor: &actor, bytes: Vec::new() };
        let backup = async {
            match client.back_up(&mut file, OnGap::Continue).await {
                // A backup to a stream depends on the node that it has begun with.
                Err(OnlineBackupError::Interrupted { address, reason }) => Ok(Err((address, reason))),
                ended => ended.map(Ok),
            }
        };
        let is_served = match actor.call(backup).await {
            Ok(Err((address, reason))) => {
                let needs = Needs::Node(node_id(Address::of(&address).node));
                let failure = Some(format!("{address} has interrupted a backup: {reason}"));
                actor.report_call(began, needs, failure);
                false
            }
            Ok(Ok(report)) => {
                for gap in &report.gaps {
                    actor.report(WorkloadEvent::Exempt(Exemption::UncheckedCopy));
                    let needs = Needs::Topic(gap.topic.clone());
                    let failure = Some(format!("a backup has a gap: {gap}"));
                    actor.report_call(began, needs, failure);
                }
                actor.report(WorkloadEvent::BackedUp(file.bytes, report));
                true
            }
            Err(error) => !error.is_outage(),
        };
        if is_served && actor.is_over() {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
