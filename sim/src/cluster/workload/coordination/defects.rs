//! The simulated clients that trigger deliberate bugs of the state machine while the matching fault is planned.
//!
//! A [`Window`] is a planned fault with its start and end, in milliseconds.

use core::time::Duration;

use rivven_cluster::node::Caller;
use tokio::time::sleep;

use crate::cluster::app::ledger::{Command, Encoding, Ledger};
use crate::cluster::app::recorded::{divergence_probe, poison_command};
use crate::cluster::workload::actor::Actor;
use crate::kit::faults::Window;

/// The second release of the ledger, which has all commands.
type LatestLedger = Ledger<2>;

/// Interval between the commands that trigger a bug.
const COMMAND_INTERVAL: Duration = Duration::from_millis(100);
/// Time within which the nodes compare their results of a command.
const COMPARISON_DELAY: Duration = Duration::from_secs(2);

/// Makes the snapshots of the ledger undecodable during the fault `unreadable-state`, and repairs them afterwards.
pub(in crate::cluster::workload) async fn make_snapshots_undecodable(actor: Actor, fault_window: Window) {
    let client = actor.open_client(Caller::Client);
    let ledger = client.typed::<LatestLedger>();
    actor.wait_until_ms(fault_window.begins).await;
    while actor.now_ms() < fault_window.ends {
        if ledger.apply(&Command::Encode(Encoding::Garbled)).await.is_ok() {
            actor.report_effect(&fault_window);
            actor.wait_until_ms(fault_window.ends).await;
        }
        sleep(COMMAND_INTERVAL).await;
    }
    while !actor.is_work_over() {
        if ledger.apply(&Command::Encode(Encoding::Repaired)).await.is_ok() {
            return;
        }
        sleep(COMMAND_INTERVAL).await;
    }
}

/// Keeps sending the command for which one node returns wrong results during the fault `divergence`.
pub(in crate::cluster::workload) async fn send_divergent_commands(actor: Actor, fault_window: Window) {
    let client = actor.open_client(Caller::Client);
    actor.wait_until_ms(fault_window.begins).await;
    while actor.now_ms() < fault_window.ends {
        actor.call_ignoring_result(client.propose(divergence_probe())).await;
        sleep(COMMAND_INTERVAL).await;
    }
    // The cluster sees that the node agrees again only at a command that follows the comparison of its last wrong result.
    sleep(COMPARISON_DELAY).await;
    // This command resets the value in which the node may have diverged silently, also on nodes that got its snapshot.
    let reset = Command::Scribble(0);
    loop {
        let result = client.typed::<LatestLedger>().apply(&reset).await;
        if result.is_ok() || actor.is_work_over() {
            return;
        }
        sleep(COMMAND_INTERVAL).await;
    }
}

/// Sends the command at which the state machines fail during the fault `poison`.
pub(in crate::cluster::workload) async fn send_poison(actor: Actor, fault_window: Window) {
    let client = actor.open_client(Caller::Client);
    actor.wait_until_ms(fault_window.begins).await;
    actor.call_ignoring_result(client.propose(poison_command())).await;
}
