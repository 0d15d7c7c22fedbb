//! Backs up a store, and restores intact, damaged and forged copies of the backup into directories with random contents.

use bytes::Bytes;
use rivven_cluster::KeyValue;
use rivven_cluster::driver::backup::{
    Backup, BackupError, OnGap, back_up, back_up_to, back_up_with, verify_database,
};
use rivven_cluster::driver::{Folder as _, Owner, SegmentStorage, Storage, StorageError, open_or_quarantine};
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::{BootId, NodeId};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Change, What};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{Entry, HardState, Snapshot};
use rivven_cluster::rng::Stream;
use rivven_cluster::time::WallSeconds;
use rivven_cluster::wire::codec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::history::{Batches, is_gap, read_logs, recover_and_read_all};
use super::marks::Mark;
use super::run::Run;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::storage::suite::{SEGMENT_BYTES, owner};
use crate::kit::runtime::choice::{below, pick};

/// Length of the header of a backup file.
const HEADER_BYTES: usize = 12;
/// Offset of the format version in the header.
const FORMAT_OFFSET: usize = 8;
/// Length of the header of a chunk: the length of its body, and its checksum.
const CHUNK_HEADER_BYTES: usize = 16;
const RESTORES_PER_BACKUP: usize = 5;
/// The wall clock during each restore. Its value does not matter.
const RESTORE_TIME: WallSeconds = WallSeconds(200_000_000);

/// The node that has written the backup, which is the node of [`owner`].
const AUTHOR_ID: u64 = 1;
const OTHER_MEMBER_ID: u64 = 2;
const NON_MEMBER_ID: u64 = 3;

/// A chunk of a backup, with the encoding of the library's private type.
#[derive(serde::Deserialize, serde::Serialize)]
enum Chunk {
    Head(Box<Head>),
    /// Changes that rebuild the logs of partitions.
    Part(Vec<Change>),
    /// The last chunk, with the number of parts before it.
    End(u64),
    Database(Bytes),
    /// Begins the backup of a whole cluster, which has the records of all partitions and which any member can restore.
    OfCluster,
    Snapshot(Bytes),
    Entries(Vec<Entry>),
    /// The topics that were copied, and the gaps. Both lists stay empty here.
    Copied(Vec<u64>, Vec<u64>),
}

/// The first chunk of a node's backup.
#[derive(Clone, serde::Deserialize, serde::Serialize)]
struct Head {
    owner: Owner,
    snapshot: Snapshot,
    entries: Vec<Entry>,
    hard_state: HardState,
    formation_state: FormationState,
}

/// What happens to a backup before it is restored.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Corruption {
    Intact,
    BitFlipped,
    Truncated,
    /// A chunk is removed, and the checksums are recomputed.
    ChunkMissing,
    /// Changes to partition logs are altered, and the checksums are recomputed.
    ChangesForged,
}

impl Corruption {
    const ALL: [Corruption; 5] = [
        Corruption::Intact,
        Corruption::BitFlipped,
        Corruption::Truncated,
        Corruption::ChunkMissing,
        Corruption::ChangesForged,
    ];
}

/// Backs up the store that `open` returns, and checks several restores. Fails only if the store cannot be opened or read.
pub(super) fn back_up_and_restore<S: Storage>(
    run: &mut Run,
    open: impl Fn() -> Result<S, StorageError>,
) -> Result<(), StorageError> {
    let source_batches = recover_and_read_all(&mut open()?)?;
    // A gap stands for records that the store has lost.
    let has_gaps = source_batches.iter().any(|(_, batch)| is_gap(batch));
    // `KeyValue` keeps its state in memory, so there are no bytes of a database to verify.
    let database_bytes = verify_database(&open()?.recover()?, &mut KeyValue::default());
    assert!(matches!(database_bytes, Ok(0)), "a state in memory has a database: {database_bytes:?}");
    let directory = SimFolder::default();
    let is_name_taken = run.rng.chance(1, 4);
    if is_name_taken {
        directory.create("backup").expect("the disk is intact");
    }
    // This form of backup fails at a gap, and does not overwrite a file.
    let strict_result = back_up_to(&mut open()?, &owner(), &directory, "backup");
    assert_eq!(
        strict_result.is_err(),
        has_gaps || is_name_taken,
        "a backup that accepts no gaps returns {strict_result:?}"
    );
    assert_eq!(
        directory.has_file("backup"),
        is_name_taken || !has_gaps,
        "only a complete backup gets its name"
    );

    let mut file = Vec::new();
    let state_machine = None;
    let report = back_up_with(&mut open()?, state_machine, &owner(), OnGap::Continue, &mut file)
        .expect("the store is readable");
    assert_eq!(!report.gaps.is_empty(), has_gaps, "a backup misreports its gaps");
    run.marks.add_if(Mark::BackedUpWithGaps, has_gaps);
    for _ in 0..RESTORES_PER_BACKUP {
        check_random_restore(run, &file, &source_batches);
    }
    Ok(())
}

fn open_store_as(folder: SimFolder, owner: &Owner) -> Result<SegmentStorage<SimFolder>, StorageError> {
    let salt = 0;
    SegmentStorage::resume_sized(folder, owner, salt, SEGMENT_BYTES, |_progress| {})
}

fn check_random_restore(run: &mut Run, intact_backup: &[u8], source_batches: &Batches) {
    let corruption = *pick(&mut run.rng, &Corruption::ALL);
    let is_cluster_backup = run.rng.chance(1, 4);
    let file = corrupted_copy(&mut run.rng, intact_backup, corruption, is_cluster_backup);
    // Most restores are on the author.
    let target_id =
        *pick(&mut run.rng, &[AUTHOR_ID, AUTHOR_ID, AUTHOR_ID, AUTHOR_ID, OTHER_MEMBER_ID, NON_MEMBER_ID]);
    let target_cluster =
        if run.rng.chance(1, 10) { "other".parse().expect("a valid name") } else { owner().cluster };
    let is_eligible_node = target_id == AUTHOR_ID || (target_id == OTHER_MEMBER_ID && is_cluster_backup);
    let may_restore = target_cluster == owner().cluster && is_eligible_node;
    let target_owner = Owner { cluster: target_cluster, node: NodeId::new(target_id).expect("not 0") };
    run.print_event(format_args!(
        "{target_owner:?} restores a backup: {corruption:?}, of a cluster: {is_cluster_backup}"
    ));

    check_verification(&file, corruption);
    let open_backup = || Backup::open(&file[..], &target_owner).map(|backup| backup.at(RESTORE_TIME));
    let Ok(backup) = open_backup() else {
        assert!(corruption != Corruption::Intact || !may_restore, "an intact backup cannot be opened");
        return;
    };
    assert!(may_restore, "{target_owner:?} can restore the backup of another node");

    let directory = SimFolder::default();
    let counts_as_empty = populate_directory(&mut run.rng, &directory).expect("the disk is intact");
    let result = backup.restore_to(&directory, |folder| open_store_as(folder, &target_owner));
    assert_eq!(
        matches!(result, Err(BackupError::NotEmpty { .. })),
        !counts_as_empty,
        "a restore returns {result:?}"
    );
    if !counts_as_empty {
        let pending_change_count = directory.pending();
        assert_eq!(pending_change_count, 0, "a restore changes a used directory");
        run.marks.add(Mark::DirectoryRefused, 1);
        return;
    }
    assert_eq!(
        open_backup().and_then(Backup::preview).is_ok(),
        result.is_ok(),
        "a preview misleads: {result:?}"
    );
    // Forged changes may happen to form a valid log.
    let is_forged = corruption == Corruption::ChangesForged;
    if !is_forged {
        let is_intact = corruption == Corruption::Intact;
        assert!(result.is_ok() == is_intact, "{corruption:?}: {result:?}");
    }
    if result.is_err() {
        check_failed_restore(&directory, &target_owner, intact_backup);
        run.marks.add(Mark::BackupRejected, 1);
        return;
    }
    let restored_batches = read_restored_store(&directory, &target_owner);
    // The backup of a cluster restores only the partitions that its metadata lists, and this metadata lists none.
    let expected_batches = if is_cluster_backup { &[] } else { &source_batches[..] };
    assert!(is_forged || restored_batches == expected_batches, "a restore yields other batches");
    run.marks.add(Mark::Restored, 1);
}

/// Checks that no node starts in the directory of a failed restore, and that the restore can be repeated there.
fn check_failed_restore(directory: &SimFolder, target_owner: &Owner, intact_backup: &[u8]) {
    let open_result = open_or_quarantine(directory, |folder| open_store_as(folder, target_owner));
    assert!(
        matches!(open_result, Err(StorageError::Unfinished { .. })),
        "a node starts after a failed restore"
    );
    let retry_result = Backup::read(intact_backup).and_then(|backup| {
        backup.at(RESTORE_TIME).restore_to(directory, |folder| open_store_as(folder, &owner()))
    });
    retry_result.expect("a failed restore can be repeated");
}

/// Checks that a restored node starts as the only voter, and returns its batches.
fn read_restored_store(directory: &SimFolder, target_owner: &Owner) -> Batches {
    let open_result = open_or_quarantine(directory, |folder| open_store_as(folder, target_owner));
    let (mut store, recovered) = open_result.expect("a restored store opens");
    recovered.check(target_owner.node).expect("a restored node starts");
    let snapshot = recovered.snapshot.expect("a restored store is not quarantined");
    assert!(
        snapshot.membership.voters().iter().eq([&target_owner.node]),
        "a restored node is not the only voter"
    );
    read_logs(&mut store, &recovered.logs).expect("a restored store is readable")
}

/// Checks that `verify` rejects exactly the backups with invalid checksums or lengths. A missing chunk may go either way.
fn check_verification(file: &[u8], corruption: Corruption) {
    let is_damaged = matches!(corruption, Corruption::BitFlipped | Corruption::Truncated);
    let is_verified = Backup::read(file).and_then(Backup::verify).is_ok();
    if corruption != Corruption::ChunkMissing {
        assert!(is_verified != is_damaged, "`verify` misjudges a backup: {corruption:?}");
    }
}

/// Puts random files into a directory. Returns whether a restore must still treat it as empty.
fn populate_directory(rng: &mut Stream, directory: &SimFolder) -> Result<bool, BackupError> {
    let mut counts_as_empty = true;
    if rng.chance(1, 2) {
        let earlier_process_folder = directory.attach();
        let mut store = open_store_as(earlier_process_folder, &owner())?;
        assert!(back_up(&mut store, &owner(), &mut Vec::new()).is_err(), "an empty store is backed up");
        // A store counts as empty until a node has booted on it, even with the record that permits a bootstrap.
        if rng.chance(1, 2) {
            store.write(&Durable::founding_record(owner().node))?;
        }
        if rng.chance(1, 4) {
            store.write(&WriteBatch { boot: Some(BootId::new(1)), ..WriteBatch::default() })?;
            counts_as_empty = false;
        }
    }
    if rng.chance(1, 3) {
        let name = *pick(rng, &["lock", "lost+found", "notes.txt", "checkpoint"]);
        directory.create(name)?;
        if !matches!(name, "lock" | "lost+found") {
            counts_as_empty = false;
        }
    }
    // Completes the pending changes, so that any later ones are those of the restore.
    directory.settle();
    Ok(counts_as_empty)
}

/// Returns a corrupted copy of a node's backup. With `is_cluster_backup`, the copy is converted to the backup of a cluster.
fn corrupted_copy(
    rng: &mut Stream,
    intact_backup: &[u8],
    corruption: Corruption,
    is_cluster_backup: bool,
) -> Vec<u8> {
    let (header, mut rest) = intact_backup.split_at(HEADER_BYTES);
    let mut chunks = Vec::new();
    while let Some(after_chunk_header) = rest.get(CHUNK_HEADER_BYTES..) {
        let (mut chunk, body_length) =
            codec::decode_prefix(after_chunk_header).expect("the backup is intact");
        if corruption == Corruption::ChangesForged
            && let Chunk::Part(changes) = &mut chunk
        {
            forge_changes(rng, changes);
        }
        chunks.push(chunk);
        rest = &after_chunk_header[body_length..];
    }
    if is_cluster_backup {
        let Chunk::Head(head) = &chunks[0] else { panic!("the backup of a node begins with its head") };
        let Head { snapshot, entries, .. } = (**head).clone();
        chunks.insert(0, Chunk::OfCluster);
        chunks.insert(1, Chunk::Snapshot(snapshot.state));
        assert!(entries.is_empty(), "the last snapshot covers all entries");
        let end_chunk_index = chunks.len() - 1;
        chunks.insert(end_chunk_index, Chunk::Copied(Vec::new(), Vec::new()));
    }
    if corruption == Corruption::ChunkMissing {
        chunks.remove(below(rng, chunks.len()));
    }
    let mut file = header.to_vec();
    // Each checksum is the seed of the next. The first seed is the format version minus one.
    let mut checksum = u64::from(header[FORMAT_OFFSET] - 1);
    for body in chunks.iter().map(codec::encode) {
        checksum = xxh3_64_with_seed(&body, checksum);
        file.extend(to_u64(body.len()).to_le_bytes());
        file.extend(checksum.to_le_bytes());
        file.extend(body);
    }
    // Half of the damage hits the headers at the start.
    let damage_end = *pick(rng, &[HEADER_BYTES + CHUNK_HEADER_BYTES, file.len()]);
    let damage_offset = below(rng, damage_end);
    match corruption {
        Corruption::BitFlipped => file[damage_offset] ^= 1 << rng.below(8),
        Corruption::Truncated => file.truncate(damage_offset),
        Corruption::Intact | Corruption::ChunkMissing | Corruption::ChangesForged => {}
    }
    file
}

/// Empties a batch, swaps two changes, or removes a change.
fn forge_changes(rng: &mut Stream, changes: &mut Vec<Change>) {
    let swap_index = below(rng, changes.len());
    // Half of the forgeries hit one of the first two changes.
    let index = if rng.chance(1, 2) { swap_index.min(1) } else { below(rng, changes.len()) };
    // Roll 0 empties the batch of an append, and roll 1 swaps. In any other case, the change is removed.
    let roll = rng.below(3);
    if roll == 0
        && let What::Append(batch) = &mut changes[index].what
    {
        batch.count = 0;
    } else if roll == 1 {
        changes.swap(index, swap_index);
    } else {
        changes.remove(index);
    }
}
