//! The outcomes of all turns, and their medians and ratios.

use std::time::Duration;

use anyhow::{Error, Result};

use crate::workload::Workload;

/// One turn of one system with one workload.
pub struct Measurement {
    pub per_second: f64,
    pub p50: Duration,
    pub p99: Duration,
    /// CPU time of the three nodes, divided by the elapsed time.
    pub cores: f64,
}

#[derive(Default)]
pub struct Results {
    series: Vec<Series>,
}

impl Results {
    /// Adds the next turn of a system.
    pub fn add(&mut self, workload: Workload, system: &str, outcome: Result<Measurement>) {
        match self.series.iter_mut().find(|series| series.workload == workload && series.system == system) {
            Some(series) => series.turns.push(outcome),
            None => self.series.push(Series { workload, system: system.to_owned(), turns: vec![outcome] }),
        }
    }

    /// Returns the series of a workload, in the order in which the systems took their first turn.
    pub fn of(&self, workload: Workload) -> Vec<&Series> {
        self.series.iter().filter(|series| series.workload == workload).collect()
    }

    pub fn failures(&self) -> impl Iterator<Item = Failure<'_>> {
        self.series.iter().flat_map(|series| {
            let turns = (1..).zip(&series.turns);
            turns.filter_map(move |(turn, outcome)| {
                Some(Failure { series, turn, error: outcome.as_ref().err()? })
            })
        })
    }
}

pub struct Failure<'a> {
    pub series: &'a Series,
    pub turn: u32,
    pub error: &'a Error,
}

/// All turns of one system with one workload.
pub struct Series {
    pub workload: Workload,
    pub system: String,
    pub turns: Vec<Result<Measurement>>,
}

impl Series {
    /// Returns the median of the successful turns, if there is one.
    pub fn median(&self, figure: impl Fn(&Measurement) -> f64) -> Option<f64> {
        median(self.turns.iter().flatten().map(figure).collect())
    }

    /// Divides the throughput by that of `other`, unless both have succeeded in no common turn.
    pub fn ratio_to(&self, other: &Series) -> Option<Ratio> {
        let turns = self.turns.iter().zip(&other.turns);
        let ratios = turns
            .filter_map(|(own, other)| Some(own.as_ref().ok()?.per_second / other.as_ref().ok()?.per_second));
        Some(Ratio {
            of_medians: self.median(|turn| turn.per_second)? / other.median(|turn| turn.per_second)?,
            lowest: ratios.clone().reduce(f64::min)?,
            highest: ratios.reduce(f64::max)?,
        })
    }
}

/// The ratio of two throughputs, with its range over the turns.
pub struct Ratio {
    pub of_medians: f64,
    pub lowest: f64,
    pub highest: f64,
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let last = values.len().checked_sub(1)?;
    Some(values[last / 2].midpoint(values[last.div_ceil(2)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_is_the_middle_value_or_the_mean_of_the_two() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![7.0]), Some(7.0));
        assert_eq!(median(vec![900.0, 1.0, 5.0]), Some(5.0));
        assert_eq!(median(vec![900.0, 1.0, 6.0, 5.0]), Some(5.5));
    }
}
