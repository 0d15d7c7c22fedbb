//! The audit: compares the answers that clients received with the logs of all nodes.

use std::time::Duration;

use rivven_cluster::id::{LogIndex, PeerName};
use rivven_cluster::quic::Client;
use rivven_cluster::raft::Entry;
use rivven_cluster::session::command_in;
use rivven_cluster::sorted_map::SortedMap;

use super::workload::{AcknowledgedCommand, Outcomes};
use crate::cluster::Cluster;
use crate::output::Failure;

/// Maximum number of log entries that one request reads.
const ENTRIES_PER_REQUEST: u32 = 2000;

/// Result of an audit that found no loss.
pub struct AuditSummary {
    /// Number of entries in the log of each node.
    pub entry_count: usize,
    /// Number of commands of unknown outcome that took effect.
    pub unknown_but_applied_count: usize,
}

/// Waits until every node has applied the log up to a target index, and returns that index.
///
/// The target is the highest index that any node has applied at the start, but at least `min_index`. If no node answers at the
/// start, there is no target, and this waits until the caller's timeout.
pub async fn wait_until_applied(
    operator: &Client,
    cluster: &Cluster,
    min_index: LogIndex,
) -> Result<LogIndex, Failure> {
    let highest_applied = applied_indexes(operator, cluster).await.into_iter().flatten().max();
    let target = highest_applied.map(|index| index.max(min_index));
    loop {
        let indexes = applied_indexes(operator, cluster).await;
        if let Some(target) = target
            && indexes.iter().all(|applied| applied.is_some_and(|index| index >= target))
        {
            return Ok(target);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the last applied index of each node, or `None` if it does not answer.
async fn applied_indexes(operator: &Client, cluster: &Cluster) -> Vec<Option<LogIndex>> {
    let mut indexes = Vec::new();
    for address in cluster.addresses_by_node().values() {
        let raft_status = operator.status(address).await.ok().and_then(|status| status.raft);
        indexes.push(raft_status.map(|raft| raft.indexes.applied));
    }
    indexes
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
    // The other logs must equal that of node 1, so the remaining checks need only that one.
    let (_, log) = &logs[0];
    for (node, other_log) in &logs[1..] {
        if other_log != log {
            return Err(audit_failure(&format!("the logs of nodes 1 and {node} differ")));
        }
    }
    let mut indexes_by_command: SortedMap<&[u8], Vec<u64>> = SortedMap::new();
    for entry in log {
        // The payload of an entry wraps the client's command, and can also be an internal record without one.
        if let Some(payload) = entry.command()
            && let Some((_session_ticket, command)) = command_in(payload)
        {
            indexes_by_command.entry(command).or_default().push(entry.at.index.value());
        }
    }
    for AcknowledgedCommand { command, index } in &outcomes.acknowledged {
        let found_indexes = indexes_by_command.get(&command[..]);
        if found_indexes != Some(&vec![index.value()]) {
            return Err(audit_failure(&format!(
                "an acknowledged command should be at index {}, but is at {found_indexes:?}",
                index.value()
            )));
        }
    }
    if outcomes.failed.iter().any(|command| indexes_by_command.contains_key(&command[..])) {
        return Err(audit_failure("a command that was reported as failed is in the log"));
    }
    let unknown_written_count =
        outcomes.unknown.iter().filter(|command| indexes_by_command.contains_key(&command[..])).count();
    Ok(AuditSummary { entry_count: log.len(), unknown_but_applied_count: unknown_written_count })
}

async fn read_log(operator: &Client, address: &PeerName) -> Result<Vec<Entry>, Failure> {
    let mut log: Vec<Entry> = Vec::new();
    loop {
        let next_index = match log.last() {
            Some(last_entry) => last_entry.at.index.next(),
            // A read from index 0 begins with the node's first entry.
            None => LogIndex::new(0),
        };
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
