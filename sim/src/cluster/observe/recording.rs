//! Records the processes of the turmoil world for replay on a sans-IO [`Node`].
//!
//! A node's outputs depend only on its initial state and its inputs. A node that runs with QUIC, TLS and a store must
//! therefore produce the same outputs as one that receives the same inputs from a simple loop. This shows that both
//! worlds run the same node.

use std::sync::{Arc, Mutex};

use rivven_cluster::flight::{Flight, FlightError};
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Config, Durable, Input, Node, Output};
use rivven_cluster::rng::Seed;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

/// Recordings of a run, one for each process.
pub type Recordings = Arc<Mutex<Vec<Recording>>>;

/// Recording of one process, from its start.
#[derive(Clone, Debug)]
pub struct Recording {
    /// Configuration of the node.
    pub config: Config,
    /// Seed of the node's random draws.
    pub seed: Seed,
    /// Contents of the disk at the start.
    pub durable: Durable,
    /// Time of the start, by the clock of the process.
    pub started: Instant,
    /// Whether the state machine ran off the node's task.
    pub is_offloaded: bool,
    /// Inputs and outputs since then.
    pub steps: Vec<Step>,
}

/// One event in a process.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// The node got this input at this time.
    Input(Instant, Input),
    /// The node handled a timeout at this time.
    Timeout(Instant),
    /// The node returned this output.
    Output(Output),
    /// The node had no more outputs.
    Settled,
}

/// The first difference between a recording and its replay.
#[derive(Debug)]
pub struct Difference {
    /// Number of the step, from 0.
    pub step: usize,
    /// Step in the recording.
    pub recorded: Box<Step>,
    /// Output of the replay, if there was one.
    pub found: Option<Box<Output>>,
}

impl Recording {
    /// Replays the inputs on a new node and compares its outputs.
    ///
    /// # Errors
    ///
    /// The first step at which an output differs.
    pub fn replay<S: StateMachine>(&self, machine: S) -> Result<(), Difference> {
        let (config, durable) = (self.config.clone(), self.durable.clone());
        let mut node =
            Node::start(config, self.seed, durable, machine, self.started).expect("it started before");
        node.hold_queries();
        node.detect_pauses();
        if self.is_offloaded {
            node.defer_calls();
        }
        let mut is_draining = false;
        for (number, step) in self.steps.iter().enumerate() {
            let differs = |found: Option<Output>| {
                let (recorded, found) = (Box::new(step.clone()), found.map(Box::new));
                Err(Difference { step: number, recorded, found })
            };
            if let Step::Output(expected) = step {
                is_draining = true;
                match node.poll() {
                    Some(found) if found == *expected => continue,
                    found => return differs(found),
                }
            }
            if (is_draining || *step == Step::Settled)
                && let Some(found) = node.poll()
            {
                return differs(Some(found));
            }
            is_draining = false;
            match step {
                Step::Input(now, input) => node.handle(*now, input.clone()),
                Step::Timeout(now) => node.handle_timeout(*now),
                // The results of background jobs are recorded as inputs.
                Step::Settled => while node.take_background_job().is_some() {},
                Step::Output(_) => {}
            }
        }
        Ok(())
    }
}

/// Calls [`Flight::decode`], which is large and would otherwise be compiled for each caller.
#[inline(never)]
pub fn decode_flight(bytes: &[u8]) -> Result<Flight, FlightError> {
    Flight::decode(bytes)
}
