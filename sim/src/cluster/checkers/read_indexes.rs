//! Raft thesis §6.4: a read index covers every entry that was committed when the read began.
//!
//! A client notices a stale read only if the missing entry has changed what it reads. This checker compares each read index,
//! and each applied index at which a read is answered, with the commit index of the whole cluster.

use rivven_cluster::id::{LogIndex, RequestId};
use rivven_cluster::node::{CallId, Input, Message, Output, Reply, Request};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Remembers the commit index of the cluster at the start of each read.
#[derive(Default)]
pub struct ReadIndexes {
    /// Commit index when each read of a client arrived, by node and request.
    commit_at_client_read: SortedMap<(u64, RequestId), LogIndex>,
    /// Commit index when a follower first sent each of its requests for a read index.
    commit_at_follower_request: SortedMap<CallId, LogIndex>,
}

impl ReadIndexes {
    /// Records that a process of `node` started. The reads of its previous process are never answered.
    pub fn on_start(&mut self, node: u64) {
        self.commit_at_client_read.retain(|(owner, _), _| *owner != node);
    }

    /// Records an input of `node`. `commit_index` is the highest commit index of any node.
    pub fn on_input(&mut self, node: u64, input: &Input, commit_index: LogIndex) {
        if let Input::Request { id, request: Request::Query { .. } | Request::Metadata, .. } = input {
            self.commit_at_client_read.insert((node, *id), commit_index);
        }
    }

    /// Checks an output of `node`. `commit_index` is the highest commit index of any node.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other output concerns reads")]
    pub fn on_output(&mut self, node: u64, output: &Output, commit_index: LogIndex) -> Verdict {
        match output {
            // A readiness probe uses the same message, but serves no read.
            Output::Send { message: message @ Message::ReadIndex(call_id), .. } if !message.is_probe() => {
                self.commit_at_follower_request.entry(*call_id).or_insert(commit_index);
                Ok(())
            }
            Output::Send {
                message: Message::ReadIndexAt { call: call_id, index: Some(read_index) }, ..
            } => {
                let Some(commit_at_start) = self.commit_at_follower_request.get(call_id) else {
                    return Ok(());
                };
                check_not_stale(node, "grants the read index", *read_index, *commit_at_start)
            }
            Output::Reply { id, reply: Reply::Answer { applied, .. } | Reply::Metadata { applied, .. } } => {
                let Some(commit_at_start) = self.commit_at_client_read.remove(&(node, *id)) else {
                    return Ok(());
                };
                check_not_stale(node, "answers a read at index", *applied, commit_at_start)
            }
            _ => Ok(()),
        }
    }
}

/// Checks the index at which `node` serves a read. `action` describes how it does so, for the violation.
fn check_not_stale(node: u64, action: &str, served_index: LogIndex, commit_at_start: LogIndex) -> Verdict {
    if served_index >= commit_at_start {
        return Ok(());
    }
    violated(
        Rule::ReadIndexes,
        format!(
            "node {node} {action} {served_index}, but {commit_at_start} was committed before the read began"
        ),
    )
}

#[cfg(test)]
mod tests {
    use rivven_cluster::node::Caller;

    use super::*;

    #[test]
    fn answer_from_before_the_commit_index_is_a_violation() {
        let passes = |applied| {
            let mut checker = ReadIndexes::default();
            let id = RequestId::new(1);
            checker.on_input(
                1,
                &Input::Request { id, from: Caller::Client, request: Request::Metadata },
                LogIndex::new(5),
            );
            let reply = Reply::Answer { applied: LogIndex::new(applied), answer: "".into() };
            checker.on_output(1, &Output::Reply { id, reply }, LogIndex::new(9)).is_ok()
        };
        assert_eq!([passes(5), passes(4)], [true, false]);
    }
}
