//! The two interfaces through which the pure world drives a node. Most runs use [`NodeMachine`], and the others [`Node`].
//!
//! The checkers, the trace and the nodes of earlier releases know inputs and outputs as [`Input`] and [`Output`]. So the
//! world keeps them in that form, and this module converts them.

use rivven_cluster::access::Sender;
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{
    BackgroundJob, Halt, Input, Job, Node, NodeInput, NodeMachine, NodeOutput, Output, StoreOperation,
};
use rivven_cluster::partition::upkeep::Upkeep;
use rivven_cluster::state_machine::{Frozen, StateMachine};
use rivven_cluster::time::Instant;

/// Something that the world does for a node.
#[expect(
    clippy::large_enum_variant,
    reason = "the world handles each value at once, so a box would only add an allocation"
)]
pub(super) enum Duty {
    Output(Output),
    Job(BackgroundJob),
    Upkeep(Upkeep),
    ReadWallClock,
    CheckRoom,
    /// The node has no further output for now.
    Settled,
}

/// A node of this build, behind one of its interfaces.
pub(super) enum Interface<S> {
    Machine(Box<Driven<S>>),
    Node(Box<Node<S>>),
}

/// A [`NodeMachine`], with what it has handed to the world.
pub(super) struct Driven<S> {
    machine: NodeMachine<S>,
    snapshot_job: Option<Frozen>,
    /// The last sender that was announced.
    sender: Option<Sender>,
    stop: Option<Result<(), Halt>>,
}

impl<S: StateMachine> Interface<S> {
    pub(super) fn new(mut node: Node<S>, uses_node_machine: bool) -> Interface<S> {
        if uses_node_machine {
            let machine = NodeMachine::new(node).without_tidying();
            return Interface::Machine(Box::new(Driven {
                machine,
                snapshot_job: None,
                sender: None,
                stop: None,
            }));
        }
        // A driver of `Node` has to hold the queries of watches itself.
        node.hold_queries();
        node.detect_pauses();
        Interface::Node(Box::new(node))
    }

    pub(super) fn node(&self) -> &Node<S> {
        match self {
            Interface::Machine(driven) => &driven.machine,
            Interface::Node(node) => node,
        }
    }

    pub(super) fn node_mut(&mut self) -> &mut Node<S> {
        match self {
            Interface::Machine(driven) => driven.machine.node_mut(),
            Interface::Node(node) => node,
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        match self {
            Interface::Machine(driven) => driven.machine.deadline(),
            Interface::Node(node) => node.deadline(),
        }
    }

    /// Returns the reason for a halt, as far as a driver knows it.
    pub(super) fn halted(&self) -> Option<&Halt> {
        match self {
            Interface::Machine(driven) => driven.stop.as_ref()?.as_ref().err(),
            Interface::Node(node) => node.halted(),
        }
    }

    /// Returns whether the node has ended its graceful shutdown, or `None` if its driver has to decide that.
    pub(super) fn has_stopped(&self) -> Option<bool> {
        match self {
            Interface::Machine(driven) => Some(driven.stop.is_some()),
            Interface::Node(_) => None,
        }
    }

    pub(super) fn handle(&mut self, now: Instant, input: Input) {
        match self {
            Interface::Machine(driven) => {
                let input = driven.convert_input(input);
                driven.machine.handle(now, input);
            }
            Interface::Node(node) => node.handle(now, input),
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        match self {
            Interface::Machine(driven) => driven.machine.handle_timeout(now),
            Interface::Node(node) => node.handle_timeout(now),
        }
    }

    /// Returns the next duty. `observe` sees the outputs that a flight recording has.
    pub(super) fn poll(&mut self, mut observe: impl FnMut(&Output)) -> Option<Duty> {
        match self {
            Interface::Machine(driven) => loop {
                let output = driven.machine.poll_observed(&mut observe)?;
                if let Some(duty) = driven.convert_output(output) {
                    return Some(duty);
                }
            },
            Interface::Node(node) => node.poll().inspect(observe).map(Duty::Output),
        }
    }

    /// Returns the next duty that a driver of [`Node`] has to ask for after a drain.
    pub(super) fn poll_after_drain(&mut self) -> Option<Duty> {
        let Interface::Node(node) = self else { return None };
        node.take_background_job().map(Duty::Job).or_else(|| node.poll_upkeep().map(Duty::Upkeep))
    }

    /// Takes the job that the last [`Output::BuildSnapshot`] has announced.
    pub(super) fn take_snapshot_job(&mut self) -> Option<Frozen> {
        match self {
            Interface::Machine(driven) => driven.snapshot_job.take(),
            Interface::Node(node) => node.take_job(),
        }
    }
}

impl<S: StateMachine> Driven<S> {
    /// Uses the constructor of [`NodeInput`] that a driver would, unless the input is a result of the simulated disk or a job.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all others are such results")]
    fn convert_input(&mut self, input: Input) -> NodeInput {
        self.sender = input.announced_sender().or(self.sender);
        match input {
            Input::Message { from, message } => NodeInput::message(from, message.into()),
            Input::Request { id, from, request } if i64::try_from(id.value()).is_ok() => {
                let sender = self.sender.filter(|sender| sender.principal.role() == from);
                NodeInput::request(id, sender.unwrap_or_else(|| from.into()), request.into())
            }
            Input::Link { name, state } => NodeInput::link(name, state),
            Input::Unreachable(node) => NodeInput::unreachable(node),
            Input::Gossip(input) => NodeInput::gossip(input),
            Input::WallClock(time) => NodeInput::wall_clock(time),
            Input::Leave => NodeInput::leave(),
            result => NodeInput::of_released(result, self.machine.id()),
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the others")]
    fn convert_output(&mut self, output: NodeOutput) -> Option<Duty> {
        Some(Duty::Output(match output {
            NodeOutput::Send { to, message } => Output::Send { to, message: message.into() },
            NodeOutput::Dial(name) => Output::Dial(name),
            NodeOutput::HangUp(name) => Output::HangUp(name),
            NodeOutput::Reply { id, reply } => Output::Reply { id, reply: reply.into() },
            NodeOutput::Gossip(output) => Output::Gossip(output),
            NodeOutput::Event(event) => Output::Event(event),
            NodeOutput::Store(task) => match task.into_operation() {
                StoreOperation::Write(batch) => Output::Write(batch),
                StoreOperation::Read { id, read } => Output::Read { id, read },
                StoreOperation::Save(snapshot) => Output::SaveSnapshot(snapshot),
                StoreOperation::Upkeep(task) => return Some(Duty::Upkeep(task)),
                StoreOperation::CheckRoom => return Some(Duty::CheckRoom),
                StoreOperation::Tidy | StoreOperation::Finish => {
                    unreachable!("the world does both by itself")
                }
            },
            NodeOutput::Job(job) => match job.into_released(self.machine.id()) {
                Job::Snapshot(job) => {
                    self.snapshot_job = Some(job);
                    Output::BuildSnapshot
                }
                Job::Background(job) => return Some(Duty::Job(job)),
            },
            NodeOutput::ReadWallClock => return Some(Duty::ReadWallClock),
            NodeOutput::Settled => return Some(Duty::Settled),
            NodeOutput::Stop(result) => {
                self.stop = Some(result);
                return None;
            }
            // This includes the policy, because the network of this world has no certificates.
            _ => return None,
        }))
    }
}
