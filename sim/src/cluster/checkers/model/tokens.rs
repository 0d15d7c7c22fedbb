//! (Ours) The join tokens: each admits as many nodes as it has uses, until it expires or is revoked.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::session::ClusterTime;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;
use serde::Deserialize;

/// The kind of a control entry, and that of one about tokens.
const CONTROL: u8 = 6;
const ENROLL: u32 = 4;

type PublicKey = [u8; 32];

/// The start of the encoding of those entries that change a token.
#[derive(Deserialize)]
pub(super) enum Change {
    Create { key: PublicKey, _authority: [u8; 20], uses: u32, lifetime: Duration },
    Revoke(String),
    Admit { node: NodeId, token: PublicKey, key: PublicKey },
}

#[derive(Clone, Default)]
pub(crate) struct Tokens {
    pub(crate) by_id: SortedMap<String, Token>,
    /// Keys of the admitted nodes, and the highest of their IDs. A retry uses no token.
    admitted: BTreeSet<PublicKey>,
    last: Option<NodeId>,
}

#[derive(Clone)]
pub(crate) struct Token {
    pub(crate) lifetime: Duration,
    pub(crate) expires: Duration,
    pub(crate) uses_left: u32,
    pub(crate) admitted: Vec<NodeId>,
    pub(crate) is_revoked: bool,
}

pub(super) fn change_in(entry: &[u8]) -> Option<Change> {
    let control = entry.strip_prefix(&[CONTROL])?;
    let ((_, ENROLL), length) = codec::decode_prefix::<(ClusterTime, u32)>(control).ok()? else {
        return None;
    };
    codec::decode_prefix(&control[length..]).ok().map(|(change, _)| change)
}

impl Tokens {
    pub(super) fn apply(&mut self, now: Duration, change: Change) {
        match change {
            Change::Create { key, uses, lifetime, .. } => {
                let expires = now.saturating_add(lifetime);
                let token =
                    Token { lifetime, expires, uses_left: uses, admitted: Vec::new(), is_revoked: false };
                self.by_id.entry(id_of(&key)).or_insert(token);
            }
            Change::Revoke(id) => {
                if let Some(token) = self.by_id.get_mut(&id) {
                    token.is_revoked = true;
                    token.expires = token.expires.min(now);
                }
            }
            Change::Admit { node, token, key } => {
                if let Some(token) = self.by_id.get_mut(&id_of(&token))
                    && now < token.expires
                    && token.uses_left > 0
                    && self.last < Some(node)
                    && self.admitted.insert(key)
                {
                    token.uses_left -= 1;
                    token.admitted.push(node);
                    self.last = Some(node);
                }
            }
        }
    }
}

fn id_of(key: &PublicKey) -> String {
    format!("{:08x}", u32::from_be_bytes([key[0], key[1], key[2], key[3]]))
}
