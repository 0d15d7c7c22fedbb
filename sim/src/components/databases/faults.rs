//! Draws the load and the faults. Most of them hit a node that is fetching its state.
//!
//! A fault sets `may_lack_state` on a host if it may leave the database incomplete, so that this is no violation.

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, CopyMethod, DatabaseError, StateMachine as _};
use xxhash_rust::xxh3::xxh3_64;

use super::cluster::{Cluster, CommandLoad};
use super::database::ChainHistory;
use super::disk::{Disk, SPOOL_FILE, Tables};
use super::host::{Host, RESERVE_BYTES};
use super::operator;
use super::rows::random_command;
use crate::components::driver::three_node_ids;
use crate::kit::runtime::choice::{below, pick};

/// Number of the journal record that holds the header: the format of the journal and the progress of the database.
const HEADER_RECORD: u64 = 0;
/// The file with which a node reserves disk space for its database.
const RESERVE_FILE: &str = "state.reserve";

#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    Query,
    /// A node is cut off while the others write.
    Isolate,
    /// All disks become readable and unlimited again.
    Repair,
    /// The node crashes after a few more writes or other changes to its disk.
    Crash,
    /// The node crashes while it installs the next copy that it receives.
    CrashInInstall,
    LimitSpace,
    /// The rate of faults in transfer messages changes.
    DisturbTransfers,
    FailReads,
    /// The *spool*, the file in which a copy of another node's database arrives, is corrupted.
    DamageSpool,
    DamageDatabase,
    /// All nodes restart with the next version of the application.
    Upgrade,
    /// An operator tries a recovery or a restore on a *fork*, an independent copy of the host.
    Rehearse,
}

/// The relative frequency of each step.
const WEIGHTS: [(Step, usize); 13] = [
    (Step::Write, 4),
    (Step::Query, 3),
    (Step::Isolate, 2),
    (Step::Repair, 3),
    (Step::Crash, 2),
    (Step::CrashInInstall, 2),
    (Step::LimitSpace, 4),
    (Step::DisturbTransfers, 2),
    (Step::FailReads, 1),
    (Step::DamageSpool, 2),
    (Step::DamageDatabase, 1),
    (Step::Upgrade, 2),
    (Step::Rehearse, 2),
];

/// Takes one step, restarts the nodes that have crashed, and lets some time pass.
pub(super) fn run_step(cluster: &mut Cluster) {
    let fetching_node = cluster
        .processes
        .running
        .iter()
        .find(|(_, process)| process.node_machine.lacks_state())
        .map(|(id, _)| *id);
    // A node is vulnerable while it fetches its state, or is in the middle of a slow read of its database.
    let vulnerable_node = fetching_node.or(cluster.slow_reader);
    let hits_vulnerable_node = vulnerable_node.is_some() && cluster.rng.chance(3, 4);
    let random_node = *pick(&mut cluster.rng, &three_node_ids());
    let target = match vulnerable_node {
        Some(node) if hits_vulnerable_node => node,
        Some(_) | None => random_node,
    };
    let weighted_steps =
        Vec::from_iter(WEIGHTS.into_iter().flat_map(|(step, weight)| core::iter::repeat_n(step, weight)));
    // An isolated node falls behind, and then needs a transfer.
    let provokes_transfer = fetching_node.is_none() && cluster.rng.chance(1, 3);
    let step = if provokes_transfer { Step::Isolate } else { *pick(&mut cluster.rng, &weighted_steps) };
    cluster.print_event(format_args!("{step:?} at node {target}"));
    apply_step(cluster, target, step);
    for id in three_node_ids() {
        cluster.start(id);
    }
    let pause_ms = cluster.rng.below(2000);
    cluster.run_at_most_millis(pause_ms);
    for id in three_node_ids() {
        if !cluster.processes.running.contains_key(&id) && cluster.rng.chance(1, 2) {
            rehearse_recovery(cluster, id);
        }
    }
}

fn apply_step(cluster: &mut Cluster, id: NodeId, step: Step) {
    let rng = &mut cluster.rng;
    let host = cluster.hosts.get_mut(&id).expect("one of the three");
    match step {
        Step::Write => {
            let count = rng.between(1, 30);
            let bytes_max = *pick(rng, &[10, 600, 2000]);
            cluster.propose_commands(CommandLoad { count, bytes_max });
        }
        Step::Query => {
            let query_count = *pick(rng, &[1, 1, 2, 4, 4, 40]);
            for _ in 0..query_count {
                cluster.send_query(id);
            }
        }
        Step::Isolate => {
            host.is_isolated = true;
            for _ in 0..2 {
                cluster.propose_commands(CommandLoad { count: 16, bytes_max: 1500 });
                cluster.run_at_most_millis(1200);
            }
            cluster.host_mut(id).is_isolated = false;
        }
        Step::Repair => {
            for host in cluster.hosts.values() {
                let mut disk = host.disk.state();
                disk.capacity_bytes = None;
                disk.is_unreadable = false;
            }
        }
        Step::Crash => {
            let changes_max = *pick(rng, &[10, 60]);
            host.disk.state().changes_until_crash = Some(rng.below(changes_max));
        }
        Step::CrashInInstall => host.disk.state().changes_until_crash_in_install = Some(rng.below(6)),
        Step::LimitSpace => {
            let free_bytes_max = *pick(rng, &[RESERVE_BYTES / 2, RESERVE_BYTES * 5]);
            let mut disk = host.disk.state();
            // Another program fills the disk, including the space that the node has reserved.
            disk.files.remove(RESERVE_FILE);
            disk.capacity_bytes = Some(disk.used_bytes() + below(rng, free_bytes_max));
            host.may_lack_state = true;
        }
        Step::DisturbTransfers => cluster.transfer_fault_percent = *pick(rng, &[0, 10, 30]),
        Step::FailReads => host.disk.state().is_unreadable = true,
        Step::DamageSpool => {
            let mut disk = host.disk.state();
            // A node verifies a spool of rows again while it installs them, so only such a spool may be damaged after it was written.
            if host.copy_method == CopyMethod::Rows
                && let Some(file) = disk.files.get_mut(SPOOL_FILE)
            {
                let intact_bytes = below(rng, file.bytes.len() + 1);
                file.bytes[intact_bytes..].fill(*pick(rng, &[0, 0xff]));
                host.may_lack_state = true;
            } else {
                disk.corrupts_next_write = true;
            }
        }
        Step::DamageDatabase => damage_first_node(cluster),
        Step::Upgrade => {
            for id in three_node_ids() {
                cluster.crash(id);
                cluster.host_mut(id).version_max += 1;
            }
        }
        Step::Rehearse => rehearse_recovery(cluster, id),
    }
}

fn damage_first_node(cluster: &mut Cluster) {
    // The victim is always the same node, so that the other two remain a quorum with intact databases.
    let victim = three_node_ids()[0];

    cluster.crash(victim);
    damage_database(
        cluster.hosts.get_mut(&victim).expect("one of the three"),
        &cluster.stale_disk,
        &mut cluster.rng,
    );
    // A node that copies the victim's database as a file also copies its damaged journal.
    for host in cluster.hosts.values_mut() {
        if host.copy_method == CopyMethod::File {
            host.may_lack_state = true;
        }
    }
    rehearse_recovery(cluster, victim);
}

fn rehearse_recovery(cluster: &mut Cluster, id: NodeId) {
    cluster.print_event(format_args!("an operator works on a copy of node {id}"));
    let Cluster { hosts, rng, marks, stale_disk, .. } = cluster;
    let fork = hosts.get_mut(&id).expect("one of the three").fork_after_crash(rng);
    if rng.chance(1, 2) {
        // A later fault can replace a database with this outdated one.
        *stale_disk = fork.disk.after_power_loss();
    }
    operator::rehearse_recovery(fork, rng, marks);
}

/// Damages or replaces the database of a stopped node. If it cannot be opened, the operator deletes it.
fn damage_database(host: &mut Host, stale_disk: &Disk, rng: &mut Stream) {
    let mut tables = host.disk.clone_tables();
    let mut expected_error = None;
    match rng.below(8) {
        // The journal is lost.
        0 => {
            tables.journal.clear();
            if !tables.rows.by_key().is_empty() {
                expected_error = Some(DatabaseError::NotEmpty);
            }
        }
        // The header is valid, but of an unknown format.
        1 => {
            let unknown_format = 9;
            let checksum = xxh3_64(&[unknown_format]).to_le_bytes();
            let mut header = vec![unknown_format];
            header.extend(checksum);
            tables.journal.insert(HEADER_RECORD, header.into());
            expected_error = Some(DatabaseError::Format(unknown_format));
        }
        // The database of another cluster takes its place.
        2 => tables = foreign_tables(host, rng),
        // One of the last four journal records is corrupted, if the journal is that long.
        3 | 4 => {
            let distance_from_end = 1 + below(rng, 4);
            let record_count = tables.journal.len();
            if distance_from_end <= record_count
                && let Some(record) = tables.journal.values_mut().nth(record_count - distance_from_end)
            {
                *record = Bytes::from_static(b"a corrupt record");
            }
        }
        // An earlier database takes its place, with or without the files beside it.
        _ => {
            tables = stale_disk.clone_tables();
            if rng.chance(1, 2) {
                host.disk = stale_disk.after_power_loss();
            }
        }
    }
    host.may_lack_state = true;
    host.disk.state().capacity_bytes = None;
    host.disk.state().replace_tables(tables.clone());
    assert_eq!(host.open_database().err(), expected_error);
    if expected_error.is_some() {
        assert!(host.disk.clone_tables() == tables, "a refused database was changed");
        host.disk.state().replace_tables(Tables::default());
    }
}

/// Builds the database of another cluster, by calling its state machine without a node.
///
/// On the way, it restores a snapshot. After that, the state machine must refuse all commands, because no node has checked
/// that the rows match the snapshot.
fn foreign_tables(host: &Host, rng: &mut Stream) -> Tables {
    let mut foreign_host = host.clone();
    foreign_host.disk = Disk::default();
    foreign_host.chain_history = ChainHistory::default();
    let mut state_machine = foreign_host.open_database().expect("it is new");
    let empty_snapshot = [];
    assert!(
        state_machine.restore(&empty_snapshot).is_err(),
        "a database that no node has found restores a snapshot"
    );
    // A node calls `stored` when it starts, which enables snapshots.
    let snapshot = state_machine.stored().expect("it is on disk").snapshot();
    let restore_index = rng.between(1, 60);
    let refused_command_count = 3;
    for index in 1..restore_index + refused_command_count {
        if index == restore_index {
            state_machine.restore(&snapshot).expect("it is its own");
        }
        let feature_level = 1;
        let context = Context::new(LogIndex::new(index), feature_level);
        let filler_bytes_max = 100;
        let command = random_command(rng, filler_bytes_max);
        // If the same bytes were sent as a query, they would be answered at once, and not wait for a change as a long poll.
        assert_eq!(state_machine.waits_for(&command), None);
        let bypasses_journal = index > 1 && rng.chance(1, 8);
        let is_applied = if bypasses_journal {
            state_machine.tamper(&context, &command)
        } else {
            state_machine.try_apply(&context, &command).is_ok()
        };
        assert_eq!(is_applied, index < restore_index, "only a checked database applies commands");
    }
    drop(state_machine);
    foreign_host.disk.clone_tables()
}
