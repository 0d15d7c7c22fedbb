//! Admits read-only requests, and produces their replies from the state machine and the parts in turn.

use crate::id::{LogIndex, RequestId};
use crate::node::requests::replies::Question;
use crate::node::state::State;
use crate::node::{Event, Node, Rejection, Reply};
use crate::state_machine::{StateMachine, catch_panic};

/// Maximum number of answers that are made at a time.
const ANSWERS_AT_ONCE: usize = 64;
/// Number of bytes in these answers after which no other one is made at the same time.
const BYTES_AT_ONCE: usize = 64 * 1024;

impl<S: StateMachine> Node<S> {
    pub(super) fn handle_query(&mut self, id: RequestId, query: Question) {
        match self.admit_question(&query) {
            Ok(()) => self.state.reads.queue(id, query),
            Err(rejection) => self.cx.refuse_request(id, rejection),
        }
    }

    /// Queues a request that this node can answer from its current state, or rejects it if too many wait.
    pub(super) fn queue_question(&mut self, id: RequestId, question: Question) {
        match self.admit_question(&question) {
            Ok(()) => self.cx.replies.push(id, question),
            Err(rejection) => self.cx.refuse_request(id, rejection),
        }
    }

    /// Checks that this node can answer a request, and that not too many wait.
    fn admit_question(&self, question: &Question) -> Result<(), Rejection> {
        if self.cx.raft.is_none() && !matches!(question, Question::Status) {
            return Err(Rejection::NotFormed);
        }
        let State { reads, metadata_cache, .. } = &self.state;
        let elsewhere = (reads.waiting() + metadata_cache.readers.len(), reads.waiting_bytes());
        self.cx
            .replies
            .has_room(question, elsewhere, &self.cx.config.limits)
            .then_some(())
            .ok_or(Rejection::Busy)
    }

    /// Makes the next answers, unless this turn has reached its limit.
    ///
    /// Before each call, the node checks whether any of its parts has something to do. That takes as long as a short
    /// answer, so a call makes more than one.
    pub(in crate::node) fn answer_some(&mut self) {
        let enough = self.cx.replies.made_bytes.saturating_add(BYTES_AT_ONCE);
        for _ in 0..ANSWERS_AT_ONCE {
            if !self.answer_next() || self.cx.replies.made_bytes >= enough {
                return;
            }
        }
    }

    /// Makes one answer. Returns `false` if no request waits, or if this turn has reached its limit.
    fn answer_next(&mut self) -> bool {
        if self.cx.replies.made_bytes >= self.cx.config.limits.answer_bytes_per_turn.max(1) {
            return false;
        }
        let Some((id, question)) = self.cx.replies.take() else { return false };
        let reply = match question {
            Question::State(query) => self.query(&query),
            Question::Metadata => {
                let State { metadata_cache, control, watchers, .. } = &mut self.state;
                let Some(state) = metadata_cache.encoded(&self.cx, control, watchers, id) else {
                    return true;
                };
                Reply::Metadata { applied: self.cx.applied, state }
            }
            Question::News { after } => self.state.watchers.news(&mut self.cx, after),
            Question::Status => Reply::Status(Box::new(self.status())),
            Question::Entries { from, limit } => self.entries(from, limit),
            Question::Answered(reply) => *reply,
        };
        self.cx.replies.made_bytes = self.cx.replies.made_bytes.saturating_add(reply.bulk().max(1));
        self.cx.reply(id, reply);
        true
    }

    /// Executes a query. It cannot change the state, so its panic fails only the query.
    fn query(&mut self, query: &[u8]) -> Reply {
        self.tap.asks();
        match catch_panic(|| self.state_machine.query(query)) {
            Ok(answer) => {
                self.tap.answer(&answer);
                Reply::Answer { applied: self.cx.applied, answer }
            }
            Err(reason) => {
                self.tap.panicked(&reason);
                self.cx.event(Event::QueryPanicked { reason: reason.clone() });
                self.cx.reject(Rejection::QueryPanicked(reason))
            }
        }
    }

    fn entries(&mut self, from: LogIndex, limit: u32) -> Reply {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let Some(raft) = &self.cx.raft else { return self.cx.reject(Rejection::NotFormed) };
        // At least one entry is returned, or a reader would never get past a large one.
        let entries = raft.committed_entries_within(from, limit, self.cx.config.limits.entries_bytes_max);
        Reply::Entries(entries)
    }

    /// Answers all waiting requests when the node halts, most of them with a rejection.
    pub(in crate::node) fn abandon_answers(&mut self) {
        while let Some((id, question)) = self.cx.replies.take() {
            let reply = match question {
                Question::Answered(reply) => *reply,
                Question::State(_)
                | Question::Metadata
                | Question::News { .. }
                | Question::Status
                | Question::Entries { .. } => self.cx.reject(Rejection::Halted),
            };
            self.cx.reply(id, reply);
        }
    }
}

#[cfg(test)]
mod tests;
