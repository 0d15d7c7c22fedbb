//! The programs that use the ledger through the typed client, and those that trigger its defects.

use core::time::Duration;

use rivven_cluster::Client;
use rivven_cluster::client::ClientError;
use rivven_cluster::node::{Caller, Rejection};
use tokio::time::{sleep, timeout};

use crate::cluster::checkers::Rule;
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::{Program, Traffic};
use crate::cluster::workload::ledger::{Command, Encoding, Ledger, Query};
use crate::cluster::workload::recorded::{poison, probe};
use crate::cluster::workload::stage::{Actor, Phase, WorkloadEvent, draw_lifetime};
use crate::kit::faults::Window;

/// Interval between the commands that trigger a defect.
const INTERVAL: Duration = Duration::from_millis(100);

/// Works until its session expires.
pub(super) async fn serve(actor: &Actor, client: &Client) {
    let Ok(session) = actor.call(client.open_session(draw_lifetime(actor))).await else { return };
    let (ledger, mut seen) = (client.typed::<Ledger<2>>(), 0);
    while actor.works_on(Traffic::Log) {
        let command = actor.draw(Command::draw);
        let result = match actor.below(6) {
            0 => actor.call(ledger.apply(&command)).await,
            1 => actor.call(ledger.query(&actor.draw(Query::draw))).await,
            2 => {
                let query = Query::Deposited(seen);
                let waits = timeout(actor.millis(50, 1000), actor.call(ledger.watch(&query)));
                let Some(Ok(result)) = actor.before(Phase::Over, waits).await else { continue };
                result.inspect(|deposited| seen = *deposited)
            }
            3 => {
                let result = actor.call(ledger.query(&Query::Poison)).await;
                // Before the ledger is introduced, the query goes to the key-value store.
                if result.is_ok() && actor.shape().program != Program::MapUpgrade {
                    actor.report(WorkloadEvent::Violated(
                        Rule::Application,
                        "a query that panics has a result".to_owned(),
                    ));
                }
                result
            }
            _ => actor.call(session.typed::<Ledger<2>>().apply(&command)).await,
        };
        match result {
            Err(ClientError::SessionExpired) => return,
            Err(ClientError::Rejected(Rejection::QueryPanicked(_))) => actor.reach(Mark::QueryPanicked),
            Ok(_) | Err(_) => {}
        }
        actor.pause(5, 200).await;
    }
}

/// Makes the state of the ledger undecodable for the time of a fault.
pub(in crate::cluster::workload) async fn garble_state(actor: Actor, window: Window) {
    let client = actor.open(Caller::Client);
    let ledger = client.typed::<Ledger<2>>();
    actor.wait_until(window.begins).await;
    while actor.millis_elapsed() < window.ends {
        if ledger.apply(&Command::Encode(Encoding::Garbled)).await.is_ok() {
            actor.count(&window);
            actor.wait_until(window.ends).await;
        }
        sleep(INTERVAL).await;
    }
    while !actor.is_over() && ledger.apply(&Command::Encode(Encoding::Repaired)).await.is_err() {
        sleep(INTERVAL).await;
    }
}

/// Sends the commands for which a node returns wrong results during a fault.
pub(in crate::cluster::workload) async fn probe_results(actor: Actor, window: Window) {
    let client = actor.open(Caller::Client);
    actor.wait_until(window.begins).await;
    while actor.millis_elapsed() < window.ends {
        actor.demand(client.propose(probe())).await;
        sleep(INTERVAL).await;
    }
    // The node may have passed its state on in a snapshot.
    let repair = || async { client.typed::<Ledger<2>>().apply(&Command::Scribble(0)).await };
    while actor.shape().diverges_silently && !actor.is_over() && repair().await.is_err() {
        sleep(INTERVAL).await;
    }
}

/// Sends the command that makes the state machines fail.
pub(in crate::cluster::workload) async fn send_poison(actor: Actor, window: Window) {
    let client = actor.open(Caller::Client);
    actor.wait_until(window.begins).await;
    actor.demand(client.propose(poison())).await;
}
