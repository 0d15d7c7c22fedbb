//! Each panel of the dashboard has data.

use serde_json::Value;

use super::prometheus::Prometheus;
use crate::commands::succeeds;
use crate::site::Site;
use crate::waiting::until;

fn queries(panels: &Value) -> Vec<String> {
    let of_panel = |panel: &Value| match panel["targets"][0]["expr"].as_str() {
        Some(query) => vec![query.replace("$job", "rivven").replace("$__rate_interval", "1m")],
        None => queries(&panel["panels"]),
    };
    panels.as_array().unwrap().iter().flat_map(of_panel).collect()
}

#[test]
fn prometheus_answers_all_queries_of_the_dashboard() {
    let (mut site, _) = Site::init();
    site.run(1);
    let Some(prometheus) = Prometheus::start(&site) else { return };
    site.command(1, &["topic", "create", "orders", "--partitions", "1", "--replicas", "1"]);
    site.produce("orders", "a record\n");
    site.command(1, &["kv", "put", "color", "red"]);
    site.command(1, &["kv", "get", "color"]);
    let dashboard: Value = serde_json::from_str(&succeeds(&["monitoring", "dashboard"])).unwrap();
    let queries = queries(&dashboard["panels"]);
    assert!(queries.len() > 100, "{}", queries.len());
    // These appear with the first segment that is read from the disk, and with the first datagram that is dropped.
    let rare = ["rivven_record_index_bytes", "rivven_gossip_datagrams_dropped_total"];
    for query in queries {
        let is_rare = rare.iter().any(|metric| query.contains(metric));
        let has_data = |series: &Vec<Value>| series.iter().any(|series| series["value"][1] != "NaN");
        until(&query, || prometheus.query(&query).filter(|series| is_rare || has_data(series)));
    }
}
