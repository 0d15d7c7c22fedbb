//! [`Chaos`]: maps the calls of [`World::random_faults`](super::World::random_faults) to consecutive periods of the plan.
//!
//! There are two clocks, both in milliseconds. *Run time* is the simulated time since the start of the run. *Plan time* counts
//! only the periods, and is the time of the faults in the [plan](super::plan). A [`Window`] is a fault with its start and end.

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

/// Time in milliseconds after which a period draws no more faults: a week.
const PERIOD_MAX_MS: u64 = 7 * 24 * 3_600_000;

/// Where the random faults of a run come from.
#[derive(Clone, Copy)]
pub(super) enum FaultSource {
    /// They are drawn from the seed, and added to the plan.
    Generator,
    /// They are taken from a given plan.
    Plan,
}

/// The random faults of a run. Each call of `random_faults` is one [`Period`].
pub(super) struct Chaos {
    context: Arc<Context>,
    fault_source: FaultSource,
    /// Limit of the time with random faults in one run, in milliseconds. No period is longer.
    fault_time_max_ms: u64,
    /// Plan time at which the next period begins.
    next_period_begins_at: u64,
    /// ID of the period that began last, or 0 before the first.
    last_period_id: u64,
    active_periods: Vec<Period>,
}

/// A call of `random_faults` that is in progress.
struct Period {
    id: u64,
    /// Run time at which the period began.
    started_at: u64,
    /// The plan time that the period covers.
    plan_range: Range<u64>,
    /// `None` if the faults come from a given plan.
    generator: Option<FaultGenerator>,
    /// IDs of the faults that the period has scheduled.
    fault_ids: BTreeSet<u64>,
}

impl Chaos {
    pub(super) fn new(context: Arc<Context>, fault_source: FaultSource, fault_time_max_ms: u64) -> Chaos {
        Chaos {
            context,
            fault_source,
            fault_time_max_ms,
            next_period_begins_at: 0,
            last_period_id: 0,
            active_periods: Vec::new(),
        }
    }

    /// Returns the run time by which all active periods have ended, or `None` if no period is active.
    pub(super) fn random_faults_end_at(&self) -> Option<u64> {
        self.active_periods.iter().map(|period| period.to_run_time(period.plan_range.end)).max()
    }

    /// Begins a period that covers the next `length_ms` milliseconds of the plan, and returns its ID.
    pub(super) fn begin_period(&mut self, length_ms: u64, schedule: &mut Schedule) -> u64 {
        let Context { site, journal, state_machine_limits: limits, .. } = &*self.context;
        let length_ms = length_ms.min(self.fault_time_max_ms).min(PERIOD_MAX_MS);
        let plan_range = self.next_period_begins_at..self.next_period_begins_at + length_ms;
        self.next_period_begins_at = plan_range.end;
        self.last_period_id += 1;
        let generator = match self.fault_source {
            FaultSource::Generator => {
                Some(FaultGenerator::new(site.seed.stream("faults", plan_range.start), &plan_range))
            }
            FaultSource::Plan => None,
        };
        let mut period = Period {
            id: self.last_period_id,
            started_at: journal.now_ms(),
            plan_range,
            generator,
            fault_ids: BTreeSet::new(),
        };
        let is_first_period = self.last_period_id == 1;
        let has_nodes = site.shape.nodes > 0;
        // A plan may limit the number of changes that the nodes keep for watches. The limit applies while a period is active.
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
        if let Some(text) = journal.with_plan(|plan| plan.describe_watch_history_limit()) {
            journal.log_event(Lane::World, format!("begins: {text}"));
        }
        let history_knob = history_limit.map(|change_count| (Knob::HistoryChanges, change_count));
        lock(limits).set_for_unapplied_entries(Knobs::from_iter(history_knob));
        // Retransmissions back off only during random faults.
        self.context.messages.set_backoff_enabled(true);
        self.active_periods.push(period);
        self.last_period_id
    }

    /// Draws and schedules the faults that begin at the run time `now`, and shortens those that a takeover ends.
    ///
    /// In a *takeover*, a host that was idle becomes busy while the host that did the work has a long fault.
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
            if let Some(ShortenedFault { window_ids: shortened_ids, ends_at }) = shortened {
                let remaining_ms = ends_at - plan_time;
                schedule.end_faults(now + remaining_ms, |fault| shortened_ids.contains(&fault.id));
            }
            let new_faults = context.journal.with_plan(|plan| {
                let first_new_index = plan.faults.len();
                generator.add_due_faults(plan_time, &targets, plan);
                plan.faults[first_new_index..].to_vec()
            });
            period.schedule_faults(&new_faults, schedule);
        }
    }

    /// Ends a period and its faults.
    pub(super) fn end_period(&mut self, period_id: u64, schedule: &mut Schedule) {
        for period in self.active_periods.extract_if(.., |period| period.id == period_id) {
            schedule.end_faults(self.context.journal.now_ms(), |fault| period.fault_ids.contains(&fault.id));
        }
        if self.active_periods.is_empty() {
            // Restore the default limit of the history.
            lock(&self.context.state_machine_limits).set_for_unapplied_entries(Knobs::default());
            self.context.messages.set_backoff_enabled(false);
        }
    }
}

impl Period {
    /// Schedules those of the faults that begin in this period.
    fn schedule_faults(&mut self, faults: &[Window], schedule: &mut Schedule) {
        for fault in faults.iter().filter(|fault| self.plan_range.contains(&fault.begins)) {
            schedule.add(Window {
                begins: self.to_run_time(fault.begins),
                ends: self.to_run_time(fault.ends),
                ..fault.clone()
            });
            self.fault_ids.insert(fault.id);
        }
    }

    /// Converts plan time into run time. A time after the period becomes the end of the period.
    fn to_run_time(&self, plan_time: u64) -> u64 {
        self.started_at + plan_time.min(self.plan_range.end) - self.plan_range.start
    }
}
