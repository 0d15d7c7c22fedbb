//! Reads of a program that holds the records of many partitions until the application takes them, such as a group member.
//!
//! A partition with a backlog reserves [memory](crate::quic::client::budget) before it reads. An idle one cannot, because there may be
//! thousands. If its records find no room when they arrive, they are dropped, and read again with a reservation.

use core::pin::pin;
use core::time::Duration;
use std::sync::Arc;

use tokio::time::timeout;

use super::fetcher::Fetcher;
use super::{ConsumeFailure, Consumer};
use crate::client::Consumed;
use crate::partition::records;
use crate::quic::client::budget::{MemoryShare, Reservation};

/// Time without records from its node after which a read gives up its reservation, so that it blocks no other partition.
const STALL: Duration = Duration::from_secs(1);

impl Consumer {
    /// Like [`Consumer::next_within`], but waits until a share has room for the records. Drop the reservation with them.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::next`].
    #[doc(hidden)]
    pub async fn next_in(
        &mut self,
        share: &MemoryShare,
        wait: Duration,
    ) -> Result<(Vec<Consumed>, Reservation), ConsumeFailure> {
        self.share = share.clone();
        let is_at_end = self.is_checked() && self.reader.offset() >= Some(self.high_watermark);
        let mut bytes = match self.last_bytes {
            _ if is_at_end || self.target.route().is_err() => 0,
            0 => share.expected(),
            last => last,
        };
        loop {
            let (mut reservation, before) = (share.reserve(bytes).await, self.reader.clone());
            let records = self.read_reserved(&mut reservation, wait).await?;
            bytes = records.iter().map(|it| size_of::<Consumed>() + records::length(&it.record)).sum();
            share.note_read(bytes);
            if reservation.resize(bytes) {
                self.last_bytes = bytes;
                return Ok((records, reservation));
            }
            self.reader = before;
            self.fetcher = Fetcher::default();
        }
    }

    async fn read_reserved(
        &mut self,
        reservation: &mut Reservation,
        wait: Duration,
    ) -> Result<Vec<Consumed>, ConsumeFailure> {
        let (partitions, route) = (Arc::clone(&self.target.partitions), self.target.route().ok());
        let mut read = pin!(self.read_records(self.share.read_bytes(), wait));
        while reservation.bytes() > 0 {
            if let Ok(read) = timeout(STALL, &mut read).await {
                return read;
            }
            let progressed =
                route.as_ref().and_then(|route| partitions.exchanges().progressed(&route.address));
            if progressed.is_none_or(|at| at.elapsed() >= STALL) {
                reservation.resize(0);
            }
        }
        read.await
    }
}
