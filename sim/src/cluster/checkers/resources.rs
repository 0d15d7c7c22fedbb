//! (Ours, resources) Queues, batches and steps stay within their limits.
//!
//! The limits are generous. They separate unbounded growth from a short peak.

use rivven_cluster::effort;
use rivven_cluster::node::WriteBatch;
use rivven_cluster::primitives::saturating_u32;

use super::{Rule, Verdict, broken};

/// Maximum number of outputs at once: one message to each peer for each of some hundred inputs.
const OUTPUTS_MAX: u64 = 100_000;
/// Maximum size of the entries in one batch, in bytes: what a leader may hold uncommitted, and one more command.
const BATCH_BYTES_MAX: usize = 33 * 1024 * 1024;

/// Maximum work of one step, in units of [`effort::UNIT`]: about 20 ms.
const EFFORT_MAX: u64 = 200_000;

/// The rule. It has no state.
#[derive(Clone, Default)]
pub struct Resources;

impl Resources {
    /// Checks the number of outputs that `node` returned at once.
    pub fn settled(&self, node: u64, outputs: u64) -> Verdict {
        if outputs <= OUTPUTS_MAX {
            return Ok(());
        }
        broken(Rule::Resources, format!("node {node} gave {outputs} outputs at once"))
    }

    /// Checks the work of one step of `node`.
    pub fn works(&self, node: u64, effort: u64) -> Verdict {
        if effort <= EFFORT_MAX {
            return Ok(());
        }
        let took = effort::UNIT * saturating_u32(effort);
        broken(
            Rule::Resources,
            format!("one step of node {node} is work for {took:?}, and stops its heartbeats"),
        )
    }

    /// Checks the size of a batch that `node` writes.
    pub fn write(&self, node: u64, batch: &WriteBatch) -> Verdict {
        let bytes: usize = batch.entries.iter().map(|entry| entry.length()).sum();
        if bytes <= BATCH_BYTES_MAX {
            return Ok(());
        }
        broken(Rule::Resources, format!("node {node} writes {bytes} bytes of entries at once"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::log_matching::tests::{batch, entry};
    use super::*;
    use bytes::Bytes;
    use rivven_cluster::raft::Content;

    #[test]
    fn resource_usage_above_its_bound_is_a_violation() {
        assert_eq!(Resources.settled(1, 10), Ok(()));
        assert!(Resources.settled(1, OUTPUTS_MAX + 1).is_err());
        assert_eq!(Resources.works(1, EFFORT_MAX), Ok(()));
        assert!(Resources.works(1, EFFORT_MAX + 1).is_err());
        let mut large = entry(2, 2, "");
        large.content = Content::Command(Bytes::from(vec![0; BATCH_BYTES_MAX + 1]));
        assert!(Resources.write(1, &batch(vec![large])).is_err());
    }
}
