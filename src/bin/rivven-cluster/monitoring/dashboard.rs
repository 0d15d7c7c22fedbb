//! The Grafana dashboard: an overview, and below it a collapsed row for each section of the metrics reference.
//!
//! As in Grafana, a *stat* is a panel that shows one number, and a *row* is a heading that can collapse the panels below it.

use rivven_cluster::driver::meter::{self, Metric};
use serde_json::{Value, json};

// Sizes are in the units of Grafana's grid.
const GRID_WIDTH: usize = 24;
const GRAPH_HEIGHT: usize = 7;
const STAT_HEIGHT: usize = 4;
const ROW_HEADING_HEIGHT: usize = 1;
// A line consists of the panels that are side by side.
const STATS_PER_LINE: usize = 4;
const OVERVIEW_GRAPHS_PER_LINE: usize = 3;
const SECTION_GRAPHS_PER_LINE: usize = 4;
/// The value of `refresh` with which Grafana reloads a dashboard variable whenever the time range changes.
const REFRESH_ON_TIME_RANGE_CHANGE: u8 = 2;
/// Names a series by all labels in which the series of a metric can differ. A label that a metric lacks stays empty.
const LEGEND_FORMAT: &str = "{{instance}} {{state}}{{reason}}{{kind}}{{result}}";

struct Panel {
    title: String,
    description: String,
    query: String,
    /// Grafana's ID of the unit: `Bps` is bytes per second, `ops` operations per second, `none` a plain number, and `short`
    /// an abbreviated one.
    unit: &'static str,
    /// Whether it shows the latest value instead of a graph.
    is_stat: bool,
}

pub fn dashboard() -> Value {
    let mut next_y = 0;
    let mut panels = lay_out(&overview_stats(), STATS_PER_LINE, STAT_HEIGHT, &mut next_y);
    panels.extend(lay_out(&overview_graphs(), OVERVIEW_GRAPHS_PER_LINE, GRAPH_HEIGHT, &mut next_y));
    let mut metrics = meter::list();
    metrics.retain(|metric| !is_deprecated_alias(metric));
    for section_metrics in metrics.chunk_by(|first, second| first.section == second.section) {
        let grid_position = json!({ "x": 0, "y": next_y, "w": GRID_WIDTH, "h": ROW_HEADING_HEIGHT });
        next_y += ROW_HEADING_HEIGHT;
        let section_panels: Vec<Panel> = section_metrics.iter().map(panel_of).collect();
        // The panels of a collapsed row take no height, so they do not advance `next_y`.
        let mut next_child_y = next_y;
        let children = lay_out(&section_panels, SECTION_GRAPHS_PER_LINE, GRAPH_HEIGHT, &mut next_child_y);
        let title = section_metrics[0].section;
        panels.push(
            json!({ "type": "row", "title": title, "gridPos": grid_position, "collapsed": true, "panels": children }),
        );
    }
    let mut last_id = 0;
    assign_ids(&mut panels, &mut last_id);
    json!({
        "title": "Rivven cluster",
        "uid": "rivven-cluster",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": { "from": "now-1h", "to": "now" },
        "templating": { "list": [
            { "name": "datasource", "type": "datasource", "query": "prometheus" },
            {
                "name": "job", "type": "query", "datasource": { "type": "prometheus", "uid": "${datasource}" },
                "query": "label_values(rivven_has_leader, job)", "refresh": REFRESH_ON_TIME_RANGE_CHANGE
            }
        ] },
        "panels": panels
    })
}

/// Returns whether a metric only repeats another one under its former name, which its help text then says.
fn is_deprecated_alias(metric: &Metric) -> bool {
    metric.meaning.starts_with("former name")
}

/// Returns the stats at the top of the overview.
fn overview_stats() -> [Panel; 4] {
    let stat = |title: &str, description: &str, query: &str| Panel {
        title: title.to_owned(),
        description: description.to_owned(),
        // Without a running node, the query has no result, and the stat would keep its last value instead of 0.
        query: format!("{} or vector(0)", query.replace("JOB", "{job=\"$job\"}")),
        unit: "none",
        is_stat: true,
    };
    // The placeholder `JOB` after the name of a metric is replaced by the label selector of the Prometheus job.
    [
        stat("leaders", "nodes that lead the cluster; expect 1", "sum(rivven_is_leaderJOB)"),
        stat("ready nodes", "expect all, except during a restart", "sum(rivven_readyJOB)"),
        stat(
            "problems",
            "lasting problems that the nodes report; `health` explains them",
            "sum(rivven_problemsJOB)",
        ),
        stat(
            "degraded partitions",
            "partitions that have no leader or are under-replicated; expect 0, except during a restart or a move",
            "max(rivven_partitions_leaderlessJOB) + sum(rivven_partitions_under_replicatedJOB)",
        ),
    ]
}

/// Returns the graphs of the overview: the request rate, the leader changes, and the 99th percentile of each histogram.
fn overview_graphs() -> Vec<Panel> {
    let graph = |title: String, description: &str, query: String, unit| Panel {
        title,
        description: description.to_owned(),
        query,
        unit,
        is_stat: false,
    };
    let rate = |name: &str| format!("rate({name}{{job=\"$job\"}}[$__rate_interval])");
    // The `_count` series of a latency histogram counts the requests.
    let request_rates = ["commit", "read", "produce"]
        .map(|operation| rate(&format!("rivven_{operation}_duration_seconds_count")));
    let leader_changes_query = "increase(rivven_elections_won_total{job=\"$job\"}[$__rate_interval])";
    let mut panels = vec![
        graph(
            "requests".to_owned(),
            "commands, linearizable reads and batches of records",
            request_rates.join(" + "),
            "ops",
        ),
        graph(
            "leader changes".to_owned(),
            "elections that each node has won",
            leader_changes_query.to_owned(),
            "none",
        ),
    ];
    for metric in meter::list().iter().filter(|metric| metric.is_histogram) {
        let title = format!("{}, 99th percentile", title_of(metric));
        panels.push(graph(title, metric.meaning, quantile_query("0.99", metric.name), "s"));
    }
    panels
}

/// Returns the panel of one metric. Its query and unit follow from the type and the name of the metric.
fn panel_of(metric: &Metric) -> Panel {
    let Metric { name, is_counter, is_histogram, meaning: help_text, .. } = *metric;
    let selector = format!("{name}{{job=\"$job\"}}");
    let is_timestamp = name.ends_with("_timestamp_seconds");
    let is_in_bytes = name.contains("_bytes");
    let mut title = title_of(metric);
    let (query, unit) = if is_histogram {
        title += ", median";
        (quantile_query("0.5", name), "s")
    } else if is_counter {
        (format!("rate({selector}[$__rate_interval])"), if is_in_bytes { "Bps" } else { "ops" })
    } else if is_timestamp {
        // Grafana expects timestamps in milliseconds.
        (format!("{selector} * 1000"), "dateTimeFromNow")
    } else if name.ends_with("_seconds") {
        (selector, "s")
    } else {
        (selector, if is_in_bytes { "bytes" } else { "short" })
    };
    Panel { title, description: help_text.to_owned(), query, unit, is_stat: is_timestamp }
}

fn title_of(metric: &Metric) -> String {
    let name =
        metric.name.trim_start_matches("rivven_").trim_end_matches("_total").trim_end_matches("_seconds");
    name.replace('_', " ")
}

fn quantile_query(quantile: &str, histogram_name: &str) -> String {
    format!("histogram_quantile({quantile}, rate({histogram_name}_bucket{{job=\"$job\"}}[$__rate_interval]))")
}

/// Returns the JSON of panels that are placed in lines from `next_y` downward, and advances `next_y` past them.
fn lay_out(panels: &[Panel], panels_per_line: usize, height: usize, next_y: &mut usize) -> Vec<Value> {
    let width = GRID_WIDTH / panels_per_line;
    let mut placed_panels = Vec::new();
    for line in panels.chunks(panels_per_line) {
        for (index, panel) in line.iter().enumerate() {
            let grid_position = json!({ "x": index * width, "y": *next_y, "w": width, "h": height });
            placed_panels.push(panel.to_json(&grid_position));
        }
        *next_y += height;
    }
    placed_panels
}

/// Numbers the panels, including the children of rows, beginning after `last_id`.
fn assign_ids(panels: &mut [Value], last_id: &mut u64) {
    for panel in panels {
        *last_id += 1;
        panel["id"] = Value::from(*last_id);
        if let Some(Value::Array(children)) = panel.get_mut("panels") {
            assign_ids(children, last_id);
        }
    }
}

impl Panel {
    fn to_json(&self, grid_position: &Value) -> Value {
        let datasource = json!({ "type": "prometheus", "uid": "${datasource}" });
        // By default, Grafana colors a stat green, even if its value indicates a problem.
        let options = if self.is_stat { json!({ "colorMode": "none" }) } else { json!({}) };
        json!({
            "type": if self.is_stat { "stat" } else { "timeseries" },
            "title": self.title,
            "description": self.description,
            "datasource": datasource,
            "gridPos": grid_position,
            "options": options,
            "fieldConfig": { "defaults": { "unit": self.unit }, "overrides": [] },
            "targets": [{ "refId": "A", "datasource": datasource, "expr": self.query, "legendFormat": LEGEND_FORMAT }]
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_panels_are_open_and_each_metric_has_a_collapsed_one() {
        let dashboard = dashboard();
        let (rows, open): (Vec<_>, Vec<_>) =
            dashboard["panels"].as_array().unwrap().iter().partition(|panel| panel["type"] == "row");
        assert_eq!(open.len(), 10);
        assert!(rows.iter().all(|row| row["collapsed"] == true));
        let collapsed = json!(rows).to_string();
        for metric in meter::list().iter().filter(|metric| !is_deprecated_alias(metric)) {
            let suffix = if metric.is_histogram { "_bucket" } else { "" };
            assert!(collapsed.contains(&format!("{}{suffix}{{job=", metric.name)), "{}", metric.name);
        }
    }
}
