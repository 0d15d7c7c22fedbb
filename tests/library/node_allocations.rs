//! A driver asks for the deadline of its node before and after each step, so that must not allocate.

use std::time::Duration;

use rivven_cluster::KeyValue;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Config, Limits, Partitioning};

use crate::cluster::Cluster;

#[test]
fn deadline_of_a_member_allocates_nothing() {
    for partitioning in [None, Some(Partitioning::default())] {
        let mut cluster = Cluster::new(3, Limits::default(), ());
        for node in 1..=3 {
            let config = Config { partitioning: partitioning.clone(), ..cluster.config(node) };
            cluster.start_with(config, KeyValue::default()).unwrap();
        }
        cluster.pass(Duration::from_secs(10));
        for (id, node) in &cluster.nodes {
            assert!(node.membership().is_some());
            let allocated = allocation_counter::measure(|| assert!(node.deadline().is_some()));
            assert_eq!(allocated.count_total, 0, "node {id} with {partitioning:?}");
        }
    }
}
