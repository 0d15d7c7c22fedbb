//! Reports the state of the node to systemd (`sd_notify(3)`). Without systemd, nothing happens.
//!
//! Messages are sent by a thread of their own, because systemd may be busy and its socket full.

use std::sync::mpsc::{Sender, channel};

use sd_notify::NotifyState;

/// Sends notifications to systemd.
pub struct Supervisor {
    /// The channel to the sending thread. `None` without systemd, or if the thread could not be spawned.
    state_sender: Option<Sender<NotifyState<'static>>>,
}

impl Supervisor {
    /// Starts the sending thread, if the process was started by systemd as a service of type `notify`.
    pub fn connect() -> Supervisor {
        if std::env::var_os("NOTIFY_SOCKET").is_none() {
            return Supervisor { state_sender: None };
        }
        let (state_sender, state_receiver) = channel();
        let forward_to_systemd = move || {
            for state in state_receiver {
                if let Err(error) = sd_notify::notify(&[state]) {
                    tracing::warn!("cannot notify systemd: {error}");
                }
            }
        };
        let spawn_result =
            std::thread::Builder::new().name("rivven systemd".to_owned()).spawn(forward_to_systemd);
        Supervisor { state_sender: spawn_result.is_ok().then_some(state_sender) }
    }

    fn notify(&self, state: NotifyState<'static>) {
        if let Some(state_sender) = &self.state_sender {
            let _ = state_sender.send(state);
        }
    }

    /// Reports that the node has started.
    pub fn notify_ready(&self) {
        self.notify(NotifyState::Ready);
    }

    /// Reports that the node is shutting down.
    pub fn notify_stopping(&self) {
        self.notify(NotifyState::Stopping);
    }

    /// Sends a keep-alive twice per `WatchdogSec=`, so that systemd notices if the node's thread hangs. Never returns.
    pub async fn feed_watchdog(&self) {
        let Some(watchdog_timeout) = sd_notify::watchdog_enabled() else {
            return std::future::pending().await;
        };
        loop {
            self.notify(NotifyState::Watchdog);
            tokio::time::sleep(watchdog_timeout / 2).await;
        }
    }
}
