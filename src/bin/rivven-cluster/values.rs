//! Parsers for option values: durations, sizes and paths. They reject or warn about input that would be misread.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use rivven_cluster::config::{QuantityError, parse_duration, parse_size};

/// Longer durations are clamped to two centuries, so that adding one to the current time cannot overflow.
const DURATION_SECONDS_MAX: u64 = 200 * 365 * 86_400;

/// Parses a duration. A number without a unit means seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let parsed = parse_duration(text).map_err(|error| error.to_string())?;
    Ok(parsed.min(Duration::from_secs(DURATION_SECONDS_MAX)))
}

/// Parses a duration into a whole number of seconds in `MIN..=MAX`.
pub fn seconds<T: TryFrom<u64>, const MIN: u64, const MAX: u64>(text: &str) -> Result<T, String> {
    let parsed = duration(text)?;
    if parsed.subsec_nanos() > 0 {
        return Err(QuantityError::Fraction("seconds").to_string());
    }
    let whole_seconds = parsed.as_secs();
    match T::try_from(whole_seconds) {
        Ok(converted) if (MIN..=MAX).contains(&whole_seconds) => Ok(converted),
        _ => Err(format!("{text} is not in {MIN}..={MAX} seconds")),
    }
}

/// Like [`seconds`], for a duration that is usually long. Warns if days or months were probably meant.
pub fn long_seconds<T: TryFrom<u64>, const MIN: u64, const MAX: u64>(text: &str) -> Result<T, String> {
    const THREE_YEARS_IN_MONTHS: u32 = 36;
    const DAYS_PER_MONTH: u32 = 30;
    const HOUR_IN_SECONDS: u32 = 3600;
    // A common lifetime for certificates, which `openssl` takes in days.
    const TEN_YEARS_IN_DAYS: u32 = 3650;

    let parsed = seconds::<T, MIN, MAX>(text)?;
    if let Some(digits) = text.trim().strip_suffix('m')
        && let Ok(number) = digits.trim_end().parse::<u32>()
        && (1..=THREE_YEARS_IN_MONTHS).contains(&number)
    {
        eprintln!(
            "note: `{number}m` means minutes, like `{number}min`; for months, write `{}d`",
            number * DAYS_PER_MONTH
        );
    } else if let Ok(number) = text.trim().parse::<u32>()
        && ((1..HOUR_IN_SECONDS).contains(&number) || number == TEN_YEARS_IN_DAYS)
    {
        eprintln!("note: `{number}` means seconds, like `{number}s`; for days, write `{number}d`");
    }
    Ok(parsed)
}

/// Parses the lifetime of a certificate, in seconds.
pub fn certificate_ttl(text: &str) -> Result<u64, String> {
    const CENTURY_SECONDS: u64 = 100 * 366 * 86_400;
    long_seconds::<u64, 1, CENTURY_SECONDS>(text)
}

/// Parses a size in bytes, with the same units as the configuration file.
pub fn size(text: &str) -> Result<u64, String> {
    parse_size(text).map_err(|error| error.to_string())
}

/// Parses a path that is to be created, and warns if it looks like the standard output or the home directory.
pub fn new_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| {
        if path.as_os_str() == "-" {
            eprintln!("note: `-` is treated as a file name, not as standard output");
        } else if path.starts_with("~") {
            eprintln!("note: `~` is treated as a directory name, because the shell did not expand it");
        }
        path
    })
}

/// Warns about a key prefix that looks like a glob pattern.
pub fn warn_of_wildcards(prefix: &OsStr) {
    if prefix.as_encoded_bytes().contains(&b'*') {
        eprintln!(
            "note: `*` in {prefix:?} is an ordinary character; a prefix matches all keys that begin with it"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_accept_units() {
        assert_eq!(["90", "5m", "7d"].map(seconds::<u32, 1, 604_800>), [Ok(90), Ok(300), Ok(604_800)]);
        assert!(
            ["0", "8d", "5ms", "1.5s", "-1", ""].map(seconds::<u32, 1, 604_800>).iter().all(Result::is_err)
        );
        assert_eq!(duration("999999d"), Ok(Duration::from_secs(DURATION_SECONDS_MAX)));
        assert!(duration("99999999999999999d").is_err());
        assert_eq!(["7", "2kB", "2 KiB", "1G"].map(size), [Ok(7), Ok(2000), Ok(2048), Ok(1 << 30)]);
        assert!(["1,5G", "GB", "1X", "99999999999T"].map(size).iter().all(Result::is_err));
    }
}
