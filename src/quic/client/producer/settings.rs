//! [`ProducerSettings`].

use core::time::Duration;

use crate::partition::replica::io::Acks;

/// The configuration of a [`Producer`](crate::Producer).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[doc(alias = "ProducerConfig")]
pub struct ProducerSettings {
    /// When a record is acknowledged. Defaults to [`Acks::All`], the only setting that makes the producer idempotent.
    pub acks: Acks,
    /// The timeout for writing a record, including retries. Defaults to 30 s.
    ///
    /// It is capped at 60 s, because a leader cannot detect a duplicate of a record that retention has deleted.
    pub timeout: Duration,
    /// Extra time beyond `timeout` for a record that has certainly not been written yet. Defaults to zero.
    ///
    /// Use it to wait through longer outages, such as a partition without a leader.
    pub patience: Duration,
    /// The maximum size of a batch, in bytes. A larger record is sent alone. Defaults to 256 KiB.
    pub batch_bytes: usize,
    /// The maximum number of records in a batch. Defaults to 10,000.
    pub batch_records: usize,
}

impl Default for ProducerSettings {
    fn default() -> ProducerSettings {
        ProducerSettings {
            acks: Acks::All,
            timeout: Duration::from_secs(30),
            patience: Duration::ZERO,
            batch_bytes: 256 * 1024,
            batch_records: 10_000,
        }
    }
}
