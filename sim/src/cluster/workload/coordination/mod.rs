//! The coordination workload: *programs* (simulated clients) that use the key-value store and the typed client.
//!
//! | Program | Behavior |
//! |---|---|
//! | participant | Takes locks and permits, runs for election, registers as a service instance and waits at barriers. It then releases its guard, drops it, or crashes. |
//! | accountant | Reads and writes accounts with every operation of the store, in and outside a session. |
//! | watcher | Follows a range of keys, and resumes where it stopped. |
//! | ledger client | Makes random calls to the [ledger](crate::cluster::app::ledger). If the run has none, it is a watcher. |
//!
//! Their keys are disjoint from those of the application's clients, and their commands are not part of the history of
//! those clients. Instead, everything that they learn becomes an [`Observation`](crate::cluster::checkers::Observation).

mod accounts;
mod defects;
mod keys;
mod recipes;
mod watcher;

use rivven_cluster::primitives::to_usize;
use rivven_cluster::quic::BoxFuture;
use rivven_cluster::rng::Stream;

pub(super) use self::defects::{make_snapshots_undecodable, send_divergent_commands, send_poison};
use self::recipes::Recipe;
use super::actor::Actor;
use super::generator::{self, Role};
pub use crate::cluster::app::formats::{
    SESSION_LIFETIME_SECONDS_MAX, decode_transaction, is_modelled_transaction,
};
use crate::cluster::scenario::conditions::Traffic;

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
        use ProgramKind::{Accountant, LedgerClient, Participant, Watcher};
        let cycle = [Participant, Participant, Accountant, Watcher, Participant, LedgerClient];
        cycle[to_usize(number) % cycle.len()]
    }
}

/// What all programs of a run have in common.
#[derive(Clone, Copy)]
pub(super) struct CoordinationWorkload {
    /// The primitives that the participants use, such as locks or barriers. There are only two, so that they are contended.
    recipes: [Recipe; 2],
    /// Time of the first transaction, in milliseconds. The store keeps no history before it.
    first_transaction_at_ms: u64,
}

impl CoordinationWorkload {
    pub(super) fn draw(rng: &mut Stream) -> CoordinationWorkload {
        let recipes = [Recipe::draw(rng), Recipe::draw(rng)];
        CoordinationWorkload { recipes, first_transaction_at_ms: if rng.chance(1, 3) { 3000 } else { 1000 } }
    }

    /// Returns a program by its number, from 0. It starts again after each error or crash.
    ///
    /// `is_built_in_app` says whether the nodes run the simulator's own application, the only one that can have a ledger.
    pub(super) fn program(self, actor: Actor, number: u64, is_built_in_app: bool) -> BoxFuture<()> {
        Box::pin(async move {
            let kind = ProgramKind::of(number);
            // Only the accountant also tests the store before its first transaction.
            let starts_at_ms = if kind == ProgramKind::Accountant { 0 } else { self.first_transaction_at_ms };
            actor.wait_until_ms(starts_at_ms).await;
            let has_ledger = is_built_in_app && actor.shape().has_ledger();
            for start_count in 0.. {
                actor.wait_while_idle(Traffic::Log).await;
                if actor.is_work_over() {
                    return;
                }
                let client = actor.start_with_new_client();
                // Identifies this start of this program within the run.
                let instance_id = (actor.program_id << 32) | start_count;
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
                        watcher::run_watcher(&actor, &client, instance_id).await
                    }
                }
                actor.sleep_random_millis(50, 700).await;
            }
        })
    }
}
