//! Everything that release 0.1.4 has stored at feature level 6 opens with its exact content. `tests/released/0.1.4` has the
//! files, without the zeros at the end of the logs.
//!
//! The data directories are successive states of one cluster, "prod":
//!
//! | directory | node | copied after |
//! |---|---|---|
//! | `founder` | 1 | `init`, which also wrote `node.yaml` |
//! | `bootstrapped` | 1 | the first run |
//! | `node` | 1 | the commands that [`key_value`] describes |
//! | `recovered` | 1 | the join of node 2, a crash of both nodes, and `recover` |
//! | `survivor` | 1 | the next run |
//! | `superseded` | 2 | a run beside the survivor |

mod key_value;
mod lineage;
mod notes;
mod segments;
mod state_on_disk;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rivven_cluster::RaftNode;
use rivven_cluster::driver::backup::Backup;
use rivven_cluster::driver::{Owner, SegmentStorage, Storage, SystemFolder};
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::{Caller, Durable, Event, Limits};
use rivven_cluster::quic::{Authority, Identity};
use rivven_cluster::state_machine::StateMachine;
use tempfile::TempDir;

use crate::cluster::{Cluster, id};
use crate::ports::free_address;

fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/0.1.4").join(name)
}

fn owner(node: u64) -> Owner {
    Owner { cluster: "prod".parse().unwrap(), node: id(node) }
}

fn open(data: &Path, node: u64) -> SegmentStorage<SystemFolder> {
    SegmentStorage::open(SystemFolder::claim(data).unwrap(), &owner(node), 7).unwrap()
}

fn backup(name: &str) -> Backup<File> {
    Backup::open(File::open(released(name)).unwrap(), &owner(1)).unwrap()
}

fn recover(data: &Path) -> Durable {
    let durable = open(data, 1).recover().unwrap();
    durable.check(id(1)).unwrap();
    durable
}

/// Starts node 1, and checks that it replays its log to the hashes in that log, without raising the feature level.
fn replay<S: StateMachine + Send + 'static>(data: &Path, machine: S) -> Cluster<S> {
    let mut cluster = Cluster::new(1, Limits::default(), ());
    cluster.disk(1).durable = recover(data);
    cluster.start(1, machine).unwrap();
    cluster.nodes.get_mut(&1).unwrap().offload();
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.leader(), 1);
    assert_eq!(cluster.nodes[&1].metadata().feature_level(), 6, "only an operator raises the level");
    let is_mismatch = |event: &Event| matches!(event, Event::Diverged(_) | Event::FetchingState(_));
    assert!(!cluster.events.iter().any(|(_, event)| is_mismatch(event)), "{:?}", cluster.events);
    cluster
}

/// Creates a node directory with the released `node.yaml` for this data, with free ports and new certificates.
fn node_directory(data: &Path) -> TempDir {
    let directory = TempDir::new().unwrap();
    let config = fs::read_to_string(released("node.yaml"))
        .unwrap()
        .replace("bind_port: 20391", &format!("bind_port: {}", free_address().port()))
        .replace("127.0.0.1:19391", &free_address().to_string())
        .replace("data_dir: data", &format!("data_dir: {data:?}"));
    fs::write(directory.path().join("node.yaml"), config).unwrap();
    let authority = Authority::generate("prod").unwrap();
    authority.write(directory.path()).unwrap();
    for (name, caller) in [("node", Caller::Node(id(1))), ("operator", Caller::Operator)] {
        let identity = Identity { caller, cluster: owner(1).cluster };
        authority.issue_files(&identity, directory.path(), name).unwrap();
    }
    directory
}

/// Starts the node of a node directory, and waits until it is ready.
async fn start(directory: &Path) -> RaftNode {
    let node = RaftNode::from_file(directory.join("node.yaml"), KeyValue::default()).await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), node.wait_ready()).await.unwrap().unwrap();
    node
}
