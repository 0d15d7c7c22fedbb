//! Edited scenarios that reach a state which few seeds do. Each has a mutant in `sim/mutants.toml`.

use crate::seeds::passes;

/// Slow state machines keep commands in the queue while their client is revoked.
#[test]
fn queued_command_of_a_revoked_client_is_rejected() {
    passes(
        r#"{"format":1,"seed":995,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":200,"without_gossip_seeds":true,"certificate_seconds":0,"beat_interval":100,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":0,"lease_reads":true,"program":"ledger","offloads":true,"sets_alarms":false,"group_members":0,"stall_micros":30000,"record_bytes_max":3000,"uses_node_machine":true,"explorers":0,"restricts":true,"suspends_access":false,"is_monitored":true,"knobs":{},"clients":5,"election_min":267,"election_max":320,"heartbeat":23,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":1,"snapshot_entries":30,"retained_entries":100,"snapshot_part_bytes":262144,"think":[0,20],"patience":2809,"shared_keys":5,"value_bytes_max":1000,"message_micros":[300,4000],"write_micros":[1000,1100],"slow_write_in":1000,"slow_write":400,"store":"segments","faults_until":41656,"quorum_until":131656,"work_until":143867,"ends":158867,"ends_early":true},"faults":[{"id":2000,"begins":2000,"ends":40000,"fault":{"slow-machine":{"node":1,"command":200,"query":1}}},{"id":2001,"begins":2000,"ends":40000,"fault":{"slow-machine":{"node":2,"command":200,"query":1}}},{"id":2002,"begins":2000,"ends":40000,"fault":{"slow-machine":{"node":3,"command":200,"query":1}}}]}"#,
    );
}

/// The leader is cut off from the other nodes, but not from its clients.
#[test]
fn client_leaves_a_partitioned_leader() {
    passes(
        r#"{"format":1,"seed":602,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":0,"certificate_seconds":0,"beat_interval":0,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger-upgrade","offloads":true,"record_bytes_max":300,"uses_node_machine":true,"blunders":true,"suspends_access":false,"backs_up":true,"trial":"lasting","pace":4,"is_monitored":true,"has_priorities":true,"clients":5,"election_min":383,"election_max":633,"heartbeat":84,"proposals_max":8,"append_bytes_max":1,"appends_in_flight_max":1,"snapshot_entries":100000,"retained_entries":2,"snapshot_part_bytes":100,"think":[400,800],"patience":2704,"shared_keys":5,"value_bytes_max":1000,"message_micros":[50,1500],"write_micros":[1000,5000],"slow_write_in":39,"slow_write":100,"store":"segments","faults_until":14075,"quorum_until":57281,"work_until":71591,"ends":86591,"ends_early":true,"coordinators":4,"explorers":1},"faults":[{"id":4100,"begins":12065,"ends":12965,"fault":{"hand-over":{"node":2}}},{"id":4000,"begins":14065,"ends":57281,"fault":{"partition":{"island":[2]}}}]}"#,
    );
}

/// A member's name leads to another node, and its own greetings are lost.
#[test]
fn stale_name_of_a_silent_member_is_resolved_again() {
    passes(
        r#"{"format":1,"seed":4591,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":0,"certificate_seconds":0,"beat_interval":0,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"program":"ledger","stall_micros":30000,"link_kbits":100000,"tidies":true,"uses_node_machine":true,"explorers":1,"suspends_access":false,"backs_up":true,"trial":"lasting","pace":4,"is_monitored":true,"knobs":{"history-changes":32,"scan-bytes":21,"sessions-per-entry":1,"watches-per-step":2,"command-batch-bytes":123,"batches-per-read":4},"clients":4,"election_min":371,"election_max":558,"heartbeat":64,"proposals_max":1000,"append_bytes_max":1,"appends_in_flight_max":1,"snapshot_entries":300,"retained_entries":2,"snapshot_part_bytes":262144,"think":[400,800],"patience":1361,"shared_keys":1,"value_bytes_max":64,"message_micros":[50,8000],"write_micros":[500,20500],"slow_write_in":11,"slow_write":100,"store":"segments","faults_until":14086,"quorum_until":54156,"work_until":62609,"ends":77609,"ends_early":true},"faults":[{"id":1,"begins":8000,"ends":8900,"fault":{"hand-over":{"node":1}}},{"id":2,"begins":10087,"ends":13000,"fault":{"mtu-black-hole":{"bytes":1,"node":3}}},{"id":4000,"begins":10086,"ends":54156,"fault":{"ailment":{"node":3,"what":"stale-name"}}}]}"#,
    );
}
