//! Nodes in this process, over real QUIC on loopback and mostly on real files.

mod admission;
mod backlogs;
mod batches;
mod broker;
mod coordination;
mod deletion;
mod embedding;
mod full_disk;
mod groups;
mod harness;
mod loopback;
mod membership;
mod new_topics;
mod partition_manager;
mod records;
mod repair;
mod ring;
mod seed_api;
mod sessions;
mod shutdown;
mod slow_machine;
mod snapshots;
mod state_machine;
mod stranger;
mod strangers;
mod test_cluster;
