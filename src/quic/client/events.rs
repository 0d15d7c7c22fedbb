//! A broadcast channel that can be closed while its sender is shared.

use std::sync::Mutex;

use tokio::sync::broadcast;

use crate::base::primitives::lock;

/// Maximum number of events that are buffered for a subscriber. A slower one misses the oldest.
const BUFFERED_EVENTS_MAX: usize = 1024;

pub(super) struct Events<T>(Mutex<Option<broadcast::Sender<T>>>);

impl<T: Clone> Events<T> {
    pub(super) fn new() -> Events<T> {
        Events(Mutex::new(Some(broadcast::Sender::new(BUFFERED_EVENTS_MAX))))
    }

    pub(super) fn send(&self, event: T) {
        if let Some(sender) = &*lock(&self.0) {
            // There may be no subscriber.
            let _ = sender.send(event);
        }
    }

    pub(super) fn subscribe(&self) -> broadcast::Receiver<T> {
        match &*lock(&self.0) {
            Some(sender) => sender.subscribe(),
            // A receiver whose sender is dropped reports the channel as closed.
            None => broadcast::Sender::new(1).subscribe(),
        }
    }

    /// Lets present and future subscribers get `RecvError::Closed`.
    pub(super) fn close(&self) {
        *lock(&self.0) = None;
    }
}
