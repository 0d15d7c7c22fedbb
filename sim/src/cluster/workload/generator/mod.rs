//! The generator of calls: draws from the API of clients and operators, with their options and in any order.
//!
//! A *program* is a simulated client task, and its [`Actor`] is its access to the clock and to random numbers. Each call is
//! about a [`Subject`], and the [`Role`] of a program is only a set of weights for the subjects. While faults occur, programs
//! also abandon calls, and replace their clients.
//!
//! A result becomes a [claim](Actor::claim), which the checkers compare with a model of the committed log:
//!
//! - Some state between a call and its return must explain its result.
//! - A write of a key, a deposit or a change of a topic that has failed for certain must take effect in no state.
//! - Records must match the committed log of their partition.
//!
//! A test fails if a public method of a client type has no caller in a workload. It searches the sources, so a call of a
//! method with an ambiguous name spells out the type, as in `Consumer::next(&mut consumer)`.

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

use self::caller::RandomCaller;
use self::consumers::Consumers;
use super::actor::{Actor, Phase};
use crate::cluster::scenario::conditions::{Program, Traffic};

/// Number of administrators. With several, their changes race, and a call that hangs does not stop all changes.
pub(super) const ADMINISTRATOR_COUNT: u64 = 3;

/// Time before which the generator sends no transaction. The first one starts the change history of the key-value
/// store, and some runs must begin without that history.
const FIRST_TRANSACTION_AT_MS: u64 = 3000;

/// The mix of calls that a program makes.
pub(super) enum Role {
    /// An operator who keeps changing topics and their placement.
    Administrator,
    /// A reader of records, which shares this manager with the producers.
    Consumer(Arc<PartitionManager>),
    /// A client of the ledger, the simulator's typed state machine.
    LedgerClient,
    /// A client or an operator with a random subset of all subjects.
    Explorer {
        /// Whether the cluster runs the built-in application, which the calls about keys, groups and the ledger need.
        is_built_in: bool,
    },
}

/// A part of the API.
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
    /// Requests that are invalid or not permitted.
    Mistakes,
}

impl Role {
    /// Returns the role's subjects, each repeated according to its weight.
    fn subjects(&self, actor: &Actor) -> Vec<Subject> {
        match self {
            Role::Administrator => {
                let mut subjects = vec![Subject::TopicChanges; 10];
                subjects.extend([Subject::TopicReads, Subject::Nodes]);
                subjects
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
        let is_key_value_store_only = shape.program == Program::Map;
        let has_ledger = is_built_in && !is_key_value_store_only;
        // The `successors`, which join after a recovery, have IDs that an operator has chosen, which rules out join tokens.
        let allows_tokens = shape.successors == 0;
        let candidates = [
            (Subject::TopicReads, has_topics),
            (Subject::Records, has_topics),
            (Subject::Groups, has_topics && has_keys),
            (Subject::Keys, has_keys),
            (Subject::Ledger, has_ledger),
            (Subject::Tokens, allows_tokens),
            (Subject::Access, true),
        ];
        let mut subjects = vec![Subject::Nodes];
        for (subject, is_possible) in candidates {
            if is_possible {
                let weight = to_usize(actor.below(4));
                subjects.extend(core::iter::repeat_n(subject, weight));
            }
        }
        let makes_mistakes = shape.blunders;
        if makes_mistakes {
            // Doubling the list turns half of all calls into mistakes.
            subjects.resize(subjects.len() * 2, Subject::Mistakes);
        }
        subjects
    }

    /// Returns the longest delay between two calls, in milliseconds.
    fn delay_ms_max(&self, caller: &RandomCaller) -> u64 {
        match self {
            // Administrators slow down once a topic exists. Their total rate does not depend on their number.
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
            // Three of four explorers are operators.
            Role::Explorer { .. } => !actor.one_in(4),
        };
        let shared_manager =
            if let Role::Consumer(manager) = &role { Some(Arc::clone(manager)) } else { None };
        let mut caller = RandomCaller::new(actor.clone(), is_operator, shared_manager);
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

/// Makes one call about a subject, unless the run has no such calls at this time.
async fn call(subject: Subject, caller: &mut RandomCaller, consumers: &mut Consumers) {
    let actor = &caller.actor;
    let traffic = if subject == Subject::Records { Traffic::Records } else { Traffic::Log };
    if !actor.may_send(traffic) {
        return;
    }
    // `None` means that the call was skipped or has ended early, which needs no handling.
    _ = match subject {
        Subject::Groups | Subject::Keys if actor.now_ms() < FIRST_TRANSACTION_AT_MS => None,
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
