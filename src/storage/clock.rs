//! The wall clock of the host.

use crate::base::time::WallSeconds;

/// Reads the wall clock of the host.
#[expect(clippy::disallowed_types, reason = "this is the clock of the system")]
pub(crate) fn system_time() -> WallSeconds {
    let unix_seconds = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    WallSeconds::from_unix(unix_seconds)
}
