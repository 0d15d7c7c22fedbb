//! Draws changes of join tokens and admissions, and checks their effect on the stored tables.

use core::time::Duration;

use rivven_cluster::directory::Directory;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Sessions;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::RulesInForce;
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

use super::marks::Mark;
use crate::components::Counts;
use crate::kit::runtime::choice::{below, pick};

const OPEN_MAX: usize = 64;
pub(super) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

type Key = [u8; 32];

/// Mirrors the private type of the cluster state, as do the types below.
#[derive(Default, Deserialize, PartialEq)]
pub(super) struct Enrollment {
    tokens: SortedMap<Key, Token>,
    admissions: SortedMap<u64, Admission>,
    last: Option<u64>,
}

#[derive(Deserialize, PartialEq)]
struct Token {
    authority: [u8; 20],
    expires: Duration,
    uses_left: u32,
    admitted: Vec<u64>,
    is_revoked: bool,
}

#[derive(Deserialize, PartialEq)]
struct Admission {
    newcomer: JoiningNode,
    authority: [u8; 20],
    certificate: Option<Vec<u8>>,
    expires: Duration,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct JoiningNode {
    token: Key,
    key: Key,
    address: String,
    replaces: Option<u64>,
}

#[derive(Debug, Serialize)]
pub(super) enum Change {
    Create { key: Key, authority: [u8; 20], uses: u32, lifetime: Duration },
    Revoke(String),
    Admit(u64, JoiningNode),
    Certify(u64, Vec<u8>),
    Close(u64),
    Tick,
    Amend(u64, JoiningNode),
}

impl Enrollment {
    /// Draws a change. A flood only adds tokens and admissions.
    pub(super) fn draw(&self, draws: &mut Stream, floods: bool) -> Change {
        let key = [draws.draw().to_le_bytes()[0]; 32];
        let token = *self.tokens.keys().nth(below(draws, self.tokens.len() + 1)).unwrap_or(&key);
        let next = self.last.unwrap_or_default() + 1;
        let node = 1 + draws.below(next);
        let newcomer = match self.admissions.get(&node) {
            Some(open) if draws.chance(1, 3) => open.newcomer.clone(),
            Some(_) | None => JoiningNode { token, key, address: "host:1".to_owned(), replaces: None },
        };
        match draws.below(if floods { 3 } else { 10 }) {
            0 => {
                let lifetime = *pick(draws, &[DAY / 100_000, DAY, DAY * 3, Duration::MAX]);
                Change::Create { key, authority: [0; 20], uses: *pick(draws, &[1, 3, 100]), lifetime }
            }
            1 | 2 => Change::Admit(next, newcomer),
            3 => Change::Admit(node, newcomer),
            4 => Change::Revoke(id_of(&token).repeat(below(draws, 3))),
            5 => Change::Certify(node, vec![key[0]]),
            6 => Change::Close(node),
            7 => Change::Tick,
            _ => Change::Amend(node, newcomer),
        }
    }

    pub(super) fn apply(&mut self, now: Duration, change: Change, marks: &mut Counts) {
        self.tokens.retain(|_, token| now.saturating_sub(token.expires) < DAY);
        self.admissions.retain(|_, open| now < open.expires);
        let is_valid = |token: &Token| token.uses_left > 0 && now < token.expires;
        let valid = self.tokens.values().filter(|token| is_valid(token)).count();
        match change {
            Change::Create { .. } if valid == OPEN_MAX => marks.add(Mark::EnrollmentFull, 1),
            Change::Admit(..) if self.admissions.len() == OPEN_MAX => marks.add(Mark::EnrollmentFull, 1),
            Change::Create { key, authority, uses, lifetime } => {
                let expires = now.saturating_add(lifetime);
                let token =
                    Token { authority, expires, uses_left: uses, admitted: Vec::new(), is_revoked: false };
                self.tokens.entry(key).or_insert(token);
            }
            Change::Admit(node, newcomer) => {
                if Some(node) > self.last
                    && self.admissions.values().all(|open| open.newcomer.key != newcomer.key)
                    && let Some(token) = self.tokens.get_mut(&newcomer.token).filter(|token| is_valid(token))
                {
                    token.uses_left -= 1;
                    token.admitted.push(node);
                    let open = Admission {
                        newcomer,
                        authority: token.authority,
                        certificate: None,
                        expires: now + DAY,
                    };
                    self.admissions.insert(node, open);
                    self.last = Some(node);
                    marks.add(Mark::Admitted, 1);
                }
            }
            Change::Revoke(id) => {
                if let Some((key, token)) = self.tokens.iter_mut().find(|(key, _)| id_of(key) == id)
                    && !token.is_revoked
                {
                    token.is_revoked = true;
                    token.expires = now;
                    self.admissions
                        .retain(|_, open| open.certificate.is_some() || open.newcomer.token != *key);
                }
            }
            Change::Certify(node, certificate) => {
                if let Some(open) = self.admissions.get_mut(&node) {
                    open.certificate.get_or_insert(certificate);
                }
            }
            Change::Amend(node, newcomer) => {
                if let Some(open) = self.admissions.get_mut(&node)
                    && (open.newcomer != newcomer || open.expires - now < DAY / 2)
                {
                    open.newcomer = newcomer;
                    open.expires = now + DAY;
                }
            }
            Change::Close(node) => drop(self.admissions.remove(&node)),
            Change::Tick => {}
        }
    }

    pub(super) fn check(&self, state: &ClusterState) {
        type FirstFields = (Sessions, Directory, Metadata, Option<RulesInForce>, Enrollment);
        let ((.., stored), _) =
            codec::decode_prefix::<FirstFields>(&codec::encode(state)).expect("the mirror matches");
        assert!(stored == *self, "the tokens or admissions differ from the model");
    }
}

fn id_of(key: &Key) -> String {
    key[..4].iter().map(|byte| format!("{byte:02x}")).collect()
}
