//! Says on standard error what a command waits for, once it has waited for 1.5 s.
//!
//! Most commands wait only for a quorum. The client retries silently, and a slow answer looks like a long poll or a held
//! lock. So [`watch_quorum`] sends a linearizable read beside the command, and reports if that gets no answer. A command
//! that also waits for something else wraps that wait in [`with_wait_notice`].

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rivven_cluster::id::PeerName;
use rivven_cluster::quic::{Client, ClientError};
use tokio::time::sleep;

use crate::output::Failure;

/// Time after which a wait is reported.
pub const NOTICE_DELAY: Duration = Duration::from_millis(1500);

/// Whether the wait for a quorum was reported, and has not ended.
static LACKS_QUORUM: AtomicBool = AtomicBool::new(false);

/// Runs `work`, and prints `waiting for {what}` if it takes long.
pub async fn with_wait_notice<T>(awaited: &str, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        result = &mut work => return result,
        () = sleep_in_steps(NOTICE_DELAY) => eprintln!("waiting for {awaited}"),
    }
    work.await
}

/// Reports in the background if no quorum answers a new client, which knows these addresses and has this timeout.
pub fn watch_quorum(client: &Client, addresses: &[PeerName], timeout: Duration) {
    let client = client.with_timeout(Duration::MAX);
    let addresses = addresses.iter().map(PeerName::as_str).collect::<Vec<_>>().join(", ");
    // The notice must come before the timeout. The probe begins after a third of that time.
    let notice_delay = NOTICE_DELAY.min(timeout / 4 * 3);
    let probe_delay = notice_delay / 3;
    tokio::spawn(async move {
        // Most commands have ended by then, and cost no further request.
        sleep_in_steps(probe_delay).await;
        let mut probe = pin!(client.own_grants());
        let obstacle = async {
            let mut notice = pin!(sleep_in_steps(probe_delay * 2));
            tokio::select! {
                _ = client.members_of_any_node() => notice.await,
                () = &mut notice => return format!("a member: none answers at {addresses}"),
            }
            "a leader with a quorum of the voters".to_owned()
        };
        // A refusal is an answer, too, and the command reports its own.
        tokio::select! {
            biased;
            _ = &mut probe => return,
            obstacle = obstacle => eprintln!("waiting for {obstacle}"),
        }
        LACKS_QUORUM.store(true, Ordering::Relaxed);
        if probe.await != Err(ClientError::Closed) {
            LACKS_QUORUM.store(false, Ordering::Relaxed);
        }
    });
}

/// Adds the next step to the error of a command that has found no quorum.
pub fn with_quorum_advice(failure: Failure) -> Failure {
    if !LACKS_QUORUM.load(Ordering::Relaxed) {
        return failure;
    }
    Failure(format!(
        "{}\nNo quorum has answered; `rivven-cluster health` shows the state of each node.",
        failure.0
    ))
}

/// Sleeps in steps, so that a prompt or a full pipe, which blocks the runtime, does not count as a wait for the cluster.
async fn sleep_in_steps(duration: Duration) {
    const STEPS: u32 = 10;
    for _ in 0..STEPS {
        sleep(duration / STEPS).await;
    }
}
