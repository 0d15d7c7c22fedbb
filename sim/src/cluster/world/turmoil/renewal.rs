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
use crate::cluster::world::identities::{CertificateHolder, authority, cluster_name, credentials};

/// Maximum time until a node or a client has its new certificate, in milliseconds.
const RENEWAL_DELAY_MILLIS_MAX: u64 = 300;

/// Shortest time between two steps of a rotation that happens after the faults, in milliseconds.
const GRACEFUL_STEP_MILLIS_MIN: u64 = 2000;
const MILLIS_PER_SECOND: u64 = 1000;

/// Indexes of the first [`authority`] of the cluster, and of the one that replaces it.
const OLD_AUTHORITY: usize = 0;
const NEW_AUTHORITY: usize = 1;

/// The schedule by which the certificates of one run change. Times are in milliseconds since the start of the run.
///
/// A *holder* is a node or a client with a certificate.
#[derive(Clone, Copy)]
pub(super) struct Renewals {
    rotation: Option<Rotation>,
    /// Time between two certificates of a holder, each of which lasts twice as long. `None` if certificates last for
    /// the whole run.
    renewal_period_millis: Option<u64>,
    lapse: Option<Lapse>,
}

/// The times of the three steps that replace the authority.
#[derive(Clone, Copy)]
struct Rotation {
    /// All holders trust both authorities.
    trust_both_at: u64,
    /// All holders get certificates of the new authority.
    reissue_at: u64,
    /// No holder trusts the old authority any longer.
    distrust_old_at: u64,
}

/// An interval in which the clients named [`PROGRAMS_CLIENT_NAME`] have no valid certificates.
#[derive(Clone, Copy)]
struct Lapse {
    expires_at: u64,
    renews_at: u64,
}

impl Renewals {
    pub(super) fn from_shape(shape: &Shape) -> Renewals {
        // Normally the rotation happens during the faults, so that connections break before and after each step: its three
        // steps divide that time into four intervals. In a graceful trial it follows the faults, when each call must succeed.
        let rotation_start = if shape.trial == Some(Trial::Graceful) { shape.faults_until } else { 0 };
        let mut step_interval = shape.faults_until / 4;
        let is_after_faults = rotation_start > 0;
        if is_after_faults {
            step_interval = step_interval.max(GRACEFUL_STEP_MILLIS_MIN);
        }
        let rotates_authority = shape.renews_certificates;
        let rotation = rotates_authority.then(|| Rotation {
            trust_both_at: rotation_start + step_interval,
            reissue_at: rotation_start + 2 * step_interval,
            distrust_old_at: rotation_start + 3 * step_interval,
        });
        // Holders renew their certificates after half of the lifetime. A lifetime of 0 means that certificates do not
        // expire.
        let half_lifetime_millis = u64::from(shape.certificate_seconds) / 2 * MILLIS_PER_SECOND;
        let renewal_period_millis = (half_lifetime_millis > 0).then_some(half_lifetime_millis);
        let lapse = shape.certificate_lapse().map(|seconds| Lapse {
            expires_at: seconds.start * MILLIS_PER_SECOND,
            renews_at: seconds.end * MILLIS_PER_SECOND,
        });
        Renewals { rotation, renewal_period_millis, lapse }
    }

    /// Checks whether any certificate changes during the run.
    pub(super) fn is_enabled(self) -> bool {
        self.rotation.is_some() || self.renewal_period_millis.is_some()
    }

    /// Returns the credentials that a node or client gets now.
    pub(super) fn current_credentials(self, holder: impl Into<CertificateHolder>) -> Credentials {
        let holder = holder.into();
        let now = sim_millis();
        let non_expiring = |issuer| credentials(holder, issuer);
        let issued_by = |issuer| match self.expiry(holder, now) {
            None => non_expiring(issuer),
            Some(expiry_millis) => {
                let run_start_unix_seconds = WALL_ORIGIN_UNIX + WALL_START_SECONDS;
                // Adding its number makes the certificates of one principal distinct.
                let certificate_number = holder.certificate;
                let unix_seconds =
                    run_start_unix_seconds + expiry_millis / MILLIS_PER_SECOND + certificate_number;
                let expiry = UNIX_EPOCH + Duration::from_secs(unix_seconds);
                authority(issuer)
                    .issue_named(holder.principal, cluster_name(), expiry)
                    .expect("a valid identity")
            }
        };
        let Some(rotation) = self.rotation else { return issued_by(OLD_AUTHORITY) };
        // `trusting` takes only the trusted authority from its argument.
        if now < rotation.trust_both_at {
            issued_by(OLD_AUTHORITY)
        } else if now < rotation.reissue_at {
            issued_by(OLD_AUTHORITY).trusting(&non_expiring(NEW_AUTHORITY))
        } else if now < rotation.distrust_old_at {
            issued_by(NEW_AUTHORITY).trusting(&non_expiring(OLD_AUTHORITY))
        } else {
            issued_by(NEW_AUTHORITY)
        }
    }

    /// Returns when a certificate that is issued at `now` expires, unless certificates last for the whole run.
    fn expiry(self, holder: CertificateHolder, now: u64) -> Option<u64> {
        let period = self.renewal_period_millis?;
        let period_start = now / period * period;
        let regular_expiry = period_start + 2 * period;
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
        if let Some(rotation) = self.rotation {
            times.extend([rotation.trust_both_at, rotation.reissue_at, rotation.distrust_old_at]);
        }
        if let Some(lapse) = self.lapse {
            times.extend([lapse.expires_at, lapse.renews_at]);
        }
        if let Some(period) = self.renewal_period_millis {
            let next_period_start = (now / period + 1) * period;
            times.push(next_period_start);
        }
        times.into_iter().filter(|at| *at > now).min()
    }

    /// Replaces the credentials a little after each time at which they change. Never returns.
    pub(super) async fn keep_renewing(
        self,
        holder: CertificateHolder,
        reloader: CertificateReloader,
        seed: Seed,
    ) {
        let delay_millis = seed.stream("new certificates", 0).below(RENEWAL_DELAY_MILLIS_MAX);
        loop {
            let Some(next_change_at) = self.next_change_after(sim_millis()) else {
                return core::future::pending().await;
            };
            tokio::time::sleep(Duration::from_millis(next_change_at + delay_millis - sim_millis())).await;
            // During a lapse, the new certificate would have expired already.
            let now = sim_millis();
            let is_expired = self.expiry(holder, now).is_some_and(|expiry| expiry <= now);
            if !is_expired {
                reloader.renew(&self.current_credentials(holder)).expect("they are sound");
            }
        }
    }
}
