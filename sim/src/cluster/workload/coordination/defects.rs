//! The programs that trigger the defects of the ledger.

use core::time::Duration;

use rivven_cluster::node::Caller;
use tokio::time::sleep;

use crate::cluster::app::ledger::{Command, Encoding, Ledger};
use crate::cluster::app::recorded::{divergence_probe, poison_command};
use crate::cluster::workload::actor::Actor;
use crate::kit::faults::Window;

/// Interval between the commands that trigger a defect.
const COMMAND_INTERVAL: Duration = Duration::from_millis(100);
/// Time within which the nodes compare their results of a command.
const COMPARISON_DELAY: Duration = Duration::from_secs(2);

/// Makes the state of the ledger undecodable for the time of a fault.
pub(in crate::cluster::workload) async fn garble_state(actor: Actor, fault_window: Window) {
    let client = actor.open_client(Caller::Client);
    let ledger = client.typed::<Ledger<2>>();
    actor.wait_until(fault_window.begins).await;
    while actor.millis_elapsed() < fault_window.ends {
        if ledger.apply(&Command::Encode(Encoding::Garbled)).await.is_ok() {
            actor.report_effect(&fault_window);
            actor.wait_until(fault_window.ends).await;
        }
        sleep(COMMAND_INTERVAL).await;
    }
    while !actor.is_work_over() && ledger.apply(&Command::Encode(Encoding::Repaired)).await.is_err() {
        sleep(COMMAND_INTERVAL).await;
    }
}

/// Sends the commands for which a node returns wrong results during a fault.
pub(in crate::cluster::workload) async fn probe_results(actor: Actor, fault_window: Window) {
    let client = actor.open_client(Caller::Client);
    actor.wait_until(fault_window.begins).await;
    while actor.millis_elapsed() < fault_window.ends {
        actor.call_ignoring_result(client.propose(divergence_probe())).await;
        sleep(COMMAND_INTERVAL).await;
    }
    // The node is seen to agree again only at a command that follows the comparison of its last wrong result.
    // `Scribble(0)` also repairs a diverged state that the node may have passed on in a snapshot.
    sleep(COMPARISON_DELAY).await;
    while client.typed::<Ledger<2>>().apply(&Command::Scribble(0)).await.is_err() && !actor.is_work_over() {
        sleep(COMMAND_INTERVAL).await;
    }
}

/// Sends the command that makes the state machines fail.
pub(in crate::cluster::workload) async fn send_poison(actor: Actor, fault_window: Window) {
    let client = actor.open_client(Caller::Client);
    actor.wait_until(fault_window.begins).await;
    actor.call_ignoring_result(client.propose(poison_command())).await;
}
