//! The phases of a run, and the timeouts of its clients. Times are in milliseconds.
//!
//! | Phase | Ends at | State of the cluster |
//! |---|---|---|
//! | fault phase | `faults_until` | Any node can have faults. |
//! | quorum phase | `quorum_until` | A quorum is healed. A minority has *lasting faults*, or an operator follows a procedure. |
//! | healed phase | `work_until` | All nodes are healed, and the clients still work. |
//! | final phase | `ends` | The clients start no new work, and all nodes must catch up. |
//!
//! After the faults, the cluster gets 5 to 17 s to recover ([`Shape::recovery_bound_ms`]). A disturbance that outlasts the
//! faults restarts that period. Every later request of the application's clients must succeed within their timeout.
//! Lasting faults are checked for 6 s, or in a fifth of the runs for 32 s, which exceeds a node's longest timers. Except
//! in long runs, the other phases after the faults end once no call has failed for 2 s.
//!
//! A *program* is a simulated client or operator that uses the async API. A [`Trial`] is a run in which each call of each program
//! must succeed, too. Their timeout is then 10 s, as in production.
//!
//! In a trial, a follower leaves the ISR after a third of that timeout, as it does with the default timeout of a
//! producer. A healthy node then has no slow background jobs, and is not restored from its serialized state as a test.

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

    /// Extends the fault phase until `end_ms`, unless it ends later anyway. The later phases move only if the fault
    /// phase then outlasts the quorum phase.
    pub(crate) fn extend_fault_phase_until(&mut self, end_ms: u64) {
        self.faults_until = self.faults_until.max(end_ms);
        if self.faults_until > self.quorum_until {
            self.extend_quorum_phase(self.faults_until - self.quorum_until);
        }
    }

    /// Lengthens the fault phase, and moves the later phases.
    pub(crate) fn extend_fault_phase(&mut self, extension_ms: u64) {
        self.end_faults_at(self.faults_until + extension_ms);
    }

    /// Lengthens the quorum phase, and moves the later phases.
    pub(crate) fn extend_quorum_phase(&mut self, extension_ms: u64) {
        for phase_end_ms in [&mut self.quorum_until, &mut self.work_until, &mut self.ends] {
            *phase_end_ms += extension_ms;
        }
    }

    /// Lengthens the healed phase, and moves the final phase.
    pub(super) fn extend_healed_phase(&mut self, extension_ms: u64) {
        self.work_until += extension_ms;
        self.ends += extension_ms;
    }

    /// Returns the time within which the cluster must serve requests again after the faults end, in milliseconds.
    pub fn recovery_bound_ms(&self) -> u64 {
        // A process that pauses or restarts takes up to a second. The rest is a margin.
        let restart_ms = 2000;
        // Split votes cost a few election timeouts.
        let election_timeout_max_ms = self.election_max;
        let election_ms = 6 * election_timeout_max_ms;
        // A client may wait its full timeout for a response that never comes, and then once more to find the leader.
        let client_timeout_ms = self.patience;
        let client_retry_ms = 2 * client_timeout_ms;
        // The bound allows for two slow lookups in a row.
        let is_dns_slow = self.slow_names;
        let dns_lookup_ms = if is_dns_slow { 2 * SLOW_LOOKUP_MS } else { 0 };
        restart_ms + election_ms + client_retry_ms + dns_lookup_ms
    }

    /// Returns whether a trial is in force at this time, so that all nodes without a planned fault must be healthy.
    pub(crate) fn is_trial_active_at(&self, now_ms: u64) -> bool {
        match self.trial {
            // Such a run has no faults, only an operator's procedure.
            Some(Trial::Graceful) => true,
            // From the quorum phase on, only the minority with lasting faults is unhealthy.
            Some(Trial::Lasting) => now_ms >= self.faults_until,
            None => false,
        }
    }

    /// Returns the timeout of a program's calls.
    pub(crate) fn call_timeout_ms(&self) -> u64 {
        if self.trial.is_some() { PRODUCTION_TIMEOUT_MS } else { SHORT_TIMEOUT_MS }
    }

    /// Returns the timeout of the application's clients after the faults.
    ///
    /// Their usual timeout, `patience`, is too short if a call has to get past a faulty node, or to queue at a leader that
    /// accepts few commands at once.
    pub(crate) fn timeout_after_faults_ms(&self) -> u64 {
        // A client that takes locks (a *coordinator*) counts as three commands in flight, and a member of a group as two.
        let concurrent_commands = self.clients + 3 * self.coordinators + 2 * self.group_members;
        let may_queue = self.proposals_max < concurrent_commands;
        if self.trial.is_some() || may_queue { PRODUCTION_TIMEOUT_MS } else { self.patience }
    }

    /// Returns the session lifetime of the application's clients. Outside a trial, some sessions expire during a failover.
    pub(crate) fn session_lifetime(&self) -> Duration {
        Duration::from_secs(if self.trial.is_some() { 60 } else { 5 })
    }

    /// Returns the retry window of producers, within which the replicas deduplicate a repeated batch.
    pub(crate) fn producer_retry_window(&self) -> Duration {
        let has_production_settings = self.has_defaults;
        if has_production_settings {
            return replicas::Settings::default().retries_within;
        }
        // With this margin, a producer stops retrying within the window, as measured by the clock of any node.
        let timeout_ms = self.call_timeout_ms();
        let margin_ms = timeout_ms / 2 + 1750;
        Duration::from_millis(timeout_ms + margin_ms)
    }

    /// Returns the factor by which a client lengthens a pause between two calls that begins at this time.
    pub(crate) fn think_time_factor_at(&self, now_ms: u64) -> u64 {
        let are_faults_over = now_ms >= self.faults_until;
        let stays_slow_after_healing = self.keeps_pace;
        let is_slowed = match self.trial {
            Some(Trial::Graceful) => false,
            Some(Trial::Lasting) => now_ms < self.quorum_until || stays_slow_after_healing,
            None => stays_slow_after_healing,
        };
        // `pace` is 0 if the scenario does not set it.
        let pause_factor = if self.pace == 0 { 1 } else { self.pace };
        if are_faults_over && is_slowed { pause_factor } else { 1 }
    }
}
