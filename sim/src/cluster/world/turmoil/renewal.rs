//! Replaces the certificate authority while nodes and clients work, in the steps that the guide describes for operators.
//!
//! After the last step, no node accepts the earlier certificates. The connections that were opened with them are closed.

use core::time::Duration;

use rivven_cluster::quic::{CertificateReloader, Credentials};
use rivven_cluster::rng::Seed;

use crate::cluster::world::hosts::clock::sim_nanos;
use crate::cluster::world::identities::{Holder, credentials};

/// Maximum time until a node or a client has its new certificate, in milliseconds.
const LATE_MAX: u64 = 300;

/// Times of the steps of one run, in milliseconds. Without any, the first authority stays.
///
/// First all nodes and clients trust both authorities, then all get new certificates, and then none trusts the old authority.
#[derive(Clone, Copy, Default)]
pub(super) struct Renewals {
    pub(super) steps: Option<[u64; 3]>,
}

impl Renewals {
    /// Returns the number of steps that are done.
    fn done(self) -> usize {
        let now = sim_nanos() / 1_000_000;
        self.steps.map_or(0, |steps| steps.iter().filter(|at| **at <= now).count())
    }

    /// Returns the credentials that a node or client has now.
    pub(super) fn credentials(self, holder: impl Into<Holder>) -> Credentials {
        at_step(holder.into(), self.done())
    }

    /// Replaces the credentials a little after each step that is still due. Never returns.
    pub(super) async fn follow(self, holder: Holder, reloader: CertificateReloader, seed: Seed) {
        let late = seed.stream("new certificates", 0).below(LATE_MAX);
        for (step, at) in (1..).zip(self.steps.into_iter().flatten()).skip(self.done()) {
            let wait = (at + late).saturating_sub(sim_nanos() / 1_000_000);
            tokio::time::sleep(Duration::from_millis(wait)).await;
            reloader.renew(&at_step(holder, step)).expect("they are sound");
        }
        core::future::pending().await
    }
}

fn at_step(holder: Holder, step: usize) -> Credentials {
    let (old, new) = (credentials(holder, 0), credentials(holder, 1));
    match step {
        0 => old,
        1 => old.trusting(&new),
        2 => new.trusting(&old),
        _ => new,
    }
}
