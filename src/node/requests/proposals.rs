//! Proposals at the leader, from their admission until their entries are applied and their callers answered.

use std::collections::BTreeMap;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use super::origin::Origin;
use super::queue::Queue;
use crate::id::{LogIndex, NodeId, RequestId, Term};
use crate::knobs::Knob;
use crate::node::context::Context;
use crate::node::features::holds_proposals_until;
use crate::node::part::Part;
use crate::node::{CallId, Message, Rejection, Reply};
use crate::raft::{self, Decline, Position};
use crate::session::{Applied, Proposal};
use crate::time::Instant;

/// Maximum number of command bytes in one proposal, unless a single command is larger.
const PROPOSAL_BYTES_MAX: usize = 1024 * 1024;

/// Proposals in progress.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Proposals {
    pub(in crate::node) queued: Queue,
    /// Appended proposals by index, with the term in which they were appended.
    appended: BTreeMap<LogIndex, (Term, RequestId)>,
    last_foreign: u64,
    /// Nodes that wait for an answer, by the request ID that their proposal has here.
    foreign: BTreeMap<RequestId, (NodeId, CallId)>,
}

impl Proposals {
    /// Returns the request ID under which the proposal of another node is answered.
    pub(in crate::node) fn assign_id(&mut self, from: NodeId, call: CallId) -> RequestId {
        self.last_foreign += 1;
        let id = Origin::Peer.id(self.last_foreign);
        self.foreign.insert(id, (from, call));
        id
    }

    pub(in crate::node) fn under_way(&self) -> usize {
        self.queued.len() + self.appended.len()
    }

    /// Requests -> raft: proposes all commands that wait, if it is time to append them, in as few proposals as possible.
    ///
    /// Raft accepts or declines each proposal as a whole, by its limit on uncommitted bytes. So a proposal has at
    /// most [`PROPOSAL_BYTES_MAX`], unless a single command is larger.
    pub(in crate::node) fn propose_queued(&mut self, cx: &mut Context) {
        if holds_proposals_until(cx).is_some() {
            return;
        }
        let in_flight = self.appended.len();
        let Some((queued, length)) = self.queued.take_due(cx.now, in_flight) else { return };
        let time = cx.cluster_time();
        // The entries share one allocation, because the log also keeps them together. Only a large burst needs more.
        let mut buffer = BytesMut::with_capacity(length.min(2 * PROPOSAL_BYTES_MAX));
        let mut chunk = Vec::new();
        let mut bytes = 0;
        for (id, proposal) in queued {
            if let Some(objection) = objection_to(cx, &proposal) {
                self.answer(cx, id, objection);
                continue;
            }
            let command = proposal.seal_into(&mut buffer, time);
            if bytes + command.len() > Knob::CommandBatchBytes.or(PROPOSAL_BYTES_MAX) && !chunk.is_empty() {
                cx.handle_raft(raft::Input::Propose(core::mem::take(&mut chunk)));
                bytes = 0;
            }
            bytes += command.len();
            chunk.push(raft::Proposal { id, command });
        }
        if !chunk.is_empty() {
            cx.handle_raft(raft::Input::Propose(chunk));
        }
    }

    pub(in crate::node) fn note_appended(&mut self, cx: &mut Context, first: Position, ids: Vec<RequestId>) {
        let mut index = first.index;
        for id in ids {
            self.appended.insert(index, (first.term, id));
            cx.stats.appended += 1;
            index = index.next();
        }
    }

    pub(in crate::node) fn decline(&mut self, cx: &mut Context, ids: &[RequestId], reason: Decline) {
        for id in ids {
            let rejection = match reason {
                Decline::NotLeader => cx.not_leader(),
                Decline::Busy => Rejection::Busy,
                Decline::Change(error) => Rejection::Change(error),
            };
            let reply = cx.reject(rejection);
            self.answer(cx, *id, reply);
        }
    }

    /// Answers the caller that waits for this entry, if there is one.
    pub(in crate::node) fn answer_proposal(
        &mut self,
        cx: &mut Context,
        at: Position,
        applied: Option<Applied>,
    ) {
        let Some((term, id)) = self.appended.remove(&at.index) else { return };
        let reply = match applied {
            Some(applied) if term == at.term => {
                let reply = reply_to(cx, applied);
                cx.replies.bounded(reply).unwrap_or_else(|| cx.unknown())
            }
            // Another leader's entry has replaced this proposal.
            Some(_) | None => cx.unknown(),
        };
        self.answer(cx, id, reply);
    }

    /// Answers a request of a caller of this node, or of another node that has forwarded it.
    pub(in crate::node) fn answer(&mut self, cx: &mut Context, id: RequestId, reply: Reply) {
        match self.foreign.remove(&id) {
            Some((node, call)) => {
                cx.send_to(node, Message::Forwarded { call, reply: Box::new(reply) });
            }
            None => cx.reply(id, reply),
        }
    }
}

impl Part for Proposals {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        self.queued.deadline().map(|due| holds_proposals_until(cx).unwrap_or(due))
    }

    /// The drain after the timeout proposes the commands that are due.
    fn handle_timeout(&mut self, _: &mut Context) {}

    /// A former leader does not know whether its entries will be committed.
    fn handle_not_leading(&mut self, cx: &mut Context) {
        let appended = core::mem::take(&mut self.appended);
        for (_, id) in appended.into_values() {
            let reply = cx.unknown();
            self.answer(cx, id, reply);
        }
        for (id, _) in self.queued.take() {
            let reply = cx.reject(Rejection::NotLeader { leader: None, address: None });
            self.answer(cx, id, reply);
        }
    }
}

/// Returns the answer to a metadata command that must not enter the log, or `None` if it may.
fn objection_to(cx: &Context, proposal: &Proposal) -> Option<Reply> {
    let Proposal::Metadata(command) = proposal else { return None };
    let refusal = cx.metadata().judge(command).err()?;
    let term = cx.standing().map_or(Term::default(), |standing| standing.term);
    let at = Position { index: cx.applied, term };
    Some(Reply::Ordered { at, answer: Box::new(Err(refusal)) })
}

fn reply_to(cx: &mut Context, applied: Applied) -> Reply {
    match applied {
        Applied::Answered { at, answer, .. } => Reply::Done { at, answer },
        Applied::Opened(session) => Reply::Opened { session },
        Applied::Expired => Reply::Expired,
        Applied::Metadata(ordered) => Reply::Ordered { at: ordered.at, answer: Box::new(ordered.answer) },
        Applied::Listed(..) | Applied::Malformed => cx.unknown(),
    }
}
