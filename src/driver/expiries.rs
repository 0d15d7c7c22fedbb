//! Keeps the certificates of the connected clients and operators in the order in which they expire.

use std::sync::{Arc, Mutex};

use crate::application::access::Principal;
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;

/// The number of connections with each expiry and name. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Expiries(Arc<Mutex<SortedMap<Certificate, usize>>>);

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Certificate {
    /// Expiry of the certificate, in seconds since the Unix epoch.
    expires_unix_seconds: u64,
    holder: Principal,
}

/// The entry of one connection. Dropping it removes the entry.
pub(crate) struct ExpiryGuard {
    expiries: Expiries,
    certificate: Certificate,
}

impl Expiries {
    pub(crate) fn add(&self, expires_unix_seconds: u64, holder: Principal) -> ExpiryGuard {
        let certificate = Certificate { expires_unix_seconds, holder };
        *lock(&self.0).entry(certificate).or_default() += 1;
        ExpiryGuard { expiries: self.clone(), certificate }
    }

    /// Returns the name and the expiry of the certificate that expires first.
    pub(crate) fn first(&self) -> Option<(String, u64)> {
        lock(&self.0)
            .keys()
            .next()
            .map(|certificate| (certificate.holder.to_string(), certificate.expires_unix_seconds))
    }
}

impl Drop for ExpiryGuard {
    fn drop(&mut self) {
        let mut counts = lock(&self.expiries.0);
        if let Some(count) = counts.remove(&self.certificate)
            && count > 1
        {
            counts.insert(self.certificate, count - 1);
        }
    }
}
