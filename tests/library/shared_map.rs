//! What an application with a large or generic state needs from `SharedMap`.

use std::marker::PhantomPinned;
use std::panic::UnwindSafe;

use rivven_cluster::state_machine::SharedMap;
use serde::Deserialize as _;
use serde::de::value::{Error, MapDeserializer};

// The map was released with these auto traits, even for keys that lack them.
const _: () = {
    const fn has_auto_traits<T: Unpin + UnwindSafe>() {}
    has_auto_traits::<SharedMap<PhantomPinned, u8>>();
    has_auto_traits::<SharedMap<&mut u8, u8>>();
};

#[test]
fn decoding_needs_no_second_copy_of_the_entries() {
    const ENTRIES: u64 = 100_000;
    const ENTRY_BYTES: u64 = 16;
    let allocated = allocation_counter::measure(|| {
        let entries = MapDeserializer::<_, Error>::new((0..ENTRIES).map(|key| (key, key)));
        let map = SharedMap::<u64, u64>::deserialize(entries).unwrap();
        assert_eq!(u64::try_from(map.len()), Ok(ENTRIES));
    });
    assert!(allocated.bytes_max < ENTRIES * ENTRY_BYTES * 3 / 2, "{allocated:?}");
}
