//! Nodes that listen on a wildcard, and derive the address that they advertise.

use rivven_cluster::{RaftConfig, RaftNode, SwimConfig, SwimNode};
use tokio::runtime::Runtime;

use super::lab::{Lab, until};
use crate::commands::succeeded;

/// All files list all nodes. The first node starts before its peers have names, as the first of several containers does.
#[test]
fn three_hosts_form_a_cluster_from_the_short_file() {
    let Some(lab) = Lab::open() else { return };
    let mut hosts = [1, 2, 3].map(|number| lab.host(number, 10 + number));
    for (number, host) in (1..).zip(&mut hosts) {
        lab.names.set(&format!("node{number}"), &[10 + number]);
        host.configure_briefly(r#""node1:9093", "node2:9093", "node3:9093""#);
        host.start(true);
        let line = format!("advertises 10.77.0.1{number}:9093");
        until(&line, || host.output().contains(&line).then_some(()));
    }
    hosts[0].leader();
    until("three active nodes", || {
        let list = String::from_utf8(hosts[1].rivven(&["node", "list"]).stdout).unwrap();
        (list.matches("active").count() >= 3).then_some(())
    });
    succeeded(&hosts[2].rivven(&["topic", "create", "orders", "--partitions", "3"]));
    let backup = lab.folder.path().join("backup").display().to_string();
    succeeded(&hosts[0].rivven(&["backup", "--out", &backup]));
}

#[test]
fn ambiguous_address_is_refused_together_with_the_missing_certificates() {
    let Some(lab) = Lab::open() else { return };
    let host = lab.host(9, 19);
    host.shell("ip address add 10.88.0.19/24 dev up0");
    host.configure_briefly("\"10.77.0.11:9093\", \"10.88.0.12:9093\"");
    let error = String::from_utf8(host.rivven(&["check"]).stderr).unwrap();
    for part in ["advertise_address", "10.77.0.19, 10.88.0.19", "node-9.pem"] {
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn three_gossip_members_meet_from_the_short_configuration() {
    let Some(lab) = Lab::open() else { return };
    let hosts = [1, 2, 3].map(|number| lab.host(number, 10 + number));
    let members = hosts.each_ref().map(|host| {
        host.inside(|| {
            let known_peers = vec!["10.77.0.11:7946".parse().unwrap()];
            let config = SwimConfig {
                bind_addr: "0.0.0.0:7946".parse().unwrap(),
                known_peers,
                ..SwimConfig::default()
            };
            let runtime = Runtime::new().unwrap();
            (runtime.block_on(SwimNode::new(config)).unwrap(), runtime)
        })
    });
    for (number, (member, runtime)) in (1..).zip(&members) {
        assert_eq!(member.address().to_string(), format!("10.77.0.1{number}:7946"));
        until("three members", || (runtime.block_on(member.members()).unwrap().len() == 3).then_some(()));
    }
}

#[test]
fn raft_nodes_advertise_no_wildcard() {
    let Some(lab) = Lab::open() else { return };
    let hosts = [1, 2].map(|number| lab.host(number, 10 + number));
    let nodes = [(1, 2), (2, 1)].map(|(own, peer): (u8, u8)| {
        hosts[usize::from(own) - 1].inside(|| {
            let addresses =
                [(own.into(), "0.0.0.0:9093".to_owned()), (peer.into(), format!("10.77.0.1{peer}:9093"))]
                    .into();
            let config = RaftConfig {
                node_id: own.into(),
                peers: vec![peer.into()],
                addresses,
                ..RaftConfig::default()
            };
            let runtime = Runtime::new().unwrap();
            (runtime.block_on(RaftNode::new(config)).unwrap(), runtime)
        })
    });
    let (node, runtime) = &nodes[0];
    runtime.block_on(node.wait_ready()).unwrap();
    until("both addresses", || {
        let members = runtime.block_on(node.client().members()).ok()?.members;
        members
            .iter()
            .filter_map(|member| Some(member.address.as_ref()?.as_str()))
            .eq(["10.77.0.11:9093", "10.77.0.12:9093"])
            .then_some(())
    });
}
