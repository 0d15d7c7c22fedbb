//! Gossip queue: which updates are sent, how often, and in which order (SWIM §4.1).
//!
//! The queue does not store updates. It holds *members*, in lists by the number of times that the update about each was
//! sent, and reads the content of an update from the table when it sends it. An outdated update is therefore never
//! sent, a member that changes twice needs one update, and the queue is never longer than the table. An empty queue
//! uses no memory per member.
//!
//! ```text
//!   bad news   sent 0 ─► a ─► b      sent 1 ─► c    …     a datagram takes what fits, from left to right;
//!   good news  sent 0 ─► d           sent 3 ─► e    …     each update taken moves to the next list
//! ```
//!
//! Bad news (Suspect, Dead, Left) has priority, because a suspicion that reaches the suspect one period earlier can
//! prevent a false positive. Within a class, the update with the fewest transmissions goes first, then the newest.
//! After `λ · ceil(log10(n + 1))` transmissions, an update has reached all members with high probability and leaves the
//! queue. Any remaining members learn it through [anti-entropy](super::sync).

use serde::{Deserialize, Serialize};

use super::member::State;
use super::table::{MemberIndex, Table};
use crate::base::primitives::to_usize;

/// Number of lists per class. The maximum number of transmissions of an update is below it.
const LISTS_PER_CLASS: usize = 64;
/// Number of updates that may be skipped because they do not fit, before a datagram counts as full.
const SKIPPED_MAX: usize = 4;

/// Queue of updates to send.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct BroadcastQueue {
    /// Lists of each class, by the number of transmissions.
    lists: [Vec<List>; 2],
    /// Links by member index. Members beyond the end are not queued.
    links: Vec<Link>,
    /// For each class, bit `n` is set if its list for `n` transmissions is not empty.
    non_empty_lists: [u64; 2],
    /// Number of queued updates.
    length: usize,
}

#[derive(Clone, Copy, Default, Deserialize, Serialize)]
struct List {
    head: Option<MemberIndex>,
    tail: Option<MemberIndex>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum ListEnd {
    Front,
    Back,
}

/// Position of a member in the queue.
#[derive(Clone, Copy, Deserialize, Serialize)]
struct Link {
    previous: Option<MemberIndex>,
    next: Option<MemberIndex>,
    /// Number of its list, as [`list_number_of`] returns it. [`NOT_QUEUED`] if no update about the member is queued.
    list: u8,
}

const NOT_QUEUED: u8 = u8::MAX;

impl Link {
    const NONE: Link = Link { previous: None, next: None, list: NOT_QUEUED };
}

impl BroadcastQueue {
    pub(super) fn len(&self) -> usize {
        self.length
    }

    pub(super) fn is_queued(&self, member: MemberIndex) -> bool {
        self.queue_position(member).is_some()
    }

    /// Returns the class of a queued update and the number of its transmissions.
    fn queue_position(&self, member: MemberIndex) -> Option<(usize, usize)> {
        let link = self.links.get(member.as_usize())?;
        (link.list != NOT_QUEUED).then(|| class_and_transmissions(link.list))
    }

    /// Queues an update about a member, in front of all others of its class.
    pub(super) fn enqueue(&mut self, table: &Table, member: MemberIndex) {
        self.unlink(member);
        if self.links.len() <= member.as_usize() {
            self.links.resize(table.index_bound(), Link::NONE);
        }
        let transmissions = 0;
        self.link(member, class_of(table.entry(member).state), transmissions, ListEnd::Front);
    }

    /// Removes the update about a member from the queue.
    pub(super) fn remove(&mut self, member: MemberIndex) {
        self.unlink(member);
        self.free_links_if_empty();
    }

    /// Counts one transmission of an update, and removes the update after `transmissions_max` of them.
    pub(super) fn count_transmission(&mut self, member: MemberIndex, transmissions_max: u8) {
        let Some((class, transmissions)) = self.queue_position(member) else { return };
        self.unlink(member);
        if transmissions + 1 < usize::from(transmissions_max).min(LISTS_PER_CLASS) {
            self.link(member, class, transmissions + 1, ListEnd::Back);
        }
        self.free_links_if_empty();
    }

    /// Offers updates in order, and adds those that `try_add` takes to `selected`. Stops after too many were
    /// declined.
    pub(super) fn select_updates(
        &self,
        selected: &mut Vec<MemberIndex>,
        mut try_add: impl FnMut(MemberIndex) -> bool,
    ) {
        let mut skipped_count = 0;
        for class in [FAILURE_CLASS, ALIVE_CLASS] {
            let mut remaining_lists = self.non_empty_lists[class];
            while remaining_lists != 0 {
                let transmissions = to_usize(remaining_lists.trailing_zeros());
                // This clears the lowest bit that is set.
                remaining_lists &= remaining_lists - 1;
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
        self.select_updates(&mut queued, |member| table.find(table.entry(member).id()) == Some(member));
        assert_eq!(queued.len(), self.length, "each piece of news is about a member");
    }

    fn link(&mut self, member: MemberIndex, class: usize, transmissions: usize, end: ListEnd) {
        let lists = &mut self.lists[class];
        if lists.len() <= transmissions {
            lists.resize(transmissions + 1, List::default());
        }
        let list = &mut lists[transmissions];
        let list_number = list_number_of(class, transmissions);
        if end == ListEnd::Front {
            self.links[member.as_usize()] = Link { previous: None, next: list.head, list: list_number };
            match list.head.replace(member) {
                Some(old_head) => self.links[old_head.as_usize()].previous = Some(member),
                None => list.tail = Some(member),
            }
        } else {
            self.links[member.as_usize()] = Link { previous: list.tail, next: None, list: list_number };
            match list.tail.replace(member) {
                Some(old_tail) => self.links[old_tail.as_usize()].next = Some(member),
                None => list.head = Some(member),
            }
        }
        self.non_empty_lists[class] |= 1 << transmissions;
        self.length += 1;
    }

    fn unlink(&mut self, member: MemberIndex) {
        let Some((class, transmissions)) = self.queue_position(member) else { return };
        let Link { previous, next, .. } = core::mem::replace(&mut self.links[member.as_usize()], Link::NONE);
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

    /// Releases the links when the queue is empty, which it is most of the time.
    fn free_links_if_empty(&mut self) {
        if self.length == 0 {
            self.links = Vec::new();
        }
    }
}

/// Class of Suspect, Dead and Left updates, which are sent first.
const FAILURE_CLASS: usize = 0;
/// Class of Alive updates.
const ALIVE_CLASS: usize = 1;

fn class_of(state: State) -> usize {
    match state {
        State::Alive => ALIVE_CLASS,
        State::Suspect | State::Dead | State::Left => FAILURE_CLASS,
    }
}

/// Returns the number of the list for a class and a number of transmissions.
fn list_number_of(class: usize, transmissions: usize) -> u8 {
    u8::try_from(class * LISTS_PER_CLASS + transmissions).expect("there are 128 lists")
}

/// Returns the class and the number of transmissions of a list.
fn class_and_transmissions(list: u8) -> (usize, usize) {
    (usize::from(list) / LISTS_PER_CLASS, usize::from(list) % LISTS_PER_CLASS)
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
        table.set(members[0], State::Suspect, Epoch::new(1), 0, &mut draws);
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
