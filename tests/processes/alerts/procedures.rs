//! No routine procedure of the manual raises a critical alert, or leaves any alert behind.

use std::fs;
use std::time::Duration;

use super::prometheus::{LONGEST, Prometheus};
use crate::commands::succeeds;
use crate::site::Site;
use crate::support::ports::free_address;
use crate::waiting::until_json;

/// Time in which Prometheus scrapes and evaluates what a procedure has left.
const SCRAPED: Duration = Duration::from_secs(3);
/// The manual's pause after each step of replacing the CA.
const CA_STEP: Duration = Duration::from_secs(10);

/// Sets three voters up under the eyes of Prometheus, with a topic.
fn watched_site() -> Option<(Site, Prometheus)> {
    let (mut site, token) = Site::init();
    site.run(1);
    let prometheus = Prometheus::start(&site)?;
    for host in [2, 3] {
        site.join(host, &token);
        site.spawn(host);
    }
    site.command(1, &["health", "--tolerates", "1", "--wait"]);
    site.command(1, &["topic", "create", "orders", "--partitions", "6"]);
    site.produce("orders", &"a record\n".repeat(100));
    prometheus.await_quiet("the setup", SCRAPED);
    Some((site, prometheus))
}

fn restart(site: &mut Site, host: u64) {
    site.command(1, &["health", "--can-stop", &host.to_string(), "--wait"]);
    site.stop(host);
    site.run(host);
}

fn assert_stays_quiet(prometheus: &Prometheus) {
    prometheus.await_quiet("all procedures", LONGEST);
    let misleading = prometheus.fired("alertname=~\"RivvenLeaderUnstable|RivvenOverloaded\"");
    assert!(misleading.is_empty(), "{misleading:?}");
    // With its shipped durations, `RivvenPeersTurnedAway` needs more than 0.1 rejections per second for five minutes.
    assert_eq!(prometheus.query("max_over_time(rivven_turned_away_total[1h]) >= 30"), Some(Vec::new()));
}

#[test]
fn maintenance_of_the_nodes_leaves_no_alert() {
    let Some((mut site, prometheus)) = watched_site() else { return };
    for host in 1..=3 {
        restart(&mut site, host);
    }
    site.command(1, &["node", "features", "--raise"]);
    prometheus.await_quiet("a rolling restart", SCRAPED);

    for to in ["1", "2", "3"].repeat(3) {
        site.command(1, &["transfer", "--to", to]);
    }
    site.command(1, &["member", "demote", "3"]);
    site.command(1, &["member", "promote", "3"]);
    site.command(1, &["snapshot"]);
    site.command(1, &["backup", "--out", &site.nodes.path("prod.backup")]);
    prometheus.await_quiet("changes of the roles, and a backup", SCRAPED);

    site.command(1, &["health", "--can-stop", "2", "--wait"]);
    site.stop(2);
    let moved = format!("127.0.0.1:{}", free_address().port());
    let file = fs::read_to_string(site.config(2)).unwrap();
    fs::write(site.config(2), file.replace(&site.address(2), &moved)).unwrap();
    site.run(2);
    site.command(1, &["health", "--wait"]);
    prometheus.await_quiet("a new address", SCRAPED);

    for host in 1..=3 {
        let authority = site.path(1, "authority");
        site.command(host, &["access", "issue", &format!("node-{host}"), "--authority", &authority]);
    }
    prometheus.await_quiet("a renewal", SCRAPED);
    replace_ca(&site, &prometheus);
    site.command(1, &["health"]);
    assert_stays_quiet(&prometheus);
}

fn replace_ca(site: &Site, prometheus: &Prometheus) {
    let new = |name: &str| site.nodes.path(&format!("new/{name}"));
    succeeds(&["certs", "--cluster", "prod", "--out", &new(""), "--nodes", "1,2,3"]);
    let [old_ca, new_ca] =
        [site.path(1, "ca.pem"), new("ca.pem")].map(|path| fs::read_to_string(path).unwrap());
    let trust = |authorities: &str| {
        for host in 1..=3 {
            fs::write(site.path(host, "ca.pem"), authorities).unwrap();
        }
    };
    trust(&(old_ca + &new_ca));
    prometheus.await_quiet("adding a CA", CA_STEP);
    for ending in ["pem", "key"] {
        for host in 1..=3 {
            fs::copy(new(&format!("node-{host}.{ending}")), site.path(host, &format!("node.{ending}")))
                .unwrap();
        }
        fs::copy(new(&format!("operator.{ending}")), site.path(1, &format!("operator.{ending}"))).unwrap();
        fs::copy(new(&format!("ca.{ending}")), site.path(1, &format!("authority/ca.{ending}"))).unwrap();
    }
    prometheus.await_quiet("the certificates of a new CA", CA_STEP);
    trust(&new_ca);
    prometheus.await_quiet("removing a CA", SCRAPED);
}

#[test]
fn changes_of_the_hosts_leave_no_alert() {
    let Some((mut site, prometheus)) = watched_site() else { return };
    site.join_with(4, &[]);
    site.run(4);
    site.command(1, &["plan", "start"]);
    site.command(1, &["health", "--wait"]);
    prometheus.await_quiet("adding a node", SCRAPED);

    site.command(1, &["node", "drain", "2"]);
    until_json(&["health"], &site.config(1), |health| health["members"][1]["state"] == "drained");
    site.command(2, &["leave"]);
    assert_eq!(site.nodes.ends(2), Some(0));
    prometheus.await_quiet("removing a node", SCRAPED);

    // The drill runs on the retired host, which nodes 3 and 4 still have among their peers.
    let backup = site.nodes.path("prod.backup");
    site.command(1, &["backup", "--out", &backup]);
    site.restore(&backup, 5, &site.address(2), &["--independent"]);
    site.run(5);
    restart(&mut site, 4);
    // The warning takes longer to fire than the critical alert for a split brain would.
    prometheus.await_firing("RivvenPeerUnreachable");
    site.stop(5);
    prometheus.await_quiet("testing a backup", SCRAPED);

    site.nodes.kill(3);
    fs::remove_dir_all(site.path(3, "")).unwrap();
    assert!(site.join_with(3, &[]).contains("It replaces node 3"));
    site.spawn(3);
    site.command(1, &["health", "--wait"]);
    prometheus.await_quiet("replacing a disk", SCRAPED);
    assert_stays_quiet(&prometheus);
}
