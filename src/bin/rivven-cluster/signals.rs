//! Signals that stop this process, or that it forwards.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Duration, Instant};

/// Time within which further signals belong to the same request to stop.
const DEBOUNCE_WINDOW: Duration = Duration::from_secs(1);

/// Shells report the death by a signal as this exit code plus the number of the signal.
const SIGNAL_EXIT_CODE_BASE: i32 = 128;

/// Signals that this process handles.
pub struct Signals {
    listeners: Vec<Listener>,
}

struct Listener {
    kind: SignalKind,
    stream: Signal,
}

impl Signals {
    /// Handles these signals from now on.
    ///
    /// An ignored signal stays ignored, like SIGHUP under `nohup`. SIGINT and SIGTERM are always handled, because
    /// shells ignore SIGINT in the background jobs of scripts.
    pub fn listen(kinds: &[SignalKind]) -> io::Result<Signals> {
        let always_handled = [SignalKind::interrupt(), SignalKind::terminate()];
        let ignored_mask = ignored_signals_mask();
        let mut listeners = Vec::new();
        for &kind in kinds {
            let signal_bit = 1 << (kind.as_raw_value() - 1);
            let is_ignored = ignored_mask & signal_bit != 0;
            if always_handled.contains(&kind) || !is_ignored {
                listeners.push(Listener { kind, stream: signal(kind)? });
            }
        }
        Ok(Signals { listeners })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> SignalKind {
        poll_fn(|context| {
            for Listener { kind, stream } in &mut self.listeners {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*kind);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for a second request to stop. Call this right after the first signal.
    ///
    /// A closing terminal or a supervisor may send one request as several signals. So SIGHUP never counts, and other
    /// signals count only after [`DEBOUNCE_WINDOW`].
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
    // If the thread cannot be spawned, the command still works, but only SIGKILL can interrupt it.
    let _ = std::thread::Builder::new().name("rivven signals".to_owned()).spawn(exit_on_signal);
}

fn exit_on_signal() -> io::Result<!> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let kind = runtime.block_on(async {
        let mut signals = Signals::listen(&kinds)?;
        io::Result::Ok(signals.next().await)
    })?;
    std::process::exit(SIGNAL_EXIT_CODE_BASE + kind.as_raw_value());
}

/// Returns the signals that this process ignores, as a mask in which bit `n - 1` stands for signal `n`.
///
/// The mask is empty on systems other than Linux, where reading it would need unsafe code.
fn ignored_signals_mask() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let Some(hex_mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else { return 0 };
    u64::from_str_radix(hex_mask.trim(), 16).unwrap_or(0)
}
