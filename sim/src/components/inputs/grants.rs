//! Ranges and grants. A restricted client gets every single key that is granted, and no range with any other key.

use rivven_cluster::access::{Access, DenialKind, Grant, Permissions, Resource};
use rivven_cluster::kv::{Operation, Query, Range, SYSTEM_PREFIX, Transaction};
use rivven_cluster::node::{Caller, Rejection};
use rivven_cluster::rng::Stream;
use rivven_cluster::{ClientError, KeyValue, StateMachine as _};

use super::marks::Mark;
use super::names::check_encodings;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::pick;

/// The key that sorts before all others.
const LOWEST_KEY: &str = "";
/// Number of times that a key is repeated to make it long.
const LONG_KEY_REPETITIONS: usize = 500;
/// Upper bound of the text of a denial. It is too short to quote all of a long key.
const DENIAL_BYTES_MAX: usize = 400;

/// Keys, each with the kind and the name of the lock or the group that it belongs to, if any.
const KEYS: [(&str, Option<(Resource, &str)>); 13] = [
    ("a", None),
    // A denial that quotes this key must not pass for a revocation.
    ("a is revoked; ", None),
    ("ab", None),
    ("b", None),
    ("rivven/", None),
    ("rivven/group/a/x", Some((Resource::Group, "a"))),
    ("rivven/group/", Some((Resource::Group, ""))),
    ("rivven/position/ab/x", Some((Resource::Group, "ab"))),
    // The number in the key of a lock is the length of its name. It is wrong in the second key.
    ("rivven/lock/1/a/", Some((Resource::Lock, "a"))),
    ("rivven/lock/1/ab/", None),
    ("rivven/lock/2/ab/", Some((Resource::Lock, "ab"))),
    // `other` is no known kind of system key.
    ("rivven/other/1/a/", None),
    ("z", None),
];

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let grants: Vec<Grant> = (0..rng.below(4)).map(|_| random_grant(rng)).collect();
    check_encodings(&grants);
    let access = *pick(rng, &[Access::Read, Access::Write]);
    check_single_key(rng, &grants, access);
    check_range(rng, &grants, access, marks);
}

/// Checks that the authorizer allows access to a key exactly if the model does.
fn check_single_key(rng: &mut Stream, grants: &[Grant], access: Access) {
    let (key, owner) = *pick(rng, &KEYS);
    let repetitions = if is_system(key) { 1 } else { *pick(rng, &[1, 1, LONG_KEY_REPETITIONS]) };
    let key = key.repeat(repetitions);
    let is_allowed = authorizer_allows(grants, access, Range::key(key.clone()));
    assert_eq!(is_allowed, model_allows(grants, access, &key, owner), "{access} of {key:?} with {grants:?}");
}

/// Checks that the authorizer allows access to a range only if the model allows it to each key in the range.
fn check_range(rng: &mut Stream, grants: &[Grant], access: Access, marks: &mut MarkCounts) {
    let (start, range) = random_checked_range(rng);
    if authorizer_allows(grants, access, range.clone()) {
        marks.add(Mark::Granted, 1);
        for (key, owner) in KEYS {
            // Only a range that starts among the system keys sees them.
            let is_visible = is_system(start) || !is_system(key);
            let is_accessed = range.contains(key.as_bytes()) && is_visible;
            assert!(
                !is_accessed || model_allows(grants, access, key, owner),
                "{grants:?} allow {access} of {key} in {range:?}"
            );
        }
    }
}

pub(super) fn random_grant(rng: &mut Stream) -> Grant {
    let access = *pick(rng, &[Access::Read, Access::Write]);
    let resource = *pick(rng, &[Resource::Key, Resource::Key, Resource::Lock, Resource::Group]);
    match rng.below(3) {
        0 => Grant::exact(access, resource, random_key(rng)),
        1 => Grant::new(access, resource, random_key(rng)),
        // Short prefixes cover many names. `r` is also a prefix of the system keys, but must not grant them as keys.
        _ => Grant::new(access, resource, *pick(rng, &["", "a", "r"])),
    }
}

fn random_key(rng: &mut Stream) -> &'static str {
    let (key, _) = *pick(rng, &KEYS);
    key
}

/// Draws a range and checks which keys it contains. Returns its lower bound, and the range.
fn random_checked_range(rng: &mut Stream) -> (&'static str, Range) {
    let mut start = random_key(rng);
    let end = random_key(rng);
    let (range, model_contains): (Range, &dyn Fn(&str) -> bool) = match rng.below(4) {
        0 => (Range::key(start), &move |key| key == start),
        1 => (Range::prefix(start), &move |key| key.starts_with(start)),
        2 => (Range::between(start, end), &move |key| start <= key && key < end),
        _ => {
            start = LOWEST_KEY;
            (Range::all(), &|_| true)
        }
    };
    // Some ranges resume at a later key, as for the next page of a scan.
    let resume_key = if rng.chance(1, 3) { random_key(rng) } else { LOWEST_KEY };
    let range = range.starting_at(resume_key.into());
    for (key, _) in KEYS {
        assert_eq!(
            range.contains(key.as_bytes()),
            model_contains(key) && key >= resume_key,
            "{key} in {range:?}"
        );
    }
    (start.max(resume_key), range)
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

fn model_allows(grants: &[Grant], access: Access, key: &str, owner: Option<(Resource, &str)>) -> bool {
    // A grant to write includes reading.
    grants.iter().any(|grant| grant.access >= access && covers_key(grant, key, owner))
}

/// Returns whether a grant covers a key, either directly or through the lock or the group that owns the key.
fn covers_key(grant: &Grant, key: &str, owner: Option<(Resource, &str)>) -> bool {
    // Only a grant whose own prefix is a system key covers system keys directly.
    let is_direct = covers_name(grant, Resource::Key, key) && is_system(key) == is_system(&grant.prefix);
    is_direct || owner.is_some_and(|(resource, name)| covers_name(grant, resource, name))
}

fn covers_name(grant: &Grant, resource: Resource, name: &str) -> bool {
    let matches_name = if grant.is_exact { name == grant.prefix } else { name.starts_with(&grant.prefix) };
    grant.resource == resource && matches_name
}

fn is_system(key: &str) -> bool {
    key.starts_with(SYSTEM_PREFIX)
}
