//! Drives a node of this build through [`NodeMachine`], as `docs/develop/custom-driver.md` describes.
//!
//! The checkers, the trace and the nodes of earlier releases know inputs and outputs as [`Input`] and [`Output`], so the world
//! observes them in that form. A custom driver sees messages and requests only as *opaque* values, which it cannot inspect.

use rivven_cluster::access::Sender;
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Halt, Input, NodeInput, NodeJob, NodeMachine, NodeOutput, Output, StoreTask};
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

/// Highest request ID that a custom driver may use. The IDs with the highest bit set are reserved.
const DRIVER_REQUEST_ID_MAX: u64 = u64::MAX >> 1;

/// Something that the world does for a node.
pub(super) enum DriverAction {
    /// An output that the world handles as it is, such as a message, a reply or an event.
    Output(Output),
    /// A task of the store. `observed_output` stands for it in the checkers and the trace.
    Task {
        task: StoreTask,
        observed_output: Option<Output>,
    },
    /// A background job. `observed_output` stands for it in the checkers and the trace.
    Job {
        job: NodeJob,
        observed_output: Option<Output>,
    },
    ReadWallClock,
    /// The node has no further output for now.
    Settled,
}

impl DriverAction {
    /// Checks whether the checkers see this action as an output of the node.
    pub(super) fn has_observed_output(&self) -> bool {
        match self {
            DriverAction::Output(_) => true,
            DriverAction::Task { observed_output, .. } | DriverAction::Job { observed_output, .. } => {
                observed_output.is_some()
            }
            DriverAction::ReadWallClock | DriverAction::Settled => false,
        }
    }
}

/// An input that the world passes to a node.
#[derive(Debug)]
pub(super) enum DriverInput {
    /// An input that the world has built, such as a message or a request.
    Plain(Input),
    /// The result of a store task or a background job.
    WorkResult(NodeInput),
}

impl DriverInput {
    /// Returns the form in which the checkers and the trace see it, if it has one.
    pub(super) fn observed_input(&self) -> Option<&Input> {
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
    pub(super) node: NodeMachine<S>,
    /// Whether messages and requests are passed as the opaque values of a custom driver. Otherwise they are passed as
    /// [`Input`]s, as the QUIC transport does.
    has_custom_driver: bool,
    /// The authenticated sender of the following requests. The QUIC transport announces it in an input of its own, but an
    /// opaque request must contain it.
    announced_sender: Option<Sender>,
    /// How the node has stopped, once it has: gracefully, or with a halt.
    pub(super) stop_result: Option<Result<(), Halt>>,
}

impl<S: StateMachine> DrivenNode<S> {
    pub(super) fn new(node: NodeMachine<S>, has_custom_driver: bool) -> DrivenNode<S> {
        DrivenNode { node, has_custom_driver, announced_sender: None, stop_result: None }
    }

    pub(super) fn handle(&mut self, now: Instant, input: DriverInput) {
        let input = match input {
            DriverInput::Plain(input) if self.has_custom_driver => self.convert_to_opaque(input),
            DriverInput::Plain(input) => input.into(),
            DriverInput::WorkResult(result) => result,
        };
        self.node.handle(now, input);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others have no opaque form")]
    fn convert_to_opaque(&mut self, input: Input) -> NodeInput {
        if let Some(sender) = input.announced_sender() {
            self.announced_sender = Some(sender);
        }
        match input {
            Input::Message { from, message } => NodeInput::message(from, message.into()),
            Input::Request { id, from: role, request } if id.value() <= DRIVER_REQUEST_ID_MAX => {
                let sender = match self.announced_sender {
                    Some(announced) if announced.principal.role() == role => announced,
                    // Without an announcement, the sender has only a role.
                    Some(_) | None => Sender::from(role),
                };
                NodeInput::request(id, sender, request.into())
            }
            other => other.into(),
        }
    }

    /// Returns the next action. `observe` is called with each output that belongs in a flight recording.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the others")]
    pub(super) fn poll(&mut self, mut observe: impl FnMut(&Output)) -> Option<DriverAction> {
        loop {
            let mut observed_output = None;
            let node_output = self.node.poll_observed(|output| {
                observe(output);
                let is_task_or_job = matches!(
                    output,
                    Output::Write(_) | Output::Read { .. } | Output::BuildSnapshot | Output::SaveSnapshot(_)
                );
                if is_task_or_job {
                    observed_output = Some(output.clone());
                }
            })?;
            let action = match node_output {
                NodeOutput::Send { to, message } => {
                    DriverAction::Output(Output::Send { to, message: message.into() })
                }
                NodeOutput::Dial(name) => DriverAction::Output(Output::Dial(name)),
                NodeOutput::HangUp(name) => DriverAction::Output(Output::HangUp(name)),
                NodeOutput::Reply { id, reply } => {
                    DriverAction::Output(Output::Reply { id, reply: reply.into() })
                }
                NodeOutput::Gossip(output) => DriverAction::Output(Output::Gossip(output)),
                NodeOutput::Event(event) => DriverAction::Output(Output::Event(event)),
                NodeOutput::Store(task) => DriverAction::Task { task, observed_output },
                NodeOutput::Job(job) => DriverAction::Job { job, observed_output },
                NodeOutput::ReadWallClock => DriverAction::ReadWallClock,
                NodeOutput::Settled => DriverAction::Settled,
                NodeOutput::Stop(result) => {
                    self.stop_result = Some(result);
                    continue;
                }
                // The ignored outputs include the access policy, because the network of this world has no certificates.
                _ => continue,
            };
            return Some(action);
        }
    }
}
