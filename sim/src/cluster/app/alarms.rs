//! The alarms of the built-in application. They exercise the timer of a state machine, and detect if it fires early.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::state_machine::Context;
use serde::{Deserialize, Serialize};

/// Most alarms that ring each time the timer fires. If more are due, the timer has to fire again.
const ALARMS_PER_TIMER_MAX: usize = 2;
/// One in this many delays sets a burst of alarms within one millisecond, so that the leader appends many timer entries.
const BURST_EVERY: u128 = 8;
/// Number of alarms in a burst.
const ALARMS_PER_BURST: u64 = 20;

/// Alarms that clients have set.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Alarms {
    /// Cluster times of the alarms that have not rung yet.
    #[serde(rename = "pending")]
    deadlines: BTreeSet<Duration>,
    /// Sum of the log indexes at which alarms have rung. It differs between nodes whose timers fire at different indexes.
    #[serde(rename = "rung")]
    rung_index_sum: u64,
    /// Cluster time at which an alarm was last set or has last rung.
    #[serde(rename = "latest")]
    pub(crate) last_activity_time: Duration,
    has_rung_early: bool,
}

impl Alarms {
    /// Sets an alarm, or a burst of alarms that are one nanosecond apart.
    pub(crate) fn set(&mut self, context: &Context, delay: Duration) {
        self.last_activity_time = context.time;
        // The delay selects the bursts, because a state machine has no randomness. The remainder 1 is arbitrary.
        let is_burst = delay.as_millis() % BURST_EVERY == 1;
        let alarm_count = if is_burst { ALARMS_PER_BURST } else { 1 };
        for offset_ns in 0..alarm_count {
            self.deadlines.insert(context.time + delay + Duration::from_nanos(offset_ns));
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().copied()
    }

    /// Rings the earliest alarms that are due. Call it when the timer fires.
    pub(crate) fn ring(&mut self, context: &Context) {
        if !self.has_due_alarm(context.time) {
            self.has_rung_early = true;
        }
        self.last_activity_time = context.time;
        for _ in 0..ALARMS_PER_TIMER_MAX {
            if self.has_due_alarm(context.time) {
                self.deadlines.pop_first();
                self.rung_index_sum = self.rung_index_sum.wrapping_add(context.index.value());
            }
        }
    }

    fn has_due_alarm(&self, now: Duration) -> bool {
        self.next_deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Checks that the timer has never fired while no alarm was due.
    pub(crate) fn check_none_rang_early(&self) -> Result<(), String> {
        if self.has_rung_early {
            return Err("a timer has fired before its deadline".to_owned());
        }
        Ok(())
    }
}
