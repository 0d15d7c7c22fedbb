//! Draws messages, snapshots and durable states near the state of a member, which must reject the invalid ones.

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::machine::Machine;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{
    BIRTH, Ballot, Body, Content, Entry, Input, Message, Output, Position, Verdict, admit_first_snapshot,
};

use super::group::Group;
use super::marks::Mark;
use super::member::Member;
use super::memberships::{DecodedMembership, random_change, random_decoded_membership};
use crate::kit::runtime::choice::pick;

/// Highest index and term that a peer may send.
const INDEX_AND_TERM_MAX: u64 = 1 << 60;
/// An increase of the term that exceeds what a member accepts in one message.
const EXCESSIVE_TERM_JUMP: u64 = 1 << 21;
/// Length of a context that cannot be decoded. The context of a heartbeat names a ReadIndex round, or is empty.
const MALFORMED_CONTEXT_BYTES: usize = 1;
/// Length of a context that can be decoded.
const VALID_CONTEXT_BYTES: usize = 24;

impl Group {
    /// Checks that a random member rejects a drawn snapshot, durable state or message if it is invalid.
    pub(super) fn offer_invalid_input(&mut self) {
        let member_index = self.draw_below(self.members.len());
        self.drain_outputs(member_index);
        match self.draw_below(8) {
            0 => self.check_snapshot_admission(member_index),
            1 => self.check_start_from_damaged_disk(member_index),
            _ => self.offer_message(member_index),
        }
    }

    /// Draws a number that is mostly close to `value`.
    fn number_near(&mut self, value: u64) -> u64 {
        let successor = value.saturating_add(1);
        *pick(
            &mut self.rng,
            &[0, 1, value.saturating_sub(1), value, value, value, value, successor, successor, u64::MAX],
        )
    }

    fn position_near(&mut self, position: Position) -> Position {
        Position {
            index: LogIndex::new(self.number_near(position.index.value())),
            term: Term::new(self.number_near(position.term.value())),
        }
    }

    /// Draws a position that is mostly close to the last index and the term of a member.
    fn random_position(&mut self, member_index: usize) -> Position {
        let raft = &self.members[member_index].raft;
        self.position_near(Position { index: raft.indexes().last, term: raft.standing().term })
    }

    /// Draws a message, and checks that the member rejects it if it is invalid. A plausible message is a forgery, and is
    /// delivered only in runs that allow forgeries.
    fn offer_message(&mut self, member_index: usize) {
        let from = pick(&mut self.rng, &self.members).id;
        let body = self.random_body(member_index);
        let member = &self.members[member_index];
        let soft_state = member.raft.standing();
        let state_before = (soft_state, member.raft.indexes());
        let term_jump = *pick(&mut self.rng, &[0, 0, 0, 1, EXCESSIVE_TERM_JUMP]);
        let is_far_ahead = term_jump == EXCESSIVE_TERM_JUMP;
        let message = Message { to: member.id, term: Term::new(soft_state.term.value() + term_jump), body };
        let is_non_member = !member.raft.membership().contains(from);
        let is_invalid = if is_far_ahead {
            // A message far ahead raises the receiver's term if it comes from a member, or is a heartbeat of a possible
            // leader. Any other message must have no effect.
            is_non_member && !matches!(message.body, Body::Heartbeat { .. })
        } else {
            from == member.id || is_impossible(&message, member)
        };
        if is_invalid {
            self.pass_input(member_index, Input::Message { from, message: message.clone() });
            let raft = &mut self.members[member_index].raft;
            assert!(matches!(raft.poll(), Some(Output::Refused { .. })), "{message:?} is accepted");
            assert_eq!((raft.standing(), raft.indexes()), state_before, "a rejected message has an effect");
            self.marks.add(Mark::RejectedMessage, 1);
        } else if self.allows_forgery && !is_far_ahead {
            self.has_forged_message = true;
            self.pass_input(member_index, Input::Message { from, message });
        }
        self.drain_outputs(member_index);
    }

    fn random_body(&mut self, member_index: usize) -> Body {
        let position = self.random_position(member_index);
        let commit_position = self.random_position(member_index);
        let is_leadership_transfer = self.rng.chance(1, 2);
        let ballot = Ballot { last: position, commit: commit_position, transfer: is_leadership_transfer };
        let verdict = Verdict { granted: self.rng.chance(1, 2), commit: commit_position };
        let context_bytes = *pick(&mut self.rng, &[0, MALFORMED_CONTEXT_BYTES, VALID_CONTEXT_BYTES]);
        let context = Bytes::from(vec![0; context_bytes]);
        let commit = commit_position.index;
        match self.draw_below(13) {
            0 => Body::AppendAccepted { index: position.index, commit },
            1 => Body::AppendRejected {
                index: self.random_position(member_index).index,
                hint: position,
                commit,
            },
            2 => Body::Vote(ballot),
            3 => Body::PreVote(ballot),
            4 => Body::VoteResponse(verdict),
            5 => Body::PreVoteResponse(verdict),
            6 => Body::Heartbeat { commit, context },
            7 => Body::HeartbeatResponse { commit, context },
            8 => Body::TimeoutNow,
            _ => {
                let mut entries = Vec::new();
                let entry_count = self.rng.below(3);
                for distance in 1..=entry_count {
                    let index = LogIndex::new(position.index.value().wrapping_add(distance));
                    let content = Content::Change(random_change(&mut self.rng, to_u64(self.members.len())));
                    entries.push(Entry { at: self.position_near(Position { index, ..position }), content });
                }
                Body::Append { previous: position, commit, entries }
            }
        }
    }

    /// Checks whether a member would admit a drawn snapshot: as its first state when it joins, and from its current leader.
    fn check_snapshot_admission(&mut self, member_index: usize) {
        let position = self.random_position(member_index);
        // The term in which the snapshot is sent.
        let term = self.random_position(member_index).term;
        let DecodedMembership { membership, is_consistent } = random_decoded_membership(&mut self.rng);
        let Member { id, raft, .. } = &self.members[member_index];
        // The log of a new group begins at `BIRTH`.
        let has_valid_index = BIRTH.index < position.index && position.index.value() <= INDEX_AND_TERM_MAX;
        let has_valid_terms =
            (BIRTH.term..=term).contains(&position.term) && term.value() <= INDEX_AND_TERM_MAX;
        let has_valid_membership = is_consistent && membership.contains(*id);
        let is_valid = has_valid_index && has_valid_terms && has_valid_membership;
        // A node joins as a learner.
        let can_join = is_valid && !membership.is_voter(*id);
        let admission = admit_first_snapshot(*id, term, position, &membership);
        assert_eq!(
            admission.is_ok(),
            can_join,
            "first snapshot at {position:?} in {term} with {membership:?}"
        );
        let Some(leader) = raft.standing().leader else { return };
        let is_from_current_leader = leader != *id && term == raft.standing().term;
        let is_admissible = is_valid && is_from_current_leader;
        // Between the commit index and the last index, either result is allowed.
        if raft.admit_snapshot(leader, term, position, &membership).is_ok() {
            assert!(
                is_admissible && position.index > raft.indexes().commit,
                "snapshot at {position:?} is admitted: {raft:?}"
            );
        } else {
            assert!(
                !is_admissible || position.index <= raft.indexes().last,
                "snapshot at {position:?} is rejected: {raft:?}"
            );
        }
    }

    /// Changes one value in a copy of a disk. A member must start from the copy exactly if it is still consistent.
    fn check_start_from_damaged_disk(&mut self, member_index: usize) {
        let Member { id, now, .. } = self.members[member_index];
        let mut disk = self.members[member_index].disk.clone();
        let mut is_membership_consistent = true;
        match self.draw_below(5) {
            0 => {
                let decoded = random_decoded_membership(&mut self.rng);
                disk.snapshot.membership = decoded.membership;
                is_membership_consistent = decoded.is_consistent;
            }
            1 => disk.hard_state.commit = self.random_position(member_index).index,
            2 => disk.hard_state.term = self.random_position(member_index).term,
            _ => {
                // Move one entry, or the snapshot if the draw is past the last entry.
                let entry_index = self.draw_below(disk.entries.len() + 1);
                let position = match disk.entries.get_mut(entry_index) {
                    Some(entry) => &mut entry.at,
                    None => &mut disk.snapshot.at,
                };
                *position = self.position_near(*position);
            }
        }
        let has_valid_snapshot_index = disk.snapshot.at.index.value() <= INDEX_AND_TERM_MAX;
        let has_valid_log = match last_position(disk.snapshot.at, &disk.entries) {
            Some(last) => disk.hard_state.commit <= last.index && last.term <= disk.hard_state.term,
            None => false,
        };
        let is_or_was_member = disk.snapshot.membership.has_known(id);
        let is_valid =
            is_membership_consistent && has_valid_snapshot_index && has_valid_log && is_or_was_member;
        assert_eq!(disk.clone().check(id).is_ok(), is_valid, "recovery from {disk:?}");
        if is_valid {
            let boot_number = 1;
            Member::start(id, boot_number, disk, now, &self.settings).raft.assert_invariants();
        } else {
            self.marks.add(Mark::RejectedState, 1);
        }
    }
}

/// Returns whether a message contradicts itself or the state of its receiver. Its term must be at least the receiver's.
fn is_impossible(message: &Message, receiver: &Member) -> bool {
    // Only the position before the first entry has the index 0 or the term 0, and it has both.
    let is_malformed = |position: &Position| (position.index.value() == 0) != (position.term.value() == 0);
    let last_index = receiver.raft.indexes().last;
    let is_beyond_leader_log = |index: &LogIndex| receiver.is_leader() && *index > last_index;
    match &message.body {
        Body::Append { previous, entries, .. } => {
            let Some(last) = last_position(*previous, entries) else { return true };
            let has_malformed_position =
                is_malformed(previous) || entries.iter().any(|entry| is_malformed(&entry.at));
            has_malformed_position || last.term > message.term || last.index.value() > INDEX_AND_TERM_MAX
        }
        Body::AppendAccepted { index, commit } => is_beyond_leader_log(index) || is_beyond_leader_log(commit),
        Body::AppendRejected { index, hint, .. } => {
            let is_hint_in_range = (LogIndex::new(1)..=*index).contains(&hint.index);
            !is_hint_in_range || hint.term > message.term
        }
        Body::Vote(ballot) | Body::PreVote(ballot) => {
            is_malformed(&ballot.last) || is_malformed(&ballot.commit)
        }
        Body::VoteResponse(verdict) | Body::PreVoteResponse(verdict) => is_malformed(&verdict.commit),
        Body::Heartbeat { commit, context } => {
            *commit > last_index || context.len() == MALFORMED_CONTEXT_BYTES
        }
        Body::HeartbeatResponse { commit, .. } => is_beyond_leader_log(commit),
        Body::TimeoutNow => message.term != receiver.raft.standing().term,
    }
}

/// Returns the last position of a log whose `entries` follow `start`, or `None` if it has a gap or a decreasing term.
fn last_position(start: Position, entries: &[Entry]) -> Option<Position> {
    let mut last = start;
    for entry in entries {
        let has_next_index = last.index.value().checked_add(1) == Some(entry.at.index.value());
        if !has_next_index || entry.at.term < last.term {
            return None;
        }
        last = entry.at;
    }
    Some(last)
}
