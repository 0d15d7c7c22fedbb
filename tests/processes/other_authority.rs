//! Two processes with the default `RaftConfig` each have their own CA, and say so although they have no subscriber.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use rivven_cluster::{RaftConfig, RaftNode};

use crate::support::ports::free_address;

const CHILD: &str = "RIVVEN_OTHER_AUTHORITY_CHILD";

async fn start(node_id: u64, addresses: &str) -> RaftNode {
    let addresses = (1..).zip(addresses.split(' ').map(str::to_owned)).collect();
    let config = RaftConfig { node_id, peers: vec![3 - node_id], addresses, ..RaftConfig::default() };
    RaftNode::new(config).await.expect("a free port")
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_readiness_names_the_other_authority() {
    if let Ok(addresses) = std::env::var(CHILD) {
        let node = start(1, &addresses).await;
        tokio::time::timeout(Duration::from_secs(60), node.wait_ready()).await.unwrap_err();
        return;
    }
    let addresses = format!("{} {}", free_address(), free_address());
    let _peer = start(2, &addresses).await;
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "other_authority::wait_for_readiness_names_the_other_authority"])
        .env(CHILD, addresses);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
    let line = lines.find(|line| line.contains("node 1 is not ready") && line.contains("CA"));
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(line.is_some());
}
