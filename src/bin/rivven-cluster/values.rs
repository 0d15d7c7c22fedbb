//! Parsers for option values: durations, sizes and paths. They reject or warn about input that would be misread.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use rivven_cluster::config::{QuantityError, parse_duration, parse_size};

/// Longest duration, in seconds. It is as good as for ever, and overflows no deadline.
const DURATION_SECONDS_MAX: u64 = 200 * 365 * 86_400;

/// Parses a duration. A number without a unit means seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .map(|time| time.min(Duration::from_secs(DURATION_SECONDS_MAX)))
        .map_err(|error| error.to_string())
}

/// Parses a time from `MIN` to `MAX` seconds.
pub fn seconds<T: TryFrom<u64>, const MIN: u64, const MAX: u64>(text: &str) -> Result<T, String> {
    let time = duration(text)?;
    if time.subsec_nanos() > 0 {
        return Err(QuantityError::Fraction("seconds").to_string());
    }
    let seconds = time.as_secs();
    match seconds.try_into() {
        Ok(parsed) if (MIN..=MAX).contains(&seconds) => Ok(parsed),
        _ => Err(format!("{text} is not in {MIN}..={MAX} seconds")),
    }
}

/// Like [`seconds`], for a time that is usually long. Warns if days or months were probably meant.
pub fn long_seconds<T: TryFrom<u64>, const MIN: u64, const MAX: u64>(text: &str) -> Result<T, String> {
    let parsed = seconds::<T, MIN, MAX>(text)?;
    // Up to three years in months are suspicious, and so are bare numbers below an hour and ten years in days.
    let months = text.trim().strip_suffix('m').and_then(|number| number.trim_end().parse::<u32>().ok());
    if let Some(number @ 1..=36) = months {
        eprintln!(
            "note: `{number}m` means minutes, like `{number}min`; for months, write `{}d`",
            number * 30
        );
    } else if let Ok(number @ (1..3600 | 3650)) = text.trim().parse::<u32>() {
        eprintln!("note: `{number}` means seconds, like `{number}s`; for days, write `{number}d`");
    }
    Ok(parsed)
}

/// Parses the lifetime of a certificate, in seconds.
pub fn certificate_ttl(text: &str) -> Result<u64, String> {
    const CENTURY_SECONDS: u64 = 100 * 366 * 86_400;
    long_seconds::<u64, 1, CENTURY_SECONDS>(text)
}

/// Parses a size, as the file of a node does.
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

/// Warns about a prefix that looks like a pattern.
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
