//! Says on standard error what a command waits for, once it has waited for 1.5 s.
//!
//! Most commands wait only for a quorum. The client retries silently, and a command cannot tell a missing quorum from a
//! long poll or a held lock. So [`spawn_no_quorum_notice`] sends a linearizable read as a probe beside the command, and reports if the
//! probe gets no answer. A command that also waits for something else wraps that wait in [`with_wait_notice`].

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

/// Runs `work`, and prints `waiting for {awaited}` if it takes long.
pub async fn with_wait_notice<T>(awaited: &str, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        result = &mut work => return result,
        () = sleep_in_steps(NOTICE_DELAY) => eprintln!("waiting for {awaited}"),
    }
    work.await
}

/// Spawns a task that prints a notice if no quorum answers. `addresses` and `timeout` are those of `client`.
pub fn spawn_no_quorum_notice(client: &Client, addresses: &[PeerName], timeout: Duration) {
    // The probe never times out.
    let client = client.with_timeout(Duration::MAX);
    let address_list = addresses.iter().map(PeerName::as_str).collect::<Vec<_>>().join(", ");
    // The notice must come before the command times out.
    let notice_delay = NOTICE_DELAY.min(timeout / 4 * 3);
    // The probe starts after a third of the delay, when most commands have already ended. It has the other two thirds to answer.
    let probe_delay = notice_delay / 3;
    let probe_wait = probe_delay * 2;
    tokio::spawn(async move {
        sleep_in_steps(probe_delay).await;
        // This is a linearizable read that every certificate may make.
        let mut probe = pin!(client.own_grants());
        // Completes after `probe_wait`, and says whether all members are unreachable, or only the quorum is missing.
        let diagnosis = async {
            let mut timer = pin!(sleep_in_steps(probe_wait));
            tokio::select! {
                _ = client.members_of_any_node() => {
                    timer.await;
                    "a leader with a quorum of the voters".to_owned()
                }
                () = &mut timer => format!("a member: none answers at {address_list}"),
            }
        };
        tokio::select! {
            biased;
            // An error counts as an answer, too. The command reports its own errors.
            _ = &mut probe => return,
            awaited = diagnosis => eprintln!("waiting for {awaited}"),
        }
        LACKS_QUORUM.store(true, Ordering::Relaxed);
        // `Closed` is no answer from the cluster: the command has given up and closed the client.
        if probe.await != Err(ClientError::Closed) {
            LACKS_QUORUM.store(false, Ordering::Relaxed);
        }
    });
}

/// Appends the advice to run `health` to a failure, if no quorum has answered the probe.
pub fn with_quorum_advice(failure: Failure) -> Failure {
    if !LACKS_QUORUM.load(Ordering::Relaxed) {
        return failure;
    }
    let Failure(message) = failure;
    Failure(format!(
        "{message}\nNo quorum has answered; `rivven-cluster health` shows the state of each node."
    ))
}

/// Sleeps in several steps, so that time in which the runtime is blocked counts as one step at most.
///
/// A prompt or a full pipe blocks the runtime, and must not be mistaken for a wait for the cluster.
async fn sleep_in_steps(duration: Duration) {
    const STEPS: u32 = 10;
    for _ in 0..STEPS {
        sleep(duration / STEPS).await;
    }
}
