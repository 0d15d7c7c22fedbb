//! The time limits of the demo.

use std::time::Duration;

use tokio::time::timeout;

use crate::output::Failure;

/// Maximum time for a single step. After that the demo fails.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time that a client waits for one command.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn within<T>(what: &str, work: impl Future<Output = T>) -> Result<T, Failure> {
    within_time(STEP_TIMEOUT, what, work).await
}

pub(super) async fn within_time<T>(
    time: Duration,
    what: &str,
    work: impl Future<Output = T>,
) -> Result<T, Failure> {
    timeout(time, work)
        .await
        .map_err(|_| Failure(format!("timed out after {time:?} while waiting for {what}")))
}
