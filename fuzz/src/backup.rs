//! Fuzz target for backup files.

use rivven_cluster::driver::backup::Backup;
use rivven_cluster::driver::{SegmentStorage, Storage as _};
use rivven_cluster::time::WallSeconds;
use rivven_sim::storage::folder::SimFolder;
use rivven_sim::storage::suite::owner;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Length of the magic number and the format, and of the length and the checksum of a piece.
const HEADER: usize = 12;
const PIECE_HEADER: usize = 16;
const SEGMENT_BYTES: u64 = 12 * 1024;

/// Restores arbitrary bytes as a backup, after repairing their checksums. If that succeeds, the store must open. Returns 1
/// if it does, and 0 if the backup is rejected.
pub fn backup(bytes: &[u8]) -> usize {
    let file = with_checksums(bytes);
    let folder = SimFolder::default();
    let open = |folder| SegmentStorage::open_sized(folder, &owner(), 0, SEGMENT_BYTES);
    let backup = Backup::open(&file[..], &owner()).map(|backup| backup.at(WallSeconds(1_800_000_000)));
    if backup.and_then(|backup| backup.restore_to(&folder.attach(), open)).is_err() {
        return 0;
    }
    folder.settle();
    open(folder.attach()).and_then(|mut store| store.recover()).expect("a restored store opens");
    1
}

/// Returns the file with correct checksums, which no fuzzer could guess.
fn with_checksums(bytes: &[u8]) -> Vec<u8> {
    // The checksums begin with the number of the format, minus one.
    let seed = bytes.get(HEADER - 4).map_or(0, |format| u64::from(format.saturating_sub(1)));
    let mut file = bytes.to_vec();
    let mut at = HEADER;
    let mut checksum = seed;
    while let Some((length, _)) = file.get(at..).and_then(<[u8]>::split_first_chunk) {
        let length = usize::try_from(u64::from_le_bytes(*length)).unwrap_or(usize::MAX);
        let Some(piece) = file.get(at + PIECE_HEADER..).and_then(|rest| rest.get(..length)) else { break };
        checksum = xxh3_64_with_seed(piece, checksum);
        file[at + 8..at + PIECE_HEADER].copy_from_slice(&checksum.to_le_bytes());
        at += PIECE_HEADER + length;
    }
    file
}
