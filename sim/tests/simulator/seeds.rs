//! Regression tests: shrunk scenarios that exposed a bug.
//!
//! `rivven-sim shrink` prints such a test. Add a comment that describes the bug and ends with "Detected by `INVARIANT`.", or with
//! "The simulator was wrong."
//!
//! Each test has a mutant in `sim/mutants.toml` that puts its bug back. A change of the library or the simulator can lead a
//! scenario past its bug, which `rivven-sim mutants --regressions` reports. The test then gets a new scenario. Its name and
//! comment still describe the original failure, although the new scenario may violate another invariant.

use rivven_cluster::driver::{SegmentStorage, Storage};
use rivven_cluster::id::{NodeId, WriteId};
use rivven_cluster::node::WriteBatch;
use rivven_cluster::raft::{BIRTH, Membership, Snapshot};
use rivven_sim::scenario::Scenario;
use rivven_sim::storage::folder::SimFolder;
use rivven_sim::storage::suite::owner;
use rivven_sim::world::{Options, run};

pub(crate) fn passes(text: &str) {
    let report = run(&Scenario::parse(text).expect("a scenario"), Options::default());
    assert_eq!(report.violation, None);
    assert!(report.elections > 0, "no cluster has formed");
}

/// A crash while redb was creating its database left a file that redb could never open again ("magic number
/// mismatch").
///
/// Detected by `invariant`.
#[test]
fn pure_seed_52_keeps_invariant() {
    passes(
        r#"{"format":1,"seed":5,"world":"pure","shape":{"nodes":3,"clients":1,"election_min":106,"election_max":208,"heartbeat":28,"proposals_max":2,"append_bytes_max":1,"appends_in_flight_max":4,"think":[50,450],"patience":2424,"shared_keys":3,"value_bytes_max":64,"message_micros":[1000,1500],"write_micros":[1000,1100],"slow_write_in":6,"slow_write":100,"store":"redb","faults_until":6000,"quorum_until":21006,"work_until":33588,"ends":48588,"ends_early":true},"faults":[{"id":1,"begins":3332,"ends":4632,"fault":{"failed-sync":{"node":2}}},{"id":2,"begins":3632,"ends":3648,"fault":{"disk-wiped":{"node":2}}}]}"#,
    );
}

/// Split brain: a founding node that had been rejected after losing its disk bootstrapped a second cluster when it
/// restarted during a network partition.
///
/// Detected by `one-cluster`.
#[test]
fn pure_seed_4457_keeps_one_cluster() {
    passes(
        r#"{"format":1,"seed":5,"world":"pure","shape":{"nodes":3,"newcomers":2,"replace_after":0,"gossip_period":1000,"beat_interval":0,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"clients":4,"election_min":134,"election_max":354,"heartbeat":29,"proposals_max":1000,"append_bytes_max":1,"appends_in_flight_max":4,"snapshot_entries":30,"retained_entries":100,"snapshot_part_bytes":100,"think":[100,300],"patience":600,"shared_keys":2,"value_bytes_max":1000,"message_micros":[1000,8000],"write_micros":[1000,21000],"slow_write_in":30,"slow_write":10,"store":"segments","faults_until":22000,"quorum_until":37000,"work_until":50000,"ends":65000,"ends_early":true},"faults":[{"id":1,"begins":12000,"ends":12020,"fault":{"founder-emptied":{"node":1}}},{"id":2,"begins":14000,"ends":14500,"fault":{"restart":{"node":1}}},{"id":3,"begins":14200,"ends":22000,"fault":{"partition":{"island":[1]}}}]}"#,
    );
}

/// A node whose disk was damaged twice within a second started from the snapshot that was sent to repair the first
/// damage. The cluster suspended the node at the same time and never readmitted it.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_3819_keeps_liveness() {
    passes(
        r#"{"format":1,"seed":1014,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":0,"without_gossip_seeds":true,"beat_interval":0,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":0,"clients":1,"election_min":173,"election_max":248,"heartbeat":49,"proposals_max":2,"append_bytes_max":524288,"appends_in_flight_max":1,"snapshot_entries":300,"retained_entries":100,"snapshot_part_bytes":262144,"think":[0,400],"patience":1520,"shared_keys":3,"value_bytes_max":64,"message_micros":[300,1500],"write_micros":[50,150],"slow_write_in":58,"slow_write":10,"store":"segments","faults_until":11000,"quorum_until":26000,"work_until":39000,"ends":54000,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":1550,"fault":{"bit-rot":{"node":3}}},{"id":2,"begins":4050,"ends":4318,"fault":{"bit-rot":{"node":3}}},{"id":3,"begins":4050,"ends":6050,"fault":{"slow-sync":{"node":1,"most":400}}},{"id":4,"begins":4050,"ends":6050,"fault":{"slow-sync":{"node":2,"most":400}}}]}"#,
    );
}

/// A founding node's disk was damaged before bootstrap. The other founding nodes waited for it forever, and the run
/// still passed.
///
/// The simulator was wrong.
#[test]
fn turmoil_seed_94_forms_a_cluster() {
    passes(
        r#"{"format":1,"seed":1,"world":"turmoil","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":0,"beat_interval":0,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"clients":1,"election_min":197,"election_max":495,"heartbeat":28,"proposals_max":2,"append_bytes_max":200,"appends_in_flight_max":1,"snapshot_entries":3,"retained_entries":0,"snapshot_part_bytes":100,"think":[0,20],"patience":2562,"shared_keys":3,"value_bytes_max":64,"message_micros":[50,1500],"write_micros":[1000,1100],"slow_write_in":9,"slow_write":100,"store":"segments","faults_until":3000,"quorum_until":12000,"work_until":16000,"ends":30000},"faults":[{"id":1,"begins":200,"ends":400,"fault":{"bit-rot":{"node":2}}}]}"#,
    );
}

/// A misdirected write overwrote the two preceding batches. No valid batch followed them, so recovery mistook the
/// damage for the end of the log.
///
/// Detected by `stored`.
#[test]
fn pure_seed_30645_keeps_stored() {
    passes(
        r#"{"format":1,"seed":49,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":0,"beat_interval":0,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"clients":8,"election_min":151,"election_max":422,"heartbeat":39,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":300,"retained_entries":2,"snapshot_part_bytes":1000,"think":[0,60],"patience":2324,"shared_keys":2,"value_bytes_max":4000,"message_micros":[1000,8000],"write_micros":[10000,30000],"slow_write_in":3,"slow_write":10,"store":"segments","faults_until":2600,"quorum_until":16000,"work_until":32348,"ends":47348,"ends_early":true},"faults":[{"id":1,"begins":1868,"ends":1893,"fault":{"misdirection":{"node":2}}}]}"#,
    );
}

/// With slow disks and one entry per append, the controller re-proposed commands that were still waiting in the
/// log. The log grew faster than the followers could write it.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_32459_keeps_liveness() {
    passes(
        r#"{"format":1,"seed":32459,"world":"pure","shape":{"nodes":4,"newcomers":0,"replace_after":0,"gossip_period":200,"beat_interval":100,"relieve_after":3000,"upgrade_at":5000,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"clients":1,"election_min":251,"election_max":489,"heartbeat":32,"proposals_max":8,"append_bytes_max":1,"appends_in_flight_max":1,"snapshot_entries":100000,"retained_entries":0,"snapshot_part_bytes":1000,"think":[400,800],"patience":2911,"shared_keys":3,"value_bytes_max":16,"message_micros":[300,8000],"write_micros":[1000,5000],"slow_write_in":2,"slow_write":400,"store":"segments","faults_until":39762,"quorum_until":57371,"work_until":72069,"ends":87069},"faults":[]}"#,
    );
}

/// A node that started with a wrong clock wrote records with an early timestamp, so they expired early, as
/// documented. The checker expected them to be kept, because a follower with a correct clock had written them
/// first.
///
/// The simulator was wrong.
#[test]
fn pure_seed_807_keeps_records() {
    passes(
        r#"{"format":1,"seed":5,"world":"pure","shape":{"nodes":7,"newcomers":0,"replace_after":4000,"gossip_period":0,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"clients":1,"election_min":229,"election_max":431,"heartbeat":25,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":300,"retained_entries":2,"snapshot_part_bytes":262144,"think":[400,800],"patience":2418,"shared_keys":2,"value_bytes_max":16,"message_micros":[1000,8000],"write_micros":[500,2000],"slow_write_in":21,"slow_write":100,"store":"batches","faults_until":9000,"quorum_until":24000,"work_until":37000,"ends":52000,"ends_early":true},"faults":[{"id":1,"begins":500,"ends":4000,"fault":{"wall-clock":{"node":2,"ahead":-138573726}}},{"id":2,"begins":1200,"ends":4000,"fault":{"slow-sync":{"node":2,"most":100}}},{"id":3,"begins":500,"ends":4000,"fault":{"wall-clock":{"node":3,"ahead":-138573726}}},{"id":4,"begins":1200,"ends":4000,"fault":{"slow-sync":{"node":3,"most":100}}},{"id":5,"begins":500,"ends":4000,"fault":{"wall-clock":{"node":7,"ahead":-138573726}}},{"id":6,"begins":1200,"ends":4000,"fault":{"slow-sync":{"node":7,"most":100}}},{"id":7,"begins":500,"ends":4000,"fault":{"wall-clock":{"node":5,"ahead":-138573726}}},{"id":8,"begins":1200,"ends":4000,"fault":{"slow-sync":{"node":5,"most":100}}},{"id":9,"begins":500,"ends":4000,"fault":{"wall-clock":{"node":4,"ahead":-138573726}}},{"id":10,"begins":1200,"ends":4000,"fault":{"slow-sync":{"node":4,"most":100}}},{"id":11,"begins":500,"ends":4000,"fault":{"wall-clock":{"node":6,"ahead":-138573726}}},{"id":12,"begins":1200,"ends":4000,"fault":{"slow-sync":{"node":6,"most":100}}}]}"#,
    );
}

/// Three of five members were removed and shut down. The other two had announced the removal, lost the commit index in
/// a crash, and then could not elect a leader without them.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_1742_keeps_liveness() {
    passes(
        r#"{"format":1,"seed":19,"world":"pure","shape":{"nodes":2,"newcomers":0,"replace_after":4000,"gossip_period":200,"beat_interval":300,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"map-upgrade","offloads":true,"snapshot_bytes":100000,"clients":1,"election_min":159,"election_max":222,"heartbeat":23,"proposals_max":1000,"append_bytes_max":200,"appends_in_flight_max":128,"snapshot_entries":30,"retained_entries":100,"snapshot_part_bytes":1000,"think":[10,30],"patience":2500,"shared_keys":3,"value_bytes_max":64,"message_micros":[50,4000],"write_micros":[50,4050],"slow_write_in":6,"slow_write":100,"store":"segments","faults_until":40057,"quorum_until":54132,"work_until":65707,"ends":80707,"ends_early":true},"faults":[{"id":14,"begins":5336,"ends":5664,"fault":{"removal":{"node":1}}}]}"#,
    );
}

/// All members had been upgraded and used new messages. One message was misdelivered to a joining node of the older
/// version, and the checker expected that node to decode it.
///
/// The simulator was wrong.
#[test]
fn pure_seed_3470_keeps_features() {
    passes(
        r#"{"format":1,"seed":5,"world":"pure","shape":{"nodes":6,"newcomers":3,"replace_after":4000,"gossip_period":0,"beat_interval":100,"relieve_after":0,"upgrade_at":5000,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":0,"clients":4,"election_min":294,"election_max":395,"heartbeat":22,"proposals_max":8,"append_bytes_max":1,"appends_in_flight_max":128,"snapshot_entries":300,"retained_entries":2,"snapshot_part_bytes":1000,"think":[50,200],"patience":2246,"shared_keys":5,"value_bytes_max":1000,"message_micros":[50,1500],"write_micros":[500,600],"slow_write_in":16,"slow_write":10,"store":"batches","faults_until":13000,"quorum_until":28000,"work_until":41000,"ends":56000,"ends_early":true},"faults":[{"id":1,"begins":1,"ends":13000,"fault":{"partition":{"island":[4,5,6]}}},{"id":2,"begins":9500,"ends":13000,"fault":{"misdelivery":{"permille":300}}}]}"#,
    );
}

/// The leader took snapshots faster than it could send one, so a follower always needed the next snapshot and never
/// caught up. A reassignment plan that waited for this follower never finished.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_1797952789522_keeps_metadata() {
    passes(
        r#"{"format":1,"seed":6,"world":"pure","shape":{"nodes":6,"newcomers":1,"replace_after":0,"gossip_period":1000,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger","stall_micros":5000,"link_kbits":100000,"knobs":{"history-changes":31,"change-groups":5,"scan-bytes":68,"deleted-keys":3,"sessions-per-entry":1,"watches-per-step":2,"applied-per-step":4,"sent-per-step":7,"command-batch-bytes":234,"compared-bytes":3606,"metadata-history":4,"partitions-per-step":2,"plan-part":3,"batches-per-read":1,"disk-reads":2,"index-bytes":1383,"group-positions":3},"clients":4,"election_min":194,"election_max":445,"heartbeat":31,"proposals_max":2,"append_bytes_max":1,"appends_in_flight_max":1,"snapshot_entries":3,"retained_entries":2,"snapshot_part_bytes":100,"think":[400,800],"patience":2219,"shared_keys":3,"value_bytes_max":64,"message_micros":[300,1500],"write_micros":[500,4500],"slow_write_in":13,"slow_write":400,"store":"segments","faults_until":8488,"quorum_until":23552,"work_until":36397,"ends":51397,"ends_early":true},"faults":[{"id":10,"begins":4743,"ends":4764,"fault":{"demotion":{"node":4}}},{"id":11,"begins":5126,"ends":7625,"fault":{"pause":{"node":6}}},{"id":2000,"begins":1488,"ends":2988,"fault":{"restart":{"node":4}}},{"id":2001,"begins":1488,"ends":6488,"fault":{"failing-restore":{"node":4}}}]}"#,
    );
}

/// A few small entries each changed thousands of partitions, and a node applied all of them in a single step of
/// 35 ms.
///
/// Detected by `resources`.
#[test]
fn pure_seed_1797952790073_keeps_steps_short() {
    passes(
        r#"{"format":1,"seed":2,"world":"pure","shape":{"nodes":6,"newcomers":1,"replace_after":0,"gossip_period":1000,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger","knobs":{"history-changes":31,"change-groups":5,"scan-bytes":68,"deleted-keys":3,"sessions-per-entry":1,"watches-per-step":2,"applied-per-step":4,"sent-per-step":7,"command-batch-bytes":234,"compared-bytes":3606,"metadata-history":4,"partitions-per-step":2,"plan-part":3,"batches-per-read":1,"disk-reads":2,"index-bytes":1383,"group-positions":3},"clients":1,"election_min":194,"election_max":445,"heartbeat":31,"proposals_max":2,"append_bytes_max":1,"appends_in_flight_max":1,"snapshot_entries":3,"retained_entries":2,"snapshot_part_bytes":100,"think":[400,800],"patience":2219,"shared_keys":3,"value_bytes_max":64,"message_micros":[300,1500],"write_micros":[500,4500],"slow_write_in":13,"slow_write":400,"store":"segments","faults_until":8488,"quorum_until":23552,"work_until":36397,"ends":51397,"ends_early":true},"faults":[{"id":5,"begins":1892,"ends":1916,"fault":{"failed-sync":{"node":5}}},{"id":2000,"begins":1489,"ends":2988,"fault":{"restart":{"node":4}}}]}"#,
    );
}

/// The driver reported an unreachable node once for each message of a step, and each report reset the work limits
/// of that step.
///
/// Detected by `resources`.
#[test]
fn pure_seed_1797952790229_keeps_steps_short() {
    passes(
        r#"{"format":1,"seed":5166,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":0,"beat_interval":0,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":false,"clients":16,"election_min":287,"election_max":515,"heartbeat":26,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":100000,"retained_entries":2,"snapshot_part_bytes":1000,"think":[0,20],"patience":2223,"shared_keys":3,"value_bytes_max":1000,"message_micros":[50,8000],"write_micros":[500,20500],"slow_write_in":53,"slow_write":10,"store":"batches","faults_until":5000,"quorum_until":20487,"work_until":33751,"ends":73711,"ends_early":true},"faults":[{"id":1,"begins":2655,"ends":5000,"fault":{"restart":{"node":2}}}]}"#,
    );
}

/// A node stopped before its first batch was durable and was then upgraded to a binary with a different initial
/// state. Its store kept the old initial snapshot, so the node diverged after its next restart.
///
/// Detected by `stores`.
#[test]
fn store_seed_16_keeps_the_first_snapshot() {
    let disk = SimFolder::default();
    let open = || SegmentStorage::open_sized(disk.attach(), &owner(), 1, 32 * 1024).expect("a sound disk");
    let first = |state: &'static [u8]| Snapshot {
        at: BIRTH,
        membership: Membership::of_voters(NodeId::new(1)),
        state: state.into(),
    };
    drop(open());
    open().save(&first(b"one program")).expect("a sound disk");
    let (mut store, snapshot) = (open(), Some(first(b"another one")));
    store
        .write(&WriteBatch { id: WriteId::new(1), snapshot: snapshot.clone(), ..WriteBatch::default() })
        .expect("it");
    drop(store);
    assert_eq!(open().recover().expect("a sound disk").snapshot, snapshot);
}

/// A follower had missed the new address of its leader. It heard the leader but could not answer, and it asked no other
/// member for the address, so it never caught up.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_1705_keeps_liveness() {
    passes(
        r#"{"format":1,"seed":56,"world":"pure","shape":{"nodes":4,"newcomers":1,"replace_after":0,"gossip_period":0,"beat_interval":0,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"map-upgrade","link_kbits":2000,"record_bytes_max":3000,"blunders":false,"knobs":{"history-changes":40,"scan-keys":3,"scan-bytes":150,"session-keys":6,"sessions-per-entry":1,"metadata-history":3,"disk-reads":1,"group-positions":2},"clients":2,"election_min":278,"election_max":495,"heartbeat":37,"proposals_max":1000,"append_bytes_max":1,"appends_in_flight_max":1,"snapshot_entries":100000,"retained_entries":0,"snapshot_part_bytes":262144,"think":[100,200],"patience":2746,"shared_keys":5,"value_bytes_max":1000,"message_micros":[300,1500],"write_micros":[500,20500],"slow_write_in":49,"slow_write":100,"store":"segments","faults_until":25000,"quorum_until":40728,"work_until":53710,"ends":68710,"ends_early":true},"faults":[{"id":1,"begins":15014,"ends":19000,"fault":{"isolation":{"node":4}}},{"id":2,"begins":19014,"ends":19300,"fault":"relocation"},{"id":3,"begins":21512,"ends":21798,"fault":{"restart":{"node":4}}},{"id":4,"begins":21712,"ends":22998,"fault":{"loss":{"permille":500}}}]}"#,
    );
}

/// The controller canceled a plan while an at-risk partition was being copied and others waited for it. A copy that took
/// longer than `plan_patience` was therefore discarded and started again, without end.
///
/// Detected by `procedures`.
#[test]
fn pure_seed_4896_keeps_procedures() {
    passes(
        r#"{"format":1,"seed":45,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":1000,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"map","stall_micros":1000,"link_kbits":300,"record_bytes_max":6000,"knobs":{"change-groups":7,"scan-keys":4,"deleted-keys":4,"session-keys":3,"sessions-per-entry":1,"watches-per-step":1,"applied-per-step":7,"sent-per-step":25,"compared-bytes":3541,"metadata-history":2,"plan-part":8,"batches-per-read":1,"disk-reads":2,"index-bytes":1668,"replacement-millis":2000},"snapshot_bytes":20000,"clients":1,"election_min":137,"election_max":231,"heartbeat":39,"proposals_max":8,"append_bytes_max":200,"appends_in_flight_max":1,"snapshot_entries":100000,"retained_entries":100,"snapshot_part_bytes":1000,"think":[400,800],"patience":2750,"shared_keys":1,"value_bytes_max":16,"message_micros":[50,1500],"write_micros":[50,150],"slow_write_in":2,"slow_write":100,"store":"batches","faults_until":22534,"quorum_until":128058,"work_until":140832,"ends":155832,"ends_early":true},"faults":[{"id":1,"begins":21534,"ends":21535,"fault":{"volume-replacement":{"nodes":[1]}}}]}"#,
    );
}

/// A node that had yet to apply 250,000 entries took over the leadership, and read them all in one step.
///
/// Detected by `resources`.
#[test]
fn pure_seed_4006_keeps_resources() {
    passes(
        r#"{"format":1,"seed":1,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":0,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":299712,"program":"ledger-upgrade","stall_micros":5000,"tidies":true,"clients":2,"election_min":125,"election_max":314,"heartbeat":39,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":4294967295,"retained_entries":0,"snapshot_part_bytes":100,"think":[50,70],"patience":1512,"shared_keys":3,"value_bytes_max":64,"message_micros":[50,4000],"write_micros":[1000,5000],"slow_write_in":44,"slow_write":100,"store":"batches","faults_until":39939,"quorum_until":52145,"work_until":62839,"ends":77839,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":3047,"fault":{"hand-over":{"node":3}}},{"id":2,"begins":1828,"ends":2555,"fault":{"bridge":{"bridge":4,"left":[5]}}},{"id":3,"begins":2483,"ends":3998,"fault":{"partition":{"island":[1,3,4,5]}}},{"id":4,"begins":3132,"ends":4328,"fault":{"clog":{"from":3,"to":1}}},{"id":5,"begins":3643,"ends":3824,"fault":{"full-disk":{"node":3}}},{"id":6,"begins":4185,"ends":4227,"fault":{"wrong-program":{"node":4}}},{"id":7,"begins":4399,"ends":4585,"fault":{"one-way":{"from":3,"to":5}}},{"id":8,"begins":5014,"ends":7976,"fault":{"demotion":{"node":1}}},{"id":9,"begins":5590,"ends":5701,"fault":{"pause":{"node":5}}},{"id":10,"begins":5887,"ends":7976,"fault":{"restart":{"node":2}}},{"id":11,"begins":5962,"ends":7976,"fault":{"flapping":{"first":4,"second":2,"period":126}}},{"id":12,"begins":6251,"ends":7976,"fault":{"isolation":{"node":5}}},{"id":13,"begins":6425,"ends":7976,"fault":{"wrong-program":{"node":1}}},{"id":14,"begins":6425,"ends":7976,"fault":{"wrong-program":{"node":3}}},{"id":15,"begins":6425,"ends":7976,"fault":{"wrong-program":{"node":4}}},{"id":16,"begins":6425,"ends":7976,"fault":{"wrong-program":{"node":5}}},{"id":17,"begins":6889,"ends":7976,"fault":{"mtu-black-hole":{"bytes":85,"node":3}}},{"id":18,"begins":12889,"ends":13007,"fault":{"restart":{"node":1}}},{"id":19,"begins":12889,"ends":15400,"fault":{"restart":{"node":2}}},{"id":20,"begins":12889,"ends":12980,"fault":{"restart":{"node":3}}},{"id":21,"begins":12889,"ends":13244,"fault":{"restart":{"node":4}}},{"id":22,"begins":12889,"ends":14749,"fault":{"restart":{"node":5}}},{"id":23,"begins":13267,"ends":14593,"fault":{"full-disk":{"node":1}}},{"id":24,"begins":14093,"ends":15284,"fault":{"isolation":{"node":2}}},{"id":25,"begins":14375,"ends":15454,"fault":{"corruption":{"permille":62}}},{"id":26,"begins":15694,"ends":17431,"fault":{"pause":{"node":4}}},{"id":27,"begins":15759,"ends":16389,"fault":{"misdelivery":{"permille":227}}},{"id":28,"begins":16267,"ends":16660,"fault":{"wrong-program":{"node":1}}},{"id":29,"begins":16267,"ends":17991,"fault":{"wrong-program":{"node":2}}},{"id":30,"begins":16267,"ends":18915,"fault":{"wrong-program":{"node":3}}},{"id":31,"begins":16267,"ends":17084,"fault":{"wrong-program":{"node":5}}},{"id":32,"begins":17013,"ends":19670,"fault":{"wrong-program":{"node":1}}},{"id":33,"begins":18175,"ends":20014,"fault":{"reordering":{"permille":278,"most":131}}},{"id":34,"begins":18815,"ends":19997,"fault":{"bridge":{"bridge":3,"left":[4,5]}}},{"id":35,"begins":19417,"ends":20014,"fault":{"corruption":{"permille":68}}},{"id":36,"begins":24907,"ends":28010,"fault":{"full-disk":{"node":1}}},{"id":37,"begins":25156,"ends":28086,"fault":{"corruption":{"permille":110}}},{"id":38,"begins":25674,"ends":26238,"fault":{"clog":{"from":2,"to":1}}},{"id":39,"begins":25997,"ends":26099,"fault":{"wrong-program":{"node":5}}},{"id":40,"begins":26167,"ends":27327,"fault":{"forgery":{"node":3}}},{"id":41,"begins":26569,"ends":29428,"fault":{"flapping":{"first":2,"second":1,"period":167}}},{"id":42,"begins":26728,"ends":27248,"fault":{"loss":{"permille":306}}},{"id":43,"begins":27592,"ends":30105,"fault":{"reordering":{"permille":162,"most":60}}},{"id":44,"begins":27863,"ends":27941,"fault":{"wrong-program":{"node":4}}},{"id":45,"begins":28561,"ends":30529,"fault":{"wrong-program":{"node":2}}},{"id":46,"begins":29328,"ends":31658,"fault":{"clog":{"from":5,"to":4}}},{"id":47,"begins":29408,"ends":30224,"fault":{"full-disk":{"node":5}}},{"id":48,"begins":29492,"ends":31088,"fault":{"bridge":{"bridge":1,"left":[2]}}},{"id":49,"begins":30209,"ends":31926,"fault":{"hand-over":{"node":1}}},{"id":50,"begins":30209,"ends":31042,"fault":{"hand-over":{"node":2}}},{"id":51,"begins":30209,"ends":31926,"fault":{"hand-over":{"node":3}}},{"id":52,"begins":30209,"ends":31926,"fault":{"hand-over":{"node":5}}},{"id":53,"begins":30406,"ends":30976,"fault":{"loss":{"permille":65}}},{"id":54,"begins":30545,"ends":31926,"fault":{"wrong-program":{"node":5}}}]}"#,
    );
}

/// After one failed attempt at each working node, a client asked only a node without a cluster for five seconds.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_7691_keeps_liveness() {
    passes(
        r#"{"format":1,"seed":6201,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":200,"beat_interval":0,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"map","stall_micros":0,"tidies":false,"clients":5,"election_min":100,"election_max":142,"heartbeat":20,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":3,"retained_entries":0,"snapshot_part_bytes":1000,"think":[50,70],"patience":411,"shared_keys":4,"value_bytes_max":16,"message_micros":[50,1500],"write_micros":[500,600],"slow_write_in":2,"slow_write":10,"store":"batches","faults_until":8221,"quorum_until":20560,"work_until":31613,"ends":46613,"ends_early":true},"faults":[{"id":1,"begins":2509,"ends":3182,"fault":{"disk-wiped":{"node":3}}},{"id":2,"begins":7233,"ends":8175,"fault":{"pause":{"node":1}}},{"id":3,"begins":7143,"ends":8199,"fault":{"pause":{"node":2}}}]}"#,
    );
}

/// A follower that had failed to restore a snapshot tried again without a pause, because the next copy had arrived in the
/// meantime.
///
/// Detected by `efficiency`.
#[test]
fn pure_seed_2720_keeps_efficiency() {
    passes(
        r#"{"format":1,"seed":141,"world":"pure","shape":{"nodes":4,"newcomers":0,"replace_after":4000,"gossip_period":1000,"beat_interval":100,"relieve_after":0,"upgrade_at":2500,"downgrade_at":7126,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger","offloads":true,"sets_alarms":true,"old_level":1,"stall_micros":30000,"link_kbits":2000,"retained_bytes":2000,"snapshot_bytes":20000,"clients":4,"election_min":223,"election_max":379,"heartbeat":30,"proposals_max":8,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":30,"retained_entries":0,"snapshot_part_bytes":262144,"think":[10,110],"patience":2196,"shared_keys":2,"value_bytes_max":1000,"message_micros":[1000,4000],"write_micros":[50,20050],"slow_write_in":32,"slow_write":100,"store":"segments","faults_until":7939,"quorum_until":21715,"work_until":33295,"ends":48295,"ends_early":true},"faults":[{"id":2000,"begins":939,"ends":2439,"fault":{"restart":{"node":4}}},{"id":2001,"begins":939,"ends":5939,"fault":{"failing-restore":{"node":4}}}]}"#,
    );
}

/// Split brain: a founding node restarted with an empty disk and a renewed key, so its peers ignored its stateless
/// resets. It bootstrapped a second cluster just before their connections timed out.
///
/// Detected by `one-cluster`.
#[test]
fn turmoil_seed_200_keeps_one_cluster() {
    passes(
        r#"{"format":1,"seed":200,"world":"turmoil","shape":{"nodes":3,"newcomers":2,"replace_after":0,"gossip_period":1000,"renews_certificates":false,"beat_interval":300,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"map-upgrade","offloads":true,"stall_micros":5000,"link_kbits":100000,"retained_bytes":2000,"knobs":{"history-changes":24,"change-groups":3,"scan-keys":2,"scan-bytes":105,"deleted-keys":3,"sessions":9,"sessions-per-entry":2,"map-chunk":7,"watches-per-step":1,"applied-per-step":19,"compared-bytes":814,"partitions-per-step":2,"plan-part":2,"batches-per-read":1,"disk-reads":2,"group-positions":1,"exchange-questions":3},"record_limits":{"tail_bytes":50000,"answer_bytes":200,"unwritten_bytes":1000000,"waiting":24},"snapshot_bytes":20000,"clients":3,"election_min":216,"election_max":322,"heartbeat":22,"proposals_max":1000,"append_bytes_max":200,"appends_in_flight_max":128,"snapshot_entries":100000,"retained_entries":2,"snapshot_part_bytes":100,"think":[2,22],"patience":2959,"shared_keys":2,"value_bytes_max":1000,"message_micros":[300,8000],"write_micros":[1000,21000],"slow_write_in":59,"slow_write":10,"store":"segments","faults_until":28000,"quorum_until":40000,"work_until":50000,"ends":65000,"ends_early":true},"faults":[{"id":1001,"begins":21348,"ends":27348,"fault":{"founder-emptied":{"node":1}}},{"id":1102,"begins":19948,"ends":21348,"fault":{"clog":{"from":1,"to":2}}},{"id":1103,"begins":19948,"ends":21348,"fault":{"clog":{"from":1,"to":3}}},{"id":1104,"begins":20548,"ends":21348,"fault":{"pause":{"node":1}}}]}"#,
    );
}

/// Split brain: the younger of two clusters rejected commands, but acknowledged a change of its access policy.
///
/// Detected by `one-cluster`.
#[test]
fn pure_seed_1798000741_keeps_one_cluster() {
    passes(
        r#"{"format":1,"seed":1798000741,"world":"pure","shape":{"nodes":3,"newcomers":2,"replace_after":0,"gossip_period":1000,"beat_interval":300,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":5,"program":"ledger-upgrade","restricts":true,"clients":2,"election_min":195,"election_max":330,"heartbeat":29,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":1,"snapshot_entries":300,"retained_entries":0,"snapshot_part_bytes":1000,"think":[50,150],"patience":2102,"shared_keys":5,"value_bytes_max":16,"message_micros":[300,1500],"write_micros":[1000,1100],"slow_write_in":24,"slow_write":10,"store":"segments","faults_until":41908,"quorum_until":54237,"work_until":64464,"ends":79464,"ends_early":true},"faults":[{"id":1001,"begins":15615,"ends":17115,"fault":{"partition":{"island":[1]}}},{"id":1002,"begins":15615,"ends":28615,"fault":{"split-brain":{"node":1}}}]}"#,
    );
}

/// A follower forgot a forwarded command when a node other than the leader answered it, and never replied to its client.
///
/// Detected by `conservation`.
#[test]
fn pure_seed_10_keeps_conservation() {
    passes(
        r#"{"format":1,"seed":2,"world":"pure","shape":{"nodes":4,"newcomers":0,"replace_after":4000,"gossip_period":200,"without_gossip_seeds":true,"beat_interval":0,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":3,"lease_reads":true,"program":"ledger","sets_alarms":true,"stall_micros":5000,"link_kbits":100000,"snapshot_bytes":100000,"clients":5,"election_min":249,"election_max":335,"heartbeat":30,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":4,"snapshot_entries":100000,"retained_entries":0,"snapshot_part_bytes":1000,"think":[0,300],"patience":1888,"shared_keys":5,"value_bytes_max":1000,"message_micros":[300,4000],"write_micros":[1000,1100],"slow_write_in":36,"slow_write":100,"store":"segments","faults_until":8185,"quorum_until":8185,"work_until":19271,"ends":34271,"ends_early":true},"faults":[{"id":8,"begins":3259,"ends":3969,"fault":{"misdelivery":{"permille":152}}}]}"#,
    );
}

/// During a rolling upgrade without partitions, each registration in the log made the nodes send theirs again. The copies
/// multiplied until they delayed commands by seconds.
///
/// Detected by `procedures`.
#[test]
fn pure_seed_768_keeps_procedures() {
    passes(
        r#"{"format":1,"seed":1,"world":"pure","shape":{"nodes":6,"newcomers":1,"replace_after":0,"gossip_period":200,"certificate_seconds":0,"beat_interval":0,"relieve_after":3000,"upgrade_at":3600000,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger","offloads":true,"sets_alarms":true,"on_disk":{"journal_bytes":2000,"transfer_rate":20000,"capacity":33554432,"fills":false,"burst_at":0,"copies_file":false},"stall_micros":30000,"link_kbits":2000,"record_bytes_max":300,"uses_node_machine":true,"explorers":1,"suspends_access":false,"backs_up":true,"trial":"graceful","is_monitored":true,"has_priorities":true,"has_embedder":true,"knobs":{"history-changes":15,"change-groups":5,"scan-bytes":170,"sessions-per-entry":2,"session-answers":2,"watches-per-step":1,"sent-per-step":25,"command-batch-bytes":37,"compared-bytes":600,"metadata-history":4,"partitions-per-step":4,"batches-per-read":2,"index-bytes":955,"group-positions":2,"batch-bytes":1,"unsynced-bytes":1},"record_limits":{"tail_bytes":50000,"answer_bytes":1200,"unwritten_bytes":1200,"waiting":8192},"clients":3,"election_min":479,"election_max":648,"heartbeat":55,"proposals_max":1000,"append_bytes_max":1,"appends_in_flight_max":4,"snapshot_entries":100000,"retained_entries":0,"snapshot_part_bytes":100,"think":[2,22],"patience":2054,"shared_keys":5,"value_bytes_max":64,"message_micros":[300,4000],"write_micros":[500,20500],"slow_write_in":5,"slow_write":100,"store":"segments","faults_until":4000,"quorum_until":94000,"work_until":104495,"ends":119495,"ends_early":true},"faults":[{"id":4000,"begins":4000,"ends":4001,"fault":"rolling-upgrade"},{"id":4001,"begins":6865,"ends":7365,"fault":{"hand-over":{"node":4}}}]}"#,
    );
}

/// While no leader answered, `health` took the members from a node that had missed a promotion. It then allowed the stop of a
/// voter that the quorum needed.
///
/// Detected by `health`.
#[test]
fn pure_seed_4255_keeps_health() {
    passes(
        r#"{"format":1,"seed":33,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":1000,"certificate_seconds":0,"beat_interval":0,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"stall_micros":1000,"link_kbits":10000,"uses_node_machine":true,"suspends_access":false,"is_monitored":true,"clients":1,"election_min":300,"election_max":600,"heartbeat":80,"proposals_max":8,"append_bytes_max":200,"appends_in_flight_max":128,"snapshot_entries":30,"retained_entries":2,"snapshot_part_bytes":1000,"think":[500,1000],"patience":2081,"shared_keys":4,"value_bytes_max":1000,"message_micros":[300,1500],"write_micros":[500,20500],"slow_write_in":14,"slow_write":10,"store":"segments","faults_until":90001,"quorum_until":90001,"work_until":104001,"ends":119001,"ends_early":true},"faults":[{"id":1,"begins":1000,"ends":1400,"fault":{"hand-over":{"node":1}}},{"id":2,"begins":1500,"ends":2500,"fault":{"demotion":{"node":4}}},{"id":3,"begins":4000,"ends":90000,"fault":{"partition":{"island":[1,5]}}},{"id":4,"begins":8000,"ends":12000,"fault":{"removal":{"node":5}}},{"id":5,"begins":20000,"ends":25000,"fault":{"unreachable":{"node":2}}},{"id":6,"begins":20000,"ends":25000,"fault":{"unreachable":{"node":3}}},{"id":7,"begins":20000,"ends":25000,"fault":{"unreachable":{"node":4}}},{"id":8,"begins":28000,"ends":33000,"fault":{"unreachable":{"node":2}}},{"id":9,"begins":28000,"ends":33000,"fault":{"unreachable":{"node":3}}},{"id":10,"begins":28000,"ends":33000,"fault":{"unreachable":{"node":4}}},{"id":11,"begins":36000,"ends":41000,"fault":{"unreachable":{"node":2}}},{"id":12,"begins":36000,"ends":41000,"fault":{"unreachable":{"node":3}}},{"id":13,"begins":36000,"ends":41000,"fault":{"unreachable":{"node":4}}},{"id":14,"begins":44000,"ends":49000,"fault":{"unreachable":{"node":2}}},{"id":15,"begins":44000,"ends":49000,"fault":{"unreachable":{"node":3}}},{"id":16,"begins":44000,"ends":49000,"fault":{"unreachable":{"node":4}}},{"id":17,"begins":52000,"ends":57000,"fault":{"unreachable":{"node":2}}},{"id":18,"begins":52000,"ends":57000,"fault":{"unreachable":{"node":3}}},{"id":19,"begins":52000,"ends":57000,"fault":{"unreachable":{"node":4}}},{"id":20,"begins":60000,"ends":65000,"fault":{"unreachable":{"node":2}}},{"id":21,"begins":60000,"ends":65000,"fault":{"unreachable":{"node":3}}},{"id":22,"begins":60000,"ends":65000,"fault":{"unreachable":{"node":4}}},{"id":23,"begins":68000,"ends":73000,"fault":{"unreachable":{"node":2}}},{"id":24,"begins":68000,"ends":73000,"fault":{"unreachable":{"node":3}}},{"id":25,"begins":68000,"ends":73000,"fault":{"unreachable":{"node":4}}},{"id":26,"begins":76000,"ends":81000,"fault":{"unreachable":{"node":2}}},{"id":27,"begins":76000,"ends":81000,"fault":{"unreachable":{"node":3}}},{"id":28,"begins":76000,"ends":81000,"fault":{"unreachable":{"node":4}}}]}"#,
    );
}

/// During a rolling upgrade, a transfer of the leadership lost the reply to a raise of the feature level. The client reported
/// an unknown outcome for a lease that it had not yet requested.
///
/// Detected by `continuity`.
#[test]
fn pure_seed_1962_keeps_continuity() {
    passes(
        r#"{"format":1,"seed":1,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":1000,"certificate_seconds":0,"beat_interval":0,"relieve_after":0,"upgrade_at":3600000,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":16,"lease_reads":true,"program":"map-upgrade","offloads":true,"stall_micros":5000,"record_bytes_max":3000,"tidies":true,"uses_node_machine":true,"suspends_access":false,"trial":"graceful","is_monitored":true,"snapshot_bytes":100000,"clients":1,"election_min":315,"election_max":556,"heartbeat":76,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":30,"retained_entries":2,"snapshot_part_bytes":1000,"think":[50,150],"patience":1930,"shared_keys":1,"value_bytes_max":16,"message_micros":[5000,20000],"write_micros":[500,600],"slow_write_in":16,"slow_write":100,"store":"segments","faults_until":4000,"quorum_until":94000,"work_until":104041,"ends":119041,"ends_early":true},"faults":[{"id":1,"begins":4000,"ends":4001,"fault":"rolling-upgrade"},{"id":2,"begins":4100,"ends":4600,"fault":{"hand-over":{"node":1}}},{"id":3,"begins":4700,"ends":5200,"fault":{"hand-over":{"node":2}}},{"id":4,"begins":5300,"ends":5800,"fault":{"hand-over":{"node":3}}},{"id":5,"begins":5900,"ends":6400,"fault":{"hand-over":{"node":4}}},{"id":6,"begins":6500,"ends":7000,"fault":{"hand-over":{"node":1}}},{"id":7,"begins":7100,"ends":7600,"fault":{"hand-over":{"node":2}}},{"id":8,"begins":7700,"ends":8200,"fault":{"hand-over":{"node":3}}},{"id":9,"begins":8300,"ends":8800,"fault":{"hand-over":{"node":4}}},{"id":10,"begins":8900,"ends":9400,"fault":{"hand-over":{"node":1}}},{"id":11,"begins":9500,"ends":10000,"fault":{"hand-over":{"node":2}}},{"id":12,"begins":10100,"ends":10600,"fault":{"hand-over":{"node":3}}},{"id":13,"begins":10700,"ends":11200,"fault":{"hand-over":{"node":4}}},{"id":14,"begins":11300,"ends":11800,"fault":{"hand-over":{"node":1}}},{"id":15,"begins":11900,"ends":12400,"fault":{"hand-over":{"node":2}}},{"id":16,"begins":12500,"ends":13000,"fault":{"hand-over":{"node":3}}},{"id":17,"begins":13100,"ends":13600,"fault":{"hand-over":{"node":4}}}]}"#,
    );
}

/// The world delayed the job that encodes the metadata beyond the end of the run, and reported the request that waited for it
/// as lost.
///
/// The simulator was wrong.
#[test]
fn pure_seed_99_keeps_conservation() {
    passes(
        r#"{"format":1,"seed":2,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":0,"beat_interval":100,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger","offloads":true,"record_bytes_max":300,"tidies":true,"uses_node_machine":true,"knobs":{"partitions-per-step":1,"metadata-history":1},"record_limits":{"tail_bytes":50000,"answer_bytes":1000000,"unwritten_bytes":1000000,"waiting":8192},"snapshot_bytes":100000,"clients":1,"election_min":169,"election_max":374,"heartbeat":36,"proposals_max":8,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":300,"retained_entries":100,"snapshot_part_bytes":100,"think":[20,100],"patience":600,"shared_keys":4,"value_bytes_max":16,"message_micros":[50,4000],"write_micros":[50,150],"slow_write_in":46,"slow_write":100,"store":"batches","faults_until":1800,"quorum_until":1800,"work_until":2100,"ends":2400,"ends_early":true,"explorers":4},"faults":[]}"#,
    );
}

/// A copy of the state came too late for its snapshot, and the node announced a job to free it. A replay has no such copy, so
/// it omitted the job and differed from the flight recording.
///
/// Detected by `replay`.
#[test]
fn pure_seed_122_keeps_replay() {
    passes(
        r#"{"format":1,"seed":230,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":0,"beat_interval":0,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"program":"ledger-upgrade","offloads":true,"stall_micros":30000,"records_flights":true,"uses_node_machine":true,"is_monitored":true,"has_priorities":true,"knobs":{"batch-bytes":200,"unsynced-bytes":60000},"clients":2,"election_min":320,"election_max":656,"heartbeat":60,"proposals_max":2,"append_bytes_max":1,"appends_in_flight_max":4,"snapshot_entries":3,"retained_entries":0,"snapshot_part_bytes":100,"think":[0,100],"patience":1277,"shared_keys":1,"value_bytes_max":1000,"message_micros":[1000,1500],"write_micros":[500,600],"slow_write_in":25,"slow_write":100,"store":"segments","faults_until":8200,"quorum_until":8200,"work_until":18200,"ends":33200,"ends_early":true},"faults":[{"id":1,"begins":1600,"ends":2100,"fault":{"failed-sync":{"node":1}}},{"id":2,"begins":2300,"ends":2800,"fault":{"partition":{"island":[2]}}},{"id":3,"begins":3000,"ends":3500,"fault":{"failed-sync":{"node":3}}},{"id":4,"begins":3700,"ends":4200,"fault":{"partition":{"island":[4]}}},{"id":5,"begins":4400,"ends":4900,"fault":{"failed-sync":{"node":5}}},{"id":6,"begins":5100,"ends":5600,"fault":{"partition":{"island":[1]}}},{"id":7,"begins":5800,"ends":6300,"fault":{"failed-sync":{"node":2}}},{"id":8,"begins":6500,"ends":7000,"fault":{"partition":{"island":[3]}}},{"id":9,"begins":7200,"ends":7700,"fault":{"failed-sync":{"node":4}}}]}"#,
    );
}

/// A follower of an earlier release got one short read for each fetch, and fetched only after its last write. With a slow disk,
/// it copied a partition no faster than the producers filled it, so a rolling upgrade never ended.
///
/// Detected by `procedures`.
#[test]
fn pure_seed_4040_keeps_procedures() {
    passes(
        r#"{"format":1,"seed":12,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":1000,"certificate_seconds":0,"beat_interval":100,"relieve_after":0,"upgrade_at":3600000,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"program":"map-upgrade","old_level":1,"stall_micros":5000,"link_kbits":100000,"uses_node_machine":true,"suspends_access":false,"is_monitored":true,"has_priorities":true,"knobs":{"history-changes":8,"change-groups":8,"scan-keys":1,"deleted-keys":2,"session-keys":6,"watches-per-step":1,"applied-per-step":6,"command-batch-bytes":166,"compared-bytes":271,"metadata-history":4,"partitions-per-step":1,"plan-part":3,"batches-per-read":1,"disk-reads":1,"group-positions":3},"record_limits":{"tail_bytes":0,"answer_bytes":2000,"unwritten_bytes":1000,"waiting":24},"snapshot_bytes":20000,"clients":1,"election_min":204,"election_max":454,"heartbeat":36,"proposals_max":2,"append_bytes_max":200,"appends_in_flight_max":1,"snapshot_entries":30,"retained_entries":2,"snapshot_part_bytes":262144,"think":[0,20],"patience":2520,"shared_keys":5,"value_bytes_max":16,"message_micros":[50,8000],"write_micros":[50,150],"slow_write_in":2,"slow_write":400,"store":"segments","faults_until":61000,"quorum_until":151000,"work_until":165000,"ends":180000,"ends_early":true},"faults":[{"id":1,"begins":5000,"ends":60000,"fault":{"power-loss":{"node":3}}},{"id":2,"begins":60500,"ends":60501,"fault":"rolling-upgrade"}]}"#,
    );
}

/// A leader with a slow disk admitted only two commands at a time. Each free slot went to whichever retry arrived next, so one
/// caller was rejected until its timeout.
///
/// Detected by `availability`.
#[test]
fn pure_seed_2970_keeps_availability() {
    passes(
        r#"{"format":1,"seed":12,"world":"pure","shape":{"nodes":4,"newcomers":1,"replace_after":0,"gossip_period":1000,"without_gossip_seeds":true,"beat_interval":0,"relieve_after":0,"upgrade_at":2500,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":4,"program":"ledger","offloads":true,"sets_alarms":true,"stall_micros":1000,"link_kbits":2000,"record_bytes_max":12000,"tidies":true,"trial":"lasting","pace":4,"is_monitored":true,"knobs":{"scan-keys":3,"deleted-keys":5,"session-keys":6,"sessions-per-entry":2,"command-batch-bytes":216,"metadata-history":4,"batches-per-read":2},"clients":5,"election_min":436,"election_max":602,"heartbeat":67,"proposals_max":2,"append_bytes_max":524288,"appends_in_flight_max":1,"snapshot_entries":30,"retained_entries":100,"snapshot_part_bytes":1000,"think":[10,310],"patience":1839,"shared_keys":3,"value_bytes_max":16,"message_micros":[1000,4000],"write_micros":[500,600],"slow_write_in":14,"slow_write":100,"store":"segments","faults_until":14761,"quorum_until":56051,"work_until":67434,"ends":82434,"ends_early":true},"faults":[{"id":1,"begins":1508,"ends":1700,"fault":"ring"},{"id":3,"begins":1856,"ends":5112,"fault":{"hand-over":{"node":1}}},{"id":4,"begins":3156,"ends":6330,"fault":{"failed-sync":{"node":2}}},{"id":5,"begins":3910,"ends":7122,"fault":{"corruption":{"permille":122}}},{"id":6,"begins":4669,"ends":8101,"fault":{"torn-writes":{"node":1}}},{"id":7,"begins":4828,"ends":6515,"fault":{"forgery":{"node":4}}},{"id":8,"begins":5111,"ends":8493,"fault":{"reordering":{"permille":325,"most":89}}},{"id":9,"begins":7807,"ends":8555,"fault":{"misdelivery":{"permille":215}}},{"id":10,"begins":8212,"ends":8605,"fault":{"full-disk":{"node":2}}},{"id":5000,"begins":2408,"ends":8760,"fault":{"strike":{"transition":"snapshot","step":9,"victim":"message"}}},{"id":5001,"begins":3394,"ends":8760,"fault":{"strike":{"transition":"snapshot","step":0,"victim":"message"}}},{"id":5002,"begins":3068,"ends":8760,"fault":{"strike":{"transition":"transfer","step":0,"victim":"leader"}}},{"id":5003,"begins":3513,"ends":8760,"fault":{"strike":{"transition":"join","step":1,"victim":"node"}}},{"id":5004,"begins":1516,"ends":8760,"fault":{"strike":{"transition":"hand-over","step":1,"victim":"peer"}}},{"id":5005,"begins":2485,"ends":8760,"fault":{"strike":{"transition":"hand-over","step":1,"victim":"peer"}}},{"id":4000,"begins":10762,"ends":56051,"fault":{"slow-sync":{"node":3,"most":300}}}]}"#,
    );
}

/// A leader deleted records that were still on their way to a follower. Its order to restart overtook them, so it sent the rest
/// of the log again after each deletion.
///
/// Detected by `efficiency`.
#[test]
fn pure_seed_156_keeps_efficiency() {
    passes(
        r#"{"format":1,"seed":1,"world":"pure","shape":{"nodes":4,"newcomers":0,"replace_after":0,"gossip_period":200,"certificate_seconds":0,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"stall_micros":30000,"link_kbits":300,"record_bytes_max":3000,"has_hasty_producer":true,"tidies":true,"uses_node_machine":true,"suspends_access":false,"pace":1,"is_monitored":true,"has_priorities":true,"clients":1,"election_min":461,"election_max":729,"heartbeat":83,"proposals_max":8,"append_bytes_max":200,"appends_in_flight_max":4,"snapshot_entries":300,"retained_entries":100,"snapshot_part_bytes":262144,"think":[300,600],"patience":2943,"shared_keys":2,"value_bytes_max":64,"message_micros":[50,4000],"write_micros":[50,20050],"slow_write_in":12,"slow_write":100,"store":"segments","faults_until":30000,"quorum_until":30000,"work_until":44000,"ends":59000,"ends_early":true},"faults":[{"id":1,"begins":3000,"ends":6000,"fault":{"isolation":{"node":3}}},{"id":2,"begins":9000,"ends":12000,"fault":{"isolation":{"node":3}}},{"id":3,"begins":15000,"ends":18000,"fault":{"isolation":{"node":3}}},{"id":4,"begins":21000,"ends":24000,"fault":{"isolation":{"node":3}}}]}"#,
    );
}

/// A large run does not check the replicas after each step. The checker missed a leader's deletion, and blamed its followers.
///
/// The simulator was wrong.
#[test]
fn pure_seed_137_keeps_complete_copies() {
    passes(
        r#"{"format":1,"seed":324,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":0,"certificate_seconds":0,"beat_interval":500,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"record_bytes_max":300,"has_hasty_producer":true,"uses_node_machine":true,"suspends_access":false,"rest":{"traffic":"records","from":7000,"until":21000},"clients":1,"election_min":321,"election_max":613,"heartbeat":85,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":4,"snapshot_entries":100000,"retained_entries":100,"snapshot_part_bytes":262144,"think":[50,100],"patience":1676,"shared_keys":3,"value_bytes_max":1000,"message_micros":[50,300],"write_micros":[50,300],"slow_write_in":47,"slow_write":1,"store":"segments","faults_until":22000,"quorum_until":22000,"work_until":36000,"ends":51000,"ends_early":true},"faults":[{"id":1,"begins":5000,"ends":21000,"fault":"reassignments"},{"id":2,"begins":7000,"ends":21000,"fault":{"slow-sync":{"node":1,"most":400}}},{"id":3,"begins":7000,"ends":21000,"fault":{"slow-sync":{"node":2,"most":400}}}]}"#,
    );
}

/// An unfit node stayed the leader of a partition whose other in-sync replicas were all on draining nodes, so records timed out.
///
/// Detected by `availability`.
#[test]
fn pure_seed_606_keeps_availability() {
    passes(
        r#"{"format":1,"seed":606,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":0,"certificate_seconds":0,"beat_interval":300,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger","offloads":true,"sets_alarms":true,"link_kbits":2000,"record_bytes_max":12000,"uses_node_machine":true,"explorers":2,"restricts":true,"suspends_access":false,"trial":"lasting","pace":4,"is_monitored":true,"retained_bytes":2000,"knobs":{"change-groups":3,"scan-bytes":102,"map-chunk":4,"applied-per-step":6,"compared-bytes":3714,"disk-reads":1,"exchange-questions":5},"clients":2,"election_min":463,"election_max":850,"heartbeat":78,"proposals_max":8,"append_bytes_max":1,"appends_in_flight_max":1,"snapshot_entries":30,"retained_entries":2,"snapshot_part_bytes":100,"think":[400,800],"patience":2990,"shared_keys":1,"value_bytes_max":16,"message_micros":[300,8000],"write_micros":[50,20050],"slow_write_in":29,"slow_write":100,"store":"segments","faults_until":14700,"quorum_until":59780,"work_until":75799,"ends":90799,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":3695,"fault":{"full-disk":{"node":2}}},{"id":2,"begins":1742,"ends":1762,"fault":{"wrong-program":{"node":1}}},{"id":3,"begins":1742,"ends":1774,"fault":{"wrong-program":{"node":2}}},{"id":4,"begins":2390,"ends":3522,"fault":{"loss":{"permille":215}}},{"id":5,"begins":2815,"ends":5247,"fault":{"clock-jump":{"node":2,"ahead":4490}}},{"id":6,"begins":3261,"ends":3740,"fault":{"clock-jump":{"node":1,"ahead":1447}}},{"id":7,"begins":3406,"ends":6352,"fault":{"hand-over":{"node":1}}},{"id":8,"begins":4129,"ends":4252,"fault":{"restart":{"node":1}}},{"id":9,"begins":4548,"ends":6435,"fault":{"hand-over":{"node":2}}},{"id":10,"begins":4776,"ends":7745,"fault":{"wrong-program":{"node":2}}},{"id":11,"begins":5332,"ends":5725,"fault":{"flapping":{"first":1,"second":2,"period":333}}},{"id":12,"begins":6070,"ends":7284,"fault":{"clog":{"from":2,"to":1}}},{"id":13,"begins":7125,"ends":7315,"fault":{"loss":{"permille":346}}},{"id":2000,"begins":4600,"ends":6059,"fault":{"slow-machine":{"node":1,"command":700,"query":100}}},{"id":2001,"begins":4600,"ends":6059,"fault":{"slow-machine":{"node":2,"command":700,"query":100}}},{"id":5000,"begins":3265,"ends":8699,"fault":{"strike":{"transition":"snapshot","step":0,"victim":"node"}}},{"id":5001,"begins":2925,"ends":8699,"fault":{"strike":{"transition":"transfer","step":3,"victim":"leader"}}},{"id":5002,"begins":3597,"ends":8699,"fault":{"strike":{"transition":"transfer","step":1,"victim":"leader"}}},{"id":5003,"begins":3256,"ends":8699,"fault":{"strike":{"transition":"hand-over","step":1,"victim":"peer"}}},{"id":5004,"begins":2333,"ends":8699,"fault":{"strike":{"transition":"hand-over","step":5,"victim":"node"}}},{"id":4000,"begins":10700,"ends":59780,"fault":{"slow-machine":{"node":3,"command":700,"query":100}}},{"id":4001,"begins":9700,"ends":10600,"fault":{"hand-over":{"node":3}}}]}"#,
    );
}

/// A snapshot decayed again between its repair and the report of that repair. The world took the new damage for repaired, and
/// blamed the node for the quarantine at its next start.
///
/// The simulator was wrong.
#[test]
fn pure_seed_720_keeps_repair() {
    passes(
        r#"{"format":1,"seed":720,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":200,"certificate_seconds":0,"beat_interval":100,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":6,"program":"ledger","group_members":2,"stall_micros":1000,"link_kbits":2000,"record_bytes_max":3000,"tidies":true,"uses_node_machine":true,"explorers":1,"suspends_access":false,"is_monitored":true,"record_limits":{"tail_bytes":0,"answer_bytes":1000000,"unwritten_bytes":1000000,"waiting":8192},"clients":3,"election_min":176,"election_max":290,"heartbeat":39,"proposals_max":8,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":30,"retained_entries":100,"snapshot_part_bytes":1000,"think":[10,110],"patience":2923,"shared_keys":2,"value_bytes_max":1000,"message_micros":[50,4000],"write_micros":[50,150],"slow_write_in":53,"slow_write":400,"store":"segments","faults_until":7840,"quorum_until":187840,"work_until":201797,"ends":216797,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":2698,"fault":{"partition":{"island":[1,2,4,5]}}},{"id":2,"begins":1679,"ends":1915,"fault":{"hand-over":{"node":1}}},{"id":3,"begins":1975,"ends":2574,"fault":{"unreachable":{"node":3}}},{"id":4,"begins":2476,"ends":2993,"fault":{"flapping":{"first":5,"second":2,"period":195}}},{"id":5,"begins":2534,"ends":3539,"fault":{"bridge":{"bridge":2,"left":[3,4,5]}}},{"id":7,"begins":3342,"ends":4928,"fault":{"power-loss":{"node":2}}},{"id":8,"begins":3832,"ends":5458,"fault":{"corruption":{"permille":124}}},{"id":9,"begins":4107,"ends":5948,"fault":{"power-loss":{"node":3}}},{"id":10,"begins":4320,"ends":4811,"fault":{"bridge":{"bridge":1,"left":[2,3,4]}}},{"id":11,"begins":4641,"ends":6451,"fault":{"duplication":{"permille":144}}},{"id":12,"begins":5436,"ends":6780,"fault":{"forgery":{"node":3}}},{"id":13,"begins":5764,"ends":6780,"fault":{"hand-over":{"node":1}}},{"id":14,"begins":5764,"ends":6780,"fault":{"hand-over":{"node":5}}},{"id":15,"begins":6252,"ends":6385,"fault":{"torn-writes":{"node":3}}},{"id":16,"begins":6375,"ends":6780,"fault":{"failed-sync":{"node":3}}},{"id":1001,"begins":3087,"ends":7839,"fault":"reassignments"},{"id":1002,"begins":0,"ends":7839,"fault":"two-names"},{"id":1003,"begins":7258,"ends":7259,"fault":"rolling-restart"},{"id":1004,"begins":3920,"ends":7839,"fault":"decay"},{"id":1005,"begins":1821,"ends":4436,"fault":"unreadable-state"},{"id":5000,"begins":2340,"ends":187840,"fault":{"strike":{"transition":"snapshot","step":10,"victim":"message"}}},{"id":5001,"begins":3292,"ends":187840,"fault":{"strike":{"transition":"snapshot","step":2,"victim":"leader"}}},{"id":5002,"begins":2914,"ends":187840,"fault":{"strike":{"transition":"transfer","step":4,"victim":"peer"}}},{"id":5003,"begins":2102,"ends":187840,"fault":{"strike":{"transition":"repair","step":0,"victim":"peer"}}}]}"#,
    );
}

/// A source took a receiver's report of no room for a repeated request. It kept its view, so its own disk stayed full.
///
/// Detected by `health`.
#[test]
fn pure_seed_803_keeps_health() {
    passes(
        r#"{"format":1,"seed":803,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":0,"certificate_seconds":0,"beat_interval":300,"relieve_after":0,"upgrade_at":2500,"downgrade_at":6684,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"program":"ledger","offloads":true,"on_disk":{"journal_bytes":0,"transfer_rate":1073741824,"capacity":4194304,"fills":true,"burst_at":0,"copies_file":false},"stall_micros":1000,"link_kbits":2000,"record_bytes_max":12000,"has_hasty_producer":true,"tidies":true,"uses_node_machine":true,"explorers":2,"restricts":true,"suspends_access":true,"gossips_at_wildcard":true,"is_monitored":true,"has_priorities":true,"rest":{"traffic":"log","from":3784,"until":7613},"knobs":{"change-groups":2,"watches-per-step":1,"partitions-per-step":3,"disk-reads":2,"batch-bytes":200,"unsynced-bytes":1,"exchange-questions":6,"reader-bytes":300},"record_limits":{"tail_bytes":0,"answer_bytes":1000000,"unwritten_bytes":1000000,"waiting":8192},"clients":3,"election_min":104,"election_max":200,"heartbeat":21,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":30,"retained_entries":2,"snapshot_part_bytes":16384,"think":[50,150],"patience":1935,"shared_keys":3,"value_bytes_max":16,"message_micros":[1000,8000],"write_micros":[1000,5000],"slow_write_in":12,"slow_write":400,"store":"segments","faults_until":7613,"quorum_until":7613,"work_until":18714,"ends":33714,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":4587,"fault":{"truncation":{"permille":138}}},{"id":2,"begins":2412,"ends":2644,"fault":{"misdelivery":{"permille":294}}},{"id":3,"begins":2604,"ends":3981,"fault":{"reordering":{"permille":249,"most":70}}},{"id":4,"begins":3358,"ends":4278,"fault":{"hand-over":{"node":3}}},{"id":5,"begins":3914,"ends":5166,"fault":{"failed-sync":{"node":1}}},{"id":6,"begins":4129,"ends":5273,"fault":{"read-errors":{"node":5}}},{"id":7,"begins":4504,"ends":5172,"fault":{"torn-writes":{"node":4}}},{"id":8,"begins":4972,"ends":5594,"fault":{"hand-over":{"node":5}}},{"id":9,"begins":6626,"ends":7491,"fault":{"failed-sync":{"node":3}}},{"id":10,"begins":6889,"ends":7348,"fault":{"reordered-writes":{"node":2}}},{"id":11,"begins":6889,"ends":6912,"fault":{"reordered-writes":{"node":3}}},{"id":3000,"begins":4279,"ends":6424,"fault":{"wrong-database":{"node":1,"by":"empty"}}},{"id":3001,"begins":5764,"ends":6768,"fault":{"wrong-database":{"node":2,"by":"foreign"}}},{"id":5000,"begins":3778,"ends":7612,"fault":{"strike":{"transition":"snapshot","step":0,"victim":"message"}}},{"id":5001,"begins":2801,"ends":7612,"fault":{"strike":{"transition":"snapshot","step":1,"victim":"peer"}}},{"id":5002,"begins":3029,"ends":7612,"fault":{"strike":{"transition":"transfer","step":1,"victim":"leader"}}},{"id":5003,"begins":1844,"ends":7612,"fault":{"strike":{"transition":"hand-over","step":1,"victim":"message"}}},{"id":5004,"begins":3683,"ends":7612,"fault":{"strike":{"transition":"fetch","step":15,"victim":"peer"}}},{"id":5005,"begins":2836,"ends":7612,"fault":{"strike":{"transition":"fetch","step":0,"victim":"leader"}}},{"id":5006,"begins":1661,"ends":7612,"fault":{"strike":{"transition":"fetch","step":0,"victim":"peer"}}},{"id":5007,"begins":3585,"ends":7612,"fault":{"strike":{"transition":"fetch","step":7,"victim":"peer"}}},{"id":5008,"begins":2877,"ends":7612,"fault":{"strike":{"transition":"fetch","step":1,"victim":"peer"}}},{"id":5009,"begins":2872,"ends":7612,"fault":{"strike":{"transition":"fetch","step":0,"victim":"message"}}},{"id":5010,"begins":2950,"ends":7612,"fault":{"strike":{"transition":"fetch","step":2,"victim":"message"}}},{"id":5011,"begins":2864,"ends":7612,"fault":{"strike":{"transition":"fetch","step":0,"victim":"leader"}}},{"id":5012,"begins":3360,"ends":7612,"fault":{"strike":{"transition":"fetch","step":0,"victim":"node"}}}]}"#,
    );
}

/// At level 5, a restriction ended a lease that was opened at a lower level, as the manual says. That counted as an outage.
///
/// The simulator was wrong.
#[test]
fn pure_seed_2117_keeps_availability() {
    passes(
        r#"{"format":1,"seed":2117,"world":"pure","shape":{"nodes":4,"newcomers":0,"replace_after":0,"gossip_period":200,"certificate_seconds":0,"beat_interval":100,"relieve_after":3000,"upgrade_at":2500,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"program":"ledger","offloads":true,"sets_alarms":true,"on_disk":{"journal_bytes":1073741824,"transfer_rate":20000,"capacity":33554432,"fills":false,"burst_at":0,"copies_file":false},"stall_micros":30000,"link_kbits":2000,"record_bytes_max":3000,"tidies":true,"uses_node_machine":true,"explorers":1,"restricts":true,"suspends_access":true,"trial":"lasting","pace":4,"is_monitored":true,"knobs":{"batch-bytes":60000,"unsynced-bytes":1},"clients":3,"election_min":435,"election_max":683,"heartbeat":60,"proposals_max":2,"append_bytes_max":200,"appends_in_flight_max":4,"snapshot_entries":3,"retained_entries":0,"snapshot_part_bytes":100,"think":[10,110],"patience":2237,"shared_keys":4,"value_bytes_max":16,"message_micros":[50,4000],"write_micros":[1000,5000],"slow_write_in":42,"slow_write":100,"store":"segments","faults_until":14799,"quorum_until":57371,"work_until":70749,"ends":85749,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":2695,"fault":{"restart":{"node":1}}},{"id":2,"begins":1500,"ends":3073,"fault":{"restart":{"node":2}}},{"id":3,"begins":1500,"ends":1907,"fault":{"restart":{"node":3}}},{"id":4,"begins":1500,"ends":1585,"fault":{"restart":{"node":4}}},{"id":5,"begins":1594,"ends":4206,"fault":{"misdelivery":{"permille":160}}},{"id":6,"begins":2198,"ends":5673,"fault":{"isolation":{"node":1}}},{"id":7,"begins":2921,"ends":3366,"fault":{"slow-sync":{"node":2,"most":1450}}},{"id":8,"begins":3028,"ends":5149,"fault":{"mtu-black-hole":{"bytes":82,"node":3}}},{"id":10,"begins":4064,"ends":6723,"fault":"ring"},{"id":11,"begins":5149,"ends":5513,"fault":{"delay":{"most":47}}},{"id":12,"begins":7560,"ends":8000,"fault":{"power-loss":{"node":1}}},{"id":13,"begins":8147,"ends":8619,"fault":{"forgery":{"node":1}}},{"id":3000,"begins":2866,"ends":5999,"fault":{"wrong-database":{"node":2,"by":"empty"}}},{"id":3001,"begins":4395,"ends":7730,"fault":{"wrong-database":{"node":3,"by":"stale"}}},{"id":5000,"begins":3581,"ends":8798,"fault":{"strike":{"transition":"snapshot","step":0,"victim":"leader"}}},{"id":5001,"begins":2799,"ends":8798,"fault":{"strike":{"transition":"transfer","step":3,"victim":"peer"}}},{"id":5002,"begins":3644,"ends":8798,"fault":{"strike":{"transition":"transfer","step":2,"victim":"leader"}}},{"id":5003,"begins":2150,"ends":8798,"fault":{"strike":{"transition":"upgrade","step":0,"victim":"peer"}}},{"id":5004,"begins":3748,"ends":8798,"fault":{"strike":{"transition":"fetch","step":3,"victim":"leader"}}},{"id":4000,"begins":10799,"ends":57371,"fault":{"disk-fills":{"node":2}}},{"id":4001,"begins":9799,"ends":10699,"fault":{"hand-over":{"node":2}}},{"id":4002,"begins":13799,"ends":14699,"fault":{"hand-over":{"node":2}}}]}"#,
    );
}

/// A follower installed a snapshot whose state its database already had, and did not sync the database. After a crash, it
/// could not have continued alone.
///
/// Detected by `database`.
#[test]
fn pure_seed_2834_keeps_database() {
    passes(
        r#"{"format":1,"seed":2834,"world":"pure","shape":{"nodes":4,"newcomers":0,"replace_after":4000,"gossip_period":0,"without_gossip_seeds":true,"certificate_seconds":0,"beat_interval":100,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":4,"program":"ledger","offloads":true,"on_disk":{"journal_bytes":1073741824,"transfer_rate":1073741824,"capacity":33554432,"fills":false,"burst_at":0,"copies_file":true},"group_members":2,"record_bytes_max":300,"records_flights":true,"uses_node_machine":true,"explorers":2,"suspends_access":false,"gossips_at_wildcard":true,"trial":"lasting","pace":4,"is_monitored":true,"retained_bytes":2000,"knobs":{"scan-bytes":68,"sessions-per-entry":1,"compared-bytes":3004,"batch-bytes":1,"unsynced-bytes":500,"window-bytes":13194,"exchange-questions":6},"snapshot_bytes":20000,"clients":5,"election_min":362,"election_max":577,"heartbeat":64,"proposals_max":2,"append_bytes_max":524288,"appends_in_flight_max":1,"snapshot_entries":30,"retained_entries":0,"snapshot_part_bytes":262144,"think":[0,100],"patience":2821,"shared_keys":4,"value_bytes_max":64,"message_micros":[1000,4000],"write_micros":[1000,5000],"slow_write_in":48,"slow_write":400,"store":"batches","faults_until":13812,"quorum_until":56916,"work_until":70012,"ends":85012,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":3516,"fault":{"forgery":{"node":2}}},{"id":2,"begins":1697,"ends":4446,"fault":{"isolation":{"node":1}}},{"id":3,"begins":2290,"ends":5177,"fault":{"clock-jump":{"node":1,"ahead":1344}}},{"id":4,"begins":2290,"ends":4223,"fault":{"clock-jump":{"node":2,"ahead":4316}}},{"id":6,"begins":3197,"ends":3207,"fault":{"pause":{"node":2}}},{"id":7,"begins":4254,"ends":4722,"fault":{"one-way":{"from":2,"to":1}}},{"id":5000,"begins":1705,"ends":7811,"fault":{"strike":{"transition":"snapshot","step":1,"victim":"node"}}},{"id":5001,"begins":3310,"ends":7811,"fault":{"strike":{"transition":"snapshot","step":3,"victim":"node"}}},{"id":5002,"begins":1663,"ends":7811,"fault":{"strike":{"transition":"transfer","step":3,"victim":"leader"}}},{"id":5003,"begins":2254,"ends":7811,"fault":{"strike":{"transition":"transfer","step":0,"victim":"leader"}}},{"id":5004,"begins":2631,"ends":7811,"fault":{"strike":{"transition":"fetch","step":0,"victim":"message"}}},{"id":5005,"begins":2060,"ends":7811,"fault":{"strike":{"transition":"fetch","step":0,"victim":"message"}}},{"id":5006,"begins":2499,"ends":7811,"fault":{"strike":{"transition":"fetch","step":2,"victim":"leader"}}},{"id":5007,"begins":1604,"ends":7811,"fault":{"strike":{"transition":"fetch","step":0,"victim":"message"}}},{"id":5008,"begins":3073,"ends":7811,"fault":{"strike":{"transition":"fetch","step":3,"victim":"node"}}},{"id":5009,"begins":2000,"ends":7811,"fault":{"strike":{"transition":"fetch","step":9,"victim":"message"}}},{"id":5010,"begins":1852,"ends":7811,"fault":{"strike":{"transition":"fetch","step":0,"victim":"message"}}},{"id":5011,"begins":3468,"ends":7811,"fault":{"strike":{"transition":"fetch","step":0,"victim":"node"}}},{"id":5012,"begins":1599,"ends":7811,"fault":{"strike":{"transition":"fetch","step":1,"victim":"node"}}},{"id":4000,"begins":9812,"ends":56916,"fault":{"ailment":{"node":3,"what":"nat"}}},{"id":4001,"begins":8812,"ends":9712,"fault":{"hand-over":{"node":3}}},{"id":4002,"begins":12812,"ends":13712,"fault":{"hand-over":{"node":3}}}]}"#,
    );
}

/// A flight recording redacted the same request for state in two ways. The replay took it for a changed request, and diverged.
///
/// Detected by `replay`.
#[test]
fn pure_seed_3651_keeps_replay() {
    passes(
        r#"{"format":1,"seed":4602,"world":"pure","shape":{"nodes":6,"newcomers":2,"replace_after":0,"gossip_period":200,"certificate_seconds":0,"beat_interval":100,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":4,"lease_reads":true,"program":"ledger-upgrade","offloads":true,"on_disk":{"journal_bytes":0,"transfer_rate":1073741824,"capacity":4194304,"fills":true,"burst_at":0,"copies_file":false},"group_members":3,"stall_micros":1000,"link_kbits":100000,"record_bytes_max":3000,"tidies":true,"records_flights":true,"uses_node_machine":true,"explorers":2,"suspends_access":false,"is_monitored":true,"has_long_session":true,"retained_bytes":2000,"rest":{"traffic":"log","from":8187,"until":26187},"knobs":{"history-changes":11,"change-groups":6,"scan-bytes":180,"deleted-keys":5,"session-keys":3,"sessions-per-entry":2,"watches-per-step":1,"applied-per-step":7,"sent-per-step":33,"command-batch-bytes":73,"compared-bytes":575,"metadata-history":5,"partitions-per-step":3,"plan-part":2,"index-bytes":1283,"batch-bytes":1,"unsynced-bytes":60000,"window-bytes":3883,"exchange-questions":5,"read-ahead-bytes":47777,"reader-bytes":300},"record_limits":{"tail_bytes":50000,"answer_bytes":1000000,"unwritten_bytes":1000000,"waiting":24},"snapshot_bytes":100000,"clients":4,"election_min":202,"election_max":346,"heartbeat":41,"proposals_max":1000,"append_bytes_max":1,"appends_in_flight_max":4,"snapshot_entries":30,"retained_entries":0,"snapshot_part_bytes":16384,"think":[0,100],"patience":2678,"shared_keys":4,"value_bytes_max":16,"message_micros":[1000,4000],"write_micros":[50,20050],"slow_write_in":59,"slow_write":400,"store":"segments","faults_until":26187,"quorum_until":26187,"work_until":37892,"ends":52892,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":2462,"fault":{"unreachable":{"node":5}}},{"id":2,"begins":1941,"ends":2098,"fault":{"power-loss":{"node":4}}},{"id":3,"begins":2621,"ends":2700,"fault":{"torn-writes":{"node":2}}},{"id":4,"begins":2621,"ends":2717,"fault":{"torn-writes":{"node":4}}},{"id":5,"begins":2621,"ends":2680,"fault":{"torn-writes":{"node":6}}},{"id":6,"begins":2845,"ends":5690,"fault":{"read-errors":{"node":3}}},{"id":7,"begins":3354,"ends":3430,"fault":{"power-loss":{"node":6}}},{"id":8,"begins":4129,"ends":4638,"fault":{"truncation":{"permille":16}}},{"id":9,"begins":4196,"ends":7645,"fault":{"loss":{"permille":27}}},{"id":11,"begins":5278,"ends":7341,"fault":{"hand-over":{"node":2}}},{"id":12,"begins":5278,"ends":7492,"fault":{"hand-over":{"node":5}}},{"id":13,"begins":5757,"ends":6204,"fault":{"unreachable":{"node":3}}},{"id":14,"begins":6049,"ends":7136,"fault":{"partition":{"island":[1,3,5]}}},{"id":15,"begins":6891,"ends":7691,"fault":{"truncation":{"permille":112}}},{"id":3000,"begins":2760,"ends":5118,"fault":{"wrong-database":{"node":1,"by":"stale"}}},{"id":3001,"begins":3025,"ends":4801,"fault":{"wrong-database":{"node":6,"by":"empty"}}},{"id":5000,"begins":3776,"ends":8186,"fault":{"strike":{"transition":"snapshot","step":11,"victim":"message"}}},{"id":5001,"begins":1954,"ends":8186,"fault":{"strike":{"transition":"snapshot","step":10,"victim":"leader"}}},{"id":5002,"begins":1779,"ends":8186,"fault":{"strike":{"transition":"join","step":13,"victim":"message"}}},{"id":5003,"begins":3052,"ends":8186,"fault":{"strike":{"transition":"join","step":3,"victim":"leader"}}},{"id":4000,"begins":25187,"ends":25610,"fault":{"restart":{"node":1}}},{"id":4001,"begins":25187,"ends":25944,"fault":{"restart":{"node":2}}},{"id":4002,"begins":25187,"ends":25705,"fault":{"restart":{"node":3}}},{"id":4003,"begins":25187,"ends":25723,"fault":{"restart":{"node":4}}},{"id":4004,"begins":25187,"ends":25654,"fault":{"restart":{"node":5}}},{"id":4005,"begins":25187,"ends":25606,"fault":{"restart":{"node":6}}}]}"#,
    );
}

/// A partial batch waited for the full batch before it. With a slow follower, its records timed out after three commits in a row.
///
/// Detected by `availability`.
#[test]
fn pure_seed_4562_keeps_availability() {
    passes(
        r#"{"format":1,"seed":4562,"world":"pure","shape":{"nodes":6,"newcomers":1,"replace_after":0,"gossip_period":200,"without_gossip_seeds":true,"certificate_seconds":0,"beat_interval":100,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"program":"ledger","offloads":true,"sets_alarms":true,"on_disk":{"journal_bytes":0,"transfer_rate":1073741824,"capacity":33554432,"fills":false,"burst_at":0,"copies_file":true},"stall_micros":5000,"link_kbits":2000,"record_bytes_max":3000,"tidies":true,"blunders":true,"explorers":2,"suspends_access":false,"backs_up":true,"trial":"lasting","pace":4,"is_monitored":true,"knobs":{"scan-keys":3,"map-chunk":5,"applied-per-step":5,"disk-reads":2,"batch-bytes":60000,"unsynced-bytes":500},"clients":2,"election_min":371,"election_max":567,"heartbeat":71,"proposals_max":1000,"append_bytes_max":200,"appends_in_flight_max":128,"snapshot_entries":30,"retained_entries":100,"snapshot_part_bytes":100,"think":[2,22],"patience":2008,"shared_keys":2,"value_bytes_max":1000,"message_micros":[1000,8000],"write_micros":[500,20500],"slow_write_in":56,"slow_write":400,"store":"segments","faults_until":14113,"quorum_until":55531,"work_until":66311,"ends":81311,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":1858,"fault":{"forgery":{"node":4}}},{"id":2,"begins":1625,"ends":2803,"fault":{"loss":{"permille":34}}},{"id":3,"begins":2584,"ends":4643,"fault":{"forgery":{"node":6}}},{"id":4,"begins":4170,"ends":7406,"fault":{"loss":{"permille":236}}},{"id":5,"begins":5718,"ends":7288,"fault":{"forgery":{"node":3}}},{"id":2000,"begins":3691,"ends":5124,"fault":{"slow-machine":{"node":1,"command":2,"query":1}}},{"id":2001,"begins":3691,"ends":5124,"fault":{"slow-machine":{"node":2,"command":2,"query":1}}},{"id":2002,"begins":3691,"ends":5124,"fault":{"slow-machine":{"node":3,"command":2,"query":1}}},{"id":2003,"begins":3691,"ends":5124,"fault":{"slow-machine":{"node":4,"command":2,"query":1}}},{"id":2004,"begins":3691,"ends":5124,"fault":{"slow-machine":{"node":5,"command":2,"query":1}}},{"id":2005,"begins":3691,"ends":5124,"fault":{"slow-machine":{"node":6,"command":2,"query":1}}},{"id":5000,"begins":1783,"ends":8112,"fault":{"strike":{"transition":"snapshot","step":5,"victim":"node"}}},{"id":5001,"begins":3778,"ends":8112,"fault":{"strike":{"transition":"snapshot","step":0,"victim":"peer"}}},{"id":5002,"begins":3446,"ends":8112,"fault":{"strike":{"transition":"transfer","step":0,"victim":"node"}}},{"id":5003,"begins":4014,"ends":8112,"fault":{"strike":{"transition":"join","step":0,"victim":"leader"}}},{"id":5004,"begins":2112,"ends":8112,"fault":{"strike":{"transition":"backup","step":15,"victim":"leader"}}},{"id":5005,"begins":3886,"ends":8112,"fault":{"strike":{"transition":"fetch","step":3,"victim":"peer"}}},{"id":5006,"begins":2481,"ends":8112,"fault":{"strike":{"transition":"fetch","step":2,"victim":"message"}}},{"id":5007,"begins":3139,"ends":8112,"fault":{"strike":{"transition":"fetch","step":2,"victim":"peer"}}},{"id":5008,"begins":3511,"ends":8112,"fault":{"strike":{"transition":"fetch","step":0,"victim":"node"}}},{"id":5009,"begins":2662,"ends":8112,"fault":{"strike":{"transition":"fetch","step":0,"victim":"message"}}},{"id":4000,"begins":10113,"ends":55531,"fault":{"slow-sync":{"node":1,"most":1500}}},{"id":4001,"begins":9113,"ends":10013,"fault":{"hand-over":{"node":1}}},{"id":4002,"begins":13113,"ends":14013,"fault":{"hand-over":{"node":1}}},{"id":4003,"begins":10113,"ends":55531,"fault":{"disk-fills":{"node":4}}},{"id":4004,"begins":9113,"ends":10013,"fault":{"hand-over":{"node":4}}},{"id":4005,"begins":13113,"ends":14013,"fault":{"hand-over":{"node":4}}}]}"#,
    );
}

/// A backup from before an unclean election restored records and a deletion that the checker had forgotten.
///
/// The simulator was wrong.
#[test]
fn pure_seed_4509_keeps_complete_copies() {
    passes(
        r#"{"format":1,"seed":4509,"world":"pure","shape":{"nodes":6,"newcomers":1,"replace_after":0,"gossip_period":200,"certificate_seconds":0,"beat_interval":300,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":5,"goes_on_at":19368,"partitions":0,"backlog":0,"program":"ledger-upgrade","stall_micros":1000,"uses_node_machine":true,"explorers":1,"suspends_access":false,"is_monitored":true,"has_priorities":true,"rest":{"traffic":"records","from":13927,"until":38014},"clients":5,"election_min":132,"election_max":358,"heartbeat":35,"proposals_max":8,"append_bytes_max":1,"appends_in_flight_max":4,"snapshot_entries":30,"retained_entries":2,"snapshot_part_bytes":100,"think":[10,310],"patience":2144,"shared_keys":4,"value_bytes_max":16,"message_micros":[300,4000],"write_micros":[1000,5000],"slow_write_in":35,"slow_write":10,"store":"segments","faults_until":38014,"quorum_until":38014,"work_until":49892,"ends":64892,"ends_early":true},"faults":[{"id":3,"begins":2797,"ends":5438,"fault":{"wrong-program":{"node":2}}},{"id":4,"begins":3443,"ends":3487,"fault":{"power-loss":{"node":6}}},{"id":7,"begins":6343,"ends":7005,"fault":{"loss":{"permille":399}}},{"id":8,"begins":8919,"ends":9389,"fault":{"mtu-black-hole":{"bytes":89,"node":1}}},{"id":11,"begins":9605,"ends":9705,"fault":{"power-loss":{"node":6}}},{"id":12,"begins":9783,"ends":12845,"fault":{"corruption":{"permille":182}}},{"id":13,"begins":10343,"ends":11605,"fault":{"loss":{"permille":26}}},{"id":14,"begins":12039,"ends":12845,"fault":{"clock-jump":{"node":1,"ahead":2443}}},{"id":15,"begins":12039,"ends":12767,"fault":{"clock-jump":{"node":3,"ahead":240}}},{"id":16,"begins":12039,"ends":12845,"fault":{"clock-jump":{"node":4,"ahead":3126}}},{"id":17,"begins":12039,"ends":12845,"fault":{"clock-jump":{"node":5,"ahead":240}}},{"id":18,"begins":12039,"ends":12845,"fault":{"clock-jump":{"node":6,"ahead":1413}}},{"id":19,"begins":12595,"ends":12845,"fault":{"wrong-program":{"node":2}}},{"id":22,"begins":17624,"ends":18101,"fault":{"power-loss":{"node":2}}},{"id":25,"begins":17799,"ends":17876,"fault":{"wrong-program":{"node":5}}},{"id":26,"begins":17799,"ends":17810,"fault":{"wrong-program":{"node":6}}},{"id":32,"begins":22947,"ends":23543,"fault":{"loss":{"permille":166}}},{"id":33,"begins":23471,"ends":26242,"fault":{"isolation":{"node":3}}},{"id":34,"begins":23619,"ends":26585,"fault":{"corruption":{"permille":6}}},{"id":35,"begins":24066,"ends":26637,"fault":{"wrong-program":{"node":1}}},{"id":37,"begins":25390,"ends":26637,"fault":{"loss":{"permille":238}}},{"id":38,"begins":25525,"ends":26349,"fault":{"power-loss":{"node":2}}},{"id":39,"begins":25525,"ends":26583,"fault":{"power-loss":{"node":4}}},{"id":40,"begins":25525,"ends":25653,"fault":{"power-loss":{"node":5}}},{"id":41,"begins":25525,"ends":26637,"fault":{"power-loss":{"node":6}}},{"id":42,"begins":26287,"ends":26292,"fault":{"torn-writes":{"node":5}}},{"id":44,"begins":31535,"ends":33344,"fault":{"mtu-black-hole":{"bytes":161,"node":3}}},{"id":45,"begins":32265,"ends":33853,"fault":{"loss":{"permille":131}}},{"id":46,"begins":33108,"ends":34693,"fault":{"wrong-program":{"node":6}}},{"id":47,"begins":33859,"ends":36944,"fault":{"mtu-black-hole":{"bytes":110,"node":1}}},{"id":48,"begins":34430,"ends":34541,"fault":{"torn-writes":{"node":4}}},{"id":1001,"begins":15648,"ends":15698,"fault":{"restart":{"node":5}}},{"id":1002,"begins":15148,"ends":15198,"fault":{"restart":{"node":5}}},{"id":1003,"begins":14648,"ends":14698,"fault":{"restart":{"node":5}}},{"id":1004,"begins":16148,"ends":19368,"fault":{"restore":{"node":5}}}]}"#,
    );
}
