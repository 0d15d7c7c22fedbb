//! The admin workload of the pure world: sends metadata commands to random nodes, based on the metadata of that node.

use rivven_cluster::id::RequestId;
use rivven_cluster::node::{Caller, Input, Request};
use rivven_cluster::session::Proposal;

use super::event::Event;
use super::process::Process;
use super::{MILLISECOND, World};
use crate::runtime::choice::Draw;
use crate::workload::admin::{create_large, draw_command, rest};
use crate::workload::app::Application;

/// First request ID of the admin workload. No client waits for the answers.
const REQUESTS: u64 = 1 << 61;

impl<A: Application> World<A> {
    /// Sends the next admin command to a random node, if the node runs, and schedules the one after it.
    pub(super) fn look_after_partitions(&mut self) {
        let shape = &self.scenario.shape;
        // Thousands of partitions take longer to settle.
        let until = if shape.is_crowded() { shape.faults_until / 2 } else { shape.quorum_until };
        if self.now >= until * MILLISECOND {
            return;
        }
        let partitions = shape.partitions;
        let choices = self.choices.stream(Draw::Admin, 0);
        let node = choices.below(self.scenario.shape.nodes) + 1;
        let host = &self.hosts[usize::try_from(node - 1).unwrap_or_default()];
        let process = host.process.as_ref().filter(|_| host.waiting.is_none());
        let large = |metadata| create_large(metadata, partitions).filter(|_| partitions > 0);
        let wanted = process.and_then(Process::metadata);
        let wanted = wanted.and_then(|metadata| large(metadata).or_else(|| draw_command(metadata, choices)));
        let rests = u64::try_from(rest(choices).as_nanos()).unwrap_or(u64::MAX);
        if let Some(command) = wanted {
            let request = Request::Propose(Proposal::Metadata(Box::new(command)));
            let id = RequestId::new(REQUESTS + self.events);
            self.deliver(node, Input::Request { id, from: Caller::Operator, request });
        }
        self.queue.push(self.now + rests, Event::Admin);
    }
}
