//! An operator who backs up the running cluster over the network. The world restores each backup elsewhere.

use rivven_cluster::driver::backup::OnGap;
use rivven_cluster::node::Caller;

use super::stage::{Actor, Phase, WorkloadEvent};
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::kit::faults::FaultKind;

/// Returns whether a run takes backups. Its faults must not be able to lose acknowledged data, or to keep a node from starting.
pub(super) fn is_planned(scenario: &Scenario) -> bool {
    let loses_data = |kind: FaultKind| {
        kind.damages() || kind == FaultKind::WrongProgram || (kind.is_operation() && !kind.is_procedure())
    };
    scenario.world == WorldKind::Pure
        && scenario.shape.backs_up
        && !scenario.faults.iter().any(|window| loses_data(window.fault.kind()))
}

pub(super) async fn take(actor: Actor) {
    let client = actor.open(Caller::Operator);
    while !actor.is_over() {
        actor.pause(300, 3000).await;
        actor.report(WorkloadEvent::BackupBegins);
        let mut file = Vec::new();
        if let Some(Ok(report)) = actor.before(Phase::Over, client.back_up(&mut file, OnGap::Continue)).await
        {
            actor.report(WorkloadEvent::BackedUp(file, report));
        }
    }
}
