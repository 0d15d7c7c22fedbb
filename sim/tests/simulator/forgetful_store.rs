//! The storage suite fails a store that hides corruption.

use rivven_cluster::driver::StorageError;
use rivven_cluster::rng::Stream;
use rivven_sim::storage::suite::{Rig, SegmentRig, check_corruption_is_detected};

/// A segment log that starts empty if it is damaged.
struct Forgetful(SegmentRig);

impl Rig for Forgetful {
    type Store = <SegmentRig as Rig>::Store;

    fn empty() -> Forgetful {
        Forgetful(SegmentRig::empty())
    }

    fn open(&self) -> Result<Self::Store, StorageError> {
        self.0.open().or_else(|_| SegmentRig::empty().open())
    }

    fn copy(&self) -> Forgetful {
        Forgetful(self.0.copy())
    }

    fn settle(&self) {
        self.0.settle();
    }

    fn cuts(&self) -> usize {
        self.0.cuts()
    }

    fn cut(&self, place: usize, random: &mut Stream) {
        self.0.cut(place, random);
    }

    fn kill(&self, place: usize, random: &mut Stream) {
        self.0.kill(place, random);
    }

    fn fail_next_sync(&self) {
        self.0.fail_next_sync();
    }

    fn drop_pages(&self) {
        self.0.drop_pages();
    }

    fn rot(&self, random: &mut Stream) {
        self.0.rot(random);
    }
}

#[test]
#[should_panic = "corruption must be an error"]
fn store_that_forgets_its_log_fails_the_suite() {
    check_corruption_is_detected::<Forgetful>(1, 40, 60);
}
