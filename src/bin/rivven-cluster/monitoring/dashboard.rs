//! The Grafana dashboard: an overview, and below it a collapsed row for each section of the list of metrics.

use rivven_cluster::driver::meter::{self, Metric};
use serde_json::{Value, json};

/// Number of columns of a dashboard.
const GRID_WIDTH: usize = 24;
/// Height of a graph, and of a single figure, in rows of the dashboard.
const GRAPH_HEIGHT: usize = 7;
const STAT_HEIGHT: usize = 4;
/// Number of panels side by side: single figures, graphs of the overview, and graphs of a section.
const STATS_PER_LINE: usize = 4;
const OVERVIEW_GRAPHS_PER_LINE: usize = 3;
const SECTION_GRAPHS_PER_LINE: usize = 4;
/// The labels by which the series of a metric can differ.
const LEGEND_FORMAT: &str = "{{instance}} {{state}}{{reason}}{{kind}}{{result}}";

struct Panel {
    title: String,
    description: String,
    query: String,
    unit: &'static str,
    /// Whether it shows the latest value instead of a graph.
    is_stat: bool,
}

pub fn dashboard() -> Value {
    let mut next_y = 0;
    let mut panels = lay_out(&overview_stats(), STATS_PER_LINE, STAT_HEIGHT, &mut next_y);
    panels.extend(lay_out(&overview_graphs(), OVERVIEW_GRAPHS_PER_LINE, GRAPH_HEIGHT, &mut next_y));
    let mut metrics = meter::list();
    metrics.retain(|metric| !metric.meaning.starts_with("former name"));
    for section in metrics.chunk_by(|first, second| first.section == second.section) {
        let grid_position = json!({ "x": 0, "y": next_y, "w": GRID_WIDTH, "h": 1 });
        next_y += 1;
        let children: Vec<Panel> = section.iter().map(panel_of).collect();
        // A collapsed row takes no height, so its panels do not move the next row.
        let mut children_y = next_y;
        let children = lay_out(&children, SECTION_GRAPHS_PER_LINE, GRAPH_HEIGHT, &mut children_y);
        let title = section[0].section;
        panels.push(
            json!({ "type": "row", "title": title, "gridPos": grid_position, "collapsed": true, "panels": children }),
        );
    }
    assign_ids(&mut panels, &mut 0);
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
                "query": "label_values(rivven_has_leader, job)", "refresh": 2
            }
        ] },
        "panels": panels
    })
}

/// Returns the first row of the overview. In a query, `JOB` stands for the selector of the job.
fn overview_stats() -> [Panel; 4] {
    let stat = |title: &str, description: &str, query: &str| Panel {
        title: title.to_owned(),
        description: description.to_owned(),
        // Without a running node, the figure must not keep its last value.
        query: format!("{} or vector(0)", query.replace("JOB", "{job=\"$job\"}")),
        unit: "none",
        is_stat: true,
    };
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

/// Returns the other rows of the overview.
fn overview_graphs() -> Vec<Panel> {
    let graph = |title: String, description: &str, query: String, unit| Panel {
        title,
        description: description.to_owned(),
        query,
        unit,
        is_stat: false,
    };
    let rate = |name: &str| format!("rate({name}{{job=\"$job\"}}[$__rate_interval])");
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

fn panel_of(metric: &Metric) -> Panel {
    let Metric { name, is_counter, is_histogram, meaning, .. } = *metric;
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
        // Grafana expects dates in milliseconds.
        (format!("{selector} * 1000"), "dateTimeFromNow")
    } else if name.ends_with("_seconds") {
        (selector, "s")
    } else {
        (selector, if is_in_bytes { "bytes" } else { "short" })
    };
    Panel { title, description: meaning.to_owned(), query, unit, is_stat: is_timestamp }
}

fn title_of(metric: &Metric) -> String {
    let name =
        metric.name.trim_start_matches("rivven_").trim_end_matches("_total").trim_end_matches("_seconds");
    name.replace('_', " ")
}

fn quantile_query(quantile: &str, histogram_name: &str) -> String {
    format!("histogram_quantile({quantile}, rate({histogram_name}_bucket{{job=\"$job\"}}[$__rate_interval]))")
}

/// Places panels in rows, beginning at `next_y`, and advances `next_y` past them.
fn lay_out(panels: &[Panel], panels_per_line: usize, height: usize, next_y: &mut usize) -> Vec<Value> {
    let width = GRID_WIDTH / panels_per_line;
    let mut placed_panels = Vec::new();
    for line in panels.chunks(panels_per_line) {
        for (column, panel) in line.iter().enumerate() {
            placed_panels
                .push(panel.to_json(&json!({ "x": column * width, "y": *next_y, "w": width, "h": height })));
        }
        *next_y += height;
    }
    placed_panels
}

/// Gives each panel an ID, also inside of rows.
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
        // Grafana would color a figure green, whatever it means.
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
        for metric in meter::list().iter().filter(|metric| !metric.meaning.starts_with("former name")) {
            let suffix = if metric.is_histogram { "_bucket" } else { "" };
            assert!(collapsed.contains(&format!("{}{suffix}{{job=", metric.name)), "{}", metric.name);
        }
    }
}
