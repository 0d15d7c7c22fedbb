//! Valid and invalid changes of the access policy, up to its limits, compared with a model.
//!
//! A principal is written `name.role`, or only `role` if it is *unnamed*. A *restricted* client may do only what its grants allow.

use std::collections::BTreeSet;

use rivven_cluster::access::{Access, Change, Grant, PolicyError, Principal, Resource, Revocation};
use rivven_cluster::node::{Caller, Reply};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;

use super::grants::random_grant;
use super::marks::Mark;
use super::node::SingleNode;
use crate::components::MarkCounts;
use crate::components::envelope::{self, CHANGE_POLICY};
use crate::kit::runtime::choice::pick;

// The model's own copies of the policy's limits.
const RESTRICTED_CLIENTS_MAX: usize = 1024;
const REVOCATIONS_MAX: usize = 16_384;
const GRANTS_PER_CLIENT_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 128;

const RANDOM_CHANGE_COUNT: usize = 30;

/// Applies the same changes to a node and to the model, and compares them. `marks` counts the rare cases that are reached.
pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let mut changes = initial_changes(rng);
    changes.extend((0..RANDOM_CHANGE_COUNT).map(|_| random_change(rng)));
    let mut single_node = SingleNode::start(Seed::new(rng.draw()));
    let mut model = Model::default();
    for change in changes {
        let expected = model.apply(&change);
        let reply = single_node.send_request(envelope::request(CHANGE_POLICY, &change));
        match (expected, reply) {
            (Ok(()), Reply::Done { .. }) => {}
            // The node refuses a change with an answer whose last field is the error.
            (Err(error), Reply::Answer { answer, .. }) if answer.ends_with(&codec::encode(&error)) => {
                let table_full_mark = if matches!(change, Change::Revoke(_)) {
                    Mark::RevocationsFull
                } else {
                    Mark::ClientsFull
                };
                marks.add_if(table_full_mark, error == PolicyError::Full);
            }
            (expected, reply) => panic!("expected {expected:?}, but got {reply:?} for `{change}`"),
        }
    }
    let policy = single_node.node.cluster_state().policy();
    assert!(policy.revocations().eq(&model.revocations), "the revocations differ from the model");
    let grants_by_client =
        policy.clients().map(|(client, grants)| (*client, grants.iter().cloned().collect()));
    assert!(grants_by_client.eq(model.clients), "the grants differ from the model");
}

/// Returns changes that fill the table of revocations (1 seed in 200) or of restricted clients (4 in 200), and otherwise none.
fn initial_changes(rng: &mut Stream) -> Vec<Change> {
    let numbered_client = |number| format!("{number}.client").parse().expect("a principal");
    let revoke = |number| Change::Revoke(Revocation::Name(numbered_client(number)));
    let restrict_to_nothing = |number| Change::Restrict(numbered_client(number), Vec::new());
    match rng.below(200) {
        0 => (0..REVOCATIONS_MAX).map(revoke).collect(),
        1..=4 => (0..RESTRICTED_CLIENTS_MAX).map(restrict_to_nothing).collect(),
        _ => Vec::new(),
    }
}

fn random_change(rng: &mut Stream) -> Change {
    // `1.client` is listed twice, so that it is drawn more often.
    let names = ["1.client", "1.client", "a.client", "client", "operator", "a.operator", "node-1", "node-2"];
    let principal = pick(rng, &names).parse().expect("a principal");
    let topic_grant = |prefix_bytes| Grant::new(Access::Read, Resource::Topic, "t".repeat(prefix_bytes));
    let grants = match rng.below(12) {
        // The most grants that are allowed, or one more. Their prefixes differ in length, so none are equal.
        0 => {
            let grant_count = *pick(rng, &[GRANTS_PER_CLIENT_MAX, GRANTS_PER_CLIENT_MAX + 1]);
            (0..grant_count).map(topic_grant).collect()
        }
        // The longest prefix that is allowed, or one byte more.
        1 => vec![topic_grant(*pick(rng, &[PREFIX_BYTES_MAX, PREFIX_BYTES_MAX + 1]))],
        // Always the same grant, so that a withdrawal often finds it.
        2..=5 => vec![topic_grant(1)],
        _ => vec![random_grant(rng)],
    };
    // `Restrict` and `Revoke` are twice as likely as each other change.
    match rng.below(8) {
        0 | 1 => Change::Restrict(principal, grants),
        2 => Change::Grant(principal, grants),
        3 => Change::Withdraw(principal, grants),
        4 => Change::Unrestrict(principal),
        5 => Change::Reinstate(Revocation::Name(principal)),
        _ => Change::Revoke(Revocation::Name(principal)),
    }
}

#[derive(Default)]
struct Model {
    /// The grants of each restricted client.
    clients: SortedMap<Principal, BTreeSet<Grant>>,
    revocations: BTreeSet<Revocation>,
}

impl Model {
    fn apply(&mut self, change: &Change) -> Result<(), PolicyError> {
        match change {
            Change::Restrict(client, grants) => self.set_grants(client, grants.iter().cloned().collect()),
            Change::Grant(client, grants) => {
                let added = grants.iter().cloned().collect();
                self.validate(client, &added)?;
                self.set_grants(client, self.grants_of(client)?.union(&added).cloned().collect())
            }
            Change::Withdraw(client, grants) => {
                let withdrawn = grants.iter().cloned().collect();
                self.validate(client, &withdrawn)?;
                self.set_grants(client, self.grants_of(client)?.difference(&withdrawn).cloned().collect())
            }
            Change::Unrestrict(client) if client.role() != Caller::Client => Err(PolicyError::NotAClient),
            Change::Unrestrict(client) => {
                self.clients.remove(client);
                Ok(())
            }
            Change::Revoke(Revocation::Name(principal)) => self.revoke(principal),
            Change::Reinstate(revocation) => {
                self.revocations.remove(revocation);
                Ok(())
            }
            // Only revocations by name are drawn, and `Change` is non-exhaustive.
            Change::Revoke(_) | _ => unreachable!("`{change}` is never drawn"),
        }
    }

    /// Returns the grants of a client. A client without grants of its own has those of the unnamed client.
    fn grants_of(&self, client: &Principal) -> Result<&BTreeSet<Grant>, PolicyError> {
        let unnamed_client = Principal::from(Caller::Client);
        let default_grants = self.clients.get(&unnamed_client);
        self.clients.get(client).or(default_grants).ok_or(PolicyError::Unrestricted)
    }

    fn set_grants(&mut self, client: &Principal, grants: BTreeSet<Grant>) -> Result<(), PolicyError> {
        self.validate(client, &grants)?;
        self.clients.insert(*client, grants);
        Ok(())
    }

    fn revoke(&mut self, principal: &Principal) -> Result<(), PolicyError> {
        let revocation = Revocation::Name(*principal);
        let is_full = self.revocations.len() == REVOCATIONS_MAX && !self.revocations.contains(&revocation);
        match principal.role() {
            // The unnamed operator sends the changes, and node 1 is the only member.
            Caller::Operator if principal.name().is_none() => Err(PolicyError::OwnAccess),
            Caller::Node(node) if node.value() == 1 => Err(PolicyError::Member(node)),
            _ if is_full => Err(PolicyError::Full),
            Caller::Client | Caller::Operator | Caller::Node(_) => {
                self.revocations.insert(revocation);
                Ok(())
            }
        }
    }

    /// Checks that the principal is a client, that its grants are within the limits, and that the table has room for it.
    fn validate(&self, client: &Principal, grants: &BTreeSet<Grant>) -> Result<(), PolicyError> {
        if client.role() != Caller::Client {
            Err(PolicyError::NotAClient)
        } else if grants.len() > GRANTS_PER_CLIENT_MAX
            || grants.iter().any(|grant| grant.prefix.len() > PREFIX_BYTES_MAX)
        {
            Err(PolicyError::TooLarge)
        } else if self.clients.len() == RESTRICTED_CLIENTS_MAX && !self.clients.contains_key(client) {
            Err(PolicyError::Full)
        } else {
            Ok(())
        }
    }
}
