//! A Prometheus server that scrapes a site each second, and evaluates the shipped rules with shorter durations.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rivven_cluster::config::parse_duration;
use serde_json::Value;

use crate::commands::succeeds;
use crate::site::{Site, http_get};
use crate::support::ports::free_address;
use crate::waiting::{retry, until};

/// The rules keep a third of each duration, and at most this. The nodes keep their timeouts.
pub const LONGEST: Duration = Duration::from_secs(20);

pub struct Prometheus {
    process: Child,
    port: u16,
    _folder: tempfile::TempDir,
}

/// Returns a program of Prometheus, if this host has it.
pub fn program(name: &str) -> Option<Command> {
    let found = Command::new(name).arg("--version").output().is_ok();
    if !found {
        eprintln!("left out: {name} is not here");
    }
    found.then(|| Command::new(name))
}

/// Shortens each duration in the expressions and the `for` clauses.
fn shortened(rules: &str) -> String {
    let shorten = |piece: &str| {
        let word = piece.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
        match parse_duration(word) {
            Ok(time) if word.ends_with(char::is_alphabetic) => {
                format!("{}s{}", (time / 3).min(LONGEST).as_secs(), &piece[word.len()..])
            }
            Ok(_) | Err(_) => piece.to_owned(),
        }
    };
    let line = |line: &str| -> String {
        if !line.contains("expr: ") && !line.contains("for: ") {
            return line.to_owned();
        }
        // The step of a subquery must stay below its range, and a window of 2 min keeps its ratio to a `for` of 5 min.
        let line = line.replace(":1m]", ":3s]").replace("[2m]", "[24s]");
        line.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric()).map(shorten).collect()
    };
    rules.split_inclusive('\n').map(line).collect()
}

impl Prometheus {
    /// Starts the server, with all hosts of the site as targets, also those that never run a node.
    pub fn start(site: &Site) -> Option<Prometheus> {
        let mut command = program("prometheus")?;
        let folder = tempfile::tempdir().unwrap();
        let port = free_address().port();
        let targets: Vec<String> = site.metrics.values().map(|port| format!("127.0.0.1:{port}")).collect();
        let config = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [rules.yml]\n\
             scrape_configs: [{{ job_name: rivven, static_configs: [{{ targets: {targets:?} }}] }}]\n"
        );
        fs::write(folder.path().join("prometheus.yml"), config).unwrap();
        fs::write(folder.path().join("rules.yml"), shortened(&succeeds(&["monitoring", "alerts"]))).unwrap();
        command.current_dir(folder.path()).args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]);
        command.arg(format!("--web.listen-address=127.0.0.1:{port}")).arg("--log.level=error");
        let process = command.stdout(Stdio::null()).spawn().unwrap();
        let server = Prometheus { process, port, _folder: folder };
        until("the first scrape", || server.query("up == 1").filter(|series| !series.is_empty()));
        Some(server)
    }

    /// Returns the series of an instant query, or `None` while the server starts.
    pub fn query(&self, query: &str) -> Option<Vec<Value>> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let (code, body) = http_get(self.port, &format!("/api/v1/query?query={encoded}"))?;
        assert!(code.contains("200") || code.contains("503"), "{query}: {body}");
        serde_json::from_str::<Value>(&body).ok()?["data"]["result"].as_array().cloned()
    }

    fn alerts(&self, query: &str) -> BTreeSet<String> {
        let series = until("a response", || self.query(query));
        series.iter().map(|series| series["metric"]["alertname"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the alerts with these labels that have fired since the start.
    pub fn fired(&self, labels: &str) -> BTreeSet<String> {
        self.alerts(&format!("count_over_time(ALERTS{{alertstate=\"firing\", {labels}}}[1h])"))
    }

    #[track_caller]
    pub fn await_firing(&self, alert: &str) {
        let query = format!("ALERTS{{alertname=\"{alert}\", alertstate=\"firing\"}}");
        until(alert, || (!self.alerts(&query).is_empty()).then_some(()));
    }

    #[track_caller]
    pub fn await_end(&self, alert: &str) {
        let query = format!("ALERTS{{alertname=\"{alert}\"}}");
        until(&format!("the end of {alert}"), || self.alerts(&query).is_empty().then_some(()));
    }

    /// Waits until no alert has been pending or firing for this long. Checks that no critical one has ever fired.
    pub fn await_quiet(&self, after: &str, time: Duration) {
        let mut since = Instant::now();
        retry(|| {
            let active = until("a response", || self.query("ALERTS"));
            if !active.is_empty() {
                since = Instant::now();
            }
            if active.is_empty() && since.elapsed() >= time {
                Ok(())
            } else {
                Err(format!("after {after}: {active:?}"))
            }
        });
        assert_eq!(self.fired("severity=\"critical\""), BTreeSet::new(), "during {after}");
        let (_, rules) = http_get(self.port, "/api/v1/rules").unwrap();
        assert!(rules.contains("\"health\":\"ok\"") && !rules.contains("lastError"), "{rules}");
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
