//! Drives a node of this build through [`NodeMachine`], as `docs/develop/custom-driver.md` describes.
//!
//! The checkers, the trace and the nodes of earlier releases know inputs and outputs as [`Input`] and [`Output`], so the world
//! observes them in that form.

use rivven_cluster::access::Sender;
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Halt, Input, NodeInput, NodeJob, NodeMachine, NodeOutput, Output, StoreTask};
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

/// Something that the world does for a node.
pub(super) enum DriverAction {
    Output(Output),
    /// A task of the store, with the output that stands for it in the checkers and the trace, if there is one.
    Task(StoreTask, Option<Output>),
    /// A background job, with the output that stands for it, if there is one.
    Job(NodeJob, Option<Output>),
    ReadWallClock,
    /// The node has no further output for now.
    Settled,
}

impl DriverAction {
    /// Checks whether the checkers see this action as an output of the node.
    pub(super) fn has_output(&self) -> bool {
        match self {
            DriverAction::Output(_) => true,
            DriverAction::Task(_, output) | DriverAction::Job(_, output) => output.is_some(),
            DriverAction::ReadWallClock | DriverAction::Settled => false,
        }
    }
}

/// Something that reaches a node.
#[derive(Debug)]
pub(super) enum DriverInput {
    Plain(Input),
    /// The result of a task or a job.
    WorkResult(NodeInput),
}

impl DriverInput {
    /// Returns the form in which the checkers and the trace see it, if it has one.
    pub(super) fn observed(&self) -> Option<&Input> {
        match self {
            DriverInput::Plain(input) => Some(input),
            DriverInput::WorkResult(result) => result.observed(),
        }
    }
}

impl From<Input> for DriverInput {
    fn from(input: Input) -> DriverInput {
        DriverInput::Plain(input)
    }
}

impl From<NodeInput> for DriverInput {
    fn from(result: NodeInput) -> DriverInput {
        DriverInput::WorkResult(result)
    }
}

/// A node, and what its driver remembers.
pub(super) struct DrivenNode<S> {
    pub(super) machine: NodeMachine<S>,
    /// Whether messages and requests arrive as opaque values, or else as the QUIC transport passes them.
    has_custom_driver: bool,
    /// The last sender that was announced.
    announced_sender: Option<Sender>,
    /// How the node has stopped, once it has: gracefully, or with a halt.
    pub(super) stop_result: Option<Result<(), Halt>>,
}

impl<S: StateMachine> DrivenNode<S> {
    pub(super) fn new(machine: NodeMachine<S>, has_custom_driver: bool) -> DrivenNode<S> {
        DrivenNode { machine, has_custom_driver, announced_sender: None, stop_result: None }
    }

    pub(super) fn handle(&mut self, now: Instant, input: DriverInput) {
        let input = match input {
            DriverInput::Plain(input) if self.has_custom_driver => self.convert_to_opaque(input),
            DriverInput::Plain(input) => input.into(),
            DriverInput::WorkResult(result) => result,
        };
        self.machine.handle(now, input);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others have no opaque form")]
    fn convert_to_opaque(&mut self, input: Input) -> NodeInput {
        self.announced_sender = input.announced_sender().or(self.announced_sender);
        match input {
            Input::Message { from, message } => NodeInput::message(from, message.into()),
            // A custom driver has only the request IDs whose highest bit is clear.
            Input::Request { id, from, request } if i64::try_from(id.value()).is_ok() => {
                let sender = match self.announced_sender {
                    Some(announced) if announced.principal.role() == from => announced,
                    Some(_) | None => from.into(),
                };
                NodeInput::request(id, sender, request.into())
            }
            other => other.into(),
        }
    }

    /// Returns the next action. `observe` sees the outputs that a flight recording has.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the others")]
    pub(super) fn poll(&mut self, mut observe: impl FnMut(&Output)) -> Option<DriverAction> {
        loop {
            let mut observed_output = None;
            let output = self.machine.poll_observed(|output| {
                observe(output);
                if let Output::Write(_)
                | Output::Read { .. }
                | Output::BuildSnapshot
                | Output::SaveSnapshot(_) = output
                {
                    observed_output = Some(output.clone());
                }
            })?;
            return Some(DriverAction::Output(match output {
                NodeOutput::Send { to, message } => Output::Send { to, message: message.into() },
                NodeOutput::Dial(name) => Output::Dial(name),
                NodeOutput::HangUp(name) => Output::HangUp(name),
                NodeOutput::Reply { id, reply } => Output::Reply { id, reply: reply.into() },
                NodeOutput::Gossip(output) => Output::Gossip(output),
                NodeOutput::Event(event) => Output::Event(event),
                NodeOutput::Store(task) => return Some(DriverAction::Task(task, observed_output)),
                NodeOutput::Job(job) => return Some(DriverAction::Job(job, observed_output)),
                NodeOutput::ReadWallClock => return Some(DriverAction::ReadWallClock),
                NodeOutput::Settled => return Some(DriverAction::Settled),
                NodeOutput::Stop(result) => {
                    self.stop_result = Some(result);
                    continue;
                }
                // The ignored outputs include the access policy, because the network of this world has no certificates.
                _ => continue,
            }));
        }
    }
}
