//! Tests of names and of the policy.

use super::principal::Caller;
use super::*;
use crate::base::codec;
use crate::base::features::ACCESS_CHANGES;

fn name(text: &str) -> Principal {
    text.parse().unwrap()
}

#[test]
fn names_round_trip_as_text_and_as_bytes() {
    let longest = format!("{}.client", "a".repeat(63));
    for text in ["shop.client", "a-1.operator", "client", "operator", "node-3", "client.client", &longest] {
        assert_eq!(name(text).to_string(), text);
        assert_eq!(codec::decode(&codec::encode(&name(text))), Ok(name(text)));
    }
    let too_long = format!("a{longest}");
    for text in [
        "",
        "shop",
        ".client",
        "Shop.client",
        "a.b.client",
        "a.node-3",
        "node-0",
        "-a.client",
        "a\n.client",
        &too_long,
    ] {
        assert_eq!(text.parse::<Principal>(), Err(ParseError::Principal), "{text:?}");
    }
    assert!(codec::decode::<Principal>(&codec::encode(&(Caller::Client, "a\nb"))).is_err());
}

#[test]
fn certificate_ids_round_trip() {
    let id = CertificateId::from(core::array::from_fn(|at| u8::try_from(at).unwrap()));
    assert_eq!(id.to_string(), "000102030405060708090a0b0c0d0e0f");
    assert_eq!(id.to_string().to_uppercase().parse(), Ok(id));
    assert_eq!(codec::decode(&codec::encode(&id)), Ok(id));
    assert!(
        ["0f", &format!("+{}", "0".repeat(31))].iter().all(|text| text.parse::<CertificateId>().is_err())
    );
}

#[test]
fn the_grants_of_the_unnamed_client_are_the_default() {
    let mut policy = Policy::default();
    let public = Grant::all(Access::Read, "public/");
    policy.apply(&Change::Restrict(name("client"), public.clone()));
    policy.apply(&Change::Restrict(name("none.client"), Vec::new()));
    policy.apply(&Change::Restrict(name("admin.client"), Grant::all(Access::Write, "")));
    let grants = ["client", "new.client", "none.client", "admin.client", "operator", "node-1"];
    let grants = grants.map(|text| policy.grants_of(&name(text)));
    assert_eq!(grants, [Some(&public[..]), Some(&public), Some(&[]), None, None, None]);
    policy.apply(&Change::Unrestrict(name("none.client")));
    assert_eq!(policy.grants_of(&name("none.client")), Some(&public[..]));
}

#[test]
fn a_full_policy_can_still_be_changed() {
    let mut policy = Policy::default();
    let restrict = |number: usize| Change::Restrict(name(&format!("{number}.client")), Vec::new());
    for number in 0..1024 {
        policy.apply(&restrict(number));
    }
    let revoke = |number: u128| Change::Revoke(Revocation::Certificate(number.to_le_bytes().into()));
    for number in 1..16_384 {
        policy.apply(&revoke(number));
    }
    let check = |change| policy.check_change(&name("operator").role().into(), &change, |_| false);
    assert_eq!([restrict(1024), restrict(7)].map(check), [Err(PolicyError::Full), Ok(())]);
    assert_eq!(check(Change::Revoke(Revocation::Name(name("7.client")))), Ok(()));
    let long = Grant::all(Access::Read, &"a".repeat(129));
    assert_eq!(check(Change::Restrict(name("7.client"), long)), Err(PolicyError::TooLarge));
    policy.apply(&revoke(0));
    let check = |change| policy.check_change(&name("operator").role().into(), &change, |_| false);
    assert_eq!([revoke(16_384), revoke(7)].map(check), [Err(PolicyError::Full), Ok(())]);
    assert_eq!(check(Change::Restrict(name("node-1"), Vec::new())), Err(PolicyError::NotAClient));
}

#[test]
fn a_denial_keeps_a_name_on_one_short_line() {
    let denial =
        Permissions::new(&name("shop.client"), &[]).require(Access::Read, Resource::Key, "a\n".repeat(5000));
    let text = denial.unwrap_err().to_string();
    assert!(text.starts_with(r#"shop.client may not read key "a\na\n"#) && text.len() < 400, "{text}");
}

#[test]
fn duplicate_grants_survive_a_split_and_a_join() {
    let exact = Grant::exact(Access::Write, Resource::Topic, "orders");
    let prefix = Grant::new(Access::Read, Resource::Key, "shop/");
    let mut policy = Policy::default();
    policy.apply(&Change::Restrict(name("shop.client"), vec![exact.clone(), prefix.clone(), exact, prefix]));
    let mut joined = policy.clone();
    let changes = joined.split_off_grants(ACCESS_CHANGES);
    joined.rejoin_grants(&changes);
    assert_eq!(joined, policy);
}

#[test]
fn produce_grant_allows_only_producing_and_needs_level_7_in_every_change() {
    let shop = name("shop.client");
    let allowed = |grant: Grant| {
        [
            (Access::Write, Resource::Produce),
            (Access::Read, Resource::Topic),
            (Access::Write, Resource::Topic),
        ]
        .map(|(access, resource)| {
            Permissions::new(&shop, core::slice::from_ref(&grant))
                .require_name(access, resource, "orders")
                .is_ok()
        })
    };
    assert_eq!(allowed(Grant::new(Access::Write, Resource::Produce, "or")), [true, false, false]);
    assert_eq!(allowed(Grant::exact(Access::Write, Resource::Produce, "or")), [false, false, false]);
    assert_eq!(allowed(Grant::new(Access::Read, Resource::Produce, "")), [false, false, false]);
    assert_eq!(allowed(Grant::new(Access::Read, Resource::Topic, "")), [false, true, false]);
    assert_eq!(allowed(Grant::new(Access::Write, Resource::Topic, "")), [true, true, true]);

    let grants = vec![Grant::new(Access::Write, Resource::Produce, "")];
    assert!(Permissions::new(&shop, &grants).grants.is_empty());
    for change in [Change::Restrict, Change::Grant, Change::Withdraw] {
        assert_eq!(change(shop, grants.clone()).required_level(), 7);
    }
}

#[test]
fn exact_grant_matches_one_name_and_never_passes_for_a_prefix() {
    let shop = name("shop.client");
    let grants = [Grant::exact(Access::Write, Resource::Topic, "orders")];
    let permissions = Permissions::new(&shop, &grants);
    let is_allowed = |topic| permissions.require_name(Access::Read, Resource::Topic, topic).is_ok();
    assert_eq!(["orders", "orders-secret", "order"].map(is_allowed), [true, false, false]);
    assert!(permissions.require(Access::Read, Resource::Topic, "orders").is_err());
    assert!(
        permissions.grants.is_empty() && permissions.prefixes(Access::Read, Resource::Topic).count() == 0
    );
    assert!(codec::decode::<(Access, Resource, String)>(&codec::encode(&grants[0])).is_err());
    assert_eq!(codec::decode(&codec::encode(&grants)), Ok(grants));
}

#[test]
fn grant_for_a_prefix_keeps_its_released_encodings() {
    let grant = Grant::new(Access::Write, Resource::Lock, "a");
    assert_eq!(codec::encode(&grant), codec::encode(&(Access::Write, Resource::Lock, "a")));
    assert_eq!(
        serde_json::to_string(&grant).unwrap(),
        r#"{"access":"write","resource":"lock","prefix":"a"}"#
    );
}

#[test]
fn single_grants_are_changed_from_those_that_a_client_inherits() {
    let mut policy = Policy::default();
    let shop = name("shop.client");
    let [public, own] =
        ["public/", "shop/"].map(|prefix| vec![Grant::new(Access::Read, Resource::Key, prefix)]);
    let grant = Change::Grant(shop, own.clone());
    assert_eq!(
        policy.check_change(&Caller::Operator.into(), &grant, |_| false),
        Err(PolicyError::Unrestricted)
    );
    for change in [Change::Restrict(name("client"), public.clone()), grant.clone(), grant] {
        policy.apply(&change);
    }
    let both = [public, own].concat();
    assert_eq!(policy.grants_of(&shop), Some(&both[..]));
    policy.apply(&Change::Withdraw(shop, both));
    assert_eq!(policy.grants_of(&shop), Some(&[][..]));
}

#[test]
fn a_key_cannot_change_the_kind_of_a_denial() {
    let mut policy = Policy::default();
    let shop = name("shop.client");
    policy.apply(&Change::Revoke(Revocation::Name(shop)));
    let revoked = policy.check_revocations(&Sender::new(shop, None)).unwrap_err().to_string();
    let denied = Permissions::new(&shop, &[]).require(Access::Read, Resource::Key, &revoked).unwrap_err();
    let kinds = [revoked, denied.to_string()].map(|text| DenialKind::of(&text));
    assert_eq!(kinds, [DenialKind::Revoked, DenialKind::Permission]);
}

#[test]
fn refused_connection_is_expired_or_untrusted() {
    let kind = |reason: &str| DenialKind::of(&Denial::certificate_refused(reason).to_string());
    assert_eq!(kind("the certificate has expired"), DenialKind::Expired);
    assert_eq!(kind("unknown issuer \"has expired\""), DenialKind::Untrusted);
}
