//! Replaces the certificate authority while nodes and clients work, in the steps that the guide describes for operators.
//!
//! After the last step, no node accepts the earlier certificates. A node or client that still uses one loses its connections
//! with the next interruption.

use core::time::Duration;
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Mutex;

use rivven_cluster::quic::{Authority, CertificateReloader, Credentials, Identity};
use rivven_cluster::rng::Seed;

use super::clock::sim_nanos;
use crate::runtime::lock::lock;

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
    pub(super) fn credentials(self, identity: &Identity) -> Result<Credentials, Box<dyn Error>> {
        at_step(identity, self.done())
    }

    /// Replaces the credentials with each step that is still due, `late` milliseconds after it. Never returns.
    pub(super) async fn follow(self, identity: Identity, reloader: CertificateReloader, late: u64) {
        for (step, at) in (1..).zip(self.steps.into_iter().flatten()).skip(self.done()) {
            let wait = (at + late).saturating_sub(sim_nanos() / 1_000_000);
            tokio::time::sleep(Duration::from_millis(wait)).await;
            let credentials = at_step(&identity, step).expect("they can be issued");
            reloader.renew(&credentials).expect("they are sound");
        }
        core::future::pending().await
    }
}

fn at_step(identity: &Identity, step: usize) -> Result<Credentials, Box<dyn Error>> {
    let (old, new) = (issue(identity, 0)?, issue(identity, 1)?);
    Ok(match step {
        0 => old,
        1 => old.trusting(&new),
        2 => new.trusting(&old),
        _ => new,
    })
}

/// Returns the credentials of one of the two authorities. A holder keeps them when it restarts, as a real one does.
fn issue(identity: &Identity, authority: u64) -> Result<Credentials, Box<dyn Error>> {
    static ISSUED: Mutex<BTreeMap<(String, u64), Credentials>> = Mutex::new(BTreeMap::new());
    let mut issued = lock(&ISSUED);
    let key = (identity.to_string(), authority);
    if let Some(credentials) = issued.get(&key) {
        return Ok(credentials.clone());
    }
    let authority = Authority::for_simulation("simulated", Seed::new(authority))?;
    let credentials = authority.issue(identity.clone())?;
    issued.insert(key, credentials.clone());
    Ok(credentials)
}
