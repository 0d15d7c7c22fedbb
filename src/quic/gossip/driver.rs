//! Driver of a standalone SWIM member: a loop that feeds inputs and timeouts to [`Swim`], and carries out its outputs.
//!
//! It corresponds to the [node driver](crate::driver), without a disk. No other code accesses [`Swim`]. The application
//! sends the driver a [`Command`], and the network sends it a [`GossipInput`].

use core::time::Duration;

use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant as TokioInstant, sleep_until};

use super::{GossipEndpoint, GossipInput, PendingAnswers};
use crate::base::id::NodeId;
use crate::base::machine::Machine as _;
use crate::driver::Clock;
use crate::swim::{Event, Input, Lifecycle, Member, Output, Stats, Swim};

/// Capacity of the command queue. Senders wait while it is full.
const COMMANDS_MAX: usize = 64;
/// Maximum number of queued inputs that are handled after the first one, before the outputs are carried out.
const BATCH_INPUTS_MAX: usize = 64;
/// Interval at which the wall clock is read.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// Request of the application to its member.
pub(in crate::quic) enum Command {
    Members(oneshot::Sender<Vec<Member>>),
    Stats(oneshot::Sender<Stats>),
    /// Reads the metadata of a member.
    Metadata {
        member: NodeId,
        reply: oneshot::Sender<Vec<u8>>,
    },
    /// Replaces the metadata of this member, through [`Input::Describe`].
    SetMetadata(Vec<u8>),
    Leave,
}

/// Channels from the application to a running member, and its task.
pub(in crate::quic) struct DriverHandle {
    pub(in crate::quic) commands: mpsc::Sender<Command>,
    pub(in crate::quic) events: broadcast::Sender<Event>,
    pub(in crate::quic) lifecycle: watch::Receiver<Lifecycle>,
    pub(in crate::quic) task: JoinHandle<()>,
}

/// Starts the task that runs a member.
pub(in crate::quic) fn start(
    swim: Swim,
    clock: Box<dyn Clock + Send>,
    endpoint: GossipEndpoint,
    input_receiver: mpsc::Receiver<GossipInput>,
    events: broadcast::Sender<Event>,
) -> DriverHandle {
    let (commands, command_receiver) = mpsc::channel(COMMANDS_MAX);
    let (lifecycle_sender, lifecycle) = watch::channel(swim.lifecycle());
    let pending_answers = PendingAnswers::default();
    let driver = Driver { swim, clock, endpoint, events: events.clone(), lifecycle_sender, pending_answers };
    let task = tokio::spawn(driver.run(command_receiver, input_receiver));
    DriverHandle { commands, events, lifecycle, task }
}

/// State of the task.
struct Driver {
    swim: Swim,
    clock: Box<dyn Clock + Send>,
    endpoint: GossipEndpoint,
    events: broadcast::Sender<Event>,
    lifecycle_sender: watch::Sender<Lifecycle>,
    /// Requests of other members that wait for the answer of `swim`.
    pending_answers: PendingAnswers,
}

impl Driver {
    async fn run(
        mut self,
        mut command_receiver: mpsc::Receiver<Command>,
        mut input_receiver: mpsc::Receiver<GossipInput>,
    ) {
        let mut next_wall_clock_read_at = TokioInstant::now() + WALL_CLOCK_INTERVAL;
        loop {
            self.drain_outputs();
            match self.swim.lifecycle() {
                // The member has left the cluster.
                Lifecycle::Gone => return,
                // Another process has taken over the member's ID.
                Lifecycle::Fenced => {
                    self.endpoint.close();
                    return;
                }
                Lifecycle::Idle
                | Lifecycle::Joining
                | Lifecycle::Active
                | Lifecycle::Isolated
                | Lifecycle::Leaving => {}
            }
            let mut wake_at = next_wall_clock_read_at;
            if let Some(swim_deadline) = self.swim.deadline() {
                // `Clock::wake_at` converts the deadline to tokio's time.
                wake_at = wake_at.min(self.clock.wake_at(swim_deadline));
            }
            tokio::select! {
                biased;
                command = command_receiver.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => return,
                },
                Some(input) = input_receiver.recv() => {
                    self.handle_input(input);
                    for _ in 0..BATCH_INPUTS_MAX {
                        // End the batch when a timer is due. SWIM would mistake a late timer for a pause of its process.
                        if self.swim.deadline().is_some_and(|deadline| deadline <= self.clock.now()) {
                            break;
                        }
                        let Ok(input) = input_receiver.try_recv() else { break };
                        self.handle_input(input);
                    }
                }
                () = sleep_until(wake_at) => {}
            }
            if TokioInstant::now() >= next_wall_clock_read_at {
                next_wall_clock_read_at += WALL_CLOCK_INTERVAL;
                self.swim.handle(self.clock.now(), Input::WallClock(self.clock.wall()));
            }
            let now = self.clock.now();
            if self.swim.deadline().is_some_and(|deadline| deadline <= now) {
                self.swim.handle_timeout(now);
            }
        }
    }

    fn handle_input(&mut self, gossip_input: GossipInput) {
        let input = self.pending_answers.convert_input(gossip_input);
        self.swim.handle(self.clock.now(), input);
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Members(reply) => _ = reply.send(self.swim.members().collect()),
            Command::Stats(reply) => _ = reply.send(self.swim.stats().clone()),
            Command::Metadata { member, reply } => _ = reply.send(self.swim.metadata(member).to_vec()),
            Command::SetMetadata(metadata) => self.swim.handle(self.clock.now(), Input::Describe(metadata)),
            Command::Leave => self.swim.handle(self.clock.now(), Input::Leave),
        }
    }

    /// Carries out all outputs of [`Swim`], and publishes its lifecycle.
    fn drain_outputs(&mut self) {
        while let Some(output) = self.swim.poll() {
            match output {
                // There may be no subscriber.
                Output::Event(event) => _ = self.events.send(event),
                output @ (Output::Datagram { .. }
                | Output::Ask { .. }
                | Output::Answer { .. }
                | Output::Resolve(_)) => self.endpoint.handle_output(output, &mut self.pending_answers),
            }
        }
        let lifecycle = self.swim.lifecycle();
        self.lifecycle_sender.send_if_modified(|published| {
            let is_modified = *published != lifecycle;
            *published = lifecycle;
            is_modified
        });
    }
}
