//! `monitoring`: prints Prometheus alert rules and a Grafana dashboard.

mod alerts;
mod dashboard;

use crate::output::{Failure, print_json};

/// Print Prometheus alert rules or a Grafana dashboard.
///
/// Both need `metrics_address` in the configuration file of every node.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    artifact: Artifact,
}

#[derive(clap::Subcommand)]
enum Artifact {
    /// Print alert rules for the `rule_files` of Prometheus.
    Alerts {
        /// Name of the Prometheus job that scrapes the nodes.
        #[arg(long, default_value = "rivven")]
        job: String,
    },
    /// Print a Grafana dashboard: an overview, and a collapsed panel for each metric.
    Dashboard,
}

pub fn monitoring(options: &Options) -> Result<(), Failure> {
    match &options.artifact {
        Artifact::Alerts { job } => print!("{}", alerts::rules(job)),
        Artifact::Dashboard => print_json(&dashboard::dashboard())?,
    }
    Ok(())
}
