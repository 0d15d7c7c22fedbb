//! The timers of the built-in application, which also check that they are not called early.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::state_machine::Context;
use serde::{Deserialize, Serialize};

/// Number of alarms that ring in one call. The others need further calls.
const ALARMS_PER_CALL: usize = 2;
/// One delay in this many sets several alarms in the same millisecond, for which a leader appends bursts of timers.
const BURST_EVERY: u128 = 8;
/// Number of alarms in such a burst.
const ALARMS_PER_BURST: u64 = 20;

/// Alarms that clients have set.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Alarms {
    #[serde(rename = "pending")]
    deadlines: BTreeSet<Duration>,
    /// Sum of the log indexes at which alarms have rung. It differs between nodes whose timers fire at different indexes.
    #[serde(rename = "rung")]
    rung_index_sum: u64,
    /// Cluster time of the last alarm that was set or has rung.
    #[serde(rename = "latest")]
    pub(crate) last_activity_time: Duration,
    has_rung_early: bool,
}

impl Alarms {
    pub(crate) fn set(&mut self, context: &Context, delay: Duration) {
        self.last_activity_time = context.time;
        let is_burst = delay.as_millis() % BURST_EVERY == 1;
        let alarm_count = if is_burst { ALARMS_PER_BURST } else { 1 };
        self.deadlines
            .extend((0..alarm_count).map(|offset_ns| context.time + delay + Duration::from_nanos(offset_ns)));
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().copied()
    }

    pub(crate) fn ring(&mut self, context: &Context) {
        let is_due = |alarms: &Alarms| alarms.next_deadline().is_some_and(|next| next <= context.time);
        if !is_due(self) {
            self.has_rung_early = true;
        }
        self.last_activity_time = context.time;
        for _ in 0..ALARMS_PER_CALL {
            if is_due(self) {
                self.deadlines.pop_first();
                self.rung_index_sum = self.rung_index_sum.wrapping_add(context.index.value());
            }
        }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        if self.has_rung_early {
            return Err("a timer has fired before its deadline".to_owned());
        }
        Ok(())
    }
}
