//! Ranges and grants. A restricted client may access each granted key, and no range that includes any other key.

use rivven_cluster::access::{Access, DenialKind, Grant, Permissions, Resource};
use rivven_cluster::kv::{Operation, Query, Range, SYSTEM_PREFIX, Transaction};
use rivven_cluster::node::{Caller, Rejection};
use rivven_cluster::rng::Stream;
use rivven_cluster::{ClientError, KeyValue, StateMachine as _};

use super::marks::Mark;
use super::names::check_round_trips;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::pick;

/// The key that sorts before all others.
const LOWEST_KEY: &str = "";
/// Number of times that a key is repeated to make it long.
const LONG_KEY_REPETITIONS: usize = 500;
/// Upper bound of the text of a denial. It is too short to quote all of a long key.
const DENIAL_BYTES_MAX: usize = 400;

/// The lock or the consumer group to which a system key belongs, with its name.
#[derive(Clone, Copy)]
enum Owner {
    Lock(&'static str),
    Group(&'static str),
}

/// The constructor of a [`Range`].
#[derive(Clone, Copy)]
enum RangeKind {
    SingleKey,
    Prefix,
    Between,
    All,
}

/// The keys that are drawn, each with its owner, if it has one.
const KEYS: [(&str, Option<Owner>); 13] = [
    ("a", None),
    // A denial that quotes this key must not be mistaken for a revocation.
    ("a is revoked; ", None),
    ("ab", None),
    ("b", None),
    ("rivven/", None),
    ("rivven/group/a/x", Some(Owner::Group("a"))),
    ("rivven/group/", Some(Owner::Group(""))),
    // A position key holds the committed offset of a group.
    ("rivven/position/ab/x", Some(Owner::Group("ab"))),
    // The number in the key of a lock is the length of its name. It is wrong in the second key.
    ("rivven/lock/1/a/", Some(Owner::Lock("a"))),
    ("rivven/lock/1/ab/", None),
    ("rivven/lock/2/ab/", Some(Owner::Lock("ab"))),
    // `other` is no known kind of system key.
    ("rivven/other/1/a/", None),
    ("z", None),
];

/// Draws up to three grants, and compares the authorizer with the model for one key and one range.
pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let grants: Vec<Grant> = (0..rng.below(4)).map(|_| random_grant(rng)).collect();
    check_round_trips(&grants);
    let access = *pick(rng, &[Access::Read, Access::Write]);
    check_single_key(rng, &grants, access);
    check_range(rng, &grants, access, marks);
}

/// Checks that the authorizer allows access to a key exactly if the model does.
fn check_single_key(rng: &mut Stream, grants: &[Grant], access: Access) {
    let (key, owner) = *pick(rng, &KEYS);
    let repetitions = if is_system_key(key) { 1 } else { *pick(rng, &[1, 1, LONG_KEY_REPETITIONS]) };
    let key = key.repeat(repetitions);
    let is_allowed = authorizer_allows(grants, access, Range::key(key.clone()));
    assert_eq!(is_allowed, model_allows(grants, access, &key, owner), "{access} of {key:?} with {grants:?}");
}

/// Checks that the authorizer allows access to a range only if the model allows it to each key in the range.
fn check_range(rng: &mut Stream, grants: &[Grant], access: Access, marks: &mut MarkCounts) {
    let (lower_bound, range) = draw_and_check_range(rng);
    if authorizer_allows(grants, access, range.clone()) {
        marks.add(Mark::Granted, 1);
        for (key, owner) in KEYS {
            // Only a range that starts among the system keys sees them.
            let is_visible = is_system_key(lower_bound) || !is_system_key(key);
            if is_visible && range.contains(key.as_bytes()) {
                assert!(
                    model_allows(grants, access, key, owner),
                    "{grants:?} allow {access} of {key} in {range:?}"
                );
            }
        }
    }
}

pub(super) fn random_grant(rng: &mut Stream) -> Grant {
    let access = *pick(rng, &[Access::Read, Access::Write]);
    let resource = *pick(rng, &[Resource::Key, Resource::Key, Resource::Lock, Resource::Group]);
    match rng.below(3) {
        0 => Grant::exact(access, resource, random_key(rng)),
        // `Grant::new` grants all names with a prefix.
        1 => Grant::new(access, resource, random_key(rng)),
        // Short prefixes cover many names. `r` is also a prefix of the system keys, but must not grant them.
        _ => Grant::new(access, resource, *pick(rng, &["", "a", "r"])),
    }
}

fn random_key(rng: &mut Stream) -> &'static str {
    let (key, _) = *pick(rng, &KEYS);
    key
}

/// Draws a range and checks which keys it contains. Returns its lower bound, and the range.
fn draw_and_check_range(rng: &mut Stream) -> (&'static str, Range) {
    let start = random_key(rng);
    let end = random_key(rng);
    let kind = *pick(rng, &[RangeKind::SingleKey, RangeKind::Prefix, RangeKind::Between, RangeKind::All]);
    let (lower_bound, range) = match kind {
        RangeKind::SingleKey => (start, Range::key(start)),
        RangeKind::Prefix => (start, Range::prefix(start)),
        RangeKind::Between => (start, Range::between(start, end)),
        RangeKind::All => (LOWEST_KEY, Range::all()),
    };
    // Some ranges resume at a later key, as for the next page of a scan.
    let resume_key = if rng.chance(1, 3) { random_key(rng) } else { LOWEST_KEY };
    let range = range.starting_at(resume_key.into());
    for (key, _) in KEYS {
        let is_in_full_range = match kind {
            RangeKind::SingleKey => key == start,
            RangeKind::Prefix => key.starts_with(start),
            RangeKind::Between => start <= key && key < end,
            RangeKind::All => true,
        };
        assert_eq!(
            range.contains(key.as_bytes()),
            is_in_full_range && key >= resume_key,
            "{key} in {range:?}"
        );
    }
    let resumed_lower_bound = lower_bound.max(resume_key);
    (resumed_lower_bound, range)
}

/// Returns whether the store's authorizer lets a client read or delete a range. Also checks the error of a denial.
fn authorizer_allows(grants: &[Grant], access: Access, range: Range) -> bool {
    let caller = Caller::Client.into();
    let authorizer = KeyValue::default().authorizer();
    let permissions = Permissions::new(&caller, grants);
    let verdict = match access {
        Access::Read => authorizer.query(&permissions, &Query::Count(range).encode()),
        Access::Write => {
            authorizer.command(&permissions, &Transaction::new().then(Operation::Delete(range)).encode())
        }
    };
    let Err(denial) = verdict else { return true };
    assert!(denial.to_string().len() < DENIAL_BYTES_MAX, "a denial quotes all of a long key");
    let error = ClientError::Rejected(Rejection::from(denial));
    assert_eq!(error.denial(), Some(DenialKind::Permission), "{error}");
    false
}

fn model_allows(grants: &[Grant], access: Access, key: &str, owner: Option<Owner>) -> bool {
    // `Access::Write` is greater than `Access::Read`, and includes it.
    grants.iter().any(|grant| grant.access >= access && covers_key(grant, key, owner))
}

/// Returns whether a grant covers a key, either directly or through the lock or the group that owns the key.
fn covers_key(grant: &Grant, key: &str, owner: Option<Owner>) -> bool {
    // Only a grant whose own prefix is a system key covers system keys directly.
    let covers_directly =
        covers_name(grant, Resource::Key, key) && is_system_key(key) == is_system_key(&grant.prefix);
    let covers_owner = match owner {
        Some(Owner::Lock(name)) => covers_name(grant, Resource::Lock, name),
        Some(Owner::Group(name)) => covers_name(grant, Resource::Group, name),
        None => false,
    };
    covers_directly || covers_owner
}

fn covers_name(grant: &Grant, resource: Resource, name: &str) -> bool {
    let matches_name = if grant.is_exact { name == grant.prefix } else { name.starts_with(&grant.prefix) };
    grant.resource == resource && matches_name
}

fn is_system_key(key: &str) -> bool {
    key.starts_with(SYSTEM_PREFIX)
}
