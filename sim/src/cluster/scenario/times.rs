//! The phases of a run, and the timeouts of its clients. Times are in milliseconds.
//!
//! After a fault, the cluster first gets time to recover: `service_bound`, which is between 5 and 17 seconds, depending
//! on the timeouts of the run. Every request that starts later must succeed within the client's timeout. In a run with
//! a [`Trial`](super::conditions::Trial), that holds for each call of each program, and the timeout is 10 s, like that
//! of a `RaftNode`'s client. Lasting faults are checked for 6 s, or in a fifth of the runs for 32 s, which exceeds a node's
//! longest timers. Except in long runs, the other quiet phases end once no call has failed for two seconds. A
//! disturbance that outlasts the faults starts the time to recover again.
//!
//! In a trial, a follower leaves the ISR after a third of the client's timeout, as it does with the default timeout of a
//! producer. A healthy node then has no slow background jobs, and is not replaced by its image.

use core::time::Duration;

use rivven_cluster::partition::replicas;

use super::conditions::Trial;
use super::shape::{SLOW_LOOKUP_MS, Shape};

/// Timeout of a `RaftNode`'s client.
const PRODUCTION_TIMEOUT_MS: u64 = 10_000;
/// Timeout of a program outside a trial. It is short, so that many calls end with an unknown outcome.
const SHORT_TIMEOUT_MS: u64 = 1500;

impl Shape {
    /// Moves the end of the faults, and with it the later phases.
    pub(crate) fn end_faults_at(&mut self, end_ms: u64) {
        let previous_end_ms = self.faults_until;
        self.faults_until = end_ms;
        for phase_end_ms in [&mut self.quorum_until, &mut self.work_until, &mut self.ends] {
            *phase_end_ms = *phase_end_ms - previous_end_ms + end_ms;
        }
    }

    /// Lets the recovery begin at this time, if that is later. Lasting faults end as planned, and the other phases move.
    pub(crate) fn recover_from(&mut self, start_ms: u64) {
        self.faults_until = self.faults_until.max(start_ms);
        self.extend_quorum(self.faults_until.saturating_sub(self.quorum_until));
    }

    /// Lengthens the phase with faults.
    pub(crate) fn extend_faults(&mut self, extension_ms: u64) {
        self.end_faults_at(self.faults_until + extension_ms);
    }

    /// Lengthens the phase in which faults last, or an operator is at work.
    pub(crate) fn extend_quorum(&mut self, extension_ms: u64) {
        for phase_end_ms in [&mut self.quorum_until, &mut self.work_until, &mut self.ends] {
            *phase_end_ms += extension_ms;
        }
    }

    /// Lengthens the phase in which all nodes are healed.
    pub(super) fn extend_healed_phase(&mut self, extension_ms: u64) {
        self.work_until += extension_ms;
        self.ends += extension_ms;
    }

    /// Returns the time within which the cluster must serve requests again after the faults end, in milliseconds.
    pub fn service_bound(&self) -> u64 {
        // A process that pauses or restarts takes up to a second, and a split vote a few timeouts. A client may wait
        // its full timeout for a response that never comes, and then once more to find the leader.
        let lookup_delay_ms = if self.slow_names { 2 * SLOW_LOOKUP_MS } else { 0 };
        2000 + 6 * self.election_max + 2 * self.patience + lookup_delay_ms
    }

    /// Returns whether the nodes without a planned fault must be healthy at this time.
    pub(crate) fn is_liveness_mode_at(&self, now_ms: u64) -> bool {
        self.trial.is_some_and(|trial| trial == Trial::Graceful || now_ms >= self.faults_until)
    }

    /// Returns the timeout of a program's calls.
    pub(crate) fn timeout(&self) -> u64 {
        if self.trial.is_some() { PRODUCTION_TIMEOUT_MS } else { SHORT_TIMEOUT_MS }
    }

    /// Returns the timeout of the application's clients after the faults.
    ///
    /// A call needs more than their usual timeout if it has to get past a faulty node, or to queue for a leader
    /// with a tiny limit.
    pub(crate) fn timeout_after_faults(&self) -> u64 {
        let concurrent_commands = self.clients + 3 * self.coordinators + 2 * self.group_members;
        let may_queue = self.proposals_max < concurrent_commands;
        if self.trial.is_some() || may_queue { PRODUCTION_TIMEOUT_MS } else { self.patience }
    }

    /// Returns the lifetime of the sessions of the application's clients. Without a trial, some expire while they wait for a leader.
    pub(crate) fn session_lifetime(&self) -> Duration {
        Duration::from_secs(if self.trial.is_some() { 60 } else { 5 })
    }

    /// Returns the time in which a producer may repeat a batch. Simulated producers stop earlier, by any clock.
    pub(crate) fn retries_within(&self) -> Duration {
        if self.has_defaults {
            return replicas::Settings::default().retries_within;
        }
        Duration::from_millis(self.timeout() * 3 / 2 + 1750)
    }

    /// Returns the factor by which a client lengthens a pause that begins at this time.
    pub(crate) fn pace_at(&self, now_ms: u64) -> u64 {
        let are_lasting_faults_active = self.trial == Some(Trial::Lasting) && now_ms < self.quorum_until;
        let is_slowed = are_lasting_faults_active || (self.keeps_pace && self.trial != Some(Trial::Graceful));
        if now_ms >= self.faults_until && is_slowed { self.pace.max(1) } else { 1 }
    }
}
