//! Nodes on machines of their own: real processes with real names, files and outputs, in a network in which name servers
//! fail, addresses change, and certificates are replaced.
//!
//! This needs root, and a system that allows network namespaces. Otherwise each test says that it is left out.

mod joining;
mod kubelet;
mod lab;
mod names;
mod wildcard;

use std::time::Duration;

use self::lab::{Host, Lab, copy, until};

use crate::commands::succeeded;
use crate::support::PROGRAM;

/// Three machines whose nodes list each other. Node N has the address 10.77.0.1N.
fn three(lab: &Lab) -> [Host; 3] {
    lab.names.set("node1", &[11]);
    lab.names.set("node2", &[12]);
    lab.names.set("node3", &[13]);
    let hosts = [1, 2, 3].map(|number| lab.host(number, 10 + number));
    hosts[0].configure(&["node2", "node3"]);
    hosts[1].configure(&["node1", "node3"]);
    hosts[2].configure(&["node1", "node2"]);
    hosts
}

fn put(host: &Host, value: &str) {
    succeeded(&host.rivven(&["kv", "put", "key", value]));
}

fn get(host: &Host) -> String {
    succeeded(&host.rivven(&["kv", "get", "key"])).trim().to_owned()
}

/// Each lookup takes five seconds then, longer than any attempt to connect.
#[test]
fn cluster_bootstraps_and_runs_while_the_first_dns_server_is_down() {
    let Some(lab) = Lab::open() else { return };
    lab.name_servers[0].silence(true);
    let mut hosts = three(&lab);
    for host in hosts.iter_mut() {
        host.start(true);
    }
    let leader = hosts[0].leader();
    put(&hosts[1], "1");
    let place = usize::try_from(leader - 1).expect("a node");
    hosts[place].stop("-KILL");
    hosts[place].start(true);
    hosts[place].leader();
    assert_eq!(get(&hosts[place]), "1");
}

/// The first node has no peers, and its name still leads to the address that it had before.
#[test]
fn founding_node_with_stale_dns_bootstraps_no_second_cluster_after_disk_loss() {
    let Some(lab) = Lab::open() else { return };
    let mut hosts = three(&lab);
    hosts[0].configure(&[]);
    hosts[1].configure(&["node1"]);
    hosts[0].start(true);
    hosts[0].leader();
    hosts[1].start(true);
    hosts[1].leader();
    hosts[0].stop("-KILL");
    let mut wiped = lab.host(1, 21);
    wiped.data = "data-new".to_owned();
    wiped.configure(&[]);
    wiped.start(true);
    until("the reason", || wiped.output().contains("will not bootstrap a cluster").then_some(()));
    std::thread::sleep(Duration::from_secs(5));
    assert!(wiped.status().is_null() || wiped.status()["raft"].is_null(), "{}", wiped.status());
    lab.names.set("node1", &[21]);
    until("the members", || wiped.output().contains("data directory is empty").then_some(()));
    assert!(!wiped.output().contains("the cluster has formed; its voters are 1\nthe cluster has formed"));
}

/// As with a headless service of Kubernetes, whose name has the addresses of all nodes.
#[test]
fn node_joins_through_a_dns_name_that_also_resolves_to_itself() {
    let Some(lab) = Lab::open() else { return };
    let mut hosts = three(&lab);
    lab.names.set("rivven", &[12, 11, 13]);
    hosts[0].configure(&[]);
    hosts[1].configure(&["rivven"]);
    hosts[0].start(true);
    hosts[0].leader();
    hosts[1].start(true);
    assert_eq!(hosts[1].leader(), 1);
    assert!(!hosts[1].output().contains("this node itself"), "{}", hosts[1].output());
}

#[test]
fn node_that_restarts_at_a_new_address_is_found_through_dns() {
    let Some(lab) = Lab::open() else { return };
    let mut hosts = three(&lab);
    for host in hosts.iter_mut() {
        host.start(true);
    }
    hosts[0].leader();
    put(&hosts[0], "before");
    hosts[2].stop("-TERM");
    let mut moved = lab.host(3, 33);
    lab.names.set("node3", &[33]);
    moved.start(true);
    moved.leader();
    // With the moved node, the two are a majority.
    hosts[1].stop("-KILL");
    put(&moved, "after");
    assert_eq!(get(&hosts[0]), "after");
}

/// The steps of the manual, and then an interruption of all connections.
#[test]
fn ca_is_rotated_while_the_nodes_run() {
    let Some(lab) = Lab::open() else { return };
    let mut hosts = three(&lab);
    for host in hosts.iter_mut() {
        host.start(true);
    }
    hosts[0].leader();
    let live = lab.folder.path().join("certs");
    let new = lab.folder.path().join("new");
    let out = new.display().to_string();
    let made = std::process::Command::new(PROGRAM)
        .args(["certs", "--cluster", "demo", "--nodes", "1,2,3", "--out", &out])
        .output();
    assert!(made.expect("it runs").status.success());
    let renewed = |times: usize| {
        until("new certificates", || {
            let count = |host: &Host| host.output().matches("the certificates were renewed").count();
            hosts.iter().all(|host| count(host) >= times).then_some(())
        });
    };
    let authority = |path: &std::path::Path| std::fs::read_to_string(path.join("ca.pem")).expect("a file");
    let both = authority(&live) + &authority(&new);
    std::fs::write(live.join("ca.pem"), &both).expect("a writable folder");
    renewed(1);
    copy(&new, &live);
    std::fs::write(live.join("ca.pem"), &both).expect("a writable folder");
    renewed(2);
    std::fs::copy(new.join("ca.pem"), live.join("ca.pem")).expect("a writable folder");
    renewed(3);
    for host in hosts.iter() {
        host.shell("ip link set up0 down");
    }
    std::thread::sleep(Duration::from_secs(3));
    for host in hosts.iter() {
        host.shell("ip link set up0 up");
    }
    for host in hosts.iter() {
        host.leader();
    }
    put(&hosts[0], "1");
}

/// Nothing reads the output of the nodes, their certificates are on a file system that does not answer, and their network
/// drops packets.
#[test]
fn nodes_keep_running_while_external_dependencies_hang() {
    let Some(lab) = Lab::open() else { return };
    let mut hosts = three(&lab);
    for host in hosts.iter_mut() {
        host.start(false);
    }
    hosts[0].leader();
    // The commands read the same files, so they use a copy.
    let live = lab.folder.path().join("certs");
    let copied = lab.folder.path().join("copy");
    copy(&live, &copied);
    std::fs::remove_file(live.join("ca.pem")).expect("a writable folder");
    hosts[0].shell(&format!("mkfifo {}", live.join("ca.pem").display()));
    for host in &hosts {
        // Bursts are cut off after two packets.
        host.shell("tc qdisc add dev up0 root tbf rate 20mbit burst 3k latency 1ms || true");
        host.use_certificates("copy");
    }
    lab.name_servers[0].silence(true);
    std::thread::sleep(Duration::from_secs(5));
    for (number, host) in hosts.iter().enumerate() {
        put(host, &number.to_string());
        assert_eq!(get(host), number.to_string());
    }
    for host in hosts.iter_mut() {
        host.stop("-TERM");
    }
}
