//! Fuzz target for the commands, queries and snapshots of a typed state machine next to the key-value store.

use std::collections::BTreeMap;

use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::WithMap;
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::state_machine::{Context, StateMachine as _};
use rivven_cluster::{Replicated, Typed};
use serde::{Deserialize, Serialize};

/// Maximum number of commands in an input.
const COMMANDS_MAX: usize = 16;
/// First byte of an encoded integer that has more than 32 bits.
const LONG_INTEGER: u8 = 0xfd;

/// Named lists, whose types use most of the serde data model.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Lists(BTreeMap<String, Vec<Item>>);

type Item = (Option<char>, i64, bool);

#[derive(Deserialize, Serialize)]
enum Command {
    Append { list: String, items: Vec<Item> },
    Remove(String),
    Clear,
}

impl Replicated for Lists {
    type Command = Command;
    type Answer = ();
    type Query = String;
    type Reply = Option<Vec<Item>>;

    fn apply(&mut self, _context: &Context, command: Command) {
        match command {
            Command::Append { list, items } => self.0.entry(list).or_default().extend(items),
            Command::Remove(list) => drop(self.0.remove(&list)),
            Command::Clear => self.0.clear(),
        }
    }

    fn query(&self, list: String) -> Self::Reply {
        self.0.get(&list).cloned()
    }
}

fn machine() -> WithMap<Typed<Lists>> {
    WithMap::new(Typed::default())
}

/// Splits the input into parts, each after a byte with its length, and passes each as a command and as a query. The state
/// must then survive a round trip. The whole input is also tried as a snapshot. Returns the number of parts.
pub fn typed(bytes: &[u8]) -> usize {
    // Snapshots are trusted input: the decoder allocates a claimed length of up to 64 GiB, which may abort the process.
    if !bytes.contains(&LONG_INTEGER) {
        let _ = machine().restore(bytes);
    }
    let mut state = machine();
    let mut rest = bytes;
    let mut count = 0;
    for index in (2..).take(COMMANDS_MAX).map(LogIndex::new) {
        let Some((length, tail)) = rest.split_first() else { break };
        let part;
        (part, rest) = tail.split_at(tail.len().min((*length).into()));
        let _ = (state.grows(part), state.waits_for(part), state.query(part));
        state.apply_in(&Context::new(index, FEATURE_LEVEL), part);
        count += 1;
    }
    let snapshot = state.snapshot();
    let mut restored = machine();
    restored.restore(&snapshot).expect("a state machine reads its own snapshot");
    assert_eq!(restored.snapshot(), snapshot);
    count
}
