//! Reads the wall clock of this host, and formats times for people.

use std::time::SystemTime;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::plural::counted;

/// Returns the seconds since the Unix epoch.
pub fn unix_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

/// Returns the current time in RFC 3339, with milliseconds.
pub fn timestamp() -> String {
    let now = OffsetDateTime::from(SystemTime::now());
    let seconds = now.truncate_to_second().format(&Rfc3339).unwrap_or_default();
    format!("{}.{:03}Z", seconds.trim_end_matches('Z'), now.millisecond())
}

/// Returns the time of day in a [`timestamp`], as `12:34:56`.
pub fn time_of_day(timestamp: &str) -> &str {
    let start = "2026-05-01T".len();
    timestamp.get(start..start + "12:34:56".len()).unwrap_or(timestamp)
}

/// Rounds a number of seconds to a unit of which it has at least two.
pub fn rounded_duration(seconds: u64) -> String {
    for (unit_seconds, unit) in [(86_400, "day"), (3600, "hour"), (60, "minute")] {
        if seconds >= 2 * unit_seconds {
            return counted(seconds.saturating_add(unit_seconds / 2) / unit_seconds, unit);
        }
    }
    counted(seconds, "second")
}
