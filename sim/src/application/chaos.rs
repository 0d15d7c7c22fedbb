//! [`Chaos`]: maps the calls of [`World::random_faults`](super::World::random_faults) to consecutive periods of the plan.

use core::ops::Range;
use std::collections::BTreeSet;
use std::sync::Arc;

use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::primitives::lock;

use super::context::Context;
use super::generator::{FaultGenerator, ShortenedFault, Targets};
use super::schedule::Schedule;
use crate::kit::faults::Window;
use crate::kit::report::Lane;

/// Time in milliseconds after which one call draws no more faults: a week.
const PERIOD_MAX_MS: u64 = 7 * 24 * 3_600_000;

/// The random faults of a run. Each call of `random_faults` is one [`Period`].
pub(super) struct Chaos {
    context: Arc<Context>,
    /// Whether the faults are drawn, and not taken from a given plan.
    generates_faults: bool,
    /// Limit of the time with random faults in one run, in milliseconds.
    fault_time_max_ms: u64,
    /// Time in the plan at which the next call begins.
    next_period_begins_at: u64,
    /// Number of calls so far, which is also the number of the latest period.
    last_period_id: u64,
    active_periods: Vec<Period>,
}

/// A call of `random_faults` that is in progress. Times are in milliseconds.
struct Period {
    id: u64,
    /// Time of the run at which it has begun.
    started_at: u64,
    /// The times of the plan that it covers.
    plan_range: Range<u64>,
    /// `None` if the faults come from a given plan.
    generator: Option<FaultGenerator>,
    /// IDs of its faults.
    fault_ids: BTreeSet<u64>,
}

impl Chaos {
    pub(super) fn new(context: Arc<Context>, generates_faults: bool, fault_time_max_ms: u64) -> Chaos {
        Chaos {
            context,
            generates_faults,
            fault_time_max_ms,
            next_period_begins_at: 0,
            last_period_id: 0,
            active_periods: Vec::new(),
        }
    }

    /// Returns the time of the run at which the last call in progress ends, if there is one.
    pub(super) fn last_period_ends_at(&self) -> Option<u64> {
        self.active_periods.iter().map(|period| period.to_run_time(period.plan_range.end)).max()
    }

    /// Begins a call for the next `length_ms` milliseconds of the plan, and returns its number.
    pub(super) fn begin_period(&mut self, length_ms: u64, schedule: &mut Schedule) -> u64 {
        let Context { site, journal, limits, .. } = &*self.context;
        let plan_range = self.next_period_begins_at
            ..self.next_period_begins_at + length_ms.min(self.fault_time_max_ms).min(PERIOD_MAX_MS);
        self.next_period_begins_at = plan_range.end;
        self.last_period_id += 1;
        let generator = self
            .generates_faults
            .then(|| FaultGenerator::new(site.seed.stream("faults", plan_range.start), &plan_range));
        let mut period = Period {
            id: self.last_period_id,
            started_at: journal.now(),
            plan_range,
            generator,
            fault_ids: BTreeSet::new(),
        };
        let is_first_period = self.last_period_id == 1;
        let has_nodes = site.shape.nodes > 0;
        let history_limit = journal.with_plan(|plan| {
            match &mut period.generator {
                Some(generator) if is_first_period && has_nodes => {
                    plan.history = generator.random_history_limit()
                }
                Some(_) => {}
                // The plan is given, so its faults are already known.
                None => period.schedule_faults(&plan.faults, schedule),
            }
            plan.history
        });
        if let Some(text) = journal.with_plan(|plan| plan.describe_history()) {
            journal.log_event(Lane::World, format!("begins: {text}"));
        }
        // Lower the history for watches while the faults last, if the plan says so.
        let history_knob = history_limit.map(|change_count| (Knob::HistoryChanges, change_count));
        lock(limits).change(Knobs::from_iter(history_knob));
        self.context.messages.set_backoff_enabled(true);
        self.active_periods.push(period);
        self.last_period_id
    }

    /// Draws the faults that begin at `now`.
    pub(super) fn generate_due_faults(&mut self, now: u64, schedule: &mut Schedule) {
        let context = &self.context;
        for period in &mut self.active_periods {
            let plan_time = period.plan_range.start + (now - period.started_at);
            let Some(generator) = &mut period.generator else { continue };
            if !generator.is_due(plan_time) {
                continue;
            }
            let host_count = context.host_count();
            if host_count == 0 {
                continue;
            }
            let busy_hosts = (1..=host_count).filter(|host| context.kernel(*host).is_busy(now)).collect();
            let resource_callers = (1..=host_count)
                .filter(|host| context.kernel(*host).has_recently_called_resource(now))
                .collect();
            let has_changed_files = (1..=host_count).any(|host| context.kernel(host).has_changed_files());
            let targets = Targets {
                host_count,
                node_count: context.site.shape.nodes,
                busy_hosts,
                resource_callers,
                has_changed_files,
            };
            let shortened =
                context.journal.with_plan(|plan| generator.shorten_at_takeover(plan_time, &targets, plan));
            if let Some(ShortenedFault { window_ids, ends_at }) = shortened {
                schedule.end(now + (ends_at - plan_time), |window| window_ids.contains(&window.id));
            }
            let new_faults = context.journal.with_plan(|plan| {
                let first_new_index = plan.faults.len();
                generator.add_due_faults(plan_time, &targets, plan);
                plan.faults[first_new_index..].to_vec()
            });
            period.schedule_faults(&new_faults, schedule);
        }
    }

    /// Ends a call and its faults.
    pub(super) fn end_period(&mut self, period_id: u64, schedule: &mut Schedule) {
        for period in self.active_periods.extract_if(.., |period| period.id == period_id) {
            schedule.end(self.context.journal.now(), |window| period.fault_ids.contains(&window.id));
        }
        if self.active_periods.is_empty() {
            lock(&self.context.limits).change(Knobs::default());
            self.context.messages.set_backoff_enabled(false);
        }
    }
}

impl Period {
    /// Schedules those of the faults that begin in this period.
    fn schedule_faults(&mut self, faults: &[Window], schedule: &mut Schedule) {
        for window in faults.iter().filter(|window| self.plan_range.contains(&window.begins)) {
            schedule.add(Window {
                begins: self.to_run_time(window.begins),
                ends: self.to_run_time(window.ends),
                ..window.clone()
            });
            self.fault_ids.insert(window.id);
        }
    }

    /// Converts a time of the plan into one of the run.
    fn to_run_time(&self, plan_time: u64) -> u64 {
        self.started_at + plan_time.min(self.plan_range.end) - self.plan_range.start
    }
}
