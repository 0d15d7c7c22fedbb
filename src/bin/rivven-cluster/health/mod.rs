//! `health`: shows the whole cluster on one screen, once or continuously, or waits until it meets a condition.
//!
//! Each round queries all members. A *survey* is the set of their answers.
//!
//! ```text
//!   survey ──► problems ──► text or json
//!                 └───────► changes between two rounds ──► watch ──► screen
//! ```

mod changes;
mod json;
mod problems;
mod screen;
mod survey;
mod text;
mod watch;

use std::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::quic::ClusterHealth;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::json::ProblemJson;
use self::survey::{Survey, Surveyor};
use crate::connection::{ConnectionOptions, to_node_id};
use crate::output::{Failure, print_json};
use crate::plural::counted;
use crate::waiting::with_wait_notice;

/// Default time to wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Default time to wait for a leader in each round of `--watch`.
const WATCH_LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Default time limit of `--wait`.
const WAIT_TIME_LIMIT: Duration = Duration::from_mins(5);
/// Pause between two rounds of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Show all nodes, the failures that the cluster tolerates, and its problems.
///
/// Exits with 0 if the cluster has a leader, all members are ready and report no problem, and no replica is missing or out
/// of sync. A NOTE, such as a pending join, does not change the exit code. With --can-stop or --tolerates, the exit code
/// answers that question instead.
///
/// If no leader answers in time although a node claims to lead, the command waits once more, for as long again.
#[derive(clap::Args)]
#[command(mut_arg("timeout", |arg| arg.help("Time to wait for a leader [default: 5s], or with --wait for the condition [default: 5m]")))]
pub struct Options {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Succeed only if stopping this node costs neither the quorum nor the `min_in_sync` of a partition.
    #[arg(long, value_name = "NODE")]
    can_stop: Option<u64>,
    /// Succeed only if that holds for any N nodes at once.
    #[arg(long, value_name = "N", conflicts_with = "can_stop")]
    tolerates: Option<usize>,
    /// Wait until the command would succeed.
    #[arg(long)]
    wait: bool,
    /// Keep the view current, and list recent events, until interrupted.
    #[arg(long, conflicts_with_all = ["can_stop", "tolerates", "wait"])]
    watch: bool,
    /// Print JSON. With --watch, print one object per line.
    #[arg(long)]
    json: bool,
}

/// The condition under which the command succeeds.
#[derive(Clone, Copy)]
enum Condition {
    Healthy,
    CanStop(NodeId),
    /// This many nodes can fail at once.
    Tolerates(usize),
}

pub async fn health(options: &Options) -> Result<(), Failure> {
    let condition = match (options.can_stop, options.tolerates) {
        (Some(node), _) => Condition::CanStop(to_node_id(node)?),
        (None, Some(failure_count)) => Condition::Tolerates(failure_count),
        (None, None) => Condition::Healthy,
    };
    // `--timeout` limits the whole command with `--wait`, and otherwise each wait for a leader.
    let timeout = options.connection.timeout;
    if options.watch {
        let surveyor = Surveyor::open(&options.connection, timeout.unwrap_or(WATCH_LEADER_TIMEOUT))?;
        return watch::watch(surveyor, options.json).await;
    }
    let survey = if options.wait {
        let time_limit = timeout.unwrap_or(WAIT_TIME_LIMIT);
        let leader_timeout = time_limit.min(LEADER_TIMEOUT);
        let surveyor = Surveyor::open(&options.connection, leader_timeout)?;
        let waiting = wait_for_condition(surveyor, condition, time_limit);
        with_wait_notice(&condition.description(), waiting).await?
    } else {
        let mut surveyor = Surveyor::open(&options.connection, timeout.unwrap_or(LEADER_TIMEOUT))?;
        let survey = with_wait_notice("all members to answer", surveyor.survey()).await?;
        surveyor.close();
        survey
    };
    let findings = problems::find(&survey);
    if options.json {
        print_json(&json::Report::new(&survey, &findings))?;
    } else {
        for line in text::report_lines(&survey, &findings) {
            println!("{line}");
        }
    }
    condition.check(&survey)
}

/// Returns the first survey that meets the condition, or the last one within the time limit.
async fn wait_for_condition(
    mut surveyor: Surveyor,
    condition: Condition,
    time_limit: Duration,
) -> Result<Survey, Failure> {
    let deadline = Instant::now() + time_limit;
    let mut survey = surveyor.survey().await?;
    while condition.check(&survey).is_err() {
        let next_survey = async {
            sleep(POLL_INTERVAL).await;
            surveyor.survey().await
        };
        let Ok(survey_result) = timeout_at(deadline, next_survey).await else { break };
        survey = survey_result?;
    }
    surveyor.close();
    Ok(survey)
}

impl Condition {
    fn description(self) -> String {
        match self {
            Condition::Healthy => "a healthy cluster".to_owned(),
            Condition::CanStop(node) => format!("a cluster that can spare node {node}"),
            Condition::Tolerates(failure_count) => {
                format!("a cluster that tolerates {}", counted(failure_count, "failure"))
            }
        }
    }

    /// Fails with the reason if the condition does not hold.
    fn check(self, survey: &Survey) -> Result<(), Failure> {
        let health = survey.health.as_ref().map_err(|outage| Failure(outage.error.clone()))?;
        match self {
            Condition::Healthy if health.is_healthy() => Ok(()),
            Condition::Healthy => Err(Failure("the cluster is not healthy".to_owned())),
            Condition::CanStop(node) => check_can_stop(health, node),
            Condition::Tolerates(failure_count) => check_tolerates(health, failure_count),
        }
    }
}

fn check_can_stop(health: &ClusterHealth, node: NodeId) -> Result<(), Failure> {
    let Some(member) = health.members.iter().find(|member| member.node == node) else {
        return Err(Failure(format!("node {node} is no member: see the IDs above")));
    };
    match &member.stop_obstacle {
        Some(obstacle) => Err(Failure(format!("do not stop node {node} now: {obstacle}"))),
        None => Ok(()),
    }
}

fn check_tolerates(health: &ClusterHealth, failure_count: usize) -> Result<(), Failure> {
    if health.leader.is_none() {
        return Err(Failure("the cluster has no leader".to_owned()));
    }
    if health.tolerated_failures < failure_count {
        let tolerated_text = counted(health.tolerated_failures, "failure");
        return Err(Failure(format!("the cluster tolerates {tolerated_text}, not {failure_count}")));
    }
    Ok(())
}
