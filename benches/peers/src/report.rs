//! Renders the results as the Markdown tables of `docs/reference/performance.md`.

use crate::options::Options;
use crate::results::{Failure, Ratio, Results, Series};
use crate::workload::{Operation, PARTITION_COUNT, RARE_WRITER, Table, Timing, Workload};

pub fn render(results: &Results, options: &Options, host: &str) -> String {
    let Timing { warm_up_seconds, seconds } = options.timing();
    let mut blocks = vec![format!(
        "Host: {host}.\nTurns: {}, each of {seconds} s after a warm-up of {warm_up_seconds} s. \
         A cell is their median, and a ratio is followed by its range.",
        options.turns
    )];
    for table in options.tables() {
        blocks.extend(section(results, table));
    }
    let failures: Vec<String> = results.failures().map(|failure| failure_item(&failure)).collect();
    if !failures.is_empty() {
        blocks.extend(["## Failed turns".to_owned(), failures.join("\n")]);
    }
    blocks.join("\n\n") + "\n"
}

fn section(results: &Results, table: Table) -> Vec<String> {
    let rows: Vec<Vec<&Series>> = table.workloads().iter().map(|workload| results.of(*workload)).collect();
    let mut blocks = Vec::new();
    match table {
        Table::WritesAndReads => {
            blocks.push("## Writes and reads".to_owned());
            blocks.push(throughputs("Operation", &rows));
            blocks.extend(ratios(&rows));
            blocks.push(latencies(&rows));
        }
        Table::Quiet => {
            blocks.push("## A quiet cluster".to_owned());
            blocks.push(quiet_cluster(&results.of(RARE_WRITER)));
        }
        Table::Records => {
            blocks.push("## Records".to_owned());
            blocks.push(throughputs(&format!("{PARTITION_COUNT} partitions"), &rows));
            blocks.extend(ratios(&rows));
        }
    }
    blocks
}

fn throughputs(title: &str, rows: &[Vec<&Series>]) -> String {
    let mut lines = vec![heading(&[title, "Clients"], &rows[0])];
    for row in rows {
        let workload = row[0].workload;
        let labels: [&str; 2] = [&format!("{} per second", plural(workload)), &workload.clients.to_string()];
        lines.push(line(&labels, row, |series| Some(whole_number(series.median(|turn| turn.per_second)?))));
    }
    lines.join("\n")
}

/// Compares the first system with each of the others, if there are any.
fn ratios(rows: &[Vec<&Series>]) -> Option<String> {
    let [first, others @ ..] = rows[0].as_slice() else { return None };
    if others.is_empty() {
        return None;
    }
    let mut lines = vec![heading(&[&format!("Ratio of {} to", first.system), "Clients"], others)];
    for row in rows {
        let workload = row[0].workload;
        lines.push(line(&[plural(workload), &workload.clients.to_string()], &row[1..], |series| {
            let Ratio { of_medians, lowest, highest } = row[0].ratio_to(series)?;
            let decimals = if of_medians < 2.0 { 2 } else { 1 };
            Some(format!("{of_medians:.decimals$} ({lowest:.decimals$} to {highest:.decimals$})"))
        }));
    }
    Some(lines.join("\n"))
}

fn latencies(rows: &[Vec<&Series>]) -> String {
    let mut lines = vec![heading(&["p50 / p99 latency in ms", "Clients"], &rows[0])];
    for row in rows {
        let workload = row[0].workload;
        lines.push(line(&[workload.operation.name(), &workload.clients.to_string()], row, |series| {
            let p50 = series.median(|turn| turn.p50.as_secs_f64())?;
            let p99 = series.median(|turn| turn.p99.as_secs_f64())?;
            Some(format!("{} / {}", milliseconds(p50), milliseconds(p99)))
        }));
    }
    lines.join("\n")
}

fn quiet_cluster(row: &[&Series]) -> String {
    let latency = line(&["median latency"], row, |series| {
        Some(format!("{} ms", milliseconds(series.median(|turn| turn.p50.as_secs_f64())?)))
    });
    let cpu_time = line(&["CPU time of three nodes, as a share of one core"], row, |series| {
        Some(format!("{:.0} %", series.median(|turn| turn.cores)? * 100.0))
    });
    [heading(&["Ten writes per second"], row), latency, cpu_time].join("\n")
}

/// Returns the first two lines of a table, with a column for each label and each system.
fn heading(labels: &[&str], row: &[&Series]) -> String {
    let mut cells = labels.to_vec();
    cells.extend(row.iter().map(|series| series.system.as_str()));
    format!("| {} |\n|{}", cells.join(" | "), "---|".repeat(cells.len()))
}

/// Returns a line of a table. A cell says so if some or all of its turns have failed.
fn line(labels: &[&str], row: &[&Series], figure: impl Fn(&Series) -> Option<String>) -> String {
    let mut cells: Vec<String> = labels.iter().map(ToString::to_string).collect();
    for series in row {
        let successes = series.turns.iter().flatten().count();
        cells.push(match figure(series) {
            None => "failed".to_owned(),
            Some(text) if successes == series.turns.len() => text,
            Some(text) => format!("{text} in {successes} of {} turns", series.turns.len()),
        });
    }
    format!("| {} |", cells.join(" | "))
}

fn failure_item(failure: &Failure<'_>) -> String {
    let Failure { series, turn, error } = failure;
    // The other lines are the log of a node, which the progress has shown.
    let message = format!("{error:#}");
    let first_line = message.lines().next().unwrap_or_default();
    format!("- {}, {}, turn {turn}: {first_line}", series.system, series.workload)
}

fn plural(workload: Workload) -> &'static str {
    match workload.operation {
        Operation::Write => "writes",
        Operation::Read => "reads",
        Operation::Produce => "records",
    }
}

/// Rounds a number, and separates its thousands with commas.
fn whole_number(number: f64) -> String {
    let mut digits = format!("{number:.0}");
    for position in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(position, ',');
    }
    digits
}

fn milliseconds(seconds: f64) -> String {
    let milliseconds = seconds * 1000.0;
    if milliseconds < 9.95 { format!("{milliseconds:.1}") } else { whole_number(milliseconds) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use anyhow::Context;
    use clap::Parser;

    use super::*;
    use crate::results::Measurement;
    use crate::workload::{PRODUCERS, WRITERS};

    /// Adds turns with these throughputs. A turn without one has failed.
    fn add_turns(results: &mut Results, workload: Workload, system: &str, throughputs: &[Option<f64>]) {
        for throughput in throughputs {
            let measurement = throughput.map(|per_second| Measurement {
                per_second,
                p50: Duration::from_micros(1540),
                p99: Duration::from_micros(13_400),
                cores: 0.068,
            });
            results.add(workload, system, measurement.context("timed out"));
        }
    }

    #[test]
    fn tables_have_medians_and_ratios_and_show_each_failed_turn() {
        let mut results = Results::default();
        add_turns(&mut results, PRODUCERS, "ours", &[Some(30_000.0), Some(24_000.0), Some(90_000.0)]);
        add_turns(&mut results, PRODUCERS, "NATS", &[Some(20_000.0), Some(30_000.0), None]);
        let options = Options::parse_from(["peers", "--tables=records", "--turns=3"]);
        let expected = "\
Host: 2 cores.
Turns: 3, each of 3 s after a warm-up of 2 s. A cell is their median, and a ratio is followed by its range.

## Records

| 6 partitions | Clients | ours | NATS |
|---|---|---|---|
| records per second | 256 | 30,000 | 25,000 in 2 of 3 turns |

| Ratio of ours to | Clients | NATS |
|---|---|---|
| records | 256 | 1.20 (0.80 to 1.50) in 2 of 3 turns |

## Failed turns

- NATS, produce with 256 clients, turn 3: timed out
";
        assert_eq!(render(&results, &options, "2 cores"), expected);
    }

    #[test]
    fn system_without_a_successful_turn_keeps_its_column() {
        let mut results = Results::default();
        add_turns(&mut results, WRITERS, "ours", &[Some(1.0)]);
        add_turns(&mut results, WRITERS, "etcd", &[None]);
        let row = results.of(WRITERS);
        assert!(quiet_cluster(&row).ends_with("one core | 7 % | failed |"));
        assert!(latencies(&[row]).ends_with("| write | 256 | 1.5 / 13 | failed |"));
    }

    #[test]
    fn thousands_are_separated() {
        assert_eq!(
            [7.4, 680.0, 999.6, 115_829.0, 1e6].map(whole_number),
            ["7", "680", "1,000", "115,829", "1,000,000"]
        );
    }
}
