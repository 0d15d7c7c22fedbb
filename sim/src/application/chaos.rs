//! [`Chaos`]: maps the calls of [`World::random_faults`](super::World::random_faults) to consecutive periods of the plan.

use core::ops::Range;
use std::collections::BTreeSet;
use std::sync::Arc;

use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::primitives::lock;

use super::context::Context;
use super::draw::{Draw, Targets};
use super::schedule::Schedule;
use crate::kit::faults::Window;
use crate::kit::report::Lane;

/// Time in milliseconds after which one call draws no more faults: a week.
const NEVER: u64 = 7 * 24 * 3_600_000;

pub(super) struct Chaos {
    context: Arc<Context>,
    /// Whether the faults are drawn, and not taken from a given plan.
    draws: bool,
    /// No run gets further in its plan.
    faults_max: u64,
    /// Time in the plan at which the next call begins.
    planned_until: u64,
    calls: u64,
    active: Vec<Period>,
}

/// A call in progress. Times are in milliseconds.
struct Period {
    number: u64,
    /// Time of the run at which it has begun.
    began: u64,
    /// Its part of the plan.
    planned: Range<u64>,
    draw: Option<Draw>,
    /// IDs of its faults.
    faults: BTreeSet<u64>,
}

impl Chaos {
    pub(super) fn new(context: Arc<Context>, draws: bool, faults_max: u64) -> Chaos {
        Chaos { context, draws, faults_max, planned_until: 0, calls: 0, active: Vec::new() }
    }

    /// Returns the time of the run at which the last call in progress ends, if there is one.
    pub(super) fn ends_at(&self) -> Option<u64> {
        self.active.iter().map(|period| period.in_run(period.planned.end)).max()
    }

    /// Begins a call for the next `length` milliseconds of the plan, and returns its number.
    pub(super) fn begin(&mut self, length: u64, schedule: &mut Schedule) -> u64 {
        let Context { site, journal, limits, .. } = &*self.context;
        let planned = self.planned_until..self.planned_until + length.min(self.faults_max).min(NEVER);
        self.planned_until = planned.end;
        self.calls += 1;
        let draw = self.draws.then(|| Draw::new(site.seed.stream("faults", planned.start), &planned));
        let mut period =
            Period { number: self.calls, began: journal.now(), planned, draw, faults: BTreeSet::new() };
        let history = journal.with_plan(|plan| {
            match &mut period.draw {
                Some(draw) if self.calls == 1 && site.shape.nodes > 0 => plan.history = draw.history(),
                Some(_) => {}
                None => period.schedule(&plan.faults, schedule),
            }
            plan.history
        });
        if let Some(text) = journal.with_plan(|plan| plan.describe_history()) {
            journal.remember(Lane::World, format!("begins: {text}"));
        }
        lock(limits).change(history.map(|changes| (Knob::HistoryChanges, changes)).into_iter().collect());
        self.context.messages.set_backoff(true);
        self.active.push(period);
        self.calls
    }

    /// Draws the faults that begin at `now`.
    pub(super) fn draw(&mut self, now: u64, schedule: &mut Schedule) {
        let context = &self.context;
        for period in &mut self.active {
            let time = period.planned.start + (now - period.began);
            let Some(draw) = period.draw.as_mut().filter(|draw| draw.is_due(time)) else { continue };
            let hosts = context.hosts();
            if hosts == 0 {
                continue;
            }
            let busy = (1..=hosts).filter(|host| context.kernel(*host).is_busy(now)).collect();
            let callers = (1..=hosts).filter(|host| context.kernel(*host).has_just_called(now)).collect();
            let has_files = (1..=hosts).any(|host| context.kernel(host).has_changed_files());
            let targets = Targets { hosts, nodes: context.site.shape.nodes, busy, callers, has_files };
            if let Some((ids, ends)) =
                context.journal.with_plan(|plan| draw.end_at_takeover(time, &targets, plan))
            {
                schedule.end(now + (ends - time), |window| ids.contains(&window.id));
            }
            let drawn = context.journal.with_plan(|plan| {
                let known = plan.faults.len();
                draw.add_due(time, &targets, plan);
                plan.faults[known..].to_vec()
            });
            period.schedule(&drawn, schedule);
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
                begins: self.in_run(window.begins),
                ends: self.in_run(window.ends),
                ..window.clone()
            });
            self.faults.insert(window.id);
        }
    }

    /// Converts a time of the plan into one of the run.
    fn in_run(&self, time: u64) -> u64 {
        self.began + time.min(self.planned.end) - self.planned.start
    }
}
