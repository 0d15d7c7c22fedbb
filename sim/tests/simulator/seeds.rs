//! Regression tests: shrunk scenarios that exposed a bug.
//!
//! `rivven-sim shrink` prints such a test. Add a comment that describes the bug and ends with "Detected by `INVARIANT`.", or with
//! "The simulator was wrong." The guide's table of bugs is generated from these comments.

#![expect(clippy::disallowed_methods, reason = "the table of the guide is read and written")]

use core::fmt::Write;

use rivven_cluster::driver::{SegmentStorage, Storage};
use rivven_cluster::id::{NodeId, WriteId};
use rivven_cluster::node::WriteBatch;
use rivven_cluster::raft::{BIRTH, Membership, Snapshot};
use rivven_sim::scenario::Scenario;
use rivven_sim::storage::folder::SimFolder;
use rivven_sim::storage::suite::owner;
use rivven_sim::world::{Options, run};

fn passes(text: &str) {
    let scenario = Scenario::parse(text).expect("a scenario");
    assert_eq!(run(&scenario, Options::default()).violation, None);
}

/// A crash while redb was creating its database left a file that redb could never open again ("magic number
/// mismatch").
///
/// Detected by `invariant`.
#[test]
fn pure_seed_52_keeps_invariant() {
    passes(
        r#"{"format":1,"seed":52,"world":"pure","shape":{"nodes":3,"clients":1,"election_min":106,"election_max":208,"heartbeat":28,"proposals_max":2,"append_bytes_max":1,"appends_in_flight_max":4,"think":[50,450],"patience":2424,"shared_keys":3,"value_bytes_max":64,"message_micros":[1000,1500],"write_micros":[1000,1100],"slow_write_in":6,"slow_write":100,"store":"redb","faults_until":42349,"quorum_until":57355,"work_until":69937,"ends":84937},"faults":[{"id":10,"begins":6243,"ends":6278,"fault":{"disk-wiped":{"node":2}}},{"id":43,"begins":22254,"ends":24455,"fault":{"failed-sync":{"node":2}}},{"id":48,"begins":23532,"ends":23548,"fault":{"disk-wiped":{"node":2}}}]}"#,
    );
}

/// Split brain: a founding node that had been rejected after losing its disk bootstrapped a second cluster when it
/// restarted during a network partition.
///
/// Detected by `one-cluster`.
#[test]
fn pure_seed_4457_keeps_one_cluster() {
    passes(
        r#"{"format":1,"seed":4457,"world":"pure","shape":{"nodes":3,"newcomers":2,"replace_after":0,"gossip_period":1000,"beat_interval":300,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"clients":1,"election_min":134,"election_max":354,"heartbeat":29,"proposals_max":1000,"append_bytes_max":1,"appends_in_flight_max":4,"snapshot_entries":30,"retained_entries":100,"snapshot_part_bytes":100,"think":[10,130],"patience":2810,"shared_keys":2,"value_bytes_max":1000,"message_micros":[1000,8000],"write_micros":[1000,21000],"slow_write_in":30,"slow_write":10,"store":"segments","faults_until":43866,"quorum_until":59867,"work_until":73058,"ends":88058},"faults":[{"id":53,"begins":34087,"ends":37062,"fault":{"restart":{"node":1}}},{"id":56,"begins":36346,"ends":38385,"fault":{"partition":{"island":[1]}}},{"id":1001,"begins":17572,"ends":17595,"fault":{"founder-emptied":{"node":1}}}]}"#,
    );
}

/// A node whose disk was damaged twice within a second started from the snapshot that was sent to repair the first
/// damage. The cluster suspended the node at the same time and never readmitted it.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_3819_keeps_liveness() {
    passes(
        r#"{"format":1,"seed":3819,"world":"pure","shape":{"nodes":5,"newcomers":2,"replace_after":4000,"gossip_period":1000,"without_gossip_seeds":true,"beat_interval":0,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"coordinators":6,"clients":3,"election_min":173,"election_max":248,"heartbeat":49,"proposals_max":2,"append_bytes_max":524288,"appends_in_flight_max":1,"snapshot_entries":300,"retained_entries":100,"snapshot_part_bytes":1000,"think":[0,400],"patience":1520,"shared_keys":3,"value_bytes_max":64,"message_micros":[300,1500],"write_micros":[50,150],"slow_write_in":58,"slow_write":10,"store":"segments","faults_until":8546,"quorum_until":19639,"work_until":29212,"ends":44212,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":1693,"fault":{"bit-rot":{"node":3}}},{"id":3,"begins":2951,"ends":5899,"fault":{"delay":{"most":124}}},{"id":4,"begins":3159,"ends":3741,"fault":{"isolation":{"node":3}}},{"id":5,"begins":3602,"ends":5567,"fault":{"pause":{"node":4}}},{"id":7,"begins":4540,"ends":7176,"fault":{"loss":{"permille":314}}},{"id":8,"begins":4931,"ends":4952,"fault":{"clock-jump":{"node":2,"ahead":897}}},{"id":9,"begins":6264,"ends":7176,"fault":{"bit-rot":{"node":3}}},{"id":10,"begins":6453,"ends":6996,"fault":{"corruption":{"permille":67}}}]}"#,
    );
}

/// A founding node's disk was damaged before bootstrap. The other founding nodes waited for it forever, and the run
/// still passed.
///
/// The simulator was wrong.
#[test]
fn turmoil_seed_94_forms_a_cluster() {
    passes(
        r#"{"format":1,"seed":94,"world":"turmoil","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":0,"beat_interval":0,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"clients":1,"election_min":197,"election_max":495,"heartbeat":28,"proposals_max":2,"append_bytes_max":200,"appends_in_flight_max":1,"snapshot_entries":3,"retained_entries":0,"snapshot_part_bytes":100,"think":[0,20],"patience":2562,"shared_keys":3,"value_bytes_max":64,"message_micros":[50,1500],"write_micros":[1000,1100],"slow_write_in":9,"slow_write":100,"store":"redb","faults_until":3000,"quorum_until":12000,"work_until":16000,"ends":30000},"faults":[{"id":1,"begins":1500,"ends":1700,"fault":{"bit-rot":{"node":2}}}]}"#,
    );
}

/// A misdirected write overwrote the two preceding batches. No valid batch followed them, so recovery mistook the
/// damage for the end of the log.
///
/// Detected by `stored`.
#[test]
fn pure_seed_30645_keeps_stored() {
    passes(
        r#"{"format":1,"seed":30645,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":4000,"gossip_period":1000,"beat_interval":100,"relieve_after":3000,"upgrade_at":5000,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"clients":4,"election_min":151,"election_max":422,"heartbeat":39,"proposals_max":1000,"append_bytes_max":1,"appends_in_flight_max":128,"snapshot_entries":300,"retained_entries":2,"snapshot_part_bytes":1000,"think":[2,402],"patience":2324,"shared_keys":2,"value_bytes_max":1000,"message_micros":[1000,8000],"write_micros":[50,20050],"slow_write_in":3,"slow_write":10,"store":"segments","faults_until":43907,"quorum_until":58243,"work_until":70255,"ends":85255},"faults":[{"id":2,"begins":1868,"ends":1903,"fault":{"misdirection":{"node":2}}}]}"#,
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
        r#"{"format":1,"seed":807,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":4000,"gossip_period":200,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"lease_reads":true,"clients":5,"election_min":229,"election_max":431,"heartbeat":25,"proposals_max":2,"append_bytes_max":200,"appends_in_flight_max":1,"snapshot_entries":3,"retained_entries":2,"snapshot_part_bytes":262144,"think":[10,410],"patience":2418,"shared_keys":2,"value_bytes_max":16,"message_micros":[1000,8000],"write_micros":[500,20500],"slow_write_in":21,"slow_write":100,"store":"segments","faults_until":41527,"quorum_until":56737,"work_until":69529,"ends":84529},"faults":[{"id":1,"begins":1500,"ends":2101,"fault":{"full-disk":{"node":5}}},{"id":2,"begins":1935,"ends":5000,"fault":{"full-disk":{"node":1}}},{"id":3,"begins":1935,"ends":3707,"fault":{"full-disk":{"node":2}}},{"id":4,"begins":1935,"ends":4470,"fault":{"full-disk":{"node":4}}},{"id":5,"begins":2071,"ends":3963,"fault":{"torn-writes":{"node":5}}},{"id":6,"begins":2656,"ends":4213,"fault":{"failed-sync":{"node":2}}},{"id":8,"begins":2656,"ends":4253,"fault":{"failed-sync":{"node":5}}},{"id":9,"begins":3406,"ends":5409,"fault":{"full-disk":{"node":3}}},{"id":11,"begins":5828,"ends":7129,"fault":{"full-disk":{"node":5}}},{"id":13,"begins":6520,"ends":8558,"fault":{"full-disk":{"node":2}}},{"id":14,"begins":6520,"ends":6560,"fault":{"full-disk":{"node":3}}},{"id":15,"begins":6520,"ends":8558,"fault":{"full-disk":{"node":4}}},{"id":16,"begins":7088,"ends":7270,"fault":{"failed-sync":{"node":3}}},{"id":20,"begins":10786,"ends":13554,"fault":{"torn-writes":{"node":1}}},{"id":21,"begins":11363,"ends":14351,"fault":{"torn-writes":{"node":4}}},{"id":22,"begins":11675,"ends":11701,"fault":{"failed-sync":{"node":2}}},{"id":23,"begins":12134,"ends":12255,"fault":{"torn-writes":{"node":2}}},{"id":24,"begins":13008,"ends":13035,"fault":{"full-disk":{"node":2}}},{"id":25,"begins":13342,"ends":14407,"fault":{"failed-sync":{"node":4}}},{"id":26,"begins":13883,"ends":13909,"fault":{"failed-sync":{"node":2}}},{"id":27,"begins":14530,"ends":14679,"fault":{"torn-writes":{"node":2}}},{"id":28,"begins":14530,"ends":15599,"fault":{"torn-writes":{"node":3}}},{"id":29,"begins":21001,"ends":24259,"fault":{"full-disk":{"node":3}}},{"id":30,"begins":21073,"ends":21107,"fault":{"failed-sync":{"node":2}}},{"id":31,"begins":21145,"ends":23464,"fault":{"torn-writes":{"node":3}}},{"id":32,"begins":21525,"ends":21668,"fault":{"failed-sync":{"node":1}}},{"id":33,"begins":22696,"ends":25550,"fault":{"torn-writes":{"node":2}}},{"id":34,"begins":23280,"ends":26587,"fault":{"full-disk":{"node":4}}},{"id":36,"begins":24942,"ends":25659,"fault":{"full-disk":{"node":2}}},{"id":37,"begins":24942,"ends":24977,"fault":{"full-disk":{"node":3}}},{"id":38,"begins":26172,"ends":26276,"fault":{"torn-writes":{"node":3}}},{"id":39,"begins":26354,"ends":26392,"fault":{"full-disk":{"node":1}}},{"id":41,"begins":27166,"ends":29902,"fault":{"torn-writes":{"node":3}}},{"id":42,"begins":27582,"ends":29937,"fault":{"failed-sync":{"node":3}}},{"id":49,"begins":31971,"ends":32044,"fault":{"full-disk":{"node":3}}},{"id":50,"begins":31971,"ends":32474,"fault":{"full-disk":{"node":4}}},{"id":54,"begins":33833,"ends":33873,"fault":{"full-disk":{"node":5}}},{"id":1002,"begins":9281,"ends":9623,"fault":{"wall-clock":{"node":4,"ahead":43008443}}},{"id":1003,"begins":15406,"ends":15955,"fault":{"wall-clock":{"node":1,"ahead":-241137304}}},{"id":1005,"begins":21992,"ends":22559,"fault":{"wall-clock":{"node":1,"ahead":-138573726}}},{"id":1006,"begins":25939,"ends":28805,"fault":{"wall-clock":{"node":2,"ahead":-30457297}}}]}"#,
    );
}

/// Three of five members were removed and shut down. The other two had announced the removal, lost the commit index in
/// a crash, and then could not elect a leader without them.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_1742_keeps_liveness() {
    passes(
        r#"{"format":1,"seed":1742,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":200,"without_gossip_seeds":true,"beat_interval":100,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"clients":5,"election_min":203,"election_max":446,"heartbeat":35,"proposals_max":1000,"append_bytes_max":200,"appends_in_flight_max":1,"snapshot_entries":30,"retained_entries":100,"snapshot_part_bytes":262144,"think":[50,70],"patience":1714,"shared_keys":3,"value_bytes_max":1000,"message_micros":[1000,4000],"write_micros":[1000,21000],"slow_write_in":46,"slow_write":400,"store":"segments","faults_until":41681,"quorum_until":53507,"work_until":63619,"ends":78619},"faults":[{"id":1,"begins":1500,"ends":2263,"fault":{"reordering":{"permille":143,"most":120}}},{"id":2,"begins":2107,"ends":4899,"fault":{"corruption":{"permille":167}}},{"id":3,"begins":2807,"ends":2919,"fault":{"restart":{"node":1}}},{"id":4,"begins":2807,"ends":6063,"fault":{"restart":{"node":2}}},{"id":5,"begins":2807,"ends":4239,"fault":{"restart":{"node":4}}},{"id":6,"begins":2807,"ends":5010,"fault":{"restart":{"node":5}}},{"id":8,"begins":4729,"ends":7199,"fault":{"full-disk":{"node":1}}},{"id":9,"begins":4729,"ends":8078,"fault":{"full-disk":{"node":2}}},{"id":11,"begins":4729,"ends":5894,"fault":{"full-disk":{"node":5}}},{"id":12,"begins":5153,"ends":6731,"fault":{"restart":{"node":3}}},{"id":14,"begins":6697,"ends":9233,"fault":{"delay":{"most":241}}},{"id":15,"begins":6947,"ends":7407,"fault":{"corruption":{"permille":52}}},{"id":17,"begins":7915,"ends":9628,"fault":{"full-disk":{"node":5}}},{"id":18,"begins":8218,"ends":9628,"fault":{"bridge":{"bridge":5,"left":[1]}}},{"id":19,"begins":8713,"ends":9628,"fault":{"reordering":{"permille":80,"most":156}}},{"id":20,"begins":8838,"ends":8861,"fault":{"restart":{"node":5}}},{"id":21,"begins":11345,"ends":13161,"fault":{"bridge":{"bridge":4,"left":[5,1]}}},{"id":22,"begins":12477,"ends":13778,"fault":"ring"},{"id":23,"begins":13685,"ends":13724,"fault":{"clock-jump":{"node":2,"ahead":3637}}},{"id":24,"begins":14080,"ends":15832,"fault":{"bridge":{"bridge":4,"left":[5]}}},{"id":25,"begins":14953,"ends":15002,"fault":{"restart":{"node":2}}},{"id":26,"begins":16085,"ends":16756,"fault":{"partition":{"island":[1,2,3]}}},{"id":27,"begins":16746,"ends":16783,"fault":{"clock-jump":{"node":2,"ahead":695}}},{"id":28,"begins":19636,"ends":23039,"fault":{"forgery":{"node":2}}},{"id":29,"begins":19745,"ends":21665,"fault":{"corruption":{"permille":140}}},{"id":31,"begins":20782,"ends":22399,"fault":{"restart":{"node":5}}},{"id":32,"begins":21356,"ends":21489,"fault":{"reordered-writes":{"node":4}}},{"id":35,"begins":23308,"ends":23352,"fault":{"full-disk":{"node":4}}},{"id":36,"begins":23308,"ends":23334,"fault":{"full-disk":{"node":5}}},{"id":1001,"begins":18597,"ends":18636,"fault":{"joint-removal":{"nodes":[1,2,3]}}}]}"#,
    );
}

/// All members had been upgraded and used new messages. One message was misdelivered to a joining node of the older
/// version, and the checker expected that node to decode it.
///
/// The simulator was wrong.
#[test]
fn pure_seed_3470_keeps_features() {
    passes(
        r#"{"format":1,"seed":3470,"world":"pure","shape":{"nodes":4,"newcomers":1,"replace_after":4000,"gossip_period":0,"beat_interval":100,"relieve_after":0,"upgrade_at":5000,"downgrade_at":0,"successors":0,"survivor":3,"goes_on_at":18240,"partitions":0,"backlog":0,"coordinators":4,"clients":4,"election_min":294,"election_max":395,"heartbeat":22,"proposals_max":8,"append_bytes_max":1,"appends_in_flight_max":128,"snapshot_entries":300,"retained_entries":2,"snapshot_part_bytes":1000,"think":[0,20],"patience":2246,"shared_keys":5,"value_bytes_max":1000,"message_micros":[50,1500],"write_micros":[500,600],"slow_write_in":16,"slow_write":400,"store":"batches","faults_until":43581,"quorum_until":59678,"work_until":73529,"ends":88529},"faults":[{"id":3,"begins":2953,"ends":6005,"fault":{"misdelivery":{"permille":294}}},{"id":8,"begins":6974,"ends":9303,"fault":{"clock-drift":{"node":1,"ppm":-259311}}},{"id":9,"begins":7784,"ends":10471,"fault":{"misdelivery":{"permille":190}}},{"id":10,"begins":8151,"ends":10471,"fault":{"full-disk":{"node":2}}},{"id":11,"begins":8248,"ends":9838,"fault":{"reordering":{"permille":215,"most":18}}},{"id":12,"begins":8376,"ends":10266,"fault":{"isolation":{"node":4}}},{"id":13,"begins":9358,"ends":10471,"fault":{"duplication":{"permille":202}}}]}"#,
    );
}

/// The leader took snapshots faster than it could send one, so a follower always needed the next snapshot and never
/// caught up. A reassignment plan that waited for this follower never finished.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_1797952789522_keeps_metadata() {
    passes(
        r#"{"format":1,"seed":1797952789522,"world":"pure","shape":{"nodes":5,"newcomers":1,"replace_after":4000,"gossip_period":0,"without_gossip_seeds":true,"beat_interval":100,"relieve_after":0,"upgrade_at":0,"downgrade_at":0,"successors":1,"survivor":1,"goes_on_at":27990,"partitions":0,"backlog":0,"coordinators":1,"clients":4,"election_min":124,"election_max":423,"heartbeat":25,"proposals_max":2,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":3,"retained_entries":0,"snapshot_part_bytes":1000,"think":[0,20],"patience":2683,"shared_keys":3,"value_bytes_max":1000,"message_micros":[1000,8000],"write_micros":[50,150],"slow_write_in":24,"slow_write":10,"store":"segments","faults_until":42571,"quorum_until":59136,"work_until":73018,"ends":88018},"faults":[]}"#,
    );
}

/// A few small entries each changed thousands of partitions, and a node applied all of them in a single step of 35
/// ms.
///
/// Detected by `resources`.
#[test]
fn pure_seed_1797952790073_keeps_steps_short() {
    passes(
        r#"{"format":1,"seed":1797952790073,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":1000,"without_gossip_seeds":true,"beat_interval":300,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":2880,"backlog":0,"clients":4,"election_min":141,"election_max":249,"heartbeat":34,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":100000,"retained_entries":2,"snapshot_part_bytes":100,"think":[0,400],"patience":1337,"shared_keys":5,"value_bytes_max":16,"message_micros":[300,1500],"write_micros":[50,150],"slow_write_in":3,"slow_write":10,"store":"batches","faults_until":41004,"quorum_until":52334,"work_until":62327,"ends":106127},"faults":[{"id":2,"begins":2313,"ends":2339,"fault":{"failed-sync":{"node":3}}},{"id":3,"begins":2992,"ends":5159,"fault":{"restart":{"node":1}}},{"id":4,"begins":3360,"ends":4066,"fault":{"full-disk":{"node":2}}},{"id":7,"begins":5684,"ends":5747,"fault":{"power-loss":{"node":3}}},{"id":23,"begins":12489,"ends":12509,"fault":{"full-disk":{"node":2}}}]}"#,
    );
}

/// The driver reported an unreachable node once for each message of a step, and each report reset the work limits
/// of that step.
///
/// Detected by `resources`.
#[test]
fn pure_seed_1797952790229_keeps_steps_short() {
    passes(
        r#"{"format":1,"seed":1797952790229,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":1000,"beat_interval":300,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":2496,"backlog":0,"lease_reads":true,"clients":1,"election_min":287,"election_max":515,"heartbeat":26,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":100000,"retained_entries":2,"snapshot_part_bytes":1000,"think":[2,122],"patience":2223,"shared_keys":1,"value_bytes_max":64,"message_micros":[50,8000],"write_micros":[500,20500],"slow_write_in":53,"slow_write":10,"store":"batches","faults_until":39754,"quorum_until":55241,"work_until":68505,"ends":108465},"faults":[{"id":6,"begins":3133,"ends":3767,"fault":{"slow-sync":{"node":1,"most":632}}},{"id":7,"begins":4571,"ends":7445,"fault":{"power-loss":{"node":2}}},{"id":12,"begins":6719,"ends":9207,"fault":{"isolation":{"node":1}}},{"id":14,"begins":8759,"ends":9559,"fault":{"slow-sync":{"node":1,"most":414}}},{"id":22,"begins":13490,"ends":13566,"fault":{"full-disk":{"node":1}}},{"id":32,"begins":21740,"ends":21846,"fault":{"isolation":{"node":3}}},{"id":33,"begins":22259,"ends":22490,"fault":{"restart":{"node":1}}},{"id":34,"begins":22259,"ends":25203,"fault":{"restart":{"node":3}}},{"id":35,"begins":23017,"ends":24324,"fault":{"full-disk":{"node":2}}},{"id":47,"begins":28677,"ends":28732,"fault":{"power-loss":{"node":2}}}]}"#,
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
        r#"{"format":1,"seed":1705,"world":"pure","shape":{"nodes":6,"newcomers":1,"replace_after":0,"gossip_period":0,"beat_interval":100,"relieve_after":3000,"upgrade_at":5000,"downgrade_at":25000,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"map-upgrade","link_kbits":2000,"record_bytes_max":3000,"blunders":true,"knobs":{"history-changes":40,"scan-keys":3,"scan-bytes":150,"session-keys":6,"sessions-per-entry":1,"metadata-history":3,"disk-reads":1,"group-positions":2},"clients":3,"election_min":278,"election_max":495,"heartbeat":37,"proposals_max":1000,"append_bytes_max":1,"appends_in_flight_max":1,"snapshot_entries":100000,"retained_entries":0,"snapshot_part_bytes":262144,"think":[400,800],"patience":2746,"shared_keys":5,"value_bytes_max":1000,"message_micros":[300,1500],"write_micros":[500,20500],"slow_write_in":49,"slow_write":100,"store":"segments","faults_until":38972,"quorum_until":54700,"work_until":67682,"ends":82682,"ends_early":true},"faults":[{"id":2,"begins":2128,"ends":5164,"fault":{"forgery":{"node":1}}},{"id":3,"begins":2218,"ends":5107,"fault":{"one-way":{"from":1,"to":6}}},{"id":4,"begins":2983,"ends":4108,"fault":{"pause":{"node":2}}},{"id":5,"begins":3602,"ends":3623,"fault":{"loss":{"permille":32}}},{"id":7,"begins":4566,"ends":7966,"fault":{"power-loss":{"node":2}}},{"id":12,"begins":7402,"ends":10828,"fault":{"loss":{"permille":385}}},{"id":13,"begins":7837,"ends":10979,"fault":"ring"},{"id":16,"begins":9533,"ends":10645,"fault":{"forgery":{"node":2}}},{"id":17,"begins":10002,"ends":12540,"fault":{"reordering":{"permille":385,"most":113}}},{"id":19,"begins":11456,"ends":14141,"fault":{"misdelivery":{"permille":164}}},{"id":20,"begins":11589,"ends":12150,"fault":{"pause":{"node":6}}},{"id":21,"begins":12228,"ends":14141,"fault":{"duplication":{"permille":284}}},{"id":23,"begins":13200,"ends":14141,"fault":{"reordered-writes":{"node":1}}},{"id":24,"begins":13305,"ends":14141,"fault":{"mtu-black-hole":{"bytes":97,"node":4}}},{"id":26,"begins":18988,"ends":21337,"fault":{"corruption":{"permille":88}}},{"id":27,"begins":19400,"ends":20098,"fault":{"restart":{"node":2}}},{"id":1001,"begins":16175,"ends":17960,"fault":"relocation"}]}"#,
    );
}

/// The controller canceled a plan while an at-risk partition was being copied and others waited for it. A copy that took
/// longer than `plan_patience` was therefore discarded and started again, without end.
///
/// Detected by `procedures`.
#[test]
fn pure_seed_4896_keeps_procedures() {
    passes(
        r#"{"format":1,"seed":4896,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":1000,"beat_interval":100,"relieve_after":3000,"upgrade_at":2500,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger-upgrade","stall_micros":1000,"link_kbits":2000,"record_bytes_max":3000,"knobs":{"change-groups":7,"scan-keys":4,"deleted-keys":4,"session-keys":3,"sessions-per-entry":1,"watches-per-step":1,"applied-per-step":7,"sent-per-step":25,"compared-bytes":3541,"metadata-history":2,"plan-part":1,"batches-per-read":1,"disk-reads":2,"index-bytes":1668,"replacement-millis":2000},"snapshot_bytes":20000,"clients":2,"election_min":137,"election_max":231,"heartbeat":39,"proposals_max":8,"append_bytes_max":200,"appends_in_flight_max":1,"snapshot_entries":100000,"retained_entries":100,"snapshot_part_bytes":1000,"think":[0,300],"patience":2750,"shared_keys":1,"value_bytes_max":16,"message_micros":[50,1500],"write_micros":[50,150],"slow_write_in":2,"slow_write":100,"store":"batches","faults_until":8005,"quorum_until":113529,"work_until":126303,"ends":141303,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":2848,"fault":{"flapping":{"first":2,"second":1,"period":325}}},{"id":2,"begins":2061,"ends":2521,"fault":{"corruption":{"permille":92}}},{"id":3,"begins":2611,"ends":4934,"fault":{"bridge":{"bridge":3,"left":[1]}}},{"id":4,"begins":3148,"ends":4803,"fault":{"slow-sync":{"node":2,"most":1284}}},{"id":5,"begins":3736,"ends":6931,"fault":{"flapping":{"first":2,"second":3,"period":252}}},{"id":6,"begins":4265,"ends":5547,"fault":{"duplication":{"permille":331}}},{"id":7,"begins":5029,"ends":6144,"fault":{"reordering":{"permille":93,"most":55}}},{"id":8,"begins":5109,"ends":6852,"fault":{"misdelivery":{"permille":184}}},{"id":9,"begins":5777,"ends":5976,"fault":{"bridge":{"bridge":2,"left":[3]}}},{"id":10,"begins":6503,"ends":7283,"fault":{"duplication":{"permille":473}}},{"id":11,"begins":6902,"ends":7288,"fault":{"failed-sync":{"node":3}}},{"id":1001,"begins":4769,"ends":4770,"fault":{"volume-replacement":{"nodes":[1,2]}}}]}"#,
    );
}

/// A node that had yet to apply 250,000 entries took over the leadership, and read them all in one step.
///
/// Detected by `resources`.
#[test]
fn pure_seed_4006_keeps_resources() {
    passes(
        r#"{"format":1,"seed":4006,"world":"pure","shape":{"nodes":5,"newcomers":0,"replace_after":0,"gossip_period":0,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":299712,"program":"ledger-upgrade","stall_micros":5000,"tidies":true,"clients":2,"election_min":125,"election_max":314,"heartbeat":39,"proposals_max":1000,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":4294967295,"retained_entries":0,"snapshot_part_bytes":100,"think":[50,70],"patience":1512,"shared_keys":3,"value_bytes_max":64,"message_micros":[50,4000],"write_micros":[1000,5000],"slow_write_in":44,"slow_write":100,"store":"batches","faults_until":39939,"quorum_until":52145,"work_until":62839,"ends":77839,"ends_early":true},"faults":[{"id":1,"begins":1500,"ends":3047,"fault":{"hand-over":{"node":3}}},{"id":2,"begins":1828,"ends":2555,"fault":{"bridge":{"bridge":4,"left":[5]}}},{"id":3,"begins":2483,"ends":3998,"fault":{"partition":{"island":[1,3,4,5]}}},{"id":4,"begins":3132,"ends":4328,"fault":{"clog":{"from":3,"to":1}}},{"id":5,"begins":3643,"ends":3824,"fault":{"full-disk":{"node":3}}},{"id":6,"begins":4185,"ends":4227,"fault":{"wrong-program":{"node":4}}},{"id":7,"begins":4399,"ends":4585,"fault":{"one-way":{"from":3,"to":5}}},{"id":8,"begins":5014,"ends":7976,"fault":{"demotion":{"node":1}}},{"id":9,"begins":5590,"ends":5701,"fault":{"pause":{"node":5}}},{"id":10,"begins":5887,"ends":7976,"fault":{"restart":{"node":2}}},{"id":11,"begins":5962,"ends":7976,"fault":{"flapping":{"first":4,"second":2,"period":126}}},{"id":12,"begins":6251,"ends":7976,"fault":{"isolation":{"node":5}}},{"id":13,"begins":6425,"ends":7976,"fault":{"wrong-program":{"node":1}}},{"id":14,"begins":6425,"ends":7976,"fault":{"wrong-program":{"node":3}}},{"id":15,"begins":6425,"ends":7976,"fault":{"wrong-program":{"node":4}}},{"id":16,"begins":6425,"ends":7976,"fault":{"wrong-program":{"node":5}}},{"id":17,"begins":6889,"ends":7976,"fault":{"mtu-black-hole":{"bytes":85,"node":3}}},{"id":18,"begins":12889,"ends":13007,"fault":{"restart":{"node":1}}},{"id":19,"begins":12889,"ends":15400,"fault":{"restart":{"node":2}}},{"id":20,"begins":12889,"ends":12980,"fault":{"restart":{"node":3}}},{"id":21,"begins":12889,"ends":13244,"fault":{"restart":{"node":4}}},{"id":22,"begins":12889,"ends":14749,"fault":{"restart":{"node":5}}},{"id":23,"begins":13267,"ends":14593,"fault":{"full-disk":{"node":1}}},{"id":24,"begins":14093,"ends":15284,"fault":{"isolation":{"node":2}}},{"id":25,"begins":14375,"ends":15454,"fault":{"corruption":{"permille":62}}},{"id":26,"begins":15694,"ends":17431,"fault":{"pause":{"node":4}}},{"id":27,"begins":15759,"ends":16389,"fault":{"misdelivery":{"permille":227}}},{"id":28,"begins":16267,"ends":16660,"fault":{"wrong-program":{"node":1}}},{"id":29,"begins":16267,"ends":17991,"fault":{"wrong-program":{"node":2}}},{"id":30,"begins":16267,"ends":18915,"fault":{"wrong-program":{"node":3}}},{"id":31,"begins":16267,"ends":17084,"fault":{"wrong-program":{"node":5}}},{"id":32,"begins":17013,"ends":19670,"fault":{"wrong-program":{"node":1}}},{"id":33,"begins":18175,"ends":20014,"fault":{"reordering":{"permille":278,"most":131}}},{"id":34,"begins":18815,"ends":19997,"fault":{"bridge":{"bridge":3,"left":[4,5]}}},{"id":35,"begins":19417,"ends":20014,"fault":{"corruption":{"permille":68}}},{"id":36,"begins":24907,"ends":28010,"fault":{"full-disk":{"node":1}}},{"id":37,"begins":25156,"ends":28086,"fault":{"corruption":{"permille":110}}},{"id":38,"begins":25674,"ends":26238,"fault":{"clog":{"from":2,"to":1}}},{"id":39,"begins":25997,"ends":26099,"fault":{"wrong-program":{"node":5}}},{"id":40,"begins":26167,"ends":27327,"fault":{"forgery":{"node":3}}},{"id":41,"begins":26569,"ends":29428,"fault":{"flapping":{"first":2,"second":1,"period":167}}},{"id":42,"begins":26728,"ends":27248,"fault":{"loss":{"permille":306}}},{"id":43,"begins":27592,"ends":30105,"fault":{"reordering":{"permille":162,"most":60}}},{"id":44,"begins":27863,"ends":27941,"fault":{"wrong-program":{"node":4}}},{"id":45,"begins":28561,"ends":30529,"fault":{"wrong-program":{"node":2}}},{"id":46,"begins":29328,"ends":31658,"fault":{"clog":{"from":5,"to":4}}},{"id":47,"begins":29408,"ends":30224,"fault":{"full-disk":{"node":5}}},{"id":48,"begins":29492,"ends":31088,"fault":{"bridge":{"bridge":1,"left":[2]}}},{"id":49,"begins":30209,"ends":31926,"fault":{"hand-over":{"node":1}}},{"id":50,"begins":30209,"ends":31042,"fault":{"hand-over":{"node":2}}},{"id":51,"begins":30209,"ends":31926,"fault":{"hand-over":{"node":3}}},{"id":52,"begins":30209,"ends":31926,"fault":{"hand-over":{"node":5}}},{"id":53,"begins":30406,"ends":30976,"fault":{"loss":{"permille":65}}},{"id":54,"begins":30545,"ends":31926,"fault":{"wrong-program":{"node":5}}}]}"#,
    );
}

/// After one failed attempt at each working node, a client asked only a node without a cluster for five seconds.
///
/// Detected by `liveness`.
#[test]
fn pure_seed_7691_keeps_liveness() {
    passes(
        r#"{"format":1,"seed":7691,"world":"pure","shape":{"nodes":3,"newcomers":0,"replace_after":0,"gossip_period":200,"beat_interval":100,"relieve_after":3000,"upgrade_at":0,"downgrade_at":0,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"map-upgrade","stall_micros":5000,"tidies":true,"clients":5,"election_min":277,"election_max":486,"heartbeat":40,"proposals_max":2,"append_bytes_max":1,"appends_in_flight_max":128,"snapshot_entries":3,"retained_entries":0,"snapshot_part_bytes":1000,"think":[50,70],"patience":1286,"shared_keys":4,"value_bytes_max":16,"message_micros":[300,8000],"write_micros":[500,20500],"slow_write_in":2,"slow_write":400,"store":"batches","faults_until":8221,"quorum_until":20560,"work_until":31613,"ends":46613,"ends_early":true},"faults":[{"id":4,"begins":2509,"ends":3182,"fault":{"disk-wiped":{"node":3}}},{"id":9,"begins":4472,"ends":4820,"fault":{"one-way":{"from":1,"to":2}}},{"id":12,"begins":5655,"ends":8129,"fault":{"isolation":{"node":2}}},{"id":16,"begins":7358,"ends":8200,"fault":{"pause":{"node":1}}}]}"#,
    );
}

/// A follower that had failed to restore a snapshot tried again without a pause, because the next copy had arrived in the
/// meantime.
///
/// Detected by `efficiency`.
#[test]
fn pure_seed_2720_keeps_efficiency() {
    passes(
        r#"{"format":1,"seed":2720,"world":"pure","shape":{"nodes":4,"newcomers":0,"replace_after":4000,"gossip_period":1000,"beat_interval":100,"relieve_after":0,"upgrade_at":2500,"downgrade_at":7126,"successors":0,"survivor":0,"goes_on_at":0,"partitions":0,"backlog":0,"program":"ledger","offloads":true,"sets_alarms":true,"old_level":1,"stall_micros":30000,"link_kbits":2000,"retained_bytes":2000,"snapshot_bytes":20000,"clients":4,"election_min":223,"election_max":379,"heartbeat":30,"proposals_max":8,"append_bytes_max":524288,"appends_in_flight_max":128,"snapshot_entries":30,"retained_entries":0,"snapshot_part_bytes":262144,"think":[10,110],"patience":2196,"shared_keys":2,"value_bytes_max":1000,"message_micros":[1000,4000],"write_micros":[50,20050],"slow_write_in":32,"slow_write":100,"store":"segments","faults_until":7939,"quorum_until":21715,"work_until":33295,"ends":48295,"ends_early":true},"faults":[{"id":2000,"begins":939,"ends":2439,"fault":{"restart":{"node":4}}},{"id":2001,"begins":939,"ends":5939,"fault":{"failing-restore":{"node":4}}}]}"#,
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

/// The table in the guide says what the simulator has found. After a change of this file, run this once with `UPDATE=1`.
#[test]
fn guide_lists_every_regression_seed() {
    let mut table = "| Bug | Detected by | Regression test |\n|---|---|---|\n".to_owned();
    let tests = include_str!("seeds.rs").split("\n#[test]\nfn ").collect::<Vec<_>>();
    for pair in tests.windows(2) {
        let name = pair[1].split_once('(').expect("a function").0;
        let lines = pair[0].rsplit("\n\n").next().unwrap_or_default().lines();
        let text: Vec<&str> = lines.map(|line| line.trim_start_matches('/').trim()).collect();
        let (what, found) = text.split_at(text.iter().position(|line| line.is_empty()).unwrap_or(text.len()));
        match found.last() {
            Some(&"The simulator was wrong.") => {}
            Some(found) => {
                let invariant =
                    found.strip_prefix("Detected by ").expect("the last line names the invariant");
                let _ = writeln!(
                    table,
                    "| {} | {} | `{name}` |",
                    what.join(" "),
                    invariant.trim_end_matches('.')
                );
            }
            None => assert!(name.contains("guide"), "{name}: which invariant detected it?"),
        }
    }
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/guide/found.md");
    let text = std::fs::read_to_string(page).expect("the page");
    let (before, rest) = text.split_once("| Bug |").expect("the page has the table");
    let (_, after) = rest.split_once("\n\n").expect("text follows the table");
    let wanted = format!("{before}{table}\n{after}");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(page, &wanted).expect("the page");
    }
    let text = std::fs::read_to_string(page).expect("the page");
    assert!(text == wanted, "run this test with UPDATE=1, and look at the changes");
}
