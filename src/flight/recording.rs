//! A decoded flight recording.

use serde::{Deserialize, Serialize};

use super::disguise::Key;
use super::replay::Player;
use super::stand_in::StandIn;
use super::step::Step;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::Image;

/// The reason why a flight recording was written.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Reason {
    /// An operator or the application requested it.
    Asked,
    /// A peer sent a message that shows a safety violation: see [`Event::Alarm`](crate::node::Event::Alarm).
    Alarm(String),
    /// The node halted, for this reason.
    Halted(String),
    /// The node panicked while it handled the last input or timeout, or while it produced its next output.
    ///
    /// If the state machine panicked and payloads are hashed, the panic message is omitted.
    Panicked(String),
}

impl core::fmt::Display for Reason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Reason::Asked => f.write_str("on request"),
            Reason::Alarm(description) => write!(f, "an alarm: {description}"),
            Reason::Halted(cause) => write!(f, "the node halted: {cause}"),
            Reason::Panicked(message) => write!(f, "the node panicked: {message}"),
        }
    }
}

/// How a flight recording stores payloads.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Payloads {
    /// A keyed hash of each payload, with the same length.
    #[default]
    Hashed,
    /// The unchanged payloads.
    Whole,
}

/// A flight recording: an image (a checkpoint) of a node, and the steps that followed it.
#[derive(Clone, Debug)]
#[doc(alias = "FlightRecording")]
pub struct Flight {
    /// The reason why the recording was written.
    pub reason: Reason,
    /// How the recording stores payloads.
    pub payloads: Payloads,
    /// Key for the hashes of payloads in digests. `None` if the flight was read from a file with hashed payloads.
    pub(super) key: Option<Key>,
    /// State of the node before the first step.
    pub image: Box<Image>,
    /// Recorded steps, in order.
    pub steps: Vec<Step>,
}

impl Flight {
    /// Returns the ID of the recorded node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.image.node()
    }

    /// Returns the start and end time of the recording, on the node's clock.
    #[must_use]
    pub fn times(&self) -> (Instant, Instant) {
        let started_at = self.image.taken_at();
        let time_of = |step: &Step| match step {
            Step::Input(now, _) | Step::Timeout(now) => Some(*now),
            Step::Output(_) | Step::Settled | Step::Said(_) => None,
        };
        let ended_at = self.steps.iter().rev().find_map(time_of).unwrap_or(started_at);
        (started_at, ended_at)
    }

    /// Creates a player whose node is restored from the image, with a stub as its state machine.
    #[must_use]
    pub fn player(&self) -> Player<StandIn> {
        let image = Image::clone(&self.image);
        let node = image.restore(StandIn::of(&self.steps));
        Player::new(node, self.key)
    }
}
