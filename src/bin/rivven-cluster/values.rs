//! Parsers for option values: durations, sizes and paths. They reject or warn about input that would be misread.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};

/// Splits a whole number from its unit.
fn with_unit(text: &str) -> Option<(u64, &str)> {
    let (number, unit) =
        text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len()));
    Some((number.parse().ok()?, unit.trim_start()))
}

/// Parses a duration. A number without a unit means seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let seconds = with_unit(text).and_then(|(number, unit)| match unit {
        "" | "s" => Some(number),
        "m" => Some(number.saturating_mul(60)),
        "h" => Some(number.saturating_mul(3600)),
        "d" => Some(number.saturating_mul(86_400)),
        _ => None,
    });
    seconds.map(Duration::from_secs).ok_or_else(|| "use a time such as `30s`, `5m` or `1h`".to_owned())
}

/// Parses a time from `MIN` to `MAX` seconds.
pub fn seconds<T: TryFrom<u64>, const MIN: u64, const MAX: u64>(text: &str) -> Result<T, String> {
    let seconds = Some(duration(text)?.as_secs()).filter(|seconds| (MIN..=MAX).contains(seconds));
    seconds
        .and_then(|seconds| seconds.try_into().ok())
        .ok_or_else(|| format!("{text} is not in {MIN}..={MAX} seconds"))
}

/// Parses a size. `MB` is a power of 1,000; `MiB`, `Mi` and `M` are powers of 1,024.
pub fn size(text: &str) -> Result<u64, String> {
    let bytes = with_unit(&text.to_ascii_lowercase()).and_then(|(number, unit)| {
        if matches!(unit, "" | "b") {
            return Some(number);
        }
        let mut prefixes = ["k", "m", "g", "t"].into_iter().zip(1..);
        match prefixes.find_map(|(prefix, power)| Some((unit.strip_prefix(prefix)?, power)))? {
            ("b", power) => number.checked_mul(1000_u64.pow(power)),
            ("" | "i" | "ib", power) => number.checked_mul(1024_u64.pow(power)),
            _ => None,
        }
    });
    bytes.ok_or_else(|| "use a size such as `1000000`, `500MB` or `2GiB`".to_owned())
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
        assert_eq!(["7", "2kB", "2 KiB", "1G"].map(size), [Ok(7), Ok(2000), Ok(2048), Ok(1 << 30)]);
        assert!(["1,5G", "GB", "1X", "99999999999T"].map(size).iter().all(Result::is_err));
    }
}
