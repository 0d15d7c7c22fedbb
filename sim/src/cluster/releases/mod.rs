//! Runs nodes of earlier releases in a simulated cluster, as during a rolling upgrade.
//!
//! Each such node is a child process (`examples/released_node`) that is compiled against the earlier library and runs
//! its node, state machine and segment log. The simulator exchanges inputs and outputs with the process, and copies
//! the log files when it starts and ends. This tests that the current release reads the files of the earlier one, and
//! that both understand each other's messages.
//!
//! The disk of such a node has no faults while its process runs, because a published release cannot be fixed.
//!
//! The checkers tolerate three known differences:
//!
//! - Release 0.1.0 rejects a transaction as malformed, and later releases because the feature level is too low.
//! - Releases before 0.1.3 serve a removed node.
//! - Releases before 0.1.4 report the end offset of a partition before they know that offset.

pub(crate) mod protocol;

use core::mem;
use std::collections::BTreeMap;
use std::io::{BufReader, BufWriter};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use rivven_cluster::node::{Config, Input};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::time::Instant;

use self::protocol::{Call, Files, Limits, Refusal, Start, Turn};
use crate::cluster::scenario::conditions::Program;
use crate::cluster::scenario::shape::Store;
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::kit::faults::FaultKind;

/// Faults that a node of an earlier release never gets: its disk is sound, and it always runs the key-value store.
const EXCLUDED_FAULTS: [FaultKind; 14] = [
    FaultKind::BitRot,
    FaultKind::Clone,
    FaultKind::DiskFills,
    FaultKind::DiskWiped,
    FaultKind::FailedSync,
    FaultKind::Forgery,
    FaultKind::FounderDamaged,
    FaultKind::FounderEmptied,
    FaultKind::FullDisk,
    FaultKind::Misdirection,
    FaultKind::OldDisk,
    FaultKind::ReadErrors,
    FaultKind::Restore,
    FaultKind::WrongProgram,
];

/// Returns the scenario of a seed, if it has a rolling upgrade and an earlier release can run it.
#[must_use]
pub fn upgrade_scenario(seed: u64) -> Option<Scenario> {
    let mut scenario = Scenario::draw_without(seed, WorldKind::Pure, &EXCLUDED_FAULTS.into());
    let shape = &mut scenario.shape;
    // The child process runs only the key-value store (`Map`), and cannot lower the internal limits (knobs) of its library.
    shape.program = Program::Map;
    shape.knobs = BTreeMap::new();
    let has_unsupported_fault =
        scenario.faults.iter().any(|window| is_unsupported_fault(window.fault.kind()));
    let is_supported = shape.store == Store::Segments && !shape.is_large() && !has_unsupported_fault;
    if shape.has_upgrade() && is_supported { Some(scenario) } else { None }
}

/// Returns `true` if a scenario with this kind of fault is skipped.
///
/// These are `Decay` and the kinds declared after it, which need access to a running node or its files, or need to
/// observe its graceful shutdown. The exception is `Strike`, a power loss or lost message at a targeted moment.
fn is_unsupported_fault(kind: FaultKind) -> bool {
    kind >= FaultKind::Decay && kind != FaultKind::Strike
}

/// A release whose nodes take part in a run.
#[derive(Clone, Debug)]
pub struct Release {
    /// Path of the binary that runs one of its nodes.
    pub program: PathBuf,
    /// Highest feature level that it supports.
    pub feature_level: u16,
}

/// A running node of a release.
pub(crate) struct ReleasedNode {
    child: Child,
    stdin: BufWriter<ChildStdin>,
    stdout: BufReader<ChildStdout>,
}

impl Release {
    /// Starts a node on these log files. Returns the node and its first response.
    ///
    /// Each response is a [`Turn`]: the node's current state, and what it has produced since the previous response.
    ///
    /// # Errors
    ///
    /// The reason why the node does not start.
    pub(crate) fn start(
        &self,
        config: Config,
        seed: u64,
        now: Instant,
        files: Files,
        segment_bytes: u64,
    ) -> Result<(ReleasedNode, Turn), Refusal> {
        let start = Start {
            id: config.id,
            address: config.address,
            peers: config.peers.into_iter().collect(),
            timing: config.timing,
            flow: config.flow,
            votes: config.votes,
            gossip: config.gossip,
            partitioning: config.partitioning,
            limits: Limits {
                proposals_max: to_u64(config.limits.proposals_max),
                snapshot_entries: config.limits.snapshot_entries,
                retained_entries: config.limits.retained_entries,
                snapshot_part_bytes: config.limits.snapshot_part_bytes,
                replace_after: config.limits.replace_after,
                answer_bytes_per_turn: to_u64(config.limits.answer_bytes_per_turn),
            },
            seed,
            now,
            files,
            segment_bytes,
        };
        let mut node = ReleasedNode::launch(self);
        let response: Result<Turn, Refusal> = node.call(&start);
        let first_turn = response?;
        Ok((node, first_turn))
    }
}

impl Turn {
    /// Adopts the node state of a newer response, and appends its queues to those of this response: the outputs, the results
    /// of reads and jobs, the executed commands and the ended sessions.
    pub(crate) fn merge(&mut self, mut newer: Turn) {
        self.outputs.append(&mut newer.outputs);
        self.results.append(&mut newer.results);
        self.executed.append(&mut newer.executed);
        self.ended.append(&mut newer.ended);
        *self = Turn {
            outputs: mem::take(&mut self.outputs),
            results: mem::take(&mut self.results),
            executed: mem::take(&mut self.executed),
            ended: mem::take(&mut self.ended),
            ..newer
        };
    }
}

impl ReleasedNode {
    fn launch(release: &Release) -> ReleasedNode {
        let spawned = Command::new(&release.program).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = spawned.unwrap_or_else(|error| {
            panic!(
                "cannot start {}: {error}; build it with `rivven-sim dev releases`",
                release.program.display()
            )
        });
        let stdin = child.stdin.take().map(BufWriter::new).expect("stdin is piped");
        let stdout = child.stdout.take().map(BufReader::new).expect("stdout is piped");
        ReleasedNode { child, stdin, stdout }
    }

    /// Sends a request and waits for the response.
    fn call<T: serde::de::DeserializeOwned>(&mut self, request: &impl serde::Serialize) -> T {
        let response =
            protocol::write(&mut self.stdin, request).and_then(|()| protocol::read(&mut self.stdout));
        response.unwrap_or_else(|error| panic!("the node of the release has ended: {error}"))
    }

    /// Passes an input to the node.
    pub(crate) fn handle(&mut self, now: Instant, input: Input) -> Turn {
        self.call(&Call::Handle(now, input))
    }

    /// Handles the timers that are due.
    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Turn {
        self.call(&Call::Timeout(now))
    }

    /// Ends the node and returns its files. If `is_last_write_lost`, they lack the last write.
    pub(crate) fn stop(mut self, is_last_write_lost: bool) -> Files {
        self.call(&Call::Stop { is_lost: is_last_write_lost })
    }
}

impl Drop for ReleasedNode {
    fn drop(&mut self) {
        // The child ends by itself after its last response. A run that ends in a violation drops it earlier.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
