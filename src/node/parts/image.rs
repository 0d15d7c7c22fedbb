//! Images: checkpoints of a node's in-memory state, excluding the state machine.
//!
//! A [flight recording](crate::flight) begins with an image, and the simulator uses images to copy nodes. A node that
//! is restored from an image must respond to every later input exactly as the original does. The simulator checks this
//! invariant repeatedly for every node while it injects faults.
//!
//! An image shares snapshots, queues and messages with the node, so it is cheap to take but not to serialize.

use serde::{Deserialize, Serialize};

use super::state::NodeParts;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::instance::Node;
use crate::raft;

/// A checkpoint of a [`Node`]'s in-memory state, excluding its state machine.
///
/// A [flight recording](crate::flight) begins with an image.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[doc(alias = "Checkpoint")]
pub struct Image {
    /// The context, with an image in place of Raft, and `()` in place of the jobs, which cannot be serialized.
    cx: Context<raft::Image, ()>,
    /// The parts of the node.
    state: NodeParts,
}

impl<S> Node<S> {
    /// Takes an image of the node.
    ///
    /// Returns `None` if the node has not been drained, if the driver has not yet taken the job that
    /// [`Output::BuildSnapshot`](crate::node::Output::BuildSnapshot) announced, or if the node has halted.
    #[must_use]
    pub fn image(&self) -> Option<Image> {
        let core = &self.core;
        let is_drained = core.cx.outputs.is_empty() && !core.cx.jobs.has_waiting_job();
        if !is_drained || core.halted.is_some() {
            return None;
        }
        Image::capture(&core.cx, &core.parts)
    }
}

impl Image {
    /// Returns `None` if Raft has outputs that were not polled yet.
    ///
    /// Unlike its caller, this is not generic, so the code that clones the parts is compiled only once.
    fn capture(cx: &Context, state: &NodeParts) -> Option<Image> {
        let raft_image = match &cx.raft {
            Some(raft) => Some(raft.image()?),
            // The node has not joined a cluster yet.
            None => None,
        };
        Some(Image { cx: cx.copy_with_raft(raft_image), state: state.clone() })
    }

    /// Restores the node from the image.
    ///
    /// `state_machine` must be in the same state as the original node's state machine was when the image was taken.
    ///
    /// # Panics
    ///
    /// May panic if the image was deserialized from bytes that no node produced.
    #[must_use]
    pub fn restore<S>(self, state_machine: S) -> Node<S> {
        let (cx, state) = self.into_context_and_state();
        Node::from_parts(cx, state, state_machine)
    }

    fn into_context_and_state(self) -> (Context, NodeParts) {
        let Image { mut cx, state } = self;
        let raft = cx.raft.take().map(|raft_image| raft_image.restore(&cx.config.timing, cx.config.flow));
        (cx.copy_with_raft(raft), state)
    }

    /// Returns the ID of the node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.cx.config.id
    }

    /// Returns the time at which the image was taken, on the node's clock.
    #[must_use]
    pub fn taken_at(&self) -> Instant {
        self.cx.now
    }
}
