//! A program with a state machine of its own is upgraded while faults hit the cluster.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, RestoreError, Rules, StateMachine};
use rivven_sim::checkers::{Rule, Violation};
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::workload::app::{Application, Call, Ticket};
use rivven_sim::world::{Options, pure};

/// Joins words. The first release forgot the space between them.
#[derive(Clone)]
struct Words {
    text: Vec<u8>,
    latest: u16,
    /// Whether the second release executes earlier commands as the first one did.
    is_careful: bool,
}

impl StateMachine for Words {
    fn rules(&self) -> Rules {
        // Who forgets the rules about old commands also forgets to name a version.
        if self.is_careful { Rules::new("words", 1..=self.latest) } else { Rules::default() }
    }

    fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
        unreachable!("nodes call apply_in")
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        let has_space = if self.is_careful { context.version >= 2 } else { self.latest >= 2 };
        self.text.extend_from_slice(if has_space { b" " } else { b"" });
        self.text.extend_from_slice(command);
        // The state stays short.
        let start = self.text.len().saturating_sub(20);
        self.text.drain(..start);
        Bytes::copy_from_slice(&self.text)
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&self.text)
    }

    fn snapshot(&self) -> Bytes {
        Bytes::copy_from_slice(&self.text)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.text = snapshot.to_vec();
        Ok(())
    }
}

/// Clients that add a letter each time.
#[derive(Clone)]
struct Letters {
    is_careful: bool,
}

impl Application for Letters {
    type Machine = Words;
    type Memory = ();

    fn machine(&self) -> Words {
        self.machine_of(1)
    }

    fn releases(&self) -> u16 {
        2
    }

    fn machine_of(&self, release: u16) -> Words {
        Words { text: Vec::new(), latest: release, is_careful: self.is_careful }
    }

    fn call(&self, _: &mut (), _: Ticket, choices: &mut Stream) -> Call {
        let letter = b'a' + u8::try_from(choices.below(26)).unwrap_or_default();
        Call::Command(Bytes::copy_from_slice(&[letter]))
    }

    fn describe_command(&self, command: &[u8]) -> Option<String> {
        Some(format!("add {}", String::from_utf8_lossy(command)))
    }

    fn describe_answer(&self, _command: &[u8], answer: &[u8]) -> Option<String> {
        Some(format!("[{}]", String::from_utf8_lossy(answer)))
    }

    fn check(&self, machine: &Words) -> Result<(), String> {
        if machine.text.len() <= 20 { Ok(()) } else { Err(format!("{} letters", machine.text.len())) }
    }
}

fn violations(is_careful: bool, seeds: core::ops::Range<u64>) -> impl Iterator<Item = (u64, Violation)> {
    seeds.filter_map(move |seed| {
        let scenario = Scenario::draw(seed, WorldKind::Pure);
        let report = pure::run(scenario, Letters { is_careful }, Options::default());
        Some((seed, report.violation?))
    })
}

#[test]
fn bug_fix_without_a_new_version_is_detected_and_explained() {
    let (_, violation) = violations(false, 1..100).next().expect("a violation within 100 seeds");
    assert_eq!(violation.rule, Rule::StateMachineSafety, "{violation}");
    assert!(violation.what.contains("to add ") && violation.what.contains("not ["), "{violation}");
}

#[test]
fn new_version_makes_all_nodes_apply_commands_identically() {
    assert_eq!(violations(true, 4..22).collect::<Vec<_>>(), []);
}
