//! (Ours) The join tokens: each admits as many nodes as it has uses, until it expires or is revoked.
//!
//! An *admission* records that a node has used a token, and is pending while the node joins. The types here mirror private types
//! of the cluster state, so that they decode the same bytes.

use core::time::Duration;

use rivven_cluster::session::ClusterTime;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

/// First byte of a *control entry*, a log entry that the library applies itself.
const CONTROL_TAG: u8 = 6;
/// Kind of a control entry that holds a [`Change`].
const ENROLLMENT_KIND: u32 = 4;
/// Maximum number of valid tokens, and of pending admissions.
const TABLE_CAPACITY: usize = 64;
pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Time for which an expired token stays in the table.
const EXPIRED_TOKEN_RETENTION: Duration = DAY;
const ADMISSION_LIFETIME: Duration = DAY;

/// The public key of a token or of a joining node.
pub(crate) type Key = [u8; 32];

/// The join tokens and the pending admissions.
#[derive(Clone, Default, Deserialize, PartialEq)]
pub(crate) struct Enrollment {
    pub(crate) tokens: SortedMap<Key, Token>,
    /// The pending admissions, by the ID of the joining node.
    pub(crate) admissions: SortedMap<u64, Admission>,
    /// Highest node ID that was admitted.
    pub(crate) last: Option<u64>,
}

#[derive(Clone, Deserialize, PartialEq)]
pub(crate) struct Token {
    /// Hash of the certificate authority that signs for the joining nodes.
    authority: [u8; 20],
    /// Cluster time at which it expires.
    pub(crate) expires: Duration,
    pub(crate) uses_left: u32,
    /// IDs of the nodes that it has admitted.
    pub(crate) admitted: Vec<u64>,
    pub(crate) is_revoked: bool,
}

#[derive(Clone, Deserialize, PartialEq)]
pub(crate) struct Admission {
    pub(crate) newcomer: JoiningNode,
    /// Copied from the token.
    authority: [u8; 20],
    /// The node's certificate, once it is signed.
    certificate: Option<Vec<u8>>,
    /// Cluster time at which it expires.
    pub(crate) expires: Duration,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct JoiningNode {
    /// Public key of the token that the node has presented.
    pub(crate) token: Key,
    /// The node's own public key.
    pub(crate) key: Key,
    pub(crate) address: String,
    /// ID of the member that it replaces, if any.
    pub(crate) replaces: Option<u64>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Change {
    /// Creates a token.
    Create { key: Key, authority: [u8; 20], uses: u32, lifetime: Duration },
    /// Revokes the token with this public ID.
    Revoke(String),
    /// Admits a joining node under this node ID.
    Admit(u64, JoiningNode),
    /// Stores the certificate for the admission of this node ID.
    Certify(u64, Vec<u8>),
    /// Removes the admission of this node ID.
    Close(u64),
    /// Only removes what has expired.
    Tick,
    /// Updates and extends the admission of this node ID.
    Amend(u64, JoiningNode),
}

/// Decodes the change in a log entry. Returns `None` for any other kind of entry.
pub(super) fn decode_change(entry: &[u8]) -> Option<Change> {
    let control = entry.strip_prefix(&[CONTROL_TAG])?;
    let ((_time, kind), header_bytes) = codec::decode_prefix::<(ClusterTime, u32)>(control).ok()?;
    if kind != ENROLLMENT_KIND {
        return None;
    }
    let (change, _decoded_bytes) = codec::decode_prefix(&control[header_bytes..]).ok()?;
    Some(change)
}

impl Enrollment {
    pub(crate) fn token_by_public_id(&self, public_id: &str) -> Option<&Token> {
        self.tokens.iter().find(|(key, _)| public_id_of(key) == public_id).map(|(_, token)| token)
    }

    /// Applies a change at the cluster time `now`. Returns `false` only if a table had no capacity for it.
    pub(crate) fn apply(&mut self, now: Duration, change: Change) -> bool {
        self.tokens.retain(|_, token| now.saturating_sub(token.expires) < EXPIRED_TOKEN_RETENTION);
        self.admissions.retain(|_, admission| now < admission.expires);
        // A revocation expires the token, so a revoked token is invalid, too.
        let is_valid = |token: &Token| token.uses_left > 0 && now < token.expires;
        let valid_token_count = self.tokens.values().filter(|token| is_valid(token)).count();
        match change {
            Change::Create { .. } if valid_token_count == TABLE_CAPACITY => return false,
            Change::Admit(..) if self.admissions.len() == TABLE_CAPACITY => return false,
            Change::Create { key, authority, uses, lifetime } => {
                let expires = now.saturating_add(lifetime);
                let token =
                    Token { authority, expires, uses_left: uses, admitted: Vec::new(), is_revoked: false };
                self.tokens.entry(key).or_insert(token);
            }
            Change::Admit(node_id, joining_node) => {
                let is_new_id = self.last.is_none_or(|highest_admitted_id| node_id > highest_admitted_id);
                let is_new_key =
                    self.admissions.values().all(|admission| admission.newcomer.key != joining_node.key);
                if is_new_id
                    && is_new_key
                    && let Some(token) = self.tokens.get_mut(&joining_node.token)
                    && is_valid(token)
                {
                    token.uses_left -= 1;
                    token.admitted.push(node_id);
                    let admission = Admission {
                        newcomer: joining_node,
                        authority: token.authority,
                        certificate: None,
                        expires: now + ADMISSION_LIFETIME,
                    };
                    self.admissions.insert(node_id, admission);
                    self.last = Some(node_id);
                }
            }
            Change::Revoke(public_id) => {
                if let Some((key, token)) =
                    self.tokens.iter_mut().find(|(key, _)| public_id_of(key) == public_id)
                    && !token.is_revoked
                {
                    token.is_revoked = true;
                    token.expires = now;
                    // Cancels the token's admissions, unless they have their certificates already.
                    self.admissions.retain(|_, admission| {
                        admission.certificate.is_some() || admission.newcomer.token != *key
                    });
                }
            }
            Change::Certify(node_id, certificate) => {
                if let Some(admission) = self.admissions.get_mut(&node_id) {
                    admission.certificate.get_or_insert(certificate);
                }
            }
            Change::Amend(node_id, joining_node) => {
                if let Some(admission) = self.admissions.get_mut(&node_id) {
                    let is_extension_due = admission.expires - now < ADMISSION_LIFETIME / 2;
                    if admission.newcomer != joining_node || is_extension_due {
                        admission.newcomer = joining_node;
                        admission.expires = now + ADMISSION_LIFETIME;
                    }
                }
            }
            Change::Close(node_id) => {
                self.admissions.remove(&node_id);
            }
            Change::Tick => {}
        }
        true
    }
}

/// Returns the public ID of a token: the first four bytes of its key, in hex.
pub(crate) fn public_id_of(key: &Key) -> String {
    key[..4].iter().map(|byte| format!("{byte:02x}")).collect()
}
