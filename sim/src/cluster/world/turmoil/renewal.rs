//! Renews certificates and replaces their authority while nodes and clients work, as the manual describes for operators.
//!
//! A paused process misses its renewals, and its certificate can expire.

use core::time::Duration;
use std::time::UNIX_EPOCH;

use rivven_cluster::quic::{CertificateReloader, Credentials};
use rivven_cluster::rng::Seed;
use rivven_cluster::time::WALL_ORIGIN_UNIX;

use crate::cluster::app::names::PROGRAMS;
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::world::hosts::clock::{WALL_START_SECONDS, sim_millis};
use crate::cluster::world::identities::{Holder, authority, cluster, credentials};

/// Maximum time until a node or a client has its new certificate, in milliseconds.
const RENEWAL_DELAY_MAX: u64 = 300;

/// The renewals of one run. Times are in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Renewals {
    /// First all nodes and clients trust both authorities, then all get new certificates, and then none trusts the old one.
    steps: Option<[u64; 3]>,
    /// Time between two certificates of a holder, each of which lasts twice as long.
    period: Option<u64>,
    lapse: Option<Lapse>,
}

/// An interval in which the restricted programs have no valid certificates.
#[derive(Clone, Copy)]
struct Lapse {
    expires_at: u64,
    renews_at: u64,
}

impl Renewals {
    pub(super) fn of(shape: &Shape) -> Renewals {
        // Among faults, connections break before and after each step. Without any, each call is checked.
        let begins = if shape.trial == Some(Trial::Graceful) { shape.faults_until } else { 0 };
        let interval = (shape.faults_until / 4).max(if begins > 0 { 2000 } else { 0 });
        let period = u64::from(shape.certificate_seconds) / 2 * 1000;
        Renewals {
            steps: shape.renews_certificates.then(|| [1, 2, 3].map(|step| begins + step * interval)),
            period: (period > 0).then_some(period),
            lapse: shape
                .certificate_lapse()
                .map(|lapse| Lapse { expires_at: lapse.start * 1000, renews_at: lapse.end * 1000 }),
        }
    }

    pub(super) fn has_any(self) -> bool {
        self.steps.is_some() || self.period.is_some()
    }

    /// Returns the credentials that a node or client gets now.
    pub(super) fn credentials(self, holder: impl Into<Holder>) -> Credentials {
        let holder = holder.into();
        let now = sim_millis();
        let issued_by = |issuer| match self.expiry(holder, now) {
            None => credentials(holder, issuer),
            Some(expiry) => {
                let expiry = UNIX_EPOCH
                    + Duration::from_secs(
                        WALL_ORIGIN_UNIX + WALL_START_SECONDS + expiry / 1000 + holder.certificate,
                    );
                authority(issuer).issue_named(holder.principal, cluster(), expiry).expect("a valid identity")
            }
        };
        match self.steps.into_iter().flatten().filter(|at| *at <= now).count() {
            0 => issued_by(0),
            1 => issued_by(0).trusting(&credentials(holder, 1)),
            2 => issued_by(1).trusting(&credentials(holder, 0)),
            _ => issued_by(1),
        }
    }

    fn expiry(self, holder: Holder, now: u64) -> Option<u64> {
        let period = self.period?;
        let regular = (now / period + 2) * period;
        if let Some(lapse) = self.lapse
            && now < lapse.renews_at
            && holder.principal.name() == Some(PROGRAMS)
        {
            return Some(regular.min(lapse.expires_at));
        }
        Some(regular)
    }

    /// Replaces the credentials a little after each time at which they change. Never returns.
    pub(super) async fn follow(self, holder: Holder, reloader: CertificateReloader, seed: Seed) {
        let delay = seed.stream("new certificates", 0).below(RENEWAL_DELAY_MAX);
        loop {
            let regular = self.period.map(|period| (sim_millis() / period + 1) * period);
            let lapse = self.lapse.into_iter().flat_map(|lapse| [lapse.expires_at, lapse.renews_at]);
            let times = self.steps.into_iter().flatten().chain(lapse).chain(regular);
            let Some(next) = times.filter(|at| *at > sim_millis()).min() else {
                return core::future::pending().await;
            };
            tokio::time::sleep(Duration::from_millis(next + delay - sim_millis())).await;
            if self.expiry(holder, sim_millis()).is_none_or(|expiry| expiry > sim_millis()) {
                reloader.renew(&self.credentials(holder)).expect("they are sound");
            }
        }
    }
}
