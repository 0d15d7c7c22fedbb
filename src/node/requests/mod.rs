//! Requests from callers: their permissions, and the parts that hold them while they are pending.

pub(super) mod forward;
pub(super) mod metadata_cache;
pub(super) mod metadata_watch;
pub(super) mod origin;
pub(super) mod proposals;
mod queue;
pub(super) mod reads;
pub(super) mod replies;
pub(super) mod throttle;

use super::Caller;
use crate::partition::metadata::{Command, FenceReason};
use crate::session::{LEASES, Proposal};

/// Checks that a caller may make a proposal.
///
/// Applications may change topics in the metadata, and operators also nodes and plans. Only nodes report their own
/// state, and only the controller makes its decisions. Applications may raise the feature level as far as they need it
/// for locks and watches, which succeeds only if all members support it.
pub(super) fn may_propose(from: Caller, proposal: &Proposal) -> bool {
    let Proposal::Metadata(command) = proposal else { return true };
    match **command {
        Command::CreateTopic { .. } | Command::DeleteTopic { .. } | Command::AddPartitions { .. } => true,
        Command::ConfigureTopic { recovery, .. } => recovery.is_none() || from == Caller::Operator,
        Command::FenceNode { reason, .. } => from == Caller::Operator && reason == FenceReason::Operator,
        Command::SetDraining { .. }
        | Command::SetShare { .. }
        | Command::DeregisterNode { .. }
        | Command::ElectLeader { .. }
        | Command::StartReassignment { .. }
        | Command::CancelReassignment { .. }
        | Command::SubmitPlan { .. }
        | Command::CancelPlan { .. } => from == Caller::Operator,
        Command::SetFeatureLevel { to, .. } => from == Caller::Operator || to <= LEASES,
        Command::RegisterNode(_)
        | Command::UnfenceNode { .. }
        | Command::BeginShutdown { .. }
        | Command::AlterPartition(_)
        | Command::AlterPartitions(_)
        | Command::FinishPlan { .. } => false,
    }
}
