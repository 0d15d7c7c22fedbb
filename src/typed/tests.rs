//! Tests of the typed adapter.

use serde::{Deserialize, Serialize};

use super::encoding::{Done, TYPED, decode_done};
use super::*;
use crate::kv::own_command;
use crate::state_machine::StateMachine;

/// A counter whose second version can be reset.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Counter(u64);

#[derive(Deserialize, Serialize)]
enum Change {
    Add(u64),
    Reset,
}

impl Replicated for Counter {
    type Command = Change;
    type Answer = u64;
    type Query = ();
    type Reply = u64;

    fn rules() -> Rules {
        Rules::new("counter", 1..=2)
    }

    fn needs(command: &Change) -> u16 {
        match command {
            Change::Add(_) => 1,
            Change::Reset => 2,
        }
    }

    fn apply(&mut self, _context: &Context, command: Change) -> u64 {
        self.0 = match command {
            Change::Add(more) => self.0 + more,
            Change::Reset => 0,
        };
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn waits(&self, (): &()) -> bool {
        self.0 == 0
    }
}

fn context(version: u16) -> Context {
    let mut context = Context::new(LogIndex::new(1), 4);
    context.version = version;
    context
}

#[test]
fn a_command_waits_for_the_version_that_it_needs() {
    let mut counter = Typed::new(Counter::default());
    let mut apply = |version, command: &Change| {
        let answer = counter.apply_in(&context(version), &Typed::<Counter>::command(command));
        decode_done::<u64>(&answer).unwrap()
    };
    assert_eq!(apply(1, &Change::Add(5)), Done::Answer(5));
    assert_eq!(apply(1, &Change::Reset), Done::TooEarly(1));
    assert_eq!(apply(1, &Change::Add(1)), Done::Answer(6));
    assert_eq!(apply(2, &Change::Reset), Done::Answer(0));
}

#[test]
fn undecodable_and_untyped_commands_change_nothing() {
    let mut counter = Typed::new(Counter(7));
    let unknown = own_command(&[TYPED, 1, 9]);
    assert_eq!(decode_done::<u64>(&counter.apply_in(&context(1), &unknown)), Ok(Done::Malformed));
    assert_eq!(counter.apply_in(&context(1), b"\x00"), Bytes::new());
    assert_eq!(counter.state(), &Counter(7));
}

#[test]
fn a_query_can_wait_for_the_next_command() {
    let query = Typed::<Counter>::query_of(&());
    assert_eq!(Typed::new(Counter(0)).waits_for(&query), Some(Bytes::new()));
    assert_eq!(Typed::new(Counter(7)).waits_for(&query), None);
}

#[test]
fn size_check_does_not_encode_the_whole_state() {
    let counter = Typed::new(Counter(u64::MAX));
    assert_eq!([8, 9].map(|bytes| counter.is_larger_than(bytes)), [Some(true), Some(false)]);
}

#[test]
fn state_round_trips_through_a_snapshot() {
    let counter = Typed::new(Counter(7));
    let mut copy = Typed::new(Counter::default());
    copy.restore_as(2, &counter.snapshot()).unwrap();
    assert_eq!(copy.state(), counter.state());
    assert!(copy.restore_as(2, b"\x07\x07").is_err());
}
