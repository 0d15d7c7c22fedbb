//! Turns a survey into named problems, each with the next step. Causes come before their consequences.
//!
//! Nodes report symptoms: eight of them say that the ninth is unreachable. The operator gets one problem for each cause.

mod finding;
mod host;
mod members;
mod network;
mod partitions;
mod phrases;
mod quorum;

pub use self::finding::{Finding, Severity};
use super::survey::Survey;

pub fn find(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    match &survey.health {
        Ok(health) => {
            findings.extend(quorum::explain_missing_leader(health));
            for member in &health.members {
                members::examine(health, member, survey, &mut findings);
            }
            network::examine(health, &mut findings);
            host::add_findings(health, survey.now_seconds, &mut findings);
            quorum::examine_membership(health, &mut findings);
            partitions::examine(health, &mut findings);
            if !health.is_healthy() && findings.iter().all(|finding| finding.severity == Severity::Note) {
                let message = "some members still report a node that has just returned or left";
                findings.push(Finding::problem("settling", message, "`health --wait`"));
            }
        }
        Err(outage) => quorum::examine_outage(outage, &mut findings),
    }
    findings.sort_by_key(|finding| (finding.severity, finding.is_consequence()));
    findings
}
