//! The events of the pure world.
//!
//! A *program* is an async task of the workload, such as a producer or an operator, which uses the library's async client.

use rivven_cluster::access::Sender;
use rivven_cluster::client::Failure;
use rivven_cluster::id::WriteId;
use rivven_cluster::node::{Caller, Lineage, Message, NodeInput, Reply, Request, StoreTask};
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};
use rivven_cluster::swim::{CallId, Question};

use super::interface::DriverInput;
use crate::cluster::world::names::Address;

/// Lowest client number that a program uses. The clients that send the calls of the application have lower numbers.
pub(super) const FIRST_PROGRAM_CLIENT: u64 = 2000;

/// Host number that stands for all clients in a [`Path`]. The hosts of nodes are numbered from 1.
pub(super) const CLIENT_HOST: u64 = 0;

/// Number of low bits of a [timeline ID](Attempt::timeline_id) that hold the number of the attempt.
const ATTEMPT_NUMBER_BITS: u32 = 16;

/// An event in the queue.
///
/// `node`, `from` and `to` are host numbers, `process_number` identifies one of the successive processes of a host, and
/// `fault_index` is an index in the fault plan.
#[derive(Debug)]
pub(super) enum Event {
    /// A message arrives at a host.
    Message { envelope: Envelope, to: u64, message: Message },
    /// The link between two hosts can take more of the messages that wait for it.
    LinkFree { path: Path },
    /// A node dials a peer.
    Dial { node: u64, process_number: u64, address: Address },
    /// A node detects that the process of a peer has ended.
    ConnectionLost { node: u64, process_number: u64, address: Address },
    /// The disk of a node has completed a write.
    WriteDone { node: u64, process_number: u64, id: WriteId },
    /// A process receives an input, such as the result of a read, a background job or a gossip request.
    Input { node: u64, process_number: u64, input: DriverInput },
    /// A delayed read reaches the store. Later tasks may have overtaken it.
    DelayedRead { node: u64, process_number: u64, task: StoreTask },
    /// The store of a node has completed an *upkeep* task, which scrubs or repairs its data.
    UpkeepDone { node: u64, process_number: u64, completed: Box<CompletedUpkeep> },
    /// A gossip datagram arrives.
    Datagram { from: u64, to: u64, bytes: Vec<u8> },
    /// A gossip request arrives on a stream. SWIM calls its content a `Question`.
    GossipRequest { node: u64, requester: Requester, question: Question },
    /// A node reads its wall clock.
    WallClockTick { node: u64, process_number: u64 },
    /// The timer of a node fires. It has no effect if the node has postponed its deadline since.
    Timer { node: u64, process_number: u64 },
    /// The request of a client arrives at a node.
    Request { node: u64, attempt: Attempt, request: Request },
    /// A client learns the outcome of an attempt.
    ClientOutcome { attempt: Attempt, outcome: Result<Reply, Failure> },
    /// The timer of a client fires.
    ClientTimer { client: u64 },
    /// The process of a node starts.
    StartProcess { node: u64 },
    /// A fault of the plan begins or ends.
    ToggleFault { fault_index: usize, is_start: bool },
    /// The disk of a node is copied. A fault puts the copy back later.
    CopyDisk { fault_index: usize },
    /// A power loss or a restart has waited too long for a write to interrupt. It ends the process now, unless it has already.
    Crash { fault_index: usize },
    /// A node loses power and restarts shortly afterwards.
    BriefPowerLoss { node: u64, process_number: u64 },
    /// A faulty member sends a forged message.
    Forge { fault_index: usize },
    /// A fault with several steps takes its next step. It is a procedure on the whole cluster, or the gradual corruption of records.
    FaultStep { fault_index: usize },
    /// The async runtime polls the programs.
    RunPrograms,
    /// A node is restarted with another version.
    ChangeVersion { node: u64 },
    /// A node is no longer busy with the work of its last step.
    WorkDone { node: u64, process_number: u64 },
    /// The queued job of a node calls the state machine, for at most `steps_max` entries or queries.
    RunStateMachineJob { node: u64, process_number: u64, steps_max: u64 },
    /// The leader receives the next burst of filler commands, which make followers fall behind.
    ProposeBacklog,
    /// The flight recordings of the nodes are replayed.
    ReplayFlights,
    /// The world checks whether the present phase after the faults can end early.
    CheckPhase,
    /// The world checks whether the run is over.
    CheckEnd,
}

impl Event {
    /// Returns the node that handles the event. Returns `None` for an event that no paused or busy node can delay.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others happen even if the node is paused")]
    pub(super) fn recipient(&self) -> Option<Recipient> {
        match self {
            Event::Message { to: node, .. }
            | Event::Datagram { to: node, .. }
            | Event::GossipRequest { node, .. }
            | Event::Request { node, .. } => Some(Recipient { node: *node, process_number: None }),
            Event::Dial { node, process_number, .. }
            | Event::ConnectionLost { node, process_number, .. }
            | Event::WriteDone { node, process_number, .. }
            | Event::Input { node, process_number, .. }
            | Event::RunStateMachineJob { node, process_number, .. }
            | Event::UpkeepDone { node, process_number, .. }
            | Event::DelayedRead { node, process_number, .. }
            | Event::WallClockTick { node, process_number }
            | Event::Timer { node, process_number } => {
                Some(Recipient { node: *node, process_number: Some(*process_number) })
            }
            _ => None,
        }
    }
}

/// The node that handles an event.
pub(super) struct Recipient {
    pub(super) node: u64,
    /// The only process that may handle the event. `None` if any process of the node may.
    pub(super) process_number: Option<u64>,
}

/// One direction between two hosts, by their numbers.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Path {
    pub(super) from: u64,
    pub(super) to: u64,
}

/// An upkeep task that the store has run.
#[derive(Debug)]
pub(super) struct CompletedUpkeep {
    pub(super) task: Upkeep,
    pub(super) result: UpkeepResult,
    /// The result in the form in which the node gets it.
    pub(super) input: NodeInput,
}

/// The sender of a gossip request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requester {
    pub(super) node: u64,
    pub(super) process_number: u64,
    /// ID of the call in that process.
    pub(super) call: CallId,
}

/// What the receiver of a message learns from the connection. `sender` and `receiver` are node IDs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envelope {
    pub(super) sender: u64,
    pub(super) receiver: u64,
    /// ID and generation of the sender's cluster, if it has any yet.
    pub(super) lineage: Option<Lineage>,
}

/// One attempt of a client to carry out a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Attempt {
    /// Number of the client.
    pub(super) client: u64,
    /// Number of the request at its client.
    pub(super) request_number: u64,
    /// Number of the attempt, from 1.
    pub(super) attempt_number: u64,
    /// Host of the node that gets the request.
    pub(super) node: u64,
    /// Identity under which the node authorizes the request.
    pub(super) sender: Sender,
    /// Whether the client runs in the process of that node, so that there is no network between them.
    pub(super) is_local: bool,
}

impl Attempt {
    /// Creates an attempt of an ordinary client, over the network.
    pub(super) fn new(client: u64, request_number: u64, attempt_number: u64, node: u64) -> Attempt {
        Attempt {
            client,
            request_number,
            attempt_number,
            node,
            sender: Caller::Client.into(),
            is_local: false,
        }
    }

    /// Returns the lane of the client in the HTML timeline. All programs share one lane.
    pub(super) fn timeline_lane(self) -> u64 {
        let is_program = self.client >= FIRST_PROGRAM_CLIENT;
        if is_program { FIRST_PROGRAM_CLIENT } else { self.client }
    }

    /// Returns the ID of the attempt in the timeline: the number of the request, followed by the number of the attempt.
    pub(super) fn timeline_id(self) -> u64 {
        (self.request_number << ATTEMPT_NUMBER_BITS) | self.attempt_number
    }
}
