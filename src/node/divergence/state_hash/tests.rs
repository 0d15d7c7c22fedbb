//! Binaries that encode the same version of a typed state differently.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::application::kv::WithMap;
use crate::application::state_machine::{Context, RestoreError};
use crate::application::typed::{Replicated, SnapshotFormat, Typed};
use crate::base::codec;
use crate::node::tests::cluster::Cluster;
use crate::node::{Event, Limits};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Format {
    #[default]
    Bincode,
    Cbor,
    Custom,
}

thread_local! {
    /// What `snapshot_format` returns. It has no state to look at.
    static IS_CBOR: core::cell::Cell<bool> = const { core::cell::Cell::new(false) };
}

/// A text, in a binary that writes one format and reads all of them.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Text {
    text: String,
    #[serde(skip)]
    format: Format,
    /// What this binary adds to each command.
    #[serde(skip)]
    defect: &'static str,
}

const CUSTOM: &[u8] = b"\xffcustom";

impl Replicated for Text {
    type Command = String;
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, more: String) {
        self.text += &(more + self.defect);
    }

    fn query(&self, (): ()) {}

    fn restored(&mut self, previous: &mut Text) {
        self.format = previous.format;
        self.defect = previous.defect;
    }

    fn snapshot_format(_version: u16) -> SnapshotFormat {
        if IS_CBOR.get() { SnapshotFormat::Cbor } else { SnapshotFormat::Bincode }
    }

    fn save(&self, _version: u16) -> Vec<u8> {
        match self.format {
            Format::Bincode => codec::encode(self),
            Format::Cbor => SnapshotFormat::Cbor.encode(self),
            Format::Custom => [CUSTOM, self.text.as_bytes()].concat(),
        }
    }

    fn load(_version: u16, bytes: &[u8]) -> Result<Text, RestoreError> {
        if let Some(text) = bytes.strip_prefix(CUSTOM) {
            return Ok(Text {
                text: String::from_utf8_lossy(text).into(),
                format: Format::Custom,
                defect: "",
            });
        }
        let format = if bytes.starts_with(&[0xd9, 0xd9]) { Format::Cbor } else { Format::Bincode };
        SnapshotFormat::Cbor.decode(bytes).map(|text| Text { format, ..text })
    }
}

type Machine = WithMap<Typed<Text>>;

fn binary(format: Format, defect: &'static str) -> Machine {
    WithMap::new(Typed::new(Text { text: String::new(), format, defect }))
}

fn form(feature_level_max: u16) -> Cluster<Machine> {
    let limits = Limits { feature_level_max, ..Limits::default() };
    Cluster::form_with(limits, (0..3).map(|_| binary(Format::Bincode, "")).collect())
}

/// Appends this many bytes, and waits for the comparison.
fn write(cluster: &mut Cluster<Machine>, bytes: usize) {
    assert_eq!(cluster.propose(&Typed::<Text>::command(&"x".repeat(bytes)), 1), 1);
    cluster.pass(Duration::from_secs(8));
}

fn replace(cluster: &mut Cluster<Machine>, node: u64, machine: Machine) {
    cluster.stop(node);
    cluster.start(node, machine).unwrap();
    cluster.pass(Duration::from_secs(5));
}

fn has_diverged(cluster: &Cluster<Machine>) -> bool {
    cluster.events.iter().any(|(_, event)| matches!(event, Event::Diverged(_)))
}

/// A small state is hashed at marks, and a large one at audits.
const SIZES: [usize; 2] = [1, 300_000];

#[test]
fn rolling_change_of_the_encoding_is_no_divergence_and_hides_none_afterwards() {
    for (format, size) in
        [Format::Cbor, Format::Custom].into_iter().flat_map(|it| SIZES.map(|size| (it, size)))
    {
        let mut cluster = form(6);
        write(&mut cluster, size);
        for node in 1..=3 {
            replace(&mut cluster, node, binary(format, ""));
            write(&mut cluster, 1);
        }
        assert!(!has_diverged(&cluster), "{format:?}, {size}");
        replace(&mut cluster, 3, binary(format, "!"));
        write(&mut cluster, 1);
        assert!(has_diverged(&cluster), "{format:?}, {size}");
    }
}

#[test]
fn switch_to_cbor_ignores_the_hashes_of_an_earlier_level() {
    for size in SIZES {
        IS_CBOR.set(false);
        let mut cluster = form(5);
        write(&mut cluster, size);
        IS_CBOR.set(true);
        for node in 1..=3 {
            replace(&mut cluster, node, binary(Format::Cbor, ""));
            write(&mut cluster, 1);
        }
        assert!(!has_diverged(&cluster), "{size}");
    }
}
