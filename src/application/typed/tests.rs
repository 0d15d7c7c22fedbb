//! Tests of the typed adapter.

use core::hash::BuildHasher as _;
use core::sync::atomic::{AtomicU8, Ordering};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::encoding::{CommandResult, TYPED_PREFIX, decode_command_result};
use super::*;
use crate::application::kv::own_command;
use crate::application::state_machine::{
    Context, Encoding, RestoreError, Rules, StateMachine, VerifierReport,
};
use crate::base::id::LogIndex;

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
        decode_command_result::<u64>(&answer).unwrap()
    };
    assert_eq!(apply(1, &Change::Add(5)), CommandResult::Answer(5));
    assert_eq!(apply(1, &Change::Reset), CommandResult::TooEarly(1));
    assert_eq!(apply(1, &Change::Add(1)), CommandResult::Answer(6));
    assert_eq!(apply(2, &Change::Reset), CommandResult::Answer(0));
}

#[test]
fn undecodable_and_untyped_commands_change_nothing() {
    let mut counter = Typed::new(Counter(7));
    let unknown = own_command(&[TYPED_PREFIX, 1, 9]);
    assert_eq!(
        decode_command_result::<u64>(&counter.apply_in(&context(1), &unknown)),
        Ok(CommandResult::Malformed)
    );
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

/// Counts the levels of the last command. In CBOR, it is written with an attribute that bincode does not support.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Depth<const IS_CBOR: bool> {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    levels: usize,
}

#[derive(Deserialize, Serialize)]
enum Nested {
    End,
    More(Box<Nested>),
}

impl<const IS_CBOR: bool> Replicated for Depth<IS_CBOR> {
    type Command = Nested;
    type Answer = usize;
    type Query = Nested;
    type Reply = ();

    fn apply(&mut self, _context: &Context, mut command: Nested) -> usize {
        self.levels = 0;
        while let Nested::More(inner) = command {
            command = *inner;
            self.levels += 1;
        }
        self.levels
    }

    fn query(&self, _query: Nested) {}

    fn snapshot_format(_version: u16) -> SnapshotFormat {
        if IS_CBOR { SnapshotFormat::Cbor } else { SnapshotFormat::Bincode }
    }
}

fn nested(levels: usize) -> Vec<u8> {
    [vec![1; levels], vec![0]].concat()
}

fn apply_nested(feature_level: u16, levels: usize) -> CommandResult<usize> {
    let command = own_command(&[&[TYPED_PREFIX, 1], &nested(levels)[..]].concat());
    let context = Context::new(LogIndex::new(1), feature_level);
    decode_command_result(&Typed::new(Depth::<false>::default()).apply_in(&context, &command)).unwrap()
}

#[test]
fn a_command_or_a_query_that_is_nested_too_deeply_has_no_effect() {
    assert_eq!(apply_nested(5, 1023), CommandResult::Answer(1023));
    assert_eq!(apply_nested(5, 1024), CommandResult::Malformed);
    assert_eq!(apply_nested(5, 1_000_000), CommandResult::Malformed);
    assert_eq!(Typed::new(Depth::<false>::default()).query(&nested(1_000_000)), Bytes::new());
}

#[test]
fn a_deep_command_that_an_earlier_release_has_applied_keeps_its_result() {
    assert_eq!(apply_nested(4, 20_000), CommandResult::Answer(20_000));
    assert_eq!(apply_nested(4, 1_000_000), CommandResult::Malformed, "that one aborted the process");
}

#[test]
fn a_state_that_bincode_cannot_read_back_is_reported_and_works_in_cbor() {
    let error = Depth::<false>::load(1, &Depth::<false> { note: None, levels: 7 }.save(1)).unwrap_err();
    assert!(error.0.contains("skip_serializing_if") && error.0.contains("SnapshotFormat::Cbor"), "{error}");
    let state = Depth::<true> { note: None, levels: 7 };
    assert_eq!(Depth::load(1, &state.save(1)), Ok(state));
    let earlier = Depth::<false> { note: Some("in bincode".to_owned()), levels: 7 }.save(1);
    assert_eq!(Depth::<true>::load(1, &earlier).unwrap().note.as_deref(), Some("in bincode"));
}

#[test]
fn cbor_rejects_the_values_that_it_would_load_as_none() {
    fn encodes(state: &(impl Serialize + std::panic::RefUnwindSafe)) -> bool {
        std::panic::catch_unwind(|| SnapshotFormat::Cbor.encode(state)).is_ok()
    }
    assert!(encodes(&(Some(Some(1)), None::<Option<u8>>, Some([None::<u8>]), Some(Ok::<(), ()>(())))));
    assert!(!encodes(&[Some(None::<u8>)]));
    assert!(!encodes(&Ok::<_, ()>((1, Some(())))));
    assert!(!encodes(&std::collections::BTreeMap::from([(1, Some(serde_json::Value::Null))])));
}

/// A state whose overridden `save` is in CBOR, and whose `load` may confuse the two amounts.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Books<const IS_CONFUSED: bool> {
    balance: u64,
    debt: u64,
    rates: Rates,
    /// Differs after each `load`.
    instance: u64,
}

#[expect(clippy::disallowed_types, reason = "the check has to tolerate the order of a `HashMap`")]
type Rates = std::collections::HashMap<u8, (Option<i8>, String)>;

impl<const IS_CONFUSED: bool> Replicated for Books<IS_CONFUSED> {
    type Command = ();
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, (): ()) {}

    fn query(&self, (): ()) {}

    fn save(&self, _version: u16) -> Vec<u8> {
        SnapshotFormat::Cbor.encode(&(self.balance, self.debt, &self.rates))
    }

    fn load(_version: u16, snapshot: &[u8]) -> Result<Self, RestoreError> {
        let (first, second, rates) = SnapshotFormat::Cbor.decode(snapshot)?;
        let (balance, debt) = if IS_CONFUSED { (second, first) } else { (first, second) };
        Ok(Books { balance, debt, rates, instance: Rates::new().hasher().hash_one(0) })
    }
}

#[test]
fn round_trip_tells_confused_fields_from_the_order_of_a_hash_map() {
    let rates = (0..50).map(|key| (key, ((key > 9).then_some(-1), key.to_string()))).collect();
    let books = Books::<false> { balance: 100, debt: 0, rates, instance: 0 };
    let confused = Books::<true> { balance: 100, debt: 0, rates: books.rates.clone(), instance: 0 };
    assert_eq!(verify(books).unwrap().encoding, Encoding::Custom);
    assert!(verify(confused).unwrap_err().0.contains("a different value"));
    assert_eq!(verify(Depth::<true>::default()).unwrap().encoding, Encoding::Cbor);
}

/// Checks a snapshot as a node does. The second check knows the format, and must agree with the first.
fn verify(state: impl Replicated) -> Result<VerifierReport, RestoreError> {
    let machine = Typed::new(state);
    let [first, second] = [(); 2].map(|()| machine.verifier().unwrap().decode(1, &machine.snapshot()));
    assert_eq!(first.is_ok(), second.is_ok());
    Ok(VerifierReport::of(&second?))
}

/// A state in JSON behind a checksum, whose `load` may round the total.
#[derive(Clone, Deserialize, Serialize)]
struct Sales {
    rates: Rates,
    total: serde_json::Number,
    is_rounded: bool,
    /// `save` writes it, and `load` forgets it.
    #[serde(skip)]
    forgotten: u8,
}

impl Replicated for Sales {
    type Command = bool;
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, _adds: bool) {}

    fn grows(&self, adds: &bool) -> bool {
        *adds
    }

    fn query(&self, (): ()) {}

    fn save(&self, _version: u16) -> Vec<u8> {
        let json = serde_json::to_vec(self).unwrap();
        [&xxhash_rust::xxh3::xxh3_64(&json).to_le_bytes()[..], &[self.forgotten], &json].concat()
    }

    fn load(_version: u16, snapshot: &[u8]) -> Result<Sales, RestoreError> {
        let sales: Sales = serde_json::from_slice(&snapshot[9..]).unwrap();
        Ok(if sales.is_rounded { Sales { total: 100.into(), ..sales } } else { sales })
    }
}

fn sales() -> Sales {
    let rates = (0..50).map(|key| (key, (None, key.to_string()))).collect();
    Sales { rates, total: "99.94999999999999".parse().unwrap(), is_rounded: false, forgotten: 0 }
}

#[test]
fn round_trip_accepts_any_format_in_which_the_value_survives() {
    assert_eq!(sales().total.to_string(), "99.94999999999999", "serde_json parses floats exactly");
    let content = verify(sales()).unwrap().content_hash;
    assert_eq!(verify(sales()).unwrap().content_hash, content);
    assert_ne!(verify(Sales { total: 1.into(), ..sales() }).unwrap().content_hash, content);
    assert!(verify(Sales { is_rounded: true, ..sales() }).unwrap_err().0.contains("floats"));
    assert!(verify(Sales { forgotten: 1, rates: Rates::new(), ..sales() }).is_err());
}

/// A state whose header changes only now and then, like a checksum over a small `HashMap` that `save` builds.
#[derive(Clone, Default, Deserialize, Serialize)]
struct VaryingHeader {
    #[serde(skip)]
    saves: Arc<AtomicU8>,
}

impl Replicated for VaryingHeader {
    type Command = ();
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, (): ()) {}

    fn query(&self, (): ()) {}

    fn save(&self, _version: u16) -> Vec<u8> {
        vec![self.saves.fetch_add(1, Ordering::Relaxed) / 16]
    }

    fn load(_version: u16, _snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(VaryingHeader { saves: Arc::new(16.into()) })
    }
}

#[test]
fn round_trip_accepts_a_varying_encoding_that_repeats_by_chance() {
    verify(VaryingHeader::default()).unwrap();
}

#[test]
fn typed_state_says_which_commands_grow() {
    for adds in [false, true] {
        assert_eq!(Typed::new(sales()).grows(&Typed::<Sales>::command(&adds)), adds);
    }
    assert!(!Typed::new(Columns::default()).grows(&Typed::<Columns>::command(&())));
}

/// A state whose `load` puts the values of a `HashMap` under the wrong keys, and so differently in each round trip.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Columns {
    rates: Rates,
}

impl Replicated for Columns {
    type Command = ();
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, (): ()) {}

    fn query(&self, (): ()) {}

    fn save(&self, _version: u16) -> Vec<u8> {
        SnapshotFormat::Bincode.encode(&self.rates.iter().collect::<(Vec<&u8>, Vec<_>)>())
    }

    fn load(_version: u16, snapshot: &[u8]) -> Result<Self, RestoreError> {
        let (keys, values): (Vec<u8>, Vec<_>) = SnapshotFormat::Bincode.decode(snapshot)?;
        Ok(Columns { rates: keys.into_iter().zip(values.into_iter().rev()).collect() })
    }
}

#[test]
fn round_trip_reports_values_under_the_wrong_keys_of_a_hash_map() {
    let state = Columns { rates: (0..50).map(|key| (key, (None, key.to_string()))).collect() };
    assert!(verify(state).unwrap_err().0.contains("a different value"));
}

#[test]
fn output_of_a_failed_serialization_is_neither_hashed_nor_taken_for_cbor() {
    struct FailsAtTheEnd;

    impl Serialize for FailsAtTheEnd {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.serialize_u8(7)?;
            Err(serde::ser::Error::custom("unsupported"))
        }
    }

    assert!(digest::hash_fields(&FailsAtTheEnd).is_empty());
    assert!(!format::is_cbor_of(&FailsAtTheEnd, &SnapshotFormat::Cbor.encode(&7_u8)));
}
