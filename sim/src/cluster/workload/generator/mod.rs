//! The generator of calls: draws from the API of clients and operators, with their options and in any order.
//!
//! A result becomes a claim, which the model of the committed log checks. A [`Role`] is only a set of weights for the
//! subjects. While faults occur, callers also abandon calls, and replace their clients.
//!
//! Some state between a call and its return must explain its result, and a write of a key, a deposit or the settings of
//! a topic that has failed for certain must take effect in none. Records are compared with the committed log of their
//! partition. A test fails if a public method of a client type has no caller in a workload.

mod access;
mod caller;
mod consumers;
mod groups;
mod keys;
mod ledger;
mod mistakes;
mod nodes;
mod tokens;
mod topics;

use std::sync::Arc;

use rivven_cluster::PartitionManager;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::quic::BoxFuture;
use tokio::time::timeout;

use self::caller::Caller;
use self::consumers::Consumers;
use super::actor::{Actor, Phase};
use crate::cluster::scenario::conditions::{Program, Traffic};

/// Number of administrators. A call that hangs stops only one of them, and they overtake each other.
pub(super) const ADMINISTRATOR_COUNT: u64 = 3;

/// Time in milliseconds before which some runs must have no transaction, so that the store has no history yet.
const FIRST_TRANSACTION_AT_MS: u64 = 3000;

/// The mix of calls that a program makes.
pub(super) enum Role {
    /// An operator who keeps changing topics and their placement.
    Administrator,
    /// A reader of records, in the process of the producers.
    Consumer(Arc<PartitionManager>),
    /// A client of the ledger.
    LedgerClient,
    /// A client or an operator with a random subset of all subjects. Those of the state machine need the built-in one.
    Explorer { is_built_in: bool },
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Subject {
    TopicChanges,
    TopicReads,
    Records,
    Groups,
    Keys,
    Ledger,
    Nodes,
    Tokens,
    Access,
    Mistakes,
}

impl Role {
    /// Returns its subjects, each as often as it is to be drawn.
    fn subjects(&self, actor: &Actor) -> Vec<Subject> {
        match self {
            Role::Administrator => {
                [&[Subject::TopicChanges; 10][..], &[Subject::TopicReads, Subject::Nodes]].concat()
            }
            Role::Consumer(_) => vec![Subject::Records],
            Role::LedgerClient => vec![Subject::Ledger],
            Role::Explorer { is_built_in } => Role::explorer_subjects(actor, *is_built_in),
        }
    }

    /// Gives each subject that the run can have a random weight.
    fn explorer_subjects(actor: &Actor, is_built_in: bool) -> Vec<Subject> {
        let shape = actor.shape();
        let has_topics = shape.has_partitions();
        let has_keys = is_built_in && shape.uses_transactions();
        let candidates = [
            (Subject::TopicReads, has_topics),
            (Subject::Records, has_topics),
            (Subject::Groups, has_topics && has_keys),
            (Subject::Keys, has_keys),
            (Subject::Ledger, is_built_in && shape.program != Program::Map),
            // Successors have IDs that an operator has chosen, which does not go together with tokens.
            (Subject::Tokens, shape.successors == 0),
            (Subject::Access, true),
        ];
        let mut subjects = vec![Subject::Nodes];
        for (subject, is_possible) in candidates {
            if is_possible {
                let weight = to_usize(actor.below(4));
                subjects.extend(core::iter::repeat_n(subject, weight));
            }
        }
        if shape.blunders {
            // Half of all calls are mistakes.
            subjects.resize(subjects.len() * 2, Subject::Mistakes);
        }
        subjects
    }

    /// Returns the longest delay between two calls, in milliseconds.
    fn delay_ms_max(&self, caller: &Caller) -> u64 {
        match self {
            Role::Administrator if caller.knows_topics() => 800 * ADMINISTRATOR_COUNT,
            Role::Administrator | Role::Explorer { .. } => 400,
            Role::Consumer(_) => 120,
            Role::LedgerClient => 200,
        }
    }
}

/// Returns a program that makes calls until the work is over.
pub(super) fn program(actor: Actor, role: Role) -> BoxFuture<()> {
    Box::pin(async move {
        let subjects = role.subjects(&actor);
        let mut consumers = Consumers::default();
        let is_operator = match role {
            Role::Administrator => true,
            Role::Consumer(_) | Role::LedgerClient => false,
            Role::Explorer { .. } => !actor.one_in(4),
        };
        let shared_manager =
            if let Role::Consumer(manager) = &role { Some(Arc::clone(manager)) } else { None };
        let mut caller = Caller::new(actor.clone(), is_operator, shared_manager);
        while !actor.is_work_over() {
            let subject = *actor.pick(&subjects).expect("each role has a subject");
            let pending_call = call(subject, &mut caller, &mut consumers);
            if actor.injects_fault_one_in(20) {
                // The call is abandoned, and may still take effect.
                _ = timeout(actor.random_millis(1, 50), pending_call).await;
            } else {
                pending_call.await;
            }
            if matches!(role, Role::Explorer { .. }) && actor.injects_fault_one_in(30) {
                caller.reconnect();
            }
            actor.sleep_random_millis(1, role.delay_ms_max(&caller)).await;
        }
    })
}

/// Makes one call about a subject, unless the run leaves that alone for now.
async fn call(subject: Subject, caller: &mut Caller, consumers: &mut Consumers) {
    let actor = &caller.actor;
    let traffic = if subject == Subject::Records { Traffic::Records } else { Traffic::Log };
    if !actor.is_active(traffic) {
        return;
    }
    match subject {
        Subject::Groups | Subject::Keys if actor.millis_elapsed() < FIRST_TRANSACTION_AT_MS => None,
        Subject::Mistakes if actor.phase() > Phase::Faults => None,
        Subject::TopicChanges => topics::change(caller).await,
        Subject::TopicReads => topics::read(caller).await,
        Subject::Records => consumers.call(caller).await,
        Subject::Groups => groups::call(caller).await,
        Subject::Keys => keys::call(caller).await,
        Subject::Ledger => ledger::call(caller).await,
        Subject::Nodes => nodes::call(caller).await,
        Subject::Tokens => tokens::call(caller).await,
        Subject::Access => access::call(caller).await,
        Subject::Mistakes => mistakes::call(caller).await,
    };
}
