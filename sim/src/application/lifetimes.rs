//! Detects a program that fails at each start, from the ages at which its processes have ended.
//!
//! The simulator cannot know when a program is up. If a program cannot start, each of its processes that meets no fault returns
//! an error at about the same age. If it can start, some process lasts longer or exits successfully.
//!
//! The *age* of a process is the time for which it has run, in milliseconds. An error is *unexplained* if the process has met
//! no fault.

/// Age below which an error counts as a failed start, if there is no second error to compare it with.
const FAILED_START_AGE_MAX_MS: u64 = 1000;
/// Tolerance for the ages of two starts that fail in the same way. A fault or the cluster's bootstrap can delay the error.
const FAILED_START_VARIATION_MS: u64 = 5000;

/// The ages at which the processes of one host have ended, in milliseconds.
#[derive(Default)]
pub(super) struct Lifetimes {
    unexplained_error_count: u64,
    /// The least and the greatest age at an unexplained error. Both are 0 until the first one.
    unexplained_error_age_min: u64,
    unexplained_error_age_max: u64,
    /// The greatest age at an error after a fault.
    error_after_fault_age_max: u64,
    /// The greatest age that a process has reached before it was killed, or before it met a fault and then returned an error.
    interruption_age_max: u64,
    has_succeeded: bool,
}

impl Lifetimes {
    pub(super) fn record_success(&mut self) {
        self.has_succeeded = true;
    }

    pub(super) fn record_kill(&mut self, age: u64) {
        self.interruption_age_max = self.interruption_age_max.max(age);
    }

    /// Records that a process has returned an error. `age_at_first_fault` is `None` if it has met no fault.
    pub(super) fn record_error(&mut self, age: u64, age_at_first_fault: Option<u64>) {
        if let Some(age_at_first_fault) = age_at_first_fault {
            self.error_after_fault_age_max = self.error_after_fault_age_max.max(age);
            self.interruption_age_max = self.interruption_age_max.max(age_at_first_fault);
            return;
        }
        self.unexplained_error_age_min =
            if self.unexplained_error_count == 0 { age } else { self.unexplained_error_age_min.min(age) };
        self.unexplained_error_age_max = self.unexplained_error_age_max.max(age);
        self.unexplained_error_count += 1;
    }

    /// Checks whether the program has failed at each start. `running_process_age` is 0 if no process is running.
    pub(super) fn has_failed_each_start(&self, running_process_age: u64) -> bool {
        if self.unexplained_error_count == 0 || self.has_succeeded {
            return false;
        }
        // An error at this age or later comes too late to be a failed start.
        let failed_start_age_limit = if self.unexplained_error_count == 1 {
            FAILED_START_AGE_MAX_MS
        } else {
            // A failed start may take twice as long as the fastest one, plus the tolerance.
            2 * self.unexplained_error_age_min + FAILED_START_VARIATION_MS
        };
        let error_age_max = self.unexplained_error_age_max.max(self.error_after_fault_age_max);
        let has_failed_late = error_age_max >= failed_start_age_limit;
        let age_without_error_max = self.interruption_age_max.max(running_process_age);
        let has_outlived_unexplained_errors = age_without_error_max > self.unexplained_error_age_max;
        !has_failed_late && !has_outlived_unexplained_errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_errors(ages: &[u64], has_met_fault: bool) -> Lifetimes {
        let mut lifetimes = Lifetimes::default();
        for age in ages {
            lifetimes.record_error(*age, has_met_fault.then_some(0));
        }
        lifetimes
    }

    #[test]
    fn program_that_fails_alike_each_time_has_never_started() {
        assert!(after_errors(&[1], false).has_failed_each_start(0));
        assert!(after_errors(&[900, 20, 20], false).has_failed_each_start(10));
        assert!(after_errors(&[10_000, 10_004], false).has_failed_each_start(9000));
    }

    #[test]
    fn longer_process_or_a_fault_shows_that_it_may_have() {
        assert!(!after_errors(&[3], false).has_failed_each_start(50));
        assert!(!after_errors(&[3000], false).has_failed_each_start(0));
        assert!(!after_errors(&[2, 30_000, 2], false).has_failed_each_start(0));
        assert!(!after_errors(&[2, 2], true).has_failed_each_start(0));
    }

    #[test]
    fn process_that_a_fault_has_ended_is_no_failed_start() {
        let mut lifetimes = after_errors(&[2, 2], false);
        lifetimes.record_error(3050, Some(3000));
        assert!(!lifetimes.has_failed_each_start(0));
    }

    #[test]
    fn start_that_a_fault_only_delays_has_still_failed() {
        let mut lifetimes = after_errors(&[2, 2], false);
        lifetimes.record_error(1500, Some(0));
        assert!(lifetimes.has_failed_each_start(0));
    }
}
