//! A client that may produce to a topic, and do nothing else with it.

use super::Site;
use crate::commands::with_input;
use crate::partitions_cli::fed;
use crate::support::text;

#[test]
fn producer_only_appends_also_after_a_restart_from_a_snapshot() {
    let mut site = Site::start();
    site.issue("shop.client");
    for topic in ["orders", "orders-secret"] {
        site.allows("node", &format!("topic create {topic} --partitions 2"));
    }
    site.refuses("node", "access restrict shop.client --produce key:a", "expected topic=NAME");
    site.allows("node", "access restrict shop.client --produce topic=orders");
    site.allows("node", "access grant shop.client --read key=mode --produce topic:log- --read key:config/");
    let grants =
        r#"shop.client: read key:"config/", read key="mode", produce topic="orders", produce topic:"log-""#;
    let file = site.0.folder.path().join("shop.client.pem").display().to_string();
    let check = |site: &Site| {
        assert_eq!(site.allows("shop.client", "access show").trim(), grants);
        assert!(site.allows("node", "access list").starts_with(grants));
        fed(&["produce", "orders", "--config", &file], "tea\n");
        let other = with_input(["produce", "orders-secret", "--config", &file], b"tea\n");
        assert!(text(&other.stderr).contains("may not write topic"), "{}", text(&other.stderr));
        for line in [
            "topic delete orders",
            "topic trim orders --partition 0 --before 1",
            "topic configure orders --keep-bytes 1000",
            "topic configure orders --replicas 2",
            "topic extend orders --by 1",
            "topic create log-new --partitions 1",
            "consume orders",
        ] {
            site.refuses("shop.client", line, "shop.client may not");
        }
    };
    check(&site);

    for node in 1..=3 {
        site.succeeds(&format!("snapshot --config {node}.yaml"));
    }
    for node in 1..=3 {
        site.0.kill(node);
    }
    for node in 1..=3 {
        site.spawn(node, &format!("run --config {node}.yaml"));
    }
    check(&site);
    assert_eq!(site.allows("node", "consume orders").lines().count(), 2);

    site.allows("node", "access withdraw shop.client --produce topic=orders");
    let withdrawn = with_input(["produce", "orders", "--config", &file], b"tea\n");
    assert!(text(&withdrawn.stderr).contains("may not write topic"), "{}", text(&withdrawn.stderr));
}
