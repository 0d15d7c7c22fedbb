//! Rights that change under running clients, and sessions that an operator ends.

use std::io::Write as _;
use std::process::Stdio;
use std::time::Duration;

use rivven_cluster::ClientError;
use rivven_cluster::access::DenialKind;
use rivven_cluster::kv::Range;
use serde_json::Value;
use tokio::time::timeout;

use super::Site;
use crate::partitions_cli::fed;

const HOUR: Duration = Duration::from_secs(3600);
const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn client_learns_why_it_has_no_access_and_resumes_when_that_returns() {
    let site = Site::start();
    let issue = "access issue shop.client --authority .";
    site.allows("node", issue);
    let client = site.client("shop.client");
    let mut watch = client.watch(Range::prefix("shop/"), None).await.expect("a watch");
    let mut next_key = async || loop {
        if let Some(change) = watch.next().await?.changes.pop() {
            return Ok::<_, ClientError>(change.key);
        }
    };
    for (kind, take, give) in [
        (DenialKind::Permission, "access restrict shop.client --nothing", "access unrestrict shop.client"),
        (DenialKind::Revoked, "access revoke shop.client", "access reinstate shop.client"),
        (DenialKind::Revoked, "access revoke --certificate shop.client.pem", issue),
        (DenialKind::Expired, &format!("{issue} --ttl 8s"), issue),
    ] {
        // Except in the first round, this waits for the release that was denied.
        let locked = timeout(MINUTE, client.lock("job", HOUR)).await;
        let guard = locked.expect("the last guard is released").expect("a lock");
        site.allows("node", take);
        let error = timeout(MINUTE, next_key()).await.expect("the watch fails").expect_err("no access");
        assert_eq!(error.denial(), Some(kind), "{take}: {error}");
        timeout(MINUTE, guard.lost()).await.expect("the holder learns of its loss");
        drop(guard);
        for _ in 0..6 {
            let brief = client.with_timeout(Duration::from_millis(400)).get("shop/missed").await;
            assert_eq!(brief.as_ref().map_err(ClientError::denial), Err(Some(kind)), "{take}: {brief:?}");
        }
        site.allows("node", "kv put shop/missed yes");
        site.allows("node", give);
        assert_eq!(next_key().await.expect("the watch resumes"), "shop/missed");
    }
}

#[test]
fn new_grants_leave_no_record_of_a_producer_unknown() {
    let site = Site::start();
    site.issue("shop.client");
    site.allows("node", "topic create orders --partitions 3");
    let mut command = site.command("produce orders --acks leader --config shop.client.pem");
    let mut producer = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("it runs");
    let mut input = producer.stdin.take().expect("a pipe");
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for number in 0..8 {
                site.allows(
                    "node",
                    &format!("access restrict shop.client --write topic=orders --read key:{number}"),
                );
            }
        });
        while !changes.is_finished() {
            input.write_all(b"tea\n").expect("the producer runs");
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    drop(input);
    assert!(producer.wait().expect("a child").success());
}

#[test]
fn operator_sees_and_ends_sessions() {
    let mut site = Site::start();
    site.issue("shop.client");
    site.spawn(10, "lock stock --json --ttl 1h --config shop.client.pem -- sleep 1000");
    site.logs(&[10], &["held"]);
    site.refuses("shop.client", "session end shop.client", "operator");
    site.refuses("node", "session end shoop.client", "no open session");
    site.allows("node", "session end shop.client");
    let listed: Value =
        serde_json::from_str(&site.allows("node", "session list shop.client --json")).expect("JSON");
    assert!(listed[0]["ended"] == true && listed[0]["locks"][0]["name"] == "stock", "{listed}");
    site.allows("node", &format!("session end {} --unsafe", listed[0]["id"]));
    site.logs(&[10], &["\"lost\""]);
    site.allows("node", "lock stock -- true");
    site.logs(&[1, 2, 3], &["INFO", "audit", "operator", "session"]);
}

#[test]
fn grants_are_changed_one_by_one_and_mistakes_are_visible() {
    let site = Site::start();
    assert!(site.allows("node", "access issue shop.client --authority .").contains("full access"));
    site.refuses("node", "access grant shop.client --read key:a", "not restricted");
    assert_eq!(site.notes("access restrict shop.client --write topic=orders"), "");
    site.allows("node", "access grant shop.client --write group:shop-");
    site.allows("shop.client", "topic create orders --partitions 1");
    site.refuses("shop.client", "topic create orders-secret --partitions 1", "may not write");
    fed(&["produce", "orders", "--config", &site.0.config(1)], "tea\n");
    site.allows("shop.client", "consume orders --group shop-a");
    site.allows("node", "consume orders --group billing");
    let groups = site.allows("shop.client", "group list");
    assert!(groups.contains("shop-a") && !groups.contains("billing"), "{groups}");

    site.refuses("node", "access withdraw shop.client --write group:shop", "has no grant");
    site.allows("node", "access withdraw shop.client --write group:shop-");
    assert_eq!(site.allows("shop.client", "access show"), "shop.client: write topic=\"orders\"\n");
    for (line, note) in [
        ("access restrict shoop.client --nothing", "never seen"),
        ("access revoke shoop.client", "never seen"),
        ("access revoke --certificate 000102030405060708090a0b0c0d0e0f", "never seen"),
        ("access issue shoop.client --authority .", "is revoked"),
        ("access issue other.client --authority . --ttl 6m", "minutes"),
        ("access grant shop.client --read key:", "matches everything"),
    ] {
        assert!(site.notes(line).contains(note), "{line}");
    }
    site.allows("shop.client", "topic delete orders");
    site.logs(&[1, 2, 3], &["audit", "DeleteTopic", "orders"]);
}
