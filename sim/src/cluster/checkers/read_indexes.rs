//! Raft thesis §6.4: a read index covers every entry that was committed when the read began.
//!
//! A client notices a stale read only if the missing entry has changed what it reads. This checker compares each read index,
//! and each applied index at which a read is answered, with the commit index of the whole cluster.

use rivven_cluster::id::{LogIndex, RequestId};
use rivven_cluster::node::{CallId, Input, Message, Output, Reply, Request};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// Remembers the commit index of the cluster at the start of each read.
#[derive(Default)]
pub struct ReadIndexes {
    /// Commit index at the arrival of each read, by node and request.
    commit_at_client_read: SortedMap<(u64, RequestId), LogIndex>,
    /// The same for the requests for a read index that followers send.
    commit_at_follower_request: SortedMap<CallId, LogIndex>,
}

impl ReadIndexes {
    /// Records that a process of `node` started. Its requests have new IDs.
    pub fn on_start(&mut self, node: u64) {
        self.commit_at_client_read.retain(|(owner, _), _| *owner != node);
    }

    /// Records an input of `node`. `commit_index` is the highest commit index of any node.
    pub fn on_input(&mut self, node: u64, input: &Input, commit_index: LogIndex) {
        if let Input::Request { id, request: Request::Query { .. } | Request::Metadata, .. } = input {
            self.commit_at_client_read.insert((node, *id), commit_index);
        }
    }

    /// Checks an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other output concerns reads")]
    pub fn on_output(&mut self, node: u64, output: &Output, commit_index: LogIndex) -> Verdict {
        let (commit_at_start, served_index, action) = match output {
            Output::Send { message: message @ Message::ReadIndex(call), .. } if !message.is_probe() => {
                self.commit_at_follower_request.entry(*call).or_insert(commit_index);
                return Ok(());
            }
            Output::Send { message: Message::ReadIndexAt { call, index }, .. } => {
                (self.commit_at_follower_request.get(call).copied(), *index, "grants the read index")
            }
            Output::Reply { id, reply: Reply::Answer { applied, .. } | Reply::Metadata { applied, .. } } => {
                (self.commit_at_client_read.remove(&(node, *id)), Some(*applied), "answers a read at index")
            }
            _ => return Ok(()),
        };
        if let Some(commit_at_start) = commit_at_start
            && let Some(served_index) = served_index
            && served_index < commit_at_start
        {
            return broken(
                Rule::ReadIndexes,
                format!(
                    "node {node} {action} {served_index}, but {commit_at_start} was committed before the read began"
                ),
            );
        }
        Ok(())
    }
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
