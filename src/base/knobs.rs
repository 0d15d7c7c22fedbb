//! Lets the simulator lower the library's internal limits, so that short runs cross them.
//!
//! A limit such as the length of the change history is far beyond what a simulated run reaches, so the code behind it
//! would never run. Each use of such a constant therefore passes through a [`Knob`], as in FoundationDB.
//!
//! Knobs exist only with the Cargo feature `knobs`, which `rivven-sim` enables. Without it, every limit is its constant.
//! Many limits affect the replicated state, so all nodes of a cluster must have the same values. The values are
//! thread-local, and the simulator runs a whole cluster on one thread.

use serde::{Deserialize, Serialize};

/// An internal limit that the simulator can lower. Each variant says what its limit counts.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Knob {
    /// Changes in the history of the key-value store.
    HistoryChanges,
    /// Key prefixes for which the store remembers the last compacted change.
    ChangeGroups,
    /// Keys in one page of a scan.
    ScanKeys,
    /// Bytes in one page of a scan, and in the answer to a watch.
    ScanBytes,
    /// Keys that one transaction deletes.
    DeletedKeys,
    /// Ephemeral keys of one session.
    SessionKeys,
    /// Sessions in the session table.
    Sessions,
    /// Sessions that expire in one log entry.
    SessionsPerEntry,
    /// Answers that a session remembers.
    SessionAnswers,
    /// Entries in one chunk of a [`SharedMap`](crate::shared_map::SharedMap).
    MapChunk,
    /// Waiting queries that are answered in one step.
    WatchesPerStep,
    /// Committed entries that are applied in one step.
    AppliedPerStep,
    /// Log entries that a leader sends in one step.
    SentPerStep,
    /// Bytes of commands that are proposed or forwarded together.
    CommandBatchBytes,
    /// Bytes of the largest state that nodes compare.
    ComparedBytes,
    /// Metadata commands that a node keeps for its watchers.
    MetadataHistory,
    /// Partitions that a node or its controller handles in one step.
    PartitionsPerStep,
    /// Changes in one part of a rebalance plan.
    PlanPart,
    /// Record batches in one read.
    BatchesPerRead,
    /// Concurrent disk reads of records.
    DiskReads,
    /// Bytes of the segment log's cache of batch positions.
    IndexBytes,
    /// Positions in one transaction of a consumer group.
    GroupPositions,
    /// Milliseconds for which a member must be silent before a joining node replaces it.
    ReplacementMillis,
    /// Bytes of state machine calls that a disk-backed state machine groups into one database transaction.
    BatchBytes,
    /// Bytes that a disk-backed state machine commits between two syncs.
    UnsyncedBytes,
    /// Bytes in flight between a node and a follower or a client.
    WindowBytes,
    /// Partition requests that a client sends to a node in one exchange, and answers in its reply.
    ExchangeQuestions,
    /// Bytes of records that the consumers of a `PartitionManager` buffer for the application.
    ReadAheadBytes,
    /// Bytes of state machine calls that any reader of a disk-backed state machine may keep in memory.
    ReaderBytes,
}

impl Knob {
    /// Returns the value of the limit: `constant`, unless the simulator has lowered it.
    #[inline]
    #[must_use]
    pub fn or(self, constant: usize) -> usize {
        #[cfg(feature = "knobs")]
        if let Some(lowered_value) = lowered::value_of(self) {
            return lowered_value.min(constant);
        }
        constant
    }
}

#[cfg(feature = "knobs")]
pub use self::lowered::{Knobs, Scope};

#[cfg(feature = "knobs")]
mod lowered {
    use core::cell::RefCell;
    use core::marker::PhantomData;
    use core::num::NonZeroU16;

    use super::Knob;

    /// Capacity of [`Knobs`]. It is at least the number of variants of [`Knob`].
    const KNOBS_MAX: usize = 32;

    thread_local! {
        static ACTIVE_KNOBS: RefCell<Knobs> = const { RefCell::new(Knobs([None; KNOBS_MAX])) };
    }

    /// The lowered knobs, each with its value. The default lowers no limit.
    #[derive(Clone, Copy, Debug, Default)]
    pub struct Knobs([Option<(Knob, NonZeroU16)>; KNOBS_MAX]);

    /// Keeps [`Knobs`] in effect on this thread until it is dropped.
    #[must_use]
    pub struct Scope(
        /// The values to restore.
        Knobs,
        /// Makes the scope `!Send`, because it must be dropped on the same thread.
        PhantomData<*const ()>,
    );

    /// Returns the value of a knob on this thread, if it is lowered.
    pub(super) fn value_of(knob: Knob) -> Option<usize> {
        ACTIVE_KNOBS.with_borrow(|Knobs(slots)| {
            // The used slots come first, so the first empty one ends the search.
            let mut lowered_knobs = slots.iter().map_while(|slot| *slot);
            let (_, value) = lowered_knobs.find(|(candidate, _)| *candidate == knob)?;
            Some(value.get().into())
        })
    }

    impl Knobs {
        /// Puts these values into effect on this thread.
        pub fn enter(self) -> Scope {
            Scope(ACTIVE_KNOBS.replace(self), PhantomData)
        }
    }

    impl FromIterator<(Knob, NonZeroU16)> for Knobs {
        fn from_iter<I: IntoIterator<Item = (Knob, NonZeroU16)>>(values: I) -> Knobs {
            let mut slots = [None; KNOBS_MAX];
            for (slot, knob_and_value) in slots.iter_mut().zip(values) {
                *slot = Some(knob_and_value);
            }
            Knobs(slots)
        }
    }

    impl Drop for Scope {
        fn drop(&mut self) {
            let Scope(previous, _) = self;
            ACTIVE_KNOBS.set(*previous);
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn knob_only_lowers_a_limit_and_only_within_its_scope() {
            let scope = Knobs::from_iter([(Knob::ScanKeys, NonZeroU16::new(5).unwrap())]).enter();
            assert_eq!([Knob::ScanKeys.or(9), Knob::ScanKeys.or(3), Knob::ScanBytes.or(9)], [5, 3, 9]);
            drop(scope);
            assert_eq!(Knob::ScanKeys.or(9), 9);
        }
    }
}
