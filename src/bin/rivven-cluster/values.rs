//! Parsers for option values: durations, sizes and paths. They reject or warn about input that would be misread.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use rivven_cluster::config::parse_size;

/// Splits a whole number from its unit.
fn with_unit(text: &str) -> Option<(u64, &str)> {
    let (number, unit) =
        text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len()));
    Some((number.parse().ok()?, unit.trim_start()))
}

/// Longest duration, in seconds. It is as good as for ever, and overflows no deadline.
const TWO_CENTURIES: u64 = 200 * 365 * 86_400;

/// Parses a duration. A number without a unit means seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let seconds = with_unit(text).and_then(|(number, unit)| match unit {
        "" | "s" => Some(number),
        "m" => Some(number.saturating_mul(60)),
        "h" => Some(number.saturating_mul(3600)),
        "d" => Some(number.saturating_mul(86_400)),
        _ => None,
    });
    let time = seconds.map(|seconds| Duration::from_secs(seconds.min(TWO_CENTURIES)));
    time.ok_or_else(|| "use a time such as `30s`, `5m`, `1h` or `7d`".to_owned())
}

/// Parses a time from `MIN` to `MAX` seconds.
pub fn seconds<T: TryFrom<u64>, const MIN: u64, const MAX: u64>(text: &str) -> Result<T, String> {
    let seconds = Some(duration(text)?.as_secs()).filter(|seconds| (MIN..=MAX).contains(seconds));
    seconds
        .and_then(|seconds| seconds.try_into().ok())
        .ok_or_else(|| format!("{text} is not in {MIN}..={MAX} seconds"))
}

/// Parses a size, as the file of a node does.
pub fn size(text: &str) -> Result<u64, String> {
    parse_size(text).ok_or_else(|| "use a size such as `1000000`, `500MB` or `2GiB`".to_owned())
}

/// Parses a path that is to be created, and warns if it looks like the standard output or the home directory.
pub fn created() -> impl TypedValueParser<Value = PathBuf> {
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
pub fn note_pattern(prefix: &OsStr) {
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
            ["0", "8d", "5ms", "1.5h", "-1", ""].map(seconds::<u32, 1, 604_800>).iter().all(Result::is_err)
        );
        assert_eq!(duration("99999999999999999d"), Ok(Duration::from_secs(TWO_CENTURIES)));
        assert_eq!(["7", "2kB", "2 KiB", "1G"].map(size), [Ok(7), Ok(2000), Ok(2048), Ok(1 << 30)]);
        assert!(["1,5G", "GB", "1X", "99999999999T"].map(size).iter().all(Result::is_err));
    }
}
