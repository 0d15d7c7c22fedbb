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

/// Draws a change. A flood only adds tokens and admissions.
pub(super) fn random_change(model: &Enrollment, rng: &mut Stream, floods: bool) -> Change {
    let key = [rng.draw().to_le_bytes()[0]; 32];
    let token = *model.tokens.keys().nth(below(rng, model.tokens.len() + 1)).unwrap_or(&key);
    let next = model.last.unwrap_or_default() + 1;
    let node = 1 + rng.below(next);
    let joiner = match model.admissions.get(&node) {
        Some(open) if rng.chance(1, 3) => open.newcomer.clone(),
        Some(_) | None => JoiningNode { token, key, address: "host:1".to_owned(), replaces: None },
    };
    match rng.below(if floods { 3 } else { 10 }) {
        0 => {
            let lifetime = *pick(rng, &[DAY / 100_000, DAY, DAY * 3, Duration::MAX]);
            Change::Create { key, authority: [0; 20], uses: *pick(rng, &[1, 3, 100]), lifetime }
        }
        1 | 2 => Change::Admit(next, joiner),
        3 => Change::Admit(node, joiner),
        4 => Change::Revoke(id_of(&token).repeat(below(rng, 3))),
        5 => Change::Certify(node, vec![key[0]]),
        6 => Change::Close(node),
        7 => Change::Tick,
        _ => Change::Amend(node, joiner),
    }
}

pub(super) fn check(model: &Enrollment, state: &ClusterState) {
    type FirstFields = (Sessions, Directory, Metadata, Option<RulesInForce>, Enrollment);
    let ((.., stored), _) =
        codec::decode_prefix::<FirstFields>(&codec::encode(state)).expect("the mirror matches");
    assert!(stored == *model, "the tokens or admissions differ from the model");
}
