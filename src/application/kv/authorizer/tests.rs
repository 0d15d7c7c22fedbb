//! Tests of the permissions that requests of the key-value store need.

use super::*;
use crate::application::access::{Grant, Principal};
use crate::application::kv::{Command, Scan, Test};
use crate::base::id::LogIndex;
use crate::client::{GroupKeys, Queue};

fn allows(grants: &[Grant], transaction: &Transaction) -> bool {
    let caller: Principal = "shop.client".parse().unwrap();
    let permissions = Permissions { session: Some(LogIndex::new(7)), ..Permissions::new(&caller, grants) };
    check_command(&permissions, &transaction.encode()).is_ok()
}

fn may_read(grants: &[Grant], keys: Range) -> bool {
    let caller: Principal = "shop.client".parse().unwrap();
    let after = LogIndex::default();
    let scan = Scan::of(keys.clone());
    let queries =
        [Query::Scan(scan.clone()), Query::Count(keys.clone()), Query::Watch { range: keys, after }];
    let verdicts = queries.map(|it| check_query(&Permissions::new(&caller, grants), &it.encode()).is_ok());
    assert_eq!(verdicts, [allows(grants, &Transaction::new().then(Operation::Scan(scan))); 3]);
    verdicts[0]
}

#[test]
fn a_range_must_lie_within_one_grant() {
    let grants = [Grant::new(Access::Read, Resource::Key, "shop/")];
    let next_page = Range::prefix("shop/").starting_at("shop/m".into());
    for keys in [Range::key("shop/a"), Range::prefix("shop/"), Range::between("shop/a", "shop/z"), next_page]
    {
        assert!(may_read(&grants, keys.clone()), "{keys:?}");
    }
    let open_end = Range::all().starting_at("shop/".into());
    for keys in
        [Range::key("shop"), Range::prefix("shop"), Range::between("shop/", "shop0a"), Range::all(), open_end]
    {
        assert!(!may_read(&grants, keys.clone()), "{keys:?}");
    }
}

#[test]
fn every_part_of_a_transaction_needs_its_permission() {
    let grants =
        [Grant::new(Access::Write, Resource::Key, "own/"), Grant::new(Access::Read, Resource::Key, "read/")];
    let allowed = Transaction::new().when("read/a", Test::Present).then(Operation::put("own/a", "1"));
    assert!(allows(&grants, &allowed.clone().otherwise(Operation::get("read/a"))));
    assert!(!allows(&grants, &allowed.clone().when("secret", Test::Value("guess".into()))));
    for operation in [Operation::put("read/a", "1"), Operation::delete("read/a"), Operation::get("secret")] {
        assert!(!allows(&grants, &allowed.clone().then(operation.clone())), "{operation:?}");
        assert!(!allows(&grants, &allowed.clone().otherwise(operation.clone())), "{operation:?}");
    }
    let caller: Principal = "shop.client".parse().unwrap();
    let permissions = Permissions::new(&caller, &grants);
    let key = Bytes::from("read/a");
    let exchange = Command::CompareAndSet { key: key.clone(), expected: None, value: key.clone() };
    let commands = [Command::Get { key }.encode(), exchange.encode(), "\u{7f}".into()];
    assert_eq!(commands.map(|bytes| check_command(&permissions, &bytes).is_ok()), [true, false, false]);
}

#[test]
fn system_keys_need_the_grant_for_their_lock_or_group() {
    let lock = |name| Range::prefix(Queue::Lock.prefix(name));
    let group = |name| GroupKeys::new(name, "orders");
    let keys = [Grant::new(Access::Write, Resource::Key, "")];
    assert!(may_read(&keys, Range::all()));
    assert!(![lock("shop/a"), group("shop/a").positions()].into_iter().any(|range| may_read(&keys, range)));
    assert!(!allows(&keys, &Transaction::new().then(Operation::delete(Queue::Lock.prefix("a") + "1"))));
    assert!(may_read(
        &[Grant::new(Access::Read, Resource::Key, SYSTEM_PREFIX)],
        Range::prefix(SYSTEM_PREFIX)
    ));

    let grants = Grant::all(Access::Write, "shop/");
    for keys in [lock("shop/a"), lock("shop/a/b"), group("shop/a").members(), group("shop/%").positions()] {
        assert!(may_read(&grants, keys.clone()), "{keys:?}");
    }
    let beyond = Range::between(Queue::Lock.prefix("shop/a"), "rivven/lock/9");
    let disguised = Range::prefix("rivven/lock/4/shop/");
    for keys in [
        lock("shop"),
        beyond,
        disguised,
        group("shop").members(),
        group("shop%2F").members(),
        GroupKeys::all_positions(),
    ] {
        assert!(!may_read(&grants, keys.clone()), "{keys:?}");
    }
    let describe = |session| {
        Transaction::new().then(Operation::hold(system::description_key(LogIndex::new(session)), "me"))
    };
    assert_eq!([7, 8].map(|session| allows(&grants, &describe(session))), [true, false]);
}
