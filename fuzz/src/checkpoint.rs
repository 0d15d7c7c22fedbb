//! Fuzz target for the checkpoint of the segment log.

use std::sync::LazyLock;

use rivven_cluster::driver::{FileBytes as _, Folder as _, SegmentStorage, Storage as _, StorageError};
use rivven_cluster::node::Durable;
use rivven_sim::storage::folder::{Image, SimFolder};
use rivven_sim::storage::suite::{StoreModel, owner, perform_step};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const NAME: &str = "checkpoint";
const FORMAT: u64 = 1;
const SEGMENT_BYTES: u64 = 12 * 1024;

/// The files of a log, its checkpoint, and what a start finds in it.
static SOUND: LazyLock<(Image, Vec<u8>, Durable)> = LazyLock::new(|| {
    let folder = SimFolder::default();
    let mut life = StoreModel::new(1);
    let mut store = open(&folder).expect("an empty disk");
    while !folder.attach().list().expect("a sound disk").iter().any(|name| name == NAME) {
        let step = life.next_step();
        perform_step(&mut store, &step).expect("a sound disk");
        life.apply(&step);
        folder.settle();
    }
    drop(store);
    folder.settle();
    let file = folder.attach().open(NAME).expect("it is listed");
    let mut bytes = vec![0; usize::try_from(file.length().expect("a sound disk")).expect("a small file")];
    file.read(0, &mut bytes).expect("a sound disk");
    let image = folder.image();
    (image, bytes, open(&folder).and_then(|mut store| store.recover()).expect("a sound log"))
});

fn open(folder: &SimFolder) -> Result<SegmentStorage<SimFolder>, StorageError> {
    SegmentStorage::resume_sized(folder.attach(), &owner(), 0, SEGMENT_BYTES, |_| {})
}

/// Changes a sound checkpoint, and starts on it. Each three bytes of the input are a position and the bits to flip there.
///
/// If the input has an odd length, the checksum is repaired, and the start must only not panic. Otherwise it must find the
/// same as without the checkpoint. Returns 1 if the store opens.
pub fn checkpoint(input: &[u8]) -> usize {
    let (image, sound, expected) = &*SOUND;
    let mut bytes = sound.clone();
    for [high, low, bits] in input.as_chunks().0 {
        bytes[usize::from(u16::from_be_bytes([*high, *low])) % sound.len()] ^= bits;
    }
    let is_forged = input.len() % 2 == 1;
    if is_forged {
        let checksum = xxh3_64_with_seed(&bytes[8..], FORMAT);
        bytes[..8].copy_from_slice(&checksum.to_le_bytes());
    }
    let folder = SimFolder::of(image.clone());
    folder.attach().create(NAME).and_then(|mut file| file.write(0, &bytes)).expect("a sound disk");
    folder.settle();
    let found = open(&folder).and_then(|mut store| store.recover());
    assert!(is_forged || found.as_ref().is_ok_and(|found| found == expected), "{found:?}");
    usize::from(found.is_ok())
}
