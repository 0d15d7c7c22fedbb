//! A cluster of one node, whose disk completes every write at once.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use rivven_cluster::KeyValue;
use rivven_cluster::flight::Ring;
use rivven_cluster::id::RequestId;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Caller, Config, Durable, Input, Node, Output, Reply, Request};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::rng::Seed;
use rivven_cluster::time::Instant;

use crate::cluster::world::identities::node_id;

pub(super) struct SingleNode {
    pub(super) node: Node<KeyValue>,
    /// The flight recorder, if the node is recorded.
    pub(super) flight_recorder: Option<Ring>,
    now: Instant,
    last_request_id: RequestId,
}

pub(super) fn single_node_config() -> Config {
    let peers = BTreeSet::new();
    let mut config = Config::new(node_id(1), "node1:1".parse().expect("an address"), peers);
    // Without peers, the node need not wait before it bootstraps the cluster.
    config.limits.founding_delay = Duration::ZERO;
    config
}

impl SingleNode {
    /// Starts the node, and runs it until it leads at the latest feature level.
    pub(super) fn start(seed: Seed) -> SingleNode {
        let started_at = Instant::ORIGIN;
        let node =
            Node::start(single_node_config(), seed, Durable::default(), KeyValue::default(), started_at)
                .expect("valid settings");
        let mut single_node = SingleNode {
            node,
            flight_recorder: None,
            now: started_at,
            last_request_id: RequestId::default(),
        };
        single_node.drain_outputs();
        while single_node.node.metadata().feature_level() < FEATURE_LEVEL {
            assert!(
                single_node.now < started_at + Duration::from_secs(60),
                "the node does not form a cluster"
            );
            single_node.now = single_node.now + Duration::from_millis(100);
            single_node.node.handle_timeout(single_node.now);
            single_node.drain_outputs();
        }
        single_node
    }

    /// Sends the request of an operator.
    pub(super) fn send_request(&mut self, request: Request) -> Reply {
        self.last_request_id = self.last_request_id.next();
        self.handle(Input::Request { id: self.last_request_id, from: Caller::Operator, request });
        let [reply] = self.drain_outputs().try_into().expect("a request has one reply");
        reply
    }

    fn handle(&mut self, input: Input) {
        if let Some(recorder) = &mut self.flight_recorder {
            recorder.input(self.now, &input);
        }
        self.node.handle(self.now, input);
    }

    /// Carries out the node's outputs and feeds back their completions, until the node is idle. Returns its replies.
    fn drain_outputs(&mut self) -> Vec<Reply> {
        let mut completions = VecDeque::new();
        let mut replies = Vec::new();
        loop {
            while let Some(output) = self.node.poll() {
                if let Some(recorder) = &mut self.flight_recorder {
                    recorder.output(&output);
                }
                match output {
                    Output::Write(batch) => completions.push_back(Input::Written(batch.id)),
                    Output::BuildSnapshot => {
                        if let Some(job) = self.node.poll_job() {
                            completions.push_back(job.run());
                        }
                    }
                    Output::SaveSnapshot(_) => completions.push_back(Input::SnapshotSaved),
                    Output::Reply { reply, .. } => replies.push(reply),
                    Output::Read { .. }
                    | Output::Send { .. }
                    | Output::Dial(_)
                    | Output::HangUp(_)
                    | Output::Gossip(_)
                    | Output::Event(_) => {}
                }
            }
            if let Some(recorder) = &mut self.flight_recorder {
                recorder.settled(&self.node);
            }
            let Some(completion) = completions.pop_front() else { return replies };
            self.handle(completion);
        }
    }
}
