//! Lets the simulator lower the library's internal limits, so that short runs cross them.
//!
//! A limit such as the length of the change history is far beyond what a simulated run reaches, so the code behind it
//! would never run. Each use of such a constant therefore passes through a [`Knob`], as in FoundationDB.
//!
//! Knobs exist only with the Cargo feature `knobs`, which `rivven-sim` enables. Without it, every limit is its constant.
//! Many limits affect the replicated state, so all nodes of a cluster must have the same values. The values belong to a
//! thread, on which the simulator runs a whole cluster.

use serde::{Deserialize, Serialize};

/// An internal limit that the simulator can lower.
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
    /// Bytes of calls in one transaction of a state on disk.
    BatchBytes,
    /// Bytes that are committed to a state on disk between two syncs.
    UnsyncedBytes,
    /// Bytes in flight between a node and a follower or a client.
    WindowBytes,
    /// Questions in one exchange between a client and a node, and answers in its reply.
    ExchangeQuestions,
    /// Bytes of records that the consumers of a manager hold for the application.
    ReadAheadBytes,
    /// Bytes of calls that any reader of a state on disk may retain.
    ReaderBytes,
}

impl Knob {
    /// Returns the value of the limit: `constant`, unless the simulator has lowered it.
    #[inline]
    #[must_use]
    pub fn or(self, constant: usize) -> usize {
        #[cfg(feature = "knobs")]
        let constant = lowered::value_of(self).map_or(constant, |value| value.min(constant));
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

    /// The values of all knobs. The default lowers no limit.
    #[derive(Clone, Copy, Debug, Default)]
    pub struct Knobs([Option<(Knob, NonZeroU16)>; KNOBS_MAX]);

    /// Keeps [`Knobs`] in effect on this thread until it is dropped.
    #[must_use]
    pub struct Scope(
        /// The values to restore.
        Knobs,
        /// Keeps the scope on its thread.
        PhantomData<*const ()>,
    );

    pub(super) fn value_of(knob: Knob) -> Option<usize> {
        let lowered_knob = ACTIVE_KNOBS.with_borrow(|current| {
            current.0.iter().map_while(|slot| *slot).find(|(candidate, _)| *candidate == knob)
        });
        lowered_knob.map(|(_, value)| value.get().into())
    }

    impl Knobs {
        /// Puts these values into effect on this thread.
        pub fn enter(self) -> Scope {
            Scope(ACTIVE_KNOBS.replace(self), PhantomData)
        }
    }

    impl FromIterator<(Knob, NonZeroU16)> for Knobs {
        fn from_iter<I: IntoIterator<Item = (Knob, NonZeroU16)>>(values: I) -> Knobs {
            let mut knobs = Knobs::default();
            for (slot, value) in knobs.0.iter_mut().zip(values) {
                *slot = Some(value);
            }
            knobs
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
