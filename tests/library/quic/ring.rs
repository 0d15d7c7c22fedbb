//! `partitioning.virtual_nodes` sizes the ring of a new cluster, and never that of an existing one.

use std::fs;
use std::path::Path;

use rivven_cluster::client::PartitionSettings;
use rivven_cluster::id::NodeId;
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Authority, Identity};
use rivven_cluster::{HashRing, KeyValue, PartitionManager, RaftNode};

use crate::ports::free_address;

/// Runs the node of a directory with this size in its file. Returns the sizes of the rings of clients that ask for 128 and 16.
async fn rings(folder: &Path, address: &str, virtual_nodes: u32) -> Vec<u32> {
    let path = folder.join("node.yaml");
    let text = format!(
        "cluster: {{node_id: 1, bind_address: \"{address}\", partitioning: {{virtual_nodes: {virtual_nodes}}}}}"
    );
    fs::write(&path, text).expect("a writable directory");
    let node = RaftNode::from_file(path, KeyValue::default()).await.expect("a valid file");
    node.wait_ready().await.expect("it runs");
    let mut sizes = Vec::new();
    for virtual_nodes in [128, 16] {
        let settings = PartitionSettings { virtual_nodes, ..PartitionSettings::default() };
        let manager = PartitionManager::open(node.client().clone(), settings).await.expect("a leader");
        // Even an empty ring has its size.
        let ring = manager.ring().expect("a small ring");
        sizes.extend([16, 128, 1000].into_iter().find(|size| {
            let mut expected = HashRing::new(*size);
            expected.add_nodes(ring.nodes().cloned()).is_ok() && expected == ring
        }));
    }
    // The next start then has to find the size in a snapshot.
    node.client().snapshot(&address.parse().expect("an address")).await.expect("a snapshot");
    node.shutdown().await.expect("a clean stop");
    sizes
}

#[tokio::test]
async fn ring_keeps_the_size_with_which_its_cluster_was_founded() {
    for (first, later, expected) in [(1000, 128, [1000, 1000]), (128, 1000, [128, 16])] {
        let folder = tempfile::tempdir().unwrap();
        let address = free_address().to_string();
        let certs = folder.path().join("certs");
        fs::create_dir(&certs).unwrap();
        let authority = Authority::generate("demo").unwrap();
        authority.write(&certs).unwrap();
        let identity =
            Identity { caller: Caller::Node(NodeId::new(1).unwrap()), cluster: "demo".parse().unwrap() };
        authority
            .issue(identity)
            .unwrap()
            .write(&certs.join("node-1.pem"), &certs.join("node-1.key"))
            .unwrap();
        assert_eq!(rings(folder.path(), &address, first).await, expected);
        assert_eq!(rings(folder.path(), &address, later).await, expected);
    }
}
