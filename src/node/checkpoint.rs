//! An image of the node: its whole state except the state machine, from which another process can continue exactly.
//!
//! A recorded run begins with an image (see [`crate::flight`]), and a simulation copies its nodes by images. The rule
//! that makes an image useful: a restored node answers every later input exactly as the original does. The simulator
//! checks this rule for every node, repeatedly and while it injects faults.
//!
//! Snapshots, queues and messages are shared with the node and not copied. So an image is cheap to take, but not to
//! serialize.

use serde::{Deserialize, Serialize};

use super::Node;
use super::context::Context;
use super::observed::StateMachineTap;
use super::state::State;
use crate::id::NodeId;
use crate::raft;
use crate::time::Instant;

/// State of a [`Node`] between two drains, without its state machine.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Image {
    cx: Context<raft::Image, ()>,
    state: State,
}

impl<S> Node<S> {
    /// Takes an image of the node.
    ///
    /// Returns `None` if the node has not been drained, if the driver has not yet taken the job that
    /// [`Output::BuildSnapshot`](super::Output::BuildSnapshot) announced, or if the node has halted.
    #[must_use]
    pub fn image(&self) -> Option<Image> {
        if !self.cx.outputs.is_empty() || self.cx.jobs.waiting.is_some() || self.halted.is_some() {
            return None;
        }
        let raft = match &self.cx.raft {
            Some(raft) => Some(raft.image()?),
            None => None,
        };
        Some(Image { cx: self.cx.copy_with(raft), state: self.state.clone() })
    }
}

impl Image {
    /// Restores the node that the image was taken of. `state_machine` must be in the state that the node's own was in.
    ///
    /// # Panics
    ///
    /// If the image was not taken by [`Node::image`].
    #[must_use]
    pub fn restore<S>(self, state_machine: S) -> Node<S> {
        let Image { mut cx, state } = self;
        let raft = cx.raft.take().map(|raft| raft.restore(&cx.config.timing, cx.config.flow));
        Node { cx: cx.copy_with(raft), state, state_machine, tap: StateMachineTap::default(), halted: None }
    }

    /// Returns the ID of the node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.cx.config.id
    }

    /// Returns the time of the image, by the node's clock.
    #[must_use]
    pub fn taken_at(&self) -> Instant {
        self.cx.now
    }
}
