//! Typed states that load incorrectly. Verification must refuse exactly those snapshots that lose information.

use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, RestoreError, SnapshotFormat};
use rivven_cluster::{Replicated, StateMachine as _, Typed};
use serde::{Deserialize, Serialize};

use super::marks::Mark;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::pick;
use crate::kit::runtime::panics::catch_panic;

// Each version of the state machine has its own encoding. The custom one is CBOR followed by a zero byte.
const BINCODE_VERSION: u16 = 1;
const CBOR_VERSION: u16 = 2;
const CUSTOM_VERSION: u16 = 3;

/// The state of a state machine whose `load` may have a bug.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Sample {
    flaw: Flaw,
    /// Stands for a hash set, so its order means nothing.
    set: Vec<u64>,
    /// Two fields of the same type, which a flaw can swap.
    span: core::ops::Range<u64>,
    /// CBOR cannot distinguish `Some(None)` from `None`, so saving that value in CBOR must panic.
    nested: Option<Option<u64>>,
}

/// The bug in [`Sample::load`].
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
enum Flaw {
    None,
    /// Harmless, like the order of a hash set.
    Reorders,
    SwapsFields,
    DropsItems,
    Unreadable,
}

impl Replicated for Sample {
    type Command = ();
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _: &Context, (): ()) {}

    fn query(&self, (): ()) {}

    fn snapshot_format(version: u16) -> SnapshotFormat {
        if version == BINCODE_VERSION { SnapshotFormat::Bincode } else { SnapshotFormat::Cbor }
    }

    fn save(&self, version: u16) -> Vec<u8> {
        let mut bytes = Sample::snapshot_format(version).encode(self);
        if version == CUSTOM_VERSION {
            bytes.push(0);
        }
        bytes
    }

    fn load(version: u16, bytes: &[u8]) -> Result<Sample, RestoreError> {
        let without_suffix = if version == CUSTOM_VERSION { &bytes[..bytes.len() - 1] } else { bytes };
        let mut sample: Sample = Sample::snapshot_format(version).decode(without_suffix)?;
        match sample.flaw {
            Flaw::None => {}
            Flaw::Reorders => sample.set.reverse(),
            Flaw::SwapsFields => sample.span = sample.span.end..sample.span.start,
            Flaw::DropsItems => sample.set.clear(),
            Flaw::Unreadable => return Err(RestoreError("the sample is unreadable".to_owned())),
        }
        Ok(sample)
    }
}

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let sample = Sample {
        flaw: *pick(
            rng,
            &[Flaw::None, Flaw::Reorders, Flaw::SwapsFields, Flaw::DropsItems, Flaw::Unreadable],
        ),
        set: (0..rng.below(5)).map(|_| rng.below(1000)).collect(),
        span: rng.below(3)..rng.below(3),
        nested: *pick(rng, &[None, None, Some(Some(1)), Some(None)]),
    };
    let is_lossless = match sample.flaw {
        Flaw::None | Flaw::Reorders => true,
        Flaw::SwapsFields => sample.span.start == sample.span.end,
        Flaw::DropsItems => sample.set.is_empty(),
        Flaw::Unreadable => false,
    };
    let mut machine = Typed::new(sample.clone());
    for version in [BINCODE_VERSION, CBOR_VERSION, CUSTOM_VERSION] {
        let save_result = catch_panic(|| sample.save(version));
        let uses_cbor = version != BINCODE_VERSION;
        let is_ambiguous = uses_cbor && sample.nested == Some(None);
        assert_eq!(save_result.is_err(), is_ambiguous, "saving {sample:?} in version {version}");
        let Ok(mut snapshot) = save_result else { continue };
        let verifier = machine.verifier().expect("a typed state machine has a verifier");
        let is_verified = verifier.decode(version, &snapshot).is_ok();
        assert_eq!(is_verified, is_lossless, "verifying {sample:?} in version {version}");
        marks.add_if(Mark::FlawFound, !is_verified);
        let wrong_length = if rng.chance(1, 2) { snapshot.len() + 1 } else { snapshot.len() - 1 };
        snapshot.resize(wrong_length, 0);
        assert!(machine.restore_as(version, &snapshot).is_err(), "a snapshot of a wrong length was restored");
        assert_eq!(*machine.state(), sample, "a refused snapshot changed the state");
    }
    // After a switch to CBOR, the initial snapshot is still in bincode. It is accepted because it encodes the current state.
    let initial_snapshot = sample.save(BINCODE_VERSION);
    machine
        .restore_as(CBOR_VERSION, &initial_snapshot)
        .expect("the initial snapshot survives a change of the format");
}
