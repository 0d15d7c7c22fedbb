//! The time limits of the demo.

use std::time::Duration;

use tokio::time::timeout;

use crate::output::Failure;

/// Maximum time for a single step. After that the demo fails.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time that a client waits for one command.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn with_step_timeout<T>(awaited: &str, work: impl Future<Output = T>) -> Result<T, Failure> {
    with_timeout(STEP_TIMEOUT, awaited, work).await
}

pub(super) async fn with_timeout<T>(
    time_limit: Duration,
    awaited: &str,
    work: impl Future<Output = T>,
) -> Result<T, Failure> {
    timeout(time_limit, work)
        .await
        .map_err(|_| Failure(format!("timed out after {time_limit:?} while waiting for {awaited}")))
}
