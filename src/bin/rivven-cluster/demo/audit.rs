//! The audit: compares the answers that clients received with the logs of all nodes.

use std::time::Duration;

use rivven_cluster::id::{LogIndex, PeerName};
use rivven_cluster::quic::Client;
use rivven_cluster::raft::Entry;
use rivven_cluster::session::command_in;
use rivven_cluster::sorted_map::SortedMap;

use super::workload::Outcomes;
use crate::cluster::Cluster;
use crate::output::Failure;

/// Number of entries per request.
const ENTRIES_PER_REQUEST: u32 = 2000;

/// Result of an audit that found no loss.
pub struct AuditSummary {
    /// Number of entries in the log of each node.
    pub entry_count: usize,
    /// Number of commands of unknown outcome that took effect.
    pub unknown_written_count: usize,
}

/// Waits until every node has applied the log up to `min_index`, and up to the highest index that any node had applied at
/// the start. Returns that index.
pub async fn wait_until_applied(
    operator: &Client,
    cluster: &Cluster,
    min_index: u64,
) -> Result<LogIndex, Failure> {
    let highest_applied = applied_indexes(operator, cluster).await.into_iter().flatten().max();
    let target = highest_applied.map(|index| index.max(LogIndex::new(min_index)));
    loop {
        let indexes = applied_indexes(operator, cluster).await;
        if let Some(target) = target
            && indexes.iter().all(|index| index.is_some_and(|index| index >= target))
        {
            return Ok(target);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the last applied index of each node, or `None` if it does not answer.
async fn applied_indexes(operator: &Client, cluster: &Cluster) -> Vec<Option<LogIndex>> {
    let mut applied = Vec::new();
    for address in cluster.addresses_by_node().values() {
        let status = operator.status(address).await.ok().and_then(|status| status.raft);
        applied.push(status.map(|raft| raft.indexes.applied));
    }
    applied
}

/// Checks that every acknowledged command is in the logs of all nodes, exactly once, at the acknowledged index, and
/// that no failed command is in any log. Reads the logs up to `last_index`, which all nodes have applied. After that index
/// one node may be ahead of another, for example after an election.
pub async fn audit(
    operator: &Client,
    cluster: &Cluster,
    outcomes: &Outcomes,
    last_index: LogIndex,
) -> Result<AuditSummary, Failure> {
    let mut logs = Vec::new();
    for (node, address) in cluster.addresses_by_node() {
        let mut log = read_log(operator, &address).await?;
        log.retain(|entry| entry.at.index <= last_index);
        logs.push((node, log));
    }
    let (_, log) = &logs[0];
    for (node, other_log) in &logs[1..] {
        if other_log != log {
            return Err(audit_failure(&format!("the logs of nodes 1 and {node} differ")));
        }
    }
    let mut indexes_by_command: SortedMap<&[u8], Vec<u64>> = SortedMap::new();
    for entry in log {
        if let Some((_, command)) = entry.command().and_then(|command| command_in(command)) {
            indexes_by_command.entry(command).or_default().push(entry.at.index.value());
        }
    }
    for (command, index) in &outcomes.acknowledged {
        if indexes_by_command.get(&command[..]) != Some(&vec![*index]) {
            let found_indexes = indexes_by_command.get(&command[..]);
            return Err(audit_failure(&format!(
                "an acknowledged command should be at index {index}, but is at {found_indexes:?}"
            )));
        }
    }
    if outcomes.failed.iter().any(|command| indexes_by_command.contains_key(&command[..])) {
        return Err(audit_failure("a command that was reported as failed is in the log"));
    }
    let unknown_written_count =
        outcomes.unknown.iter().filter(|command| indexes_by_command.contains_key(&command[..])).count();
    Ok(AuditSummary { entry_count: log.len(), unknown_written_count })
}

async fn read_log(operator: &Client, address: &PeerName) -> Result<Vec<Entry>, Failure> {
    let mut log: Vec<Entry> = Vec::new();
    loop {
        let next_index = log.last().map_or(LogIndex::new(0), |entry| entry.at.index.next());
        let entries = operator.entries(address, next_index, ENTRIES_PER_REQUEST).await?;
        if entries.is_empty() {
            return Ok(log);
        }
        log.extend(entries);
    }
}

pub(super) fn audit_failure(violation: &str) -> Failure {
    Failure(format!("demo: FAILED: {violation}"))
}
