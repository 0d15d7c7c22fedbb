//! Typed states with serde attributes that bincode cannot handle.

use core::assert_matches;
use core::time::Duration;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::application::kv::WithMap;
use crate::application::state_machine::Context;
use crate::application::typed::{Replicated, SnapshotFormat, Typed};
use crate::node::tests::cluster::{Cluster, id};
use crate::node::{Caller, Event, Request, StartError};
use crate::raft::BIRTH;

#[derive(Clone, Default, Deserialize, Serialize)]
struct State {
    padding: String,
    skipped: Vec<Skipped>,
    flattened: Vec<Flattened>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
struct Skipped {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mail: Option<String>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
struct Flattened {
    #[serde(flatten)]
    rest: BTreeMap<String, u8>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
enum Command {
    Pad(usize),
    Skip,
    Flatten,
    Clear,
}

impl Replicated for State {
    type Command = Command;
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, command: Command) {
        match command {
            Command::Pad(length) => self.padding = "x".repeat(length),
            Command::Skip => self.skipped.push(Skipped::default()),
            Command::Flatten => self.flattened.push(Flattened::default()),
            Command::Clear => *self = State::default(),
        }
    }

    fn query(&self, (): ()) {}
}

type Machine = WithMap<Typed<State>>;

fn machine() -> Machine {
    WithMap::new(Typed::default())
}

fn after(commands: &[Command]) -> Cluster<Machine> {
    let mut cluster = Cluster::form(vec![machine()]);
    for command in commands.iter() {
        execute(&mut cluster, *command);
    }
    cluster
}

fn execute(cluster: &mut Cluster<Machine>, command: Command) {
    assert_eq!(cluster.propose(&Typed::<State>::command(&command), 1), 1);
    cluster.pass(Duration::from_secs(2));
}

/// Orders a snapshot, and returns whether it has replaced the log.
fn compacts(cluster: &mut Cluster<Machine>) -> bool {
    cluster.ask(1, Caller::Operator, Request::snapshot());
    cluster.disk(1).durable.snapshot.as_ref().unwrap().at != BIRTH
}

fn reasons(cluster: &Cluster<Machine>) -> Vec<&str> {
    let reasons = cluster.events.iter().filter_map(|(_, event)| {
        if let Event::StateUnreadable { reason, .. } = event { Some(reason.as_str()) } else { None }
    });
    reasons.collect()
}

#[test]
fn a_state_that_cannot_be_read_back_does_not_replace_the_log() {
    for (command, hint) in [(Command::Skip, "skip_serializing_if"), (Command::Flatten, "flatten")] {
        let mut cluster = after(&[Command::Pad(1_000_000), command]);
        assert!(reasons(&cluster).is_empty(), "it is too large to be tried at a mark");
        assert!(!compacts(&mut cluster), "{command:?}");
        assert_matches!(reasons(&cluster)[..], [reason] if reason.contains(hint));
        assert!(cluster.nodes[&1].health().unreadable_state.is_some());
        cluster.stop(1);
        cluster.start(1, machine()).unwrap();
        cluster.pass(Duration::from_secs(5));
        assert_eq!(cluster.nodes[&1].state_machine().machine().state().padding.len(), 1_000_000);
    }
}

#[test]
fn a_small_state_that_cannot_be_read_back_is_reported_at_once_and_until_it_can() {
    for command in [Command::Skip, Command::Flatten] {
        let mut cluster = after(&[command, command]);
        assert_eq!(reasons(&cluster).len(), 1, "{command:?}");
        let marks = &cluster.nodes[&1].core.parts.comparison.marks;
        assert_eq!(
            marks.back().unwrap().hashes.state,
            None,
            "a corrected format must not count as a divergence"
        );
        assert!(!compacts(&mut cluster));
        execute(&mut cluster, Command::Clear);
        assert_eq!(cluster.nodes[&1].health().unreadable_state, None);
        assert!(compacts(&mut cluster));
    }
}

#[test]
fn an_initial_state_that_cannot_be_read_back_does_not_prevent_a_restart() {
    let machine =
        || WithMap::new(Typed::new(State { skipped: vec![Skipped::default()], ..State::default() }));
    let mut cluster = Cluster::form(vec![machine()]);
    execute(&mut cluster, Command::Clear);
    cluster.stop(1);
    assert!(cluster.start(1, self::machine()).is_err(), "another initial state is no substitute");
    cluster.start(1, machine()).unwrap();
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.nodes[&1].state_machine().machine().state().skipped.is_empty());
}

#[test]
fn a_forced_recovery_does_not_replace_the_log_with_a_state_that_cannot_be_read_back() {
    let mut cluster = after(&[Command::Skip]);
    cluster.stop(1);
    let durable = &mut cluster.disk(1).durable;
    let recovery = durable.survive(id(1)).unwrap();
    durable.apply(&recovery.batch);
    assert_matches!(cluster.start(1, machine()), Err(StartError::Snapshot(_)));
}

/// Serde loads the second variant as the first one.
#[derive(Clone, Deserialize, Serialize)]
#[serde(untagged)]
enum Account {
    Open { owner: u8 },
    Funded { owner: u8, balance: u64 },
}

#[derive(Clone, Default, Deserialize, Serialize)]
struct Bank {
    accounts: Vec<Account>,
    unordered: Unordered,
}

#[expect(clippy::disallowed_types, reason = "an application may use one against the advice")]
type Unordered = std::collections::HashMap<u64, u64>;

impl Replicated for Bank {
    /// The balance of a new account, or 0 for many entries of the map.
    type Command = u64;
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, balance: u64) {
        match balance {
            0 => self.unordered.extend((0..100).map(|key| (key, key))),
            _ => self.accounts.push(Account::Funded { owner: 1, balance }),
        }
    }

    fn query(&self, (): ()) {}

    fn snapshot_format(_version: u16) -> SnapshotFormat {
        SnapshotFormat::Cbor
    }
}

#[test]
fn only_a_state_that_decodes_to_another_value_keeps_the_log() {
    for (command, is_lossy) in [(100, true), (0, false)] {
        let mut cluster = Cluster::form(vec![WithMap::new(Typed::<Bank>::default())]);
        assert_eq!(cluster.propose(&Typed::<Bank>::command(&command), 1), 1);
        cluster.pass(Duration::from_secs(2));
        let is_reported = cluster.events.iter().any(|(_, event)| {
            matches!(event, Event::StateUnreadable { reason, .. } if reason.contains("a different value"))
        });
        cluster.ask(1, Caller::Operator, Request::snapshot());
        let has_log = cluster.disk(1).durable.snapshot.as_ref().unwrap().at == BIRTH;
        assert_eq!((is_reported, has_log), (is_lossy, is_lossy), "{command}");
    }
}
