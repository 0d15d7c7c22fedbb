//! Draws changes of join tokens and admissions, and checks their effect on the stored tables.

use core::time::Duration;

use rivven_cluster::directory::Directory;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Sessions;
use rivven_cluster::state_machine::RulesInForce;
use rivven_cluster::wire::codec;

use crate::cluster::checkers::model::tokens::{Change, DAY, Enrollment, JoiningNode, id_of};
use crate::kit::runtime::choice::{below, pick};

/// Number of the rolls that create a token or admit a new node.
const ADDING_ROLLS: u64 = 3;
const ALL_ROLLS: u64 = 10;

pub(super) fn random_change(model: &Enrollment, rng: &mut Stream) -> Change {
    roll_change(model, rng, ALL_ROLLS)
}

/// Draws a change that creates a token or admits a new node.
pub(super) fn random_addition(model: &Enrollment, rng: &mut Stream) -> Change {
    roll_change(model, rng, ADDING_ROLLS)
}

fn roll_change(model: &Enrollment, rng: &mut Stream, roll_count: u64) -> Change {
    let random_key = [rng.draw().to_le_bytes()[0]; 32];
    // The position after the last token stands for one that may not exist.
    let token_position = below(rng, model.tokens.len() + 1);
    let token_key = *model.tokens.keys().nth(token_position).unwrap_or(&random_key);
    let next_node_id = model.last.unwrap_or_default() + 1;
    let any_node_id = 1 + rng.below(next_node_id);
    let joining_node = match model.admissions.get(&any_node_id) {
        Some(admission) if rng.chance(1, 3) => admission.newcomer.clone(),
        Some(_) | None => {
            JoiningNode { token: token_key, key: random_key, address: "host:1".to_owned(), replaces: None }
        }
    };
    match rng.below(roll_count) {
        0 => {
            let lifetime = *pick(rng, &[DAY / 100_000, DAY, DAY * 3, Duration::MAX]);
            Change::Create { key: random_key, authority: [0; 20], uses: *pick(rng, &[1, 3, 100]), lifetime }
        }
        1 | 2 => Change::Admit(next_node_id, joining_node),
        3 => Change::Admit(any_node_id, joining_node),
        // The ID is empty, correct or too long.
        4 => Change::Revoke(id_of(&token_key).repeat(below(rng, 3))),
        5 => Change::Certify(any_node_id, vec![random_key[0]]),
        6 => Change::Close(any_node_id),
        7 => Change::Tick,
        _ => Change::Amend(any_node_id, joining_node),
    }
}

/// Compares the stored tokens and admissions with the model.
pub(super) fn check(model: &Enrollment, state: &ClusterState) {
    /// Mirrors the private fields of [`ClusterState`], up to the enrollment.
    type FirstFields = (Sessions, Directory, Metadata, Option<RulesInForce>, Enrollment);
    let ((.., stored_enrollment), _) =
        codec::decode_prefix::<FirstFields>(&codec::encode(state)).expect("the mirror matches");
    assert!(stored_enrollment == *model, "the tokens or admissions differ from the model");
}
