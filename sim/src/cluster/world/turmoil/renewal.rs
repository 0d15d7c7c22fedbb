//! Renews certificates and replaces their authority while nodes and clients work, as the manual describes for operators.
//!
//! A paused process misses its renewals, and its certificate can expire.

use core::time::Duration;
use std::time::UNIX_EPOCH;

use rivven_cluster::quic::{CertificateReloader, Credentials};
use rivven_cluster::rng::Seed;
use rivven_cluster::time::WALL_ORIGIN_UNIX;

use crate::cluster::app::names::PROGRAMS_CLIENT_NAME;
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::world::hosts::clock::{WALL_START_SECONDS, sim_millis};
use crate::cluster::world::identities::{Holder, authority, cluster_name, credentials};

/// Maximum time until a node or a client has its new certificate, in milliseconds.
const RENEWAL_DELAY_MILLIS_MAX: u64 = 300;

/// Numbers of the first [`authority`] of the cluster, and of the one that replaces it.
const OLD_AUTHORITY: usize = 0;
const NEW_AUTHORITY: usize = 1;

/// The renewals of one run. Times are in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Renewals {
    /// Times of the three steps that replace the authority: all holders trust both authorities, then all get
    /// certificates of the new one, and then none trusts the old one.
    rotation_times: Option<[u64; 3]>,
    /// Time between two certificates of a holder, each of which lasts twice as long. `None` if certificates last for
    /// the whole run.
    renewal_period: Option<u64>,
    lapse: Option<Lapse>,
}

/// An interval in which the restricted programs have no valid certificates.
#[derive(Clone, Copy)]
struct Lapse {
    expires_at: u64,
    renews_at: u64,
}

impl Renewals {
    pub(super) fn from_shape(shape: &Shape) -> Renewals {
        // In a run with faults, the rotation happens during the faults, so that connections break before and after each
        // step. In a graceful run it begins at `faults_until`, from when each call must succeed, and its steps are at
        // least 2 s apart.
        let start_millis = if shape.trial == Some(Trial::Graceful) { shape.faults_until } else { 0 };
        let step_interval = (shape.faults_until / 4).max(if start_millis > 0 { 2000 } else { 0 });
        // Holders renew their certificates after half of the lifetime.
        let period = u64::from(shape.certificate_seconds) / 2 * 1000;
        Renewals {
            rotation_times: shape
                .renews_certificates
                .then(|| [1, 2, 3].map(|step| start_millis + step * step_interval)),
            renewal_period: (period > 0).then_some(period),
            lapse: shape
                .certificate_lapse()
                .map(|lapse| Lapse { expires_at: lapse.start * 1000, renews_at: lapse.end * 1000 }),
        }
    }

    pub(super) fn is_enabled(self) -> bool {
        self.rotation_times.is_some() || self.renewal_period.is_some()
    }

    /// Returns the credentials that a node or client gets now.
    pub(super) fn credentials(self, holder: impl Into<Holder>) -> Credentials {
        let holder = holder.into();
        let now = sim_millis();
        let issued_by = |issuer| match self.expiry(holder, now) {
            None => credentials(holder, issuer),
            Some(expiry_millis) => {
                // The certificates of one principal differ in their expiry.
                let unix_seconds =
                    WALL_ORIGIN_UNIX + WALL_START_SECONDS + expiry_millis / 1000 + holder.certificate;
                let expiry = UNIX_EPOCH + Duration::from_secs(unix_seconds);
                authority(issuer)
                    .issue_named(holder.principal, cluster_name(), expiry)
                    .expect("a valid identity")
            }
        };
        let steps_done = self.rotation_times.map_or(0, |times| times.iter().filter(|at| **at <= now).count());
        match steps_done {
            0 => issued_by(OLD_AUTHORITY),
            1 => issued_by(OLD_AUTHORITY).trusting(&credentials(holder, NEW_AUTHORITY)),
            2 => issued_by(NEW_AUTHORITY).trusting(&credentials(holder, OLD_AUTHORITY)),
            _ => issued_by(NEW_AUTHORITY),
        }
    }

    /// Returns when a certificate that is issued at `now` expires, unless certificates last for the whole run.
    fn expiry(self, holder: Holder, now: u64) -> Option<u64> {
        let period = self.renewal_period?;
        // Two periods after the start of the present one.
        let regular_expiry = (now / period + 2) * period;
        if let Some(lapse) = self.lapse
            && now < lapse.renews_at
            && holder.principal.name() == Some(PROGRAMS_CLIENT_NAME)
        {
            return Some(regular_expiry.min(lapse.expires_at));
        }
        Some(regular_expiry)
    }

    /// Returns the first time after `now` at which any credentials change.
    fn next_change_after(self, now: u64) -> Option<u64> {
        let mut times = Vec::new();
        if let Some(step_times) = self.rotation_times {
            times.extend(step_times);
        }
        if let Some(lapse) = self.lapse {
            times.extend([lapse.expires_at, lapse.renews_at]);
        }
        if let Some(period) = self.renewal_period {
            times.push((now / period + 1) * period);
        }
        times.into_iter().filter(|at| *at > now).min()
    }

    /// Replaces the credentials a little after each time at which they change. Never returns.
    pub(super) async fn keep_renewing(self, holder: Holder, reloader: CertificateReloader, seed: Seed) {
        let delay_millis = seed.stream("new certificates", 0).below(RENEWAL_DELAY_MILLIS_MAX);
        loop {
            let Some(next_change_at) = self.next_change_after(sim_millis()) else {
                return core::future::pending().await;
            };
            tokio::time::sleep(Duration::from_millis(next_change_at + delay_millis - sim_millis())).await;
            // During a lapse, the new certificate would have expired already.
            if self.expiry(holder, sim_millis()).is_none_or(|expiry| expiry > sim_millis()) {
                reloader.renew(&self.credentials(holder)).expect("they are sound");
            }
        }
    }
}
