//! The coordination workload: programs that use the key-value store and the typed client.
//!
//! | Program | Behavior |
//! |---|---|
//! | participant | Takes locks and permits, runs for election, registers and meets at barriers. It releases, drops or crashes. |
//! | accountant | Reads and writes accounts with every operation of the store, in and outside a session. |
//! | watcher | Follows a range of keys, and resumes where it stopped. |
//! | teller | Makes generated calls to the [ledger](crate::cluster::app::ledger). |
//!
//! Their commands have no tickets, and their keys are disjoint from those of the application's clients. Everything that
//! they learn becomes an [`Observation`](crate::cluster::checkers::Observation) for the checkers.

mod accounts;
mod defects;
mod keys;
mod recipes;
mod watcher;

use rivven_cluster::quic::BoxFuture;
use rivven_cluster::rng::Stream;

pub(super) use self::defects::{garble_state, probe_results, send_poison};
use self::recipes::Recipe;
use super::actor::Actor;
use super::generator::{self, Role};
pub use crate::cluster::app::formats::{
    SESSION_LIFETIME_SECONDS_MAX, decode_transaction, is_modelled_transaction,
};
use crate::cluster::scenario::conditions::{Program, Traffic};

/// A row of the table above.
#[derive(Clone, Copy, Eq, PartialEq)]
enum ProgramKind {
    Participant,
    Accountant,
    Watcher,
    LedgerClient,
}

impl ProgramKind {
    /// Returns the kind of the program with this number. Half of all programs are participants.
    fn of(number: u64) -> ProgramKind {
        match number % 6 {
            2 => ProgramKind::Accountant,
            3 => ProgramKind::Watcher,
            5 => ProgramKind::LedgerClient,
            _ => ProgramKind::Participant,
        }
    }
}

/// What all programs of a run have in common.
#[derive(Clone, Copy)]
pub(super) struct Plan {
    /// The only recipes of the run, so that the participants compete.
    recipes: [Recipe; 2],
    /// Time of the first transaction, in milliseconds. The store keeps no history before it.
    first_transaction_at_ms: u64,
}

impl Plan {
    pub(super) fn draw(rng: &mut Stream) -> Plan {
        let recipes = [Recipe::draw(rng), Recipe::draw(rng)];
        Plan { recipes, first_transaction_at_ms: if rng.chance(1, 3) { 3000 } else { 1000 } }
    }

    /// Returns a program by its number, from 0. It starts again after each error or crash.
    pub(super) fn program(self, actor: Actor, number: u64, is_built_in_app: bool) -> BoxFuture<()> {
        Box::pin(async move {
            let kind = ProgramKind::of(number);
            let starts_at_ms = if kind == ProgramKind::Accountant { 0 } else { self.first_transaction_at_ms };
            actor.wait_until(starts_at_ms).await;
            let has_ledger = is_built_in_app && actor.shape().program != Program::Map;
            for start_count in 0.. {
                actor.wait_while_idle(Traffic::Log).await;
                if actor.is_work_over() {
                    return;
                }
                let client = actor.start_program();
                let instance_id = actor.program_id << 32 | start_count;
                match kind {
                    ProgramKind::Participant => {
                        recipes::participate(&actor, &client, instance_id, self.recipes).await
                    }
                    ProgramKind::Accountant => {
                        accounts::run_accountant(&actor, &client, instance_id, self.first_transaction_at_ms)
                            .await
                    }
                    ProgramKind::LedgerClient if has_ledger => {
                        generator::program(actor.clone(), Role::LedgerClient).await
                    }
                    ProgramKind::Watcher | ProgramKind::LedgerClient => {
                        watcher::watch(&actor, &client, instance_id).await
                    }
                }
                actor.sleep_random_millis(50, 700).await;
            }
        })
    }
}
