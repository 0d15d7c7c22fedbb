//! Signals that stop this process, or that it forwards.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Duration, Instant};

/// Time within which further signals belong to the same request to stop.
const DEBOUNCE_WINDOW: Duration = Duration::from_secs(1);

/// Signals that this process handles.
pub struct Signals(Vec<(SignalKind, Signal)>);

impl Signals {
    /// Handles these signals from now on.
    ///
    /// An ignored signal stays ignored, like SIGHUP under `nohup`. SIGINT and SIGTERM are always handled, because
    /// shells ignore SIGINT in the background jobs of scripts.
    pub fn listen(kinds: &[SignalKind]) -> io::Result<Signals> {
        let always_handled = [SignalKind::interrupt(), SignalKind::terminate()];
        let ignored_mask = ignored_signals_mask();
        let mut signals = Vec::new();
        for &kind in kinds {
            let is_ignored = ignored_mask & (1 << (kind.as_raw_value() - 1)) != 0;
            if always_handled.contains(&kind) || !is_ignored {
                signals.push((kind, signal(kind)?));
            }
        }
        Ok(Signals(signals))
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> SignalKind {
        poll_fn(|context| {
            for (kind, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*kind);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for a second request to stop. A terminal that closes, or a supervisor, may send one request as several signals.
    pub async fn wait_for_second_request(&mut self) {
        let first_signal_at = Instant::now();
        loop {
            let kind = self.next().await;
            if kind != SignalKind::hangup() && first_signal_at.elapsed() >= DEBOUNCE_WINDOW {
                return;
            }
        }
    }
}

/// Makes signals terminate this process if it is PID 1 of a container, which receives only the signals that it handles.
pub fn handle_signals_as_pid_1() {
    if std::process::id() != 1 {
        return;
    }
    // Without this thread, only SIGKILL ends the process.
    let _ = std::thread::Builder::new().name("rivven signals".to_owned()).spawn(exit_on_signal);
}

fn exit_on_signal() -> io::Result<!> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let signal = runtime.block_on(async { Ok::<_, io::Error>(Signals::listen(&kinds)?.next().await) })?;
    // As shells report it.
    std::process::exit(128 + signal.as_raw_value());
}

/// Returns the signals that this process ignores, as bits from signal 1 on. Works on Linux only: other systems need unsafe
/// code for it.
fn ignored_signals_mask() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}
