//! Gossip queue: which updates are sent, how often, and in which order (SWIM §4.1).
//!
//! The queue does not store updates. It holds *members*, in doubly linked lists: one for each priority class and number
//! of transmissions. The content of an update is read from the table when it is sent. An outdated update is therefore
//! never sent, a member that changes twice needs one update, and the queue is never longer than the table. An empty
//! queue uses no memory per member.
//!
//! ```text
//!   failure class  sent 0 ─► a ─► b      sent 1 ─► c    …     a datagram takes what fits, from left to right;
//!   alive class    sent 0 ─► d           sent 3 ─► e    …     each update taken moves to the next list
//! ```
//!
//! Failures (Suspect, Dead, Left) have priority, because a suspicion that reaches the suspect one period earlier can
//! prevent a false positive. Within a class, the update with the fewest transmissions goes first, then the newest.
//! After `λ · ceil(log10(n + 1))` transmissions, an update has reached all members with high probability and leaves the
//! queue. Here n is the number of members, and λ the retransmit multiplier. Any remaining members learn the update through
//! [anti-entropy](super::sync).

use serde::{Deserialize, Serialize};

use super::member::State;
use super::table::{MemberIndex, Table};
use crate::base::primitives::to_usize;

/// Priority class of Suspect, Dead and Left updates, which are sent first.
const FAILURE_CLASS: usize = 0;
/// Priority class of Alive updates.
const ALIVE_CLASS: usize = 1;
const CLASS_COUNT: usize = 2;

/// Number of lists per class: one for each bit of a mask in `non_empty_lists`. It limits the transmissions of an update.
const LISTS_PER_CLASS: usize = 64;
/// Number of updates that may be skipped because they do not fit, before a datagram counts as full.
const SKIPPED_MAX: usize = 4;

/// Queue of updates to send.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct BroadcastQueue {
    /// The lists, indexed by class and then by the number of transmissions.
    lists: [Vec<List>; CLASS_COUNT],
    /// Links by member index. Members beyond the end are not queued.
    links: Vec<Link>,
    /// For each class, bit `n` is set if its list for `n` transmissions is not empty.
    non_empty_lists: [u64; CLASS_COUNT],
    /// Number of queued updates.
    length: usize,
}

#[derive(Clone, Copy, Default, Deserialize, Serialize)]
struct List {
    head: Option<MemberIndex>,
    tail: Option<MemberIndex>,
}

/// Identifies the list for the updates of one class that were sent `transmissions` times.
#[derive(Clone, Copy)]
struct ListId {
    class: usize,
    transmissions: usize,
}

impl ListId {
    /// Packs the ID into one byte, to keep a [`Link`] small.
    fn pack(self) -> u8 {
        u8::try_from(self.class * LISTS_PER_CLASS + self.transmissions).expect("there are 128 lists")
    }

    fn unpack(packed: u8) -> ListId {
        let packed = usize::from(packed);
        ListId { class: packed / LISTS_PER_CLASS, transmissions: packed % LISTS_PER_CLASS }
    }
}

#[derive(Clone, Copy)]
enum ListEnd {
    Front,
    Back,
}

/// Position of a member in the queue.
#[derive(Clone, Copy, Deserialize, Serialize)]
struct Link {
    previous: Option<MemberIndex>,
    next: Option<MemberIndex>,
    /// The packed [`ListId`] of its list, or [`NOT_QUEUED`] if no update about the member is queued.
    list: u8,
}

/// A value that no packed [`ListId`] has.
const NOT_QUEUED: u8 = u8::MAX;

impl Link {
    const UNLINKED: Link = Link { previous: None, next: None, list: NOT_QUEUED };
}

impl BroadcastQueue {
    pub(super) fn len(&self) -> usize {
        self.length
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    pub(super) fn is_queued(&self, member: MemberIndex) -> bool {
        self.list_of(member).is_some()
    }

    /// Returns the list that holds the update about a member, if one is queued.
    fn list_of(&self, member: MemberIndex) -> Option<ListId> {
        let link = self.links.get(member.as_usize())?;
        if link.list == NOT_QUEUED { None } else { Some(ListId::unpack(link.list)) }
    }

    /// Queues an update about a member, in front of all others of its class. It replaces an earlier one about the member.
    pub(super) fn enqueue(&mut self, table: &Table, member: MemberIndex) {
        self.unlink(member);
        if self.links.len() <= member.as_usize() {
            self.links.resize(table.index_bound(), Link::UNLINKED);
        }
        let list_id = ListId { class: class_of(table.entry(member).state), transmissions: 0 };
        self.link(member, list_id, ListEnd::Front);
    }

    /// Removes the update about a member from the queue.
    pub(super) fn remove(&mut self, member: MemberIndex) {
        self.unlink(member);
        self.free_links_if_empty();
    }

    /// Counts one transmission of an update, and removes the update after `transmissions_max` of them.
    pub(super) fn count_transmission(&mut self, member: MemberIndex, transmissions_max: u8) {
        let Some(list_id) = self.list_of(member) else { return };
        self.unlink(member);
        let transmissions = list_id.transmissions + 1;
        let must_send_again = transmissions < usize::from(transmissions_max).min(LISTS_PER_CLASS);
        if must_send_again {
            self.link(member, ListId { transmissions, ..list_id }, ListEnd::Back);
        }
        self.free_links_if_empty();
    }

    /// Selects the updates for a datagram: calls `try_add` for each in order of priority, and appends those for which it
    /// returns `true` to `selected`. Stops once more than [`SKIPPED_MAX`] have not fit.
    pub(super) fn select_updates(
        &self,
        selected: &mut Vec<MemberIndex>,
        mut try_add: impl FnMut(MemberIndex) -> bool,
    ) {
        let mut skipped_count = 0;
        for class in [FAILURE_CLASS, ALIVE_CLASS] {
            // This visits the non-empty lists, from the lowest bit to the highest.
            let mut unvisited_bits = self.non_empty_lists[class];
            while unvisited_bits != 0 {
                let transmissions = to_usize(unvisited_bits.trailing_zeros());
                unvisited_bits &= !(1 << transmissions);
                let mut cursor = self.lists[class][transmissions].head;
                while let Some(member) = cursor {
                    if try_add(member) {
                        selected.push(member);
                    } else {
                        skipped_count += 1;
                        if skipped_count > SKIPPED_MAX {
                            return;
                        }
                    }
                    cursor = self.links[member.as_usize()].next;
                }
            }
        }
    }

    /// Checks that each update in the lists is counted, and is about a member in the table.
    ///
    /// # Panics
    ///
    /// If that is not the case, which is a bug in this crate.
    pub(super) fn assert_invariants(&self, table: &Table) {
        let mut queued = Vec::new();
        let is_in_table = |member| table.find(table.entry(member).id()) == Some(member);
        // This walks all lists, and collects the members that are in the table.
        self.select_updates(&mut queued, is_in_table);
        assert_eq!(queued.len(), self.length, "each piece of news is about a member");
    }

    /// Inserts a member that is not queued at one end of a list.
    fn link(&mut self, member: MemberIndex, list_id: ListId, end: ListEnd) {
        let ListId { class, transmissions } = list_id;
        let lists = &mut self.lists[class];
        if lists.len() <= transmissions {
            lists.resize(transmissions + 1, List::default());
        }
        let list = &mut lists[transmissions];
        match end {
            ListEnd::Front => {
                self.links[member.as_usize()] =
                    Link { previous: None, next: list.head, list: list_id.pack() };
                match list.head.replace(member) {
                    Some(old_head) => self.links[old_head.as_usize()].previous = Some(member),
                    None => list.tail = Some(member),
                }
            }
            ListEnd::Back => {
                self.links[member.as_usize()] =
                    Link { previous: list.tail, next: None, list: list_id.pack() };
                match list.tail.replace(member) {
                    Some(old_tail) => self.links[old_tail.as_usize()].next = Some(member),
                    None => list.head = Some(member),
                }
            }
        }
        self.non_empty_lists[class] |= 1 << transmissions;
        self.length += 1;
    }

    /// Removes a member from its list, if it is queued.
    fn unlink(&mut self, member: MemberIndex) {
        let Some(ListId { class, transmissions }) = self.list_of(member) else { return };
        let Link { previous, next, .. } =
            core::mem::replace(&mut self.links[member.as_usize()], Link::UNLINKED);
        let list = &mut self.lists[class][transmissions];
        match previous {
            Some(previous) => self.links[previous.as_usize()].next = next,
            None => list.head = next,
        }
        match next {
            Some(next) => self.links[next.as_usize()].previous = previous,
            None => list.tail = previous,
        }
        if list.head.is_none() {
            self.non_empty_lists[class] &= !(1 << transmissions);
        }
        self.length -= 1;
    }

    /// Frees the links when the queue is empty, which it is most of the time.
    fn free_links_if_empty(&mut self) {
        if self.length == 0 {
            self.links = Vec::new();
        }
    }
}

fn class_of(state: State) -> usize {
    match state {
        State::Alive => ALIVE_CLASS,
        State::Suspect | State::Dead | State::Left => FAILURE_CLASS,
    }
}

#[cfg(test)]
mod tests {
    use super::super::epoch::Epoch;
    use super::super::member::Record;
    use super::*;
    use crate::base::id::NodeId;
    use crate::base::rng::Seed;

    fn world(members: u64) -> (Table, BroadcastQueue, Vec<MemberIndex>) {
        let record = |id| Record {
            id: NodeId::new(id).unwrap(),
            epoch: Epoch::new(1),
            address: "10.0.0.1:7".parse().unwrap(),
            boot: 1,
            zone: 0,
            metadata_version: 0,
            metadata_hash: 0,
        };
        let mut draws = Seed::new(1).stream("order", 0);
        let mut table = Table::new(&record(100));
        let places = (1..=members).map(|id| table.insert(&record(id), State::Alive, 0, &mut draws)).collect();
        (table, BroadcastQueue::default(), places)
    }

    fn offered(queue: &BroadcastQueue, room: usize) -> Vec<MemberIndex> {
        let mut selected = Vec::new();
        let mut left = room;
        queue.select_updates(&mut selected, |_| {
            left = left.saturating_sub(1);
            left + 1 > 1 || room == usize::MAX
        });
        selected
    }

    #[test]
    fn newest_and_least_transmitted_updates_go_first() {
        let (table, mut queue, members) = world(3);
        for member in &members {
            queue.enqueue(&table, *member);
        }
        assert_eq!(offered(&queue, usize::MAX), [members[2], members[1], members[0]]);
        queue.count_transmission(members[2], 4);
        assert_eq!(offered(&queue, usize::MAX), [members[1], members[0], members[2]]);
        queue.enqueue(&table, members[2]);
        assert_eq!(offered(&queue, usize::MAX), [members[2], members[1], members[0]]);
    }

    #[test]
    fn failure_updates_go_before_alive_updates() {
        let (mut table, mut queue, members) = world(2);
        queue.enqueue(&table, members[0]);
        let mut draws = Seed::new(1).stream("order", 0);
        table.set_state_and_epoch(members[0], State::Suspect, Epoch::new(1), 0, &mut draws);
        queue.enqueue(&table, members[0]);
        queue.enqueue(&table, members[1]);
        assert_eq!(offered(&queue, usize::MAX), members);
        assert_eq!(queue.len(), 2);
    }

    #[test]
    fn update_is_dropped_after_retransmit_limit() {
        let (table, mut queue, members) = world(1);
        queue.enqueue(&table, members[0]);
        for left in (0..4).rev() {
            assert_eq!(offered(&queue, usize::MAX), members);
            queue.count_transmission(members[0], 4);
            assert_eq!(queue.len(), usize::from(left > 0));
        }
        assert!(!queue.is_queued(members[0]));
    }
}
