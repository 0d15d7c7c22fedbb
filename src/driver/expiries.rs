//! Tracks when the certificates of connected clients and operators expire, so that the node's health can report the earliest.

use std::sync::{Arc, Mutex};

use crate::application::access::Principal;
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;

/// The certificates of the open connections. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Expiries {
    /// The number of connections that use each certificate.
    connection_counts: Arc<Mutex<SortedMap<Certificate, usize>>>,
}

/// The expiry and the holder of a certificate. The expiry comes first, because it determines the order.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Certificate {
    expires_unix_seconds: u64,
    holder: Principal,
}

/// Keeps the certificate of one connection registered, until it is dropped.
pub(crate) struct ExpiryGuard {
    expiries: Expiries,
    certificate: Certificate,
}

impl Expiries {
    /// Registers the certificate of a new connection.
    pub(crate) fn register(&self, expires_unix_seconds: u64, holder: Principal) -> ExpiryGuard {
        let certificate = Certificate { expires_unix_seconds, holder };
        *lock(&self.connection_counts).entry(certificate).or_default() += 1;
        ExpiryGuard { expiries: self.clone(), certificate }
    }

    /// Returns the holder's name and the expiry, in Unix seconds, of the certificate that expires first.
    ///
    /// The pair is the value of [`Vitals::caller_expires`](crate::node::Vitals::caller_expires).
    pub(crate) fn earliest(&self) -> Option<(String, u64)> {
        let connection_counts = lock(&self.connection_counts);
        let earliest = connection_counts.keys().next()?;
        Some((earliest.holder.to_string(), earliest.expires_unix_seconds))
    }
}

impl Drop for ExpiryGuard {
    fn drop(&mut self) {
        let mut connection_counts = lock(&self.expiries.connection_counts);
        let Some(count) = connection_counts.get_mut(&self.certificate) else { return };
        *count -= 1;
        if *count == 0 {
            connection_counts.remove(&self.certificate);
        }
    }
}
