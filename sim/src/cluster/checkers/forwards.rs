//! (Ours, forward) A leader handles a forwarded proposal once, however often it arrives.
//!
//! Otherwise it could reject one copy and append the other, and the client would be wrong about the outcome.

use std::collections::BTreeSet;

use rivven_cluster::node::{CallId, Event, Message, Output, Peer, Reply};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Remembers the calls that each node has answered since its role or term last changed.
#[derive(Default)]
pub struct Forwards {
    answered_calls: SortedMap<u64, BTreeSet<CallId>>,
}

impl Forwards {
    /// Checks an output of `node`.
    pub fn on_output(&mut self, node: u64, output: &Output) -> Verdict {
        if let Output::Event(Event::Standing(_)) = output {
            self.answered_calls.remove(&node);
        }
        if let Output::Send { to: Peer::Node(to), message: Message::Forwarded { call, reply } } = output
            && call.node == *to
            && **reply != Reply::Unknown
        {
            let is_first_answer = self.answered_calls.entry(node).or_default().insert(*call);
            if !is_first_answer {
                return violated(Rule::Acknowledged, format!("node {node} answers {call:?} twice"));
            }
        }
        Ok(())
    }
}
