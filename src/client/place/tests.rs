//! Participants of queues, whose requests a map executes at once.

use core::time::Duration;

use super::*;
use crate::application::kv::KeyValue;
use crate::application::state_machine::{Context, StateMachine};
use crate::base::features::{INDEXES, SYSTEM_KEYS};
use crate::base::time::Instant;
use crate::client::{Holding, LeaseTime};

/// A map, the index of its last command, and its answer.
#[derive(Default)]
struct Map {
    map: KeyValue,
    last: u64,
    answer: Bytes,
    level: u16,
}

impl Map {
    fn execute(&mut self, transaction: &Transaction) -> Transacted {
        self.last += 1;
        let index = LogIndex::new(self.last);
        let session = Some(LogIndex::new(1));
        let context = Context { session, ..Context::new(index, self.level) };
        self.answer = self.map.apply_in(&context, &transaction.encode());
        kv::decode_answer(&self.answer).unwrap().unwrap()
    }

    /// Lets a participant enter a queue.
    fn enter(&mut self, rule: Rule, number: u64) -> Place {
        let mut place = Place::new(Queue::Lock, "a", rule, LogIndex::new(1), number);
        let token = self.execute(&place.entry(None)).at;
        place.entered(token);
        place
    }

    fn remove(&mut self, place: &mut Place) {
        let numbers = numbers();
        place.leave(&numbers);
        let done = self.execute(&place.removal(&numbers).unwrap());
        place.removed(&done, true).unwrap();
    }

    /// Answers one query or change of a participant. Returns whether that was the last one, or `None` if the
    /// participant waits for something new.
    fn answer(&mut self, place: &mut Place) -> Option<bool> {
        if let Some(change) = place.change() {
            let done = self.execute(&change);
            place.changed(&done);
            return Some(false);
        }
        let Some(query) = place.query() else { return Some(true) };
        let has_news = place.answered(LogIndex::new(self.last), &self.map.query(&query.encode())).unwrap();
        has_news.then_some(false)
    }

    /// Answers a participant until it proceeds, or waits for something new.
    fn continues(&mut self, place: &mut Place) -> bool {
        loop {
            match self.answer(place) {
                Some(false) => {}
                ended => return ended.is_some(),
            }
        }
    }
}

fn numbers() -> Numbers {
    Numbers::new(LogIndex::new(1), LeaseTime::new(Duration::from_secs(9), Instant::ORIGIN))
}

fn map() -> Map {
    Map { last: 1, level: INDEXES, ..Map::default() }
}

#[test]
fn queues_with_nested_names_do_not_overlap() {
    for (one, other) in [("a", "a/b"), ("a", "a/1/"), ("", "/"), ("1/a", "a")] {
        let one = Queue::Lock.prefix(one);
        let other = Queue::Lock.prefix(other);
        assert!(!one.starts_with(&other) && !other.starts_with(&one), "{one} {other}");
    }
}

#[test]
fn lock_is_granted_in_fifo_order() {
    let mut map = map();
    let [mut first, mut second, mut third] = [0, 1, 2].map(|number| map.enter(Rule::First, number));
    assert!(map.continues(&mut first) && !map.continues(&mut second) && !map.continues(&mut third));
    map.remove(&mut second);
    assert!(!map.continues(&mut third), "the first one still has the lock");
    map.remove(&mut first);
    assert!(map.continues(&mut third));
}

#[test]
fn readers_share_a_lock_and_the_writer_waits_for_all_of_them() {
    let mut map = map();
    let rules = [Rule::Shared, Rule::Shared, Rule::First, Rule::Shared];
    let mut places: Vec<Place> = (0..).zip(rules).map(|(number, rule)| map.enter(rule, number)).collect();
    let go_on: Vec<bool> = places.iter_mut().map(|place| map.continues(place)).collect();
    assert_eq!(go_on, [true, true, false, false]);
    map.remove(&mut places[1]);
    assert!(!map.continues(&mut places[2]));
    map.remove(&mut places[0]);
    assert!(map.continues(&mut places[2]));
}

#[test]
fn barrier_opens_for_a_participant_that_reads_the_queue_late() {
    let mut map = map();
    let [mut first, mut last] = [0, 1].map(|number| map.enter(Rule::Participants(2), number));
    assert!(map.continues(&mut last));
    map.remove(&mut last);
    assert!(map.continues(&mut first), "both were there at the same time");
}

/// Returns the keys beside the queues.
fn notes(map: &Map) -> usize {
    let all = Query::Count(kv::Range::prefix(format!("{RECIPE_PREFIX}opened/"))).encode();
    decode_kv_answer(&map.map.query(&all)).unwrap()
}

#[test]
fn a_participant_that_was_paused_passes_a_barrier_that_the_others_have_left() {
    let mut map = map();
    let mut places = [0, 1, 2].map(|number| map.enter(Rule::Participants(3), number));
    let [paused, second, third] = &mut places;
    assert!(map.continues(second) && map.continues(third));
    for place in [&mut *second, third] {
        map.remove(place);
        assert!(!map.continues(place), "one of them is still there");
    }
    // So much happens meanwhile that the history has forgotten the others.
    let others =
        (0..120).fold(Transaction::new(), |others, key| others.then(Operation::put(format!("{key}"), "x")));
    for _ in 0..200 {
        drop(map.execute(&others));
    }
    assert!(map.continues(paused));
    assert_eq!(notes(&map), 1);
    map.remove(paused);
    for place in [paused, second, third] {
        assert!(map.continues(place), "all have left");
    }
    assert_eq!(notes(&map), 0);
    let mut next = map.enter(Rule::Participants(2), 3);
    assert!(!map.continues(&mut next), "the barrier is closed again");
}

#[test]
fn released_permit_passes_to_the_next_waiter() {
    let mut map = map();
    let mut places = [0, 1, 2].map(|number| map.enter(Rule::Permits(2), number));
    assert_eq!(places.each_mut().map(|place| map.continues(place)), [true, true, false]);
    map.remove(&mut places[0]);
    assert!(map.continues(&mut places[2]));
}

#[test]
fn participant_with_a_deleted_key_gets_lease_lost() {
    let mut map = map();
    let mut place = map.enter(Rule::First, 0);
    map.remove(&mut place);
    place.begin_reading_latest();
    let answer = map.map.query(&place.query().unwrap().encode());
    assert_eq!(place.answered(LogIndex::new(map.last), &answer), Err(ClientError::LeaseLost));
}

#[test]
fn removing_a_deleted_entry_reports_lease_lost() {
    let mut map = map();
    let numbers = numbers();
    let mut place = map.enter(Rule::First, 0);
    map.execute(&Transaction::new().then(Operation::Delete(kv::Range::prefix(RECIPE_PREFIX))));
    place.leave(&numbers);
    let done = map.execute(&place.removal(&numbers).unwrap());
    assert_eq!(place.removed(&done, false), Err(ClientError::LeaseLost));
}

#[test]
fn a_key_without_a_session_blocks_no_participant() {
    let mut map = map();
    let copy = format!("{}0000000000000001-0", Queue::Lock.prefix("a"));
    map.execute(&Transaction::new().then(Operation::put(copy, EXCLUSIVE_MODE)));
    let mut place = map.enter(Rule::First, 1);
    assert!(map.continues(&mut place));
}

#[test]
fn cancelled_entry_is_removed_only_after_earlier_commands_complete() {
    let mut numbers = numbers();
    let mut place = Place::new(Queue::Lock, "a", Rule::First, LogIndex::new(1), 0);
    let earlier = numbers.begin(false).unwrap().unwrap();
    let entry = numbers.begin(false).unwrap().unwrap();
    numbers.end(entry);
    place.leave(&numbers);
    assert_eq!(place.removal(&numbers), None, "the entry could still be executed after it");
    numbers.end(earlier);
    assert!(place.removal(&numbers).is_some());
    assert!(
        numbers.ticket(numbers.next_number()).oldest > entry,
        "the session refuses the entry from now on"
    );
}

#[test]
fn a_holder_that_changes_its_value_keeps_its_position_and_its_mode() {
    let pairs =
        [(Rule::First, Rule::Shared), (Rule::Permits(1), Rule::Permits(1)), (Rule::Shared, Rule::First)];
    for (holds, waits) in pairs {
        for value in ["half done", SHARED_MODE, EXCLUSIVE_MODE] {
            let mut map = map();
            let mut holder = map.enter(holds, 0);
            let mut waiter = map.enter(waits, 1);
            assert!(map.continues(&mut holder) && !map.continues(&mut waiter));
            map.execute(&Transaction::new().then(Operation::hold(holder.key().clone(), value)));
            assert!(!map.continues(&mut waiter), "{holds:?} with {value}");
            map.remove(&mut holder);
            assert!(map.continues(&mut waiter));
        }
    }
}

#[test]
fn a_reader_that_changes_its_value_still_shares_the_lock() {
    let mut map = map();
    let first = map.enter(Rule::Shared, 0);
    map.execute(&Transaction::new().then(Operation::hold(first.key().clone(), "half done")));
    let mut second = map.enter(Rule::Shared, 1);
    assert!(map.continues(&mut second));
}

#[test]
fn legacy_lock_entry_is_exclusive_unless_its_value_is_shared() {
    for (value, is_shared) in [(SHARED_MODE, true), (EXCLUSIVE_MODE, false), ("half done", false)] {
        let mut map = map();
        let key = format!("{}0000000000000001-0", Queue::Lock.prefix("a"));
        map.execute(&Transaction::new().then(Operation::hold(key, value)));
        let mut reader = map.enter(Rule::Shared, 1);
        assert_eq!(map.continues(&mut reader), is_shared, "{value}");
    }
}

#[test]
fn overwriting_a_holders_key_never_creates_two_holders() {
    for (level, is_kept) in [(INDEXES, true), (SYSTEM_KEYS, false)] {
        let mut map = Map { level, ..map() };
        let numbers = numbers();
        let mut holder = map.enter(Rule::First, 0);
        let mut waiter = map.enter(Rule::First, 1);
        let mut holding = Holding::new(holder.key().clone(), holder.token.unwrap());
        map.execute(&Transaction::new().then(Operation::put(holder.key().clone(), EXCLUSIVE_MODE)));
        assert_eq!(map.continues(&mut waiter), !is_kept);
        let expected = if is_kept { Ok(()) } else { Err(ClientError::LeaseLost) };
        let answer = map.map.query(&holding.query().encode());
        assert_eq!(holding.answered(LogIndex::new(map.last), &answer).map(drop), expected);
        holder.leave(&numbers);
        let done = map.execute(&holder.removal(&numbers).unwrap());
        assert_eq!(holder.removed(&done, false), expected);
    }
}

#[test]
fn waiter_that_is_deleted_together_with_the_holder_gets_no_permit() {
    let mut map = map();
    let [mut holder, mut waiter] = [1, 2].map(|number| map.enter(Rule::Permits(1), number));
    assert!(map.continues(&mut holder) && !map.continues(&mut waiter));
    let queue = kv::Range::prefix(Queue::Lock.prefix("a"));
    map.execute(&Transaction::new().then(Operation::Delete(queue)));
    let answer = map.map.query(&waiter.query().unwrap().encode());
    assert_eq!(waiter.answered(LogIndex::new(map.last), &answer), Err(ClientError::LeaseLost));
}

#[test]
fn entry_is_not_removed_before_its_participant_leaves() {
    assert_eq!(map().enter(Rule::First, 0).removal(&numbers()), None);
}

#[test]
fn barrier_rounds_are_independent() {
    let mut map = map();
    map.execute(&Transaction::new().then(Operation::put(Queue::Lock.prefix("a") + "copy", EXCLUSIVE_MODE)));
    let [mut first, mut second] = [0, 1].map(|number| map.enter(Rule::Participants(2), number));
    assert!(map.continues(&mut first) && map.continues(&mut second));
    map.remove(&mut first);
    map.remove(&mut second);
    let mut next = map.enter(Rule::Participants(2), 2);
    assert_eq!(notes(&map), 1);
    assert!(!map.continues(&mut next), "the barrier was open only for the earlier round");
    assert!(map.continues(&mut first), "neither the next round nor a key without a session delays it");
}

#[test]
fn participant_leaves_a_barrier_whose_next_round_exceeds_a_page() {
    let mut map = map();
    // Their keys sort after those of the next round.
    let [mut first, mut second] = [8, 9].map(|number| map.enter(Rule::Participants(2), number));
    assert!(map.continues(&mut first) && map.continues(&mut second));
    map.remove(&mut first);
    for number in 0..5 {
        let next = Place::new(Queue::Lock, "a", Rule::Participants(6), LogIndex::new(1), number);
        map.execute(&next.entry(Some(vec![0; kv::SCANNED_BYTES_MAX / 4].into())));
    }
    assert!(!map.continues(&mut first), "a participant of its round is on the second page");
    map.remove(&mut second);
    assert!(map.continues(&mut first), "its whole round has left");
    assert_eq!(notes(&map), 0);
}
