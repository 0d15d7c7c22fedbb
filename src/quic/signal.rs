//! [`Signal`]: a value that tasks can wait for, and that wakes them in a deterministic order.
//!
//! It replaces tokio's `watch` channel, which spreads its receivers over several wait lists at random. The order in which
//! they wake would differ between two runs of the same seed.

use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::base::primitives::lock;

/// A value that all clones share.
#[derive(Clone, Debug, Default)]
pub(super) struct Signal<T> {
    shared: Arc<Shared<T>>,
}

#[derive(Debug, Default)]
struct Shared<T> {
    value: Mutex<T>,
    changed: Notify,
}

impl<T: Clone> Signal<T> {
    pub(super) fn new(value: T) -> Signal<T> {
        Signal { shared: Arc::new(Shared { value: Mutex::new(value), changed: Notify::new() }) }
    }

    pub(super) fn get(&self) -> T {
        lock(&self.shared.value).clone()
    }

    pub(super) fn set(&self, value: T) {
        *lock(&self.shared.value) = value;
        self.shared.changed.notify_waiters();
    }

    /// Waits until `extract` returns `Some` for the current value, and returns what it has extracted.
    pub(super) async fn wait_for<U>(&self, mut extract: impl FnMut(T) -> Option<U>) -> U {
        loop {
            // Subscribe before reading the value, so that no change in between is missed.
            let next_change = self.shared.changed.notified();
            match extract(self.get()) {
                Some(output) => return output,
                None => next_change.await,
            }
        }
    }

    /// Waits until `condition` holds for the current value.
    pub(super) async fn wait_until(&self, mut condition: impl FnMut(T) -> bool) {
        self.wait_for(|value| condition(value).then_some(())).await;
    }

    /// Returns a guard that sets the value when it is dropped, even by a panic or a cancellation.
    pub(super) fn set_on_drop(&self, value: T) -> SetOnDrop<T> {
        SetOnDrop { signal: self.clone(), value }
    }
}

impl Signal<bool> {
    /// Waits until the signal is *raised*, which means that its value is `true`.
    pub(super) async fn wait_until_raised(&self) {
        self.wait_until(|is_raised| is_raised).await;
    }
}

/// Sets a [`Signal`] when it is dropped.
pub(super) struct SetOnDrop<T: Clone> {
    pub(super) signal: Signal<T>,
    /// The value that the drop sets. The owner of the guard may replace it until then.
    pub(super) value: T,
}

impl<T: Clone> Drop for SetOnDrop<T> {
    fn drop(&mut self) {
        self.signal.set(self.value.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_wake_in_the_same_order_every_time() {
        let order = async || {
            let signal = Signal::new(false);
            let mut tasks = tokio::task::JoinSet::new();
            for number in 0..20 {
                let signal = signal.clone();
                tasks.spawn(async move { (signal.wait_until_raised().await, number) });
            }
            tokio::task::yield_now().await;
            drop(signal.set_on_drop(true));
            tasks.join_all().await
        };
        assert_eq!(order().await, order().await);
    }
}
