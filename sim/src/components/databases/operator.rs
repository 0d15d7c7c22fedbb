//! Verifies, recovers, backs up and restores a stopped node, and moves a state from memory into its database.
//!
//! In a *forced recovery*, one node, the *survivor*, continues as a cluster of its own. A node whose database passes the
//! verification must be able to do so, and any other must refuse. A forced recovery leads to the same rows however often it is
//! interrupted, and so does the restore of a backup.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use std::sync::mpsc;

use rivven_cluster::driver::Owner;
use rivven_cluster::driver::backup::{Backup, BackupError, OnGap, back_up_with, verify_database};
use rivven_cluster::id::RequestId;
use rivven_cluster::kv::{KeyValue, WithMap};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Caller, Config, Event, Input, MemoryStorage, Node, Output, Request, StartError};
use rivven_cluster::primitives::lock;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::session::Proposal;
use rivven_cluster::state_machine::{CopyMethod, DatabaseError, QueryContext, StateGap, StateMachine};
use rivven_cluster::time::{Instant, WallSeconds};
use rivven_cluster::wire::codec;

use super::database::ChainHistory;
use super::disk::{Disk, Tables};
use super::host::Host;
use super::marks::Mark;
use super::rows::{EMPTY_CHAIN, FIRST_VERSION, Summary, random_command};
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

/// What the wall clock may show at a forced recovery: 0 as if it was never set, or a later time.
const RECOVERY_TIMES: [WallSeconds; 2] = [WallSeconds(0), WallSeconds(1_000_000)];
/// The wall clock at every restore. It is later than at any forced recovery.
const RESTORE_TIME: WallSeconds = WallSeconds(2_000_000);

/// Checks a forced recovery, an interrupted one and a restore, or sometimes the restore of a state in memory instead.
///
/// `host` is a [fork](Host::fork_after_crash), so the cluster is not affected.
pub(super) fn rehearse_recovery(mut host: Host, rng: &mut Stream, marks: &mut MarkCounts) {
    match rng.below(16) {
        // 3 runs in 16 restore the backup of a state in memory instead.
        0 | 1 => return check_import(host, rng, marks),
        2 => return check_restore_empties_database(host, rng),
        _ => {}
    }
    // Sync the tables, so that all forks begin with the same disk.
    let tables = host.disk.clone_tables();
    host.disk.state().replace_tables(tables);
    let mut survivor = host.fork_after_crash(rng);
    let durable_state = host.recover_log();
    let wall_clock = *pick(rng, &RECOVERY_TIMES);
    let forced_recovery = durable_state.survive_at(host.id, wall_clock).expect("it is a member");
    survivor.write_log(&forced_recovery.batch);
    let mut interrupted_survivor = survivor.fork_after_crash(rng);
    let recovery_result = complete_recovery(&mut survivor, rng, marks);
    // The original host is verified as it was before the recovery.
    if let Err(error) = verify_database(&durable_state, &mut host.open_database().expect("it has been open"))
    {
        assert!(host.may_lack_state, "a node has lost its last whole state: {error}");
        let is_refused = matches!(recovery_result, Err(StartError::Database(DatabaseError::Gap(_))));
        assert!(
            is_refused,
            "the verification says that {error}, but the recovery ends with {recovery_result:?}"
        );
        marks.add(Mark::Refused, 1);
        return;
    }
    let expected_summary = recovery_result.expect("a verified node can continue alone");
    marks.add(Mark::Recovered, 1);

    // The same recovery again, but the process may crash at one of its first changes to the disk.
    interrupted_survivor.disk.state().changes_until_crash = Some(rng.below(12));
    if let Err(error) = interrupted_survivor.start_node(rng, Instant::ORIGIN) {
        assert!(interrupted_survivor.disk.state().has_failed_change, "a survivor does not start: {error}");
    }
    let repeated_result = complete_recovery(&mut interrupted_survivor.fork_after_crash(rng), rng, marks);
    assert_eq!(repeated_result, Ok(expected_summary), "an interruption changes a recovery");

    // A backup of the original host, once restored, must lead to the same rows.
    let mut database = host.open_database().expect("it has been open");
    let backup = back_up(&mut host, &mut database);
    // The restore overwrites the database as it was before or after the recovery.
    let mut restored_host =
        if rng.chance(1, 2) { host.fork_after_crash(rng) } else { survivor.fork_after_crash(rng) };
    restored_host.chain_history = host.chain_history;
    restore_despite_fault(&mut restored_host, &backup, rng);
    assert_eq!(
        complete_recovery(&mut restored_host, rng, marks),
        Ok(expected_summary),
        "a restore differs from a recovery"
    );
    marks.add(Mark::Restored, 1);
    if rng.chance(1, 4) {
        check_start_needs_database(restored_host, rng);
    }
}

/// Lets a survivor make its first write. As the only voter, it must then start with its database, and not without.
fn check_start_needs_database(mut host: Host, rng: &mut Stream) {
    let mut node = host.start_node(rng, Instant::ORIGIN).expect("it has started before");
    while let Some(output) = node.poll() {
        if let Output::Write(batch) = output {
            host.write_log(&batch);
        }
    }
    let error_with_database = host.fork_after_crash(rng).start_node(rng, Instant::ORIGIN).err();
    assert_eq!(error_with_database, None);
    host.disk = Disk::default();
    let error_without_database = host.start_node(rng, Instant::ORIGIN).err();
    assert_eq!(error_without_database, Some(DatabaseError::Gap(StateGap::Empty).into()));
}

/// Starts a survivor or a restored node, which completes its recovery, and checks the rows. The Raft log is not written.
fn complete_recovery(
    host: &mut Host,
    rng: &mut Stream,
    marks: &mut MarkCounts,
) -> Result<Summary, StartError> {
    let commit_index = host.recover_log().hard_state.commit;
    // Index of the last committed command that has changed the rows.
    let last_change_index =
        lock(&host.chain_history).range(..=commit_index).next_back().map(|(index, _)| *index);
    let mut node = host.start_node(rng, Instant::ORIGIN)?;
    let rows = host.disk.after_power_loss().clone_tables().rows;
    let summary = rows.summary();
    assert!(rows.matches_checksum(), "a survivor continues with incomplete rows");
    assert_eq!(summary.recoveries, 1, "the database learns of a recovery once");
    let log_version = node.rules_in_force().map_or(FIRST_VERSION, |active_rules| active_rules.version);
    assert_eq!(
        summary.effective_version(),
        log_version,
        "the rows of a survivor have another version than its log"
    );
    let mut outputs = core::iter::from_fn(|| node.poll());
    // With this event, a survivor reports that it continues with rows that are older or newer than its log.
    if outputs.any(|output| matches!(output, Output::Event(Event::DatabaseAdopted { .. }))) {
        marks.add(Mark::Adopted, 1);
    } else if let Some(last_change_index) = last_change_index {
        assert!(summary.index >= last_change_index, "a survivor loses commands without reporting it");
    }
    Ok(summary)
}

fn back_up(host: &mut Host, machine: &mut dyn StateMachine) -> Vec<u8> {
    let owner = host.owner();
    let mut backup = Vec::new();
    back_up_with(&mut host.raft_log, Some(machine), &owner, OnGap::Fail, &mut backup)
        .expect("it has its state");
    backup
}

/// Restores a backup. The first attempt may meet a fault, and the operator then repeats it.
fn restore_despite_fault(host: &mut Host, backup: &[u8], rng: &mut Stream) {
    let restores_during_query = rng.chance(1, 4);
    if restores_during_query {
        host.disk = Disk::default();
    }
    // The clone shares the disk of `host`, but has its own settings.
    let mut faulty_host = host.clone();
    match rng.below(7) {
        // The process crashes.
        0 => faulty_host.disk.state().changes_until_crash = Some(rng.below(10)),
        // The disk may be too small.
        1 => faulty_host.disk.state().capacity_bytes = Some(below(rng, 3 * backup.len())),
        2 => faulty_host.disk.state().corrupts_next_write = true,
        // The database is empty, and ignores the file that it should install.
        3 => {
            faulty_host.disk.state().replace_tables(Tables::default());
            faulty_host.disk.state().ignores_installs = true;
        }
        // There is no directory in which to spool the copy.
        4 => {
            faulty_host.has_spool_directory = false;
            faulty_host.copy_method = *pick(rng, &[CopyMethod::Rows, CopyMethod::File]);
        }
        // There is no fault.
        _ => {}
    }
    let first_result = if restores_during_query {
        restore_during_query(&faulty_host, backup)
    } else {
        try_restore(&faulty_host, backup)
    };
    host.disk = host.disk.after_power_loss();
    host.disk.state().capacity_bytes = None;
    host.raft_log = match first_result {
        Ok(log) => log,
        Err(_) => try_restore(host, backup).expect("a restore without faults succeeds"),
    };
}

fn try_restore(host: &Host, backup: &[u8]) -> Result<MemoryStorage, BackupError> {
    restore_into(&mut host.open_database()?, &host.owner(), backup)
}

/// Restores a backup in the middle of a query. The database must be new.
fn restore_during_query(host: &Host, backup: &[u8]) -> Result<MemoryStorage, BackupError> {
    let mut database = host.open_database()?;
    let owner = host.owner();
    let owned_backup = backup.to_vec();
    let empty_query = [];
    let frozen_query =
        database.freeze_query(&QueryContext::default(), &empty_query).expect("queries run on views");
    let (sender, receiver) = mpsc::channel();
    host.disk.state().on_read = Some(Box::new(move || {
        sender.send(restore_into(&mut database, &owner, &owned_backup)).expect("the operator waits");
    }));
    // `write` runs the query and encodes its answer. The query reads a page, which calls `on_read`.
    let answer = frozen_query.write();
    assert_eq!(answer, codec::encode(&Some(EMPTY_CHAIN)), "a restore changes an open view");
    receiver.try_recv().expect("the query has read a page")
}

/// Restores a backup into a state machine, and returns the new Raft log.
fn restore_into(
    machine: &mut impl StateMachine,
    owner: &Owner,
    backup: &[u8],
) -> Result<MemoryStorage, BackupError> {
    let mut log = MemoryStorage::default();
    Backup::open(backup, owner)?.at(RESTORE_TIME).for_machine(machine)?.restore(&mut log)?;
    Ok(log)
}

/// Restores the backup of a cluster that has had only the key-value store, which must empty the database.
fn check_restore_empties_database(mut host: Host, rng: &mut Stream) {
    let mut key_value_store = run_single_node_cluster(&mut host, KeyValue::default(), rng);
    let backup = back_up(&mut host, &mut key_value_store);
    // The next version of the application adds the database beside the key-value store.
    host.version_max += 1;
    let mut machine =
        WithMap::new(host.open_database().expect("it has been open")).machine_since(host.version_max);
    host.disk.state().changes_until_crash = Some(rng.below(8));
    match restore_into(&mut machine, &host.owner(), &backup) {
        Ok(_) => {
            let durable_rows = host.disk.after_power_loss().clone_tables().rows;
            assert!(durable_rows.by_key().is_empty(), "a restore keeps later rows");
        }
        Err(error) => assert!(host.disk.state().has_failed_change, "a restore without faults fails: {error}"),
    }
}

/// Checks an *import*: the backup of a state machine in memory is restored into the database of the host.
fn check_import(mut host: Host, rng: &mut Stream, marks: &mut MarkCounts) {
    let initial_machine = host.in_memory_machine();
    let mut in_memory_machine = run_single_node_cluster(&mut host, initial_machine, rng);
    let backup = back_up(&mut host, &mut in_memory_machine);
    if host.copy_method == CopyMethod::File {
        // A database that is copied as a file must refuse an import unless it is empty.
        let previous_rows = host.disk.clone_tables().rows;
        let keeps_rows =
            try_restore(&host, &backup).is_err() && host.disk.clone_tables().rows == previous_rows;
        assert!(keeps_rows || host.may_lack_state, "an import replaces a file that has a state");
        host.disk = Disk::default();
    }
    restore_despite_fault(&mut host, &backup, rng);
    // A restore counts as a recovery.
    in_memory_machine.rows.update_summary(|summary| summary.recoveries += 1);
    assert_eq!(
        complete_recovery(&mut host, rng, marks),
        Ok(in_memory_machine.rows.summary()),
        "an import changes the state"
    );
    marks.add(Mark::Imported, 1);
}

/// Replaces the Raft log of the host by that of a new cluster of one node. Returns the state machine after some random commands.
fn run_single_node_cluster<M: StateMachine + Clone>(host: &mut Host, machine: M, rng: &mut Stream) -> M {
    host.raft_log = MemoryStorage::default();
    host.chain_history = ChainHistory::default();
    // A node with an empty log cannot be the survivor of a forced recovery.
    assert_eq!(host.recover_log().survive(host.id), Err(StartError::NoMember));
    let config = Config { peers: BTreeSet::new(), ..host.config() };
    let mut now = Instant::ORIGIN;
    let mut node =
        Node::start(config, Seed::new(rng.draw()), host.recover_log(), machine, now).expect("it is new");
    let filler_bytes_max = 100;
    for request_number in 1..rng.between(20, 50) {
        now = now + Duration::from_millis(200);
        node.handle_timeout(now);
        let request = Request::Propose(Proposal::Command(random_command(rng, filler_bytes_max)));
        let mut inputs = VecDeque::from([Input::Request {
            id: RequestId::new(request_number),
            from: Caller::Operator,
            request,
        }]);
        while let Some(input) = inputs.pop_front() {
            node.handle(now, input);
            while let Some(output) = node.poll() {
                if let Output::Write(batch) = output {
                    host.write_log(&batch);
                    inputs.push_back(Input::Written(batch.id));
                } else if let Output::SaveSnapshot(_) = output {
                    inputs.push_back(Input::SnapshotSaved);
                }
            }
            while let Some(job) = node.poll_job() {
                inputs.push_back(job.run());
            }
        }
    }
    node.state_machine().clone()
}
