//! An image of the node: its whole state except the state machine, from which another process can continue exactly.
//!
//! A recorded run begins with an image (see [`crate::flight`]), and a simulation copies its nodes by images. The rule
//! that makes an image useful: a restored node answers every later input exactly as the original does. The simulator
//! checks this rule for every node, repeatedly and while it injects faults.
//!
//! Snapshots, queues and messages are shared with the node and not copied. So an image is cheap to take, but not to
//! serialize.

use super::{Image, Instant, Node, NodeId};

/// Declares a node and its image. The fields of the image are also fields of the node, and are listed only once.
macro_rules! with_image {
    (
        $(#[$node_meta:meta])*
        pub struct Node<S> {
            raft: $raft:ty,
            state_machine: S,
            $($(#[$own_meta:meta])* $own:ident: $own_type:ty,)*
        }

        $(#[$image_meta:meta])*
        pub struct Image {
            $($(#[$meta:meta])* $field:ident: $type:ty,)*
        }
    ) => {
        $(#[$node_meta])*
        pub struct Node<S> {
            raft: $raft,
            state_machine: S,
            $($(#[$own_meta])* $own: $own_type,)*
            $($(#[$meta])* $field: $type,)*
        }

        $(#[$image_meta])*
        #[derive(Clone, Debug, serde::Deserialize, serde::Serialize)]
        pub struct Image {
            raft: Option<raft::Image>,
            $($field: $type,)*
        }

        impl Image {
            fn of<S>(node: &Node<S>, raft: Option<raft::Image>) -> Image {
                Image { raft, $($field: node.$field.clone(),)* }
            }

            /// Restores the node that the image was taken of. `state_machine` must be in the state that the node's
            /// own was in.
            ///
            /// # Panics
            ///
            /// If the image was not taken by [`Node::image`].
            #[must_use]
            pub fn restore<S>(self, state_machine: S) -> Node<S> {
                let (timing, flow) = (self.config.timing.clone(), self.config.flow);
                Node {
                    raft: self.raft.map(|raft| raft.restore(&timing, flow)),
                    state_machine,
                    $($own: Default::default(),)*
                    $($field: self.$field,)*
                }
            }
        }
    };
}

impl<S> Node<S> {
    /// Takes an image of the node.
    ///
    /// Returns `None` if the node has not been drained, if the driver has not yet taken the job that
    /// [`Output::BuildSnapshot`](super::Output::BuildSnapshot) announced, or if the node has halted.
    #[must_use]
    pub fn image(&self) -> Option<Image> {
        if !self.outputs.is_empty() || self.jobs.waiting.is_some() || self.halted.is_some() {
            return None;
        }
        let raft = match &self.raft {
            Some(raft) => Some(raft.image()?),
            None => None,
        };
        Some(Image::of(self, raft))
    }
}

impl Image {
    /// Returns the ID of the node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.config.id
    }

    /// Returns the time of the image, by the node's clock.
    #[must_use]
    pub fn taken_at(&self) -> Instant {
        self.now
    }
}
