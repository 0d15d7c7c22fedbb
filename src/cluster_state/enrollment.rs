//! The replicated state of join tokens, and of the joining nodes that they have admitted.
//!
//! The secret of a token is the seed of a key pair. Only the public key is replicated, so no log, snapshot or backup
//! contains the secret.
//!
//! ```text
//!   Create ─► Admit: uses the token once, assigns a node ID ─► Certify: by a holder of the CA key ─► Close
//! ```
//!
//! Every change is idempotent. A joining node is identified by its own public key, so it consumes one use of the token
//! and gets one ID, however often it retries. Expiry uses cluster time, so wall clocks do not matter.

use core::fmt;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PeerName};
use crate::base::sorted_map::SortedMap;

/// Maximum number of valid tokens. Further ones are rejected.
const VALID_TOKENS_MAX: usize = 64;
/// Maximum number of open admissions. Further joining nodes are rejected.
const OPEN_ADMISSIONS_MAX: usize = 64;
/// How long an admission stays open.
const ADMISSION_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// How long an expired or revoked token is remembered, in order to report why it is invalid.
const EXPIRED_TOKEN_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Number of leading bytes of a token's public key that form its ID.
const TOKEN_ID_BYTES: usize = 4;
/// Length of a token's ID in hexadecimal.
const TOKEN_ID_DIGITS: usize = 2 * TOKEN_ID_BYTES;

/// An Ed25519 public key.
pub(crate) type PublicKey = [u8; 32];
/// The truncated SHA-256 hash of a CA's public key.
pub(crate) type AuthorityHash = [u8; 20];

/// All tokens and open admissions.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Enrollment {
    tokens: SortedMap<PublicKey, JoinToken>,
    pub(crate) admissions: SortedMap<NodeId, Admission>,
    /// Highest node ID that has ever been assigned. `None` before the first admission.
    pub(crate) last: Option<NodeId>,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct JoinToken {
    /// The CA that the token pins: the only one that the joining node trusts.
    authority: AuthorityHash,
    /// Cluster time of the expiry, as a duration since bootstrap. All other times in this file have the same origin.
    #[serde(rename = "expires")]
    expires_at: Duration,
    uses_left: u32,
    admitted: Vec<NodeId>,
    is_revoked: bool,
}

/// A joining node that has proved possession of a token and of its own private key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct JoiningNode {
    /// Public key of the token that it presents.
    pub(crate) token: PublicKey,
    /// The node's own public key, which identifies it across retries.
    pub(crate) key: PublicKey,
    pub(crate) address: PeerName,
    /// The member that it replaces after a disk loss.
    pub(crate) replaces: Option<NodeId>,
}

/// The record of a join that has begun, from the use of a token until it is closed or expires.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Admission {
    #[serde(rename = "newcomer")]
    pub(crate) joiner: JoiningNode,
    /// The CA that the node's token pins.
    pub(crate) authority: AuthorityHash,
    /// The node's certificate. `None` until a holder of the CA key has signed it.
    pub(crate) certificate: Option<Vec<u8>>,
    #[serde(rename = "expires")]
    expires_at: Duration,
}

/// A change of the [`Enrollment`], as an entry of the log.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Change {
    /// Creates a token with this public key, which admits `uses` nodes and pins the CA `authority`.
    Create { key: PublicKey, authority: AuthorityHash, uses: u32, lifetime: Duration },
    /// Revokes the token with this ID.
    Revoke(String),
    /// Uses the token of a joining node once, and opens an admission that assigns it this node ID.
    Admit(NodeId, JoiningNode),
    /// Stores the certificate of an admitted node.
    Certify(NodeId, Vec<u8>),
    /// Removes the admission of a node.
    Close(NodeId),
    /// Only records the cluster time in the log. A restarted cluster resumes from the last logged time, so without these
    /// entries a restart would extend the lifetime of tokens.
    Tick,
    /// Replaces the details of the joining node in an admission, and restarts its lifetime. Needs feature level 5.
    Amend(NodeId, JoiningNode),
}

/// A request to the leader. The caller repeats it while the answer is [`EnrollmentResponse::Pending`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum EnrollmentRequest {
    /// Asks to append this change.
    Change(Change),
    /// Asks to admit a joining node and to assign it an ID.
    Admit(JoiningNode),
    /// Asks for the status of all tokens.
    Tokens,
    /// Asks any node for the admissions without a certificate.
    Uncertified,
    /// Asks the local node whether the token is valid, and which member the joining node would replace.
    Preview(JoiningNode),
    /// Like `Admit`, with the token's signature of [`JoiningNode::message_to_sign`]. Follows [`EnrollmentResponse::NeedsProof`].
    AdmitProved(JoiningNode, Vec<u8>),
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum EnrollmentResponse {
    /// The request is not complete yet, and the caller must repeat it.
    Pending,
    /// The change is applied.
    Done,
    Refused(JoinRefusal),
    /// The ID of the joining node, its certificate once that is signed, and the addresses of the members.
    Admitted(NodeId, Option<Vec<u8>>, Vec<PeerName>),
    Tokens(Vec<TokenStatus>),
    Uncertified(Vec<(NodeId, Admission)>),
    /// The token is valid. Contains the member that the joining node would replace, if any.
    Preview(Option<ReplacedMember>),
    /// The leader requires the signature that proves possession of the token. Needs feature level 5.
    NeedsProof,
}

/// A member that a joining node would replace, with the properties that it inherits.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct ReplacedMember {
    pub(crate) node: NodeId,
    /// Whether it is a voter, as opposed to a learner.
    pub(crate) votes: bool,
    pub(crate) rack: Option<String>,
}

/// A node that a token has admitted, and whose join or replacement is not complete.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PendingJoin {
    /// The ID that the cluster has assigned to the node.
    pub node: NodeId,
    /// The address that the node gave in its request to join.
    pub address: PeerName,
    /// The former members that it replaces.
    pub replaces: Vec<NodeId>,
    /// What the join is waiting for.
    pub stage: JoinStage,
}

/// What a [`PendingJoin`] is waiting for.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum JoinStage {
    /// No holder of the CA key has signed the node's certificate yet.
    Certificate,
    /// The node has its certificate, and has not reached the leader yet.
    Start,
    /// The node is a member, and waits for the removal of a member that it replaces.
    Retirement,
    /// The replicas of the former members are moving.
    Replicas,
}

impl fmt::Display for PendingJoin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.node, self.address)?;
        for former_member in &self.replaces {
            write!(f, ", replacing node {former_member},")?;
        }
        f.write_str(match self.stage {
            JoinStage::Certificate => " waits for its certificate",
            JoinStage::Start => " has not started yet, or does not reach the leader",
            JoinStage::Retirement => " waits until the former member can be removed",
            JoinStage::Replicas => " is taking over the replicas",
        })
    }
}

/// The status of a join token.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct TokenStatus {
    /// ID of the token. It is not secret.
    pub id: String,
    /// Seconds until the token expires, or 0 if it has expired or was revoked.
    pub seconds_left: u64,
    /// Number of further nodes that the token can admit.
    pub uses_left: u32,
    /// Nodes that the token has admitted.
    pub admitted: Vec<NodeId>,
}

/// The reason why the cluster rejected a joining node or a change to its join tokens. The cluster is unchanged.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum JoinRefusal {
    /// The cluster has no token with this ID.
    #[error("token {0} is unknown to the cluster: create one with `token create`")]
    Unknown(String),
    /// The token with this ID has expired.
    #[error("token {0} has expired: create another one with `token create`")]
    Expired(String),
    /// The token with this ID was revoked.
    #[error("token {0} was revoked: create another one with `token create`")]
    Revoked(String),
    /// The token with this ID has no uses left.
    #[error("token {0} is used up: create another one with `token create`")]
    UsedUp(String),
    /// The signatures of the joining node do not match this TLS connection.
    #[error("the token's signature does not match this connection: check for a proxy between the two hosts")]
    Forged,
    /// The member that the joining node would replace is still running.
    #[error("cannot replace node {0}, which is still running: stop it, or use another address")]
    StillAnswers(NodeId),
    /// The cluster has reached its limit of members, valid tokens or pending joins.
    #[error(
        "the cluster has reached its limit of 64 members, valid tokens or pending joins: remove a member, or revoke a token"
    )]
    Full,
    /// The cluster is below feature level 4, which join tokens need.
    #[error("tokens need feature level 4: upgrade all nodes, and run `node features --raise`")]
    FeatureLevel,
    /// The joining node's key belongs to this node, which has started already or whose join was cancelled.
    #[error(
        "the join of node {0} was cancelled, or that node has started already: run `join` again to get another ID"
    )]
    KeyUsed(NodeId),
    /// The node was admitted under this ID with other options, and the cluster is below feature level 5.
    #[error(
        "node {0} was admitted with another address or predecessor, and correcting that needs feature level 5: run \
         `node features --raise` or `member cancel {0}`, and then `join` again"
    )]
    NotCorrectable(NodeId),
    /// The cluster has never had the node that is to be replaced.
    #[error("the cluster has no node {0} to replace: see `member list`")]
    NoSuchNode(NodeId),
}

/// Returns the ID of the token with this key.
pub(crate) fn token_id(token_key: &PublicKey) -> String {
    token_key[..TOKEN_ID_BYTES].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns a token ID in a form that is safe to show. Text that is longer than a hexadecimal ID is hidden, because it may be a
/// whole token with its secret.
pub(crate) fn displayable_id(id: &str) -> String {
    if id.len() <= TOKEN_ID_DIGITS { id.escape_debug().to_string() } else { "(not an ID)".to_owned() }
}

impl JoinToken {
    fn is_valid(&self, now: Duration) -> bool {
        !self.is_revoked && self.uses_left > 0 && now < self.expires_at
    }
}

impl JoiningNode {
    /// Returns the message that the joining node signs with the token's private key. It contains all fields, so the
    /// signature cannot be reused with another key, address or replaced member.
    #[cfg(feature = "quic-base")]
    pub(crate) fn message_to_sign(&self) -> Vec<u8> {
        crate::base::codec::encode(&("rivven-cluster admission", self))
    }

    /// Returns whether `signature` is the token's signature of the node's statement. Joining by token needs the QUIC
    /// transport, so a build without it accepts no signature.
    pub(crate) fn is_proved_by(&self, signature: &[u8]) -> bool {
        cfg_select! {
            feature = "quic-base" => {
                let token_key = crypto::signature::UnparsedPublicKey::new(&crypto::signature::ED25519, self.token);
                token_key.verify(&self.message_to_sign(), signature).is_ok()
            }
            _ => {
                let _ = signature;
                false
            }
        }
    }
}

impl Admission {
    /// Returns whether less than half of the admission's lifetime is left.
    pub(crate) fn expires_soon(&self, now: Duration) -> bool {
        self.expires_at < now.saturating_add(ADMISSION_LIFETIME / 2)
    }
}

impl Enrollment {
    /// Returns whether applying a change would have an effect, or the reason why the change is refused.
    pub(crate) fn would_have_effect(&self, now: Duration, change: &Change) -> Result<bool, JoinRefusal> {
        match change {
            Change::Create { key: token_key, .. } if self.tokens.contains_key(token_key) => Ok(false),
            Change::Create { .. } if self.valid_token_expiries(now).count() >= VALID_TOKENS_MAX => {
                Err(JoinRefusal::Full)
            }
            Change::Create { .. } | Change::Tick => Ok(true),
            Change::Revoke(id) => {
                let mut matching_tokens =
                    self.tokens.iter().filter(|(token_key, _)| token_id(token_key) == *id).peekable();
                if matching_tokens.peek().is_none() {
                    return Err(JoinRefusal::Unknown(displayable_id(id)));
                }
                Ok(matching_tokens.any(|(_, token)| !token.is_revoked))
            }
            Change::Admit(node, joiner) => {
                // The change is redundant if the ID is taken, or if this joining node already has an admission.
                let is_id_assigned = self.last.is_some_and(|last_assigned| *node <= last_assigned);
                if is_id_assigned || self.admission_of(joiner).is_some() {
                    return Ok(false);
                }
                self.check_token(now, &joiner.token)?;
                Ok(true)
            }
            Change::Certify(node, _) => {
                Ok(self.admissions.get(node).is_some_and(|admission| admission.certificate.is_none()))
            }
            Change::Close(node) => Ok(self.admissions.contains_key(node)),
            Change::Amend(node, joiner) => {
                let Some(admission) = self.admissions.get(node) else { return Ok(false) };
                Ok(admission.joiner != *joiner || admission.expires_soon(now))
            }
        }
    }

    /// Checks that a token is valid, and that there is room for another admission.
    pub(crate) fn check_token(&self, now: Duration, token_key: &PublicKey) -> Result<(), JoinRefusal> {
        match self.tokens.get(token_key) {
            None => Err(JoinRefusal::Unknown(token_id(token_key))),
            Some(token) if token.is_revoked => Err(JoinRefusal::Revoked(token_id(token_key))),
            Some(token) if token.expires_at <= now => Err(JoinRefusal::Expired(token_id(token_key))),
            Some(token) if token.uses_left == 0 => Err(JoinRefusal::UsedUp(token_id(token_key))),
            Some(_) if self.admissions.len() >= OPEN_ADMISSIONS_MAX => Err(JoinRefusal::Full),
            Some(_) => Ok(()),
        }
    }

    /// Discards what has expired, and then applies a change unless it is refused or redundant.
    pub(crate) fn apply(&mut self, now: Duration, change: &Change) {
        self.tokens.retain(|_, token| now < token.expires_at.saturating_add(EXPIRED_TOKEN_RETENTION));
        self.admissions.retain(|_, admission| now < admission.expires_at);
        let Ok(has_effect) = self.would_have_effect(now, change) else { return };
        if !has_effect {
            return;
        }
        match change.clone() {
            Change::Create { key: token_key, authority, uses, lifetime } => {
                let expires_at = now.saturating_add(lifetime);
                let admitted = Vec::new();
                self.tokens.insert(
                    token_key,
                    JoinToken { authority, expires_at, uses_left: uses, admitted, is_revoked: false },
                );
            }
            Change::Revoke(id) => {
                for (token_key, token) in
                    self.tokens.iter_mut().filter(|(token_key, _)| token_id(token_key) == id)
                {
                    token.is_revoked = true;
                    token.expires_at = now;
                    // Cancel the token's admissions that have no certificate yet.
                    self.admissions.retain(|_, admission| {
                        admission.joiner.token != *token_key || admission.certificate.is_some()
                    });
                }
            }
            Change::Admit(node, joiner) => {
                let token = self.tokens.get_mut(&joiner.token).expect("the token was checked above");
                token.uses_left -= 1;
                token.admitted.push(node);
                let authority = token.authority;
                let expires_at = now.saturating_add(ADMISSION_LIFETIME);
                self.admissions.insert(node, Admission { joiner, authority, certificate: None, expires_at });
                self.last = Some(node);
            }
            Change::Certify(node, certificate) => {
                if let Some(admission) = self.admissions.get_mut(&node) {
                    admission.certificate = Some(certificate);
                }
            }
            Change::Close(node) => {
                self.admissions.remove(&node);
            }
            Change::Tick => {}
            Change::Amend(node, joiner) => {
                if let Some(admission) = self.admissions.get_mut(&node) {
                    admission.joiner = joiner;
                    admission.expires_at = now.saturating_add(ADMISSION_LIFETIME);
                }
            }
        }
    }

    /// Discards all tokens and admissions after a forced recovery, which may have lost a revocation. The highest assigned
    /// node ID is kept, so that no ID is reused.
    pub(crate) fn discard_tokens_and_admissions(&mut self) {
        *self = Enrollment { last: self.last, ..Enrollment::default() };
    }

    /// Returns the open admission for the key of a joining node, with the ID that it has assigned.
    pub(crate) fn admission_of(&self, joiner: &JoiningNode) -> Option<(&NodeId, &Admission)> {
        self.admissions.iter().find(|(_, admission)| admission.joiner.key == joiner.key)
    }

    /// Iterates over the nodes that the admitted `node` replaces. If a joining node is lost before it has replaced its
    /// predecessor, the next one replaces both.
    pub(crate) fn predecessors(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let predecessor_of = |successor: &NodeId| {
            let admission = self.admissions.get(successor)?;
            let predecessor = admission.joiner.replaces?;
            // Following only lower IDs ensures that the chain ends.
            if predecessor < *successor { Some(predecessor) } else { None }
        };
        core::iter::successors(predecessor_of(&node), predecessor_of)
    }

    /// Iterates over the expiry times of the tokens that are valid at `now`.
    pub(crate) fn valid_token_expiries(&self, now: Duration) -> impl Iterator<Item = Duration> {
        self.tokens.values().filter(move |token| token.is_valid(now)).map(|token| token.expires_at)
    }

    pub(crate) fn token_statuses(&self, now: Duration) -> Vec<TokenStatus> {
        let statuses = self.tokens.iter().map(|(token_key, token)| TokenStatus {
            id: token_id(token_key),
            seconds_left: token.expires_at.saturating_sub(now).as_secs(),
            uses_left: token.uses_left,
            admitted: token.admitted.clone(),
        });
        statuses.collect()
    }

    /// Returns the ID of each token, with the CA that it pins.
    pub(crate) fn pinned_authorities(&self) -> Vec<(String, AuthorityHash)> {
        self.tokens.iter().map(|(token_key, token)| (token_id(token_key), token.authority)).collect()
    }
}
