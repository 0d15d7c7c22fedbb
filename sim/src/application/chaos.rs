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
const PERIOD_MAX: u64 = 7 * 24 * 3_600_000;

pub(super) struct Chaos {
    context: Arc<Context>,
    /// Whether the faults are drawn, and not taken from a given plan.
    generates_faults: bool,
    /// Limit of the time with random faults in one run, in milliseconds.
    fault_time_max: u64,
    /// Time in the plan at which the next call begins.
    planned_until: u64,
    calls: u64,
    active: Vec<Period>,
}

/// A call in progress. Times are in milliseconds.
struct Period {
    number: u64,
    /// Time of the run at which it has begun.
    started_at: u64,
    /// Its part of the plan.
    planned: Range<u64>,
    generator: Option<FaultGenerator>,
    /// IDs of its faults.
    faults: BTreeSet<u64>,
}

impl Chaos {
    pub(super) fn new(context: Arc<Context>, generates_faults: bool, fault_time_max: u64) -> Chaos {
        Chaos { context, generates_faults, fault_time_max, planned_until: 0, calls: 0, active: Vec::new() }
    }

    /// Returns the time of the run at which the last call in progress ends, if there is one.
    pub(super) fn ends_at(&self) -> Option<u64> {
        self.active.iter().map(|period| period.to_run_time(period.planned.end)).max()
    }

    /// Begins a call for the next `length` milliseconds of the plan, and returns its number.
    pub(super) fn begin(&mut self, length: u64, schedule: &mut Schedule) -> u64 {
        let Context { site, journal, limits, .. } = &*self.context;
        let planned =
            self.planned_until..self.planned_until + length.min(self.fault_time_max).min(PERIOD_MAX);
        self.planned_until = planned.end;
        self.calls += 1;
        let generator = self
            .generates_faults
            .then(|| FaultGenerator::new(site.seed.stream("faults", planned.start), &planned));
        let mut period = Period {
            number: self.calls,
            started_at: journal.now(),
            planned,
            generator,
            faults: BTreeSet::new(),
        };
        let history = journal.with_plan(|plan| {
            match &mut period.generator {
                Some(generator) if self.calls == 1 && site.shape.nodes > 0 => {
                    plan.history = generator.random_history_limit()
                }
                Some(_) => {}
                None => period.schedule(&plan.faults, schedule),
            }
            plan.history
        });
        if let Some(text) = journal.with_plan(|plan| plan.describe_history()) {
            journal.log_event(Lane::World, format!("begins: {text}"));
        }
        lock(limits).change(history.map(|changes| (Knob::HistoryChanges, changes)).into_iter().collect());
        self.context.messages.set_backoff(true);
        self.active.push(period);
        self.calls
    }

    /// Draws the faults that begin at `now`.
    pub(super) fn generate_due(&mut self, now: u64, schedule: &mut Schedule) {
        let context = &self.context;
        for period in &mut self.active {
            let time = period.planned.start + (now - period.started_at);
            let Some(generator) = &mut period.generator else { continue };
            if !generator.is_due(time) {
                continue;
            }
            let hosts = context.host_count();
            if hosts == 0 {
                continue;
            }
            let busy = (1..=hosts).filter(|host| context.kernel(*host).is_busy(now)).collect();
            let callers = (1..=hosts).filter(|host| context.kernel(*host).has_just_called(now)).collect();
            let has_files = (1..=hosts).any(|host| context.kernel(host).has_changed_files());
            let targets = Targets { hosts, nodes: context.site.shape.nodes, busy, callers, has_files };
            let shortened = context.journal.with_plan(|plan| generator.end_at_takeover(time, &targets, plan));
            if let Some(ShortenedFault { ids, ends }) = shortened {
                schedule.end(now + (ends - time), |window| ids.contains(&window.id));
            }
            let new_faults = context.journal.with_plan(|plan| {
                let previous_count = plan.faults.len();
                generator.add_due(time, &targets, plan);
                plan.faults[previous_count..].to_vec()
            });
            period.schedule(&new_faults, schedule);
        }
    }

    /// Ends a call and its faults.
    pub(super) fn end(&mut self, number: u64, schedule: &mut Schedule) {
        for period in self.active.extract_if(.., |period| period.number == number) {
            schedule.end(self.context.journal.now(), |window| period.faults.contains(&window.id));
        }
        if self.active.is_empty() {
            lock(&self.context.limits).change(Knobs::default());
            self.context.messages.set_backoff(false);
        }
    }
}

impl Period {
    /// Schedules those of the faults that begin in this period.
    fn schedule(&mut self, faults: &[Window], schedule: &mut Schedule) {
        for window in faults.iter().filter(|window| self.planned.contains(&window.begins)) {
            schedule.add(Window {
                begins: self.to_run_time(window.begins),
                ends: self.to_run_time(window.ends),
                ..window.clone()
            });
            self.faults.insert(window.id);
        }
    }

    /// Converts a time of the plan into one of the run.
    fn to_run_time(&self, time: u64) -> u64 {
        self.started_at + time.min(self.planned.end) - self.planned.start
    }
}
