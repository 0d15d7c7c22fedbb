//! Draws changes of join tokens and admissions, and checks their effect on the stored tables.
//!
//! An *admission* records that a node has used a token, and is pending while the node joins.

use core::time::Duration;

use rivven_cluster::directory::Directory;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Sessions;
use rivven_cluster::state_machine::RulesInForce;
use rivven_cluster::wire::codec;

use crate::cluster::checkers::model::tokens::{Change, DAY, Enrollment, JoiningNode, public_id_of};
use crate::kit::runtime::choice::{below, pick};

/// Fingerprint of the certificate authority in each token. Its value does not matter.
const AUTHORITY: [u8; 20] = [0; 20];

#[derive(Clone, Copy)]
enum ChangeKind {
    CreateToken,
    AdmitNextId,
    /// Admits a node under an ID that is usually taken.
    AdmitAnyId,
    RevokeToken,
    StoreCertificate,
    CloseAdmission,
    RemoveExpired,
    AmendAdmission,
}

pub(super) fn random_change(model: &Enrollment, rng: &mut Stream) -> Change {
    let kinds = [
        ChangeKind::CreateToken,
        ChangeKind::AdmitNextId,
        ChangeKind::AdmitNextId,
        ChangeKind::AdmitAnyId,
        ChangeKind::RevokeToken,
        ChangeKind::StoreCertificate,
        ChangeKind::CloseAdmission,
        ChangeKind::RemoveExpired,
        ChangeKind::AmendAdmission,
        ChangeKind::AmendAdmission,
    ];
    random_change_among(model, rng, &kinds)
}

/// Draws a change that creates a token or admits a new node.
pub(super) fn random_addition(model: &Enrollment, rng: &mut Stream) -> Change {
    random_change_among(
        model,
        rng,
        &[ChangeKind::CreateToken, ChangeKind::AdmitNextId, ChangeKind::AdmitNextId],
    )
}

fn random_change_among(model: &Enrollment, rng: &mut Stream, kinds: &[ChangeKind]) -> Change {
    // There are only 256 different keys, so some collide.
    let random_byte = rng.draw().to_le_bytes()[0];
    let random_key = [random_byte; 32];
    // The position after the last token selects the random key, which is probably that of no token.
    let token_position = below(rng, model.tokens.len() + 1);
    let token_key = *model.tokens.keys().nth(token_position).unwrap_or(&random_key);
    let next_node_id = model.last.map_or(1, |highest_admitted_id| highest_admitted_id + 1);
    let any_node_id = 1 + rng.below(next_node_id);
    let joining_node = if let Some(admission) = model.admissions.get(&any_node_id)
        && rng.chance(1, 3)
    {
        // A node that is already admitted asks again.
        admission.newcomer.clone()
    } else {
        JoiningNode { token: token_key, key: random_key, address: "host:1".to_owned(), replaces: None }
    };
    match pick(rng, kinds) {
        ChangeKind::CreateToken => {
            // The shortest lifetime is just under a second.
            let lifetime = *pick(rng, &[DAY / 100_000, DAY, DAY * 3, Duration::MAX]);
            Change::Create { key: random_key, authority: AUTHORITY, uses: *pick(rng, &[1, 3, 100]), lifetime }
        }
        ChangeKind::AdmitNextId => Change::Admit(next_node_id, joining_node),
        ChangeKind::AdmitAnyId => Change::Admit(any_node_id, joining_node),
        ChangeKind::RevokeToken => {
            // The token's public ID is empty, correct or too long.
            let repetitions = below(rng, 3);
            Change::Revoke(public_id_of(&token_key).repeat(repetitions))
        }
        ChangeKind::StoreCertificate => Change::Certify(any_node_id, vec![random_byte]),
        ChangeKind::CloseAdmission => Change::Close(any_node_id),
        ChangeKind::RemoveExpired => Change::Tick,
        ChangeKind::AmendAdmission => Change::Amend(any_node_id, joining_node),
    }
}

/// Compares the stored tokens and admissions with the model.
pub(super) fn check_against_model(model: &Enrollment, state: &ClusterState) {
    /// Mirrors the private fields of [`ClusterState`], up to the enrollment.
    type FirstFields = (Sessions, Directory, Metadata, Option<RulesInForce>, Enrollment);
    let (first_fields, _decoded_bytes) =
        codec::decode_prefix::<FirstFields>(&codec::encode(state)).expect("the mirror matches");
    let (.., stored_enrollment) = first_fields;
    assert!(stored_enrollment == *model, "the tokens or admissions differ from the model");
}
