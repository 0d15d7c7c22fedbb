//! Reads sizes and durations as people type them, for the command line and the YAML file.

use core::fmt;
use core::time::Duration;

use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

const SECOND_MS: u64 = 1000;
const DAY_MS: u64 = 86_400 * SECOND_MS;

/// The reason why a text is no size or duration. It does not quote the text, which may be a key that was pasted by mistake.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum QuantityError {
    /// The text is no size.
    #[error("expected a whole number of bytes, or a size such as `500MB` or `1.5GiB`")]
    Size,
    /// The text is no duration.
    #[error(
        "expected a whole number, or a time such as `30s`, `1h30m` or `90d`; the units are ms, s, m (minutes), h, d, w and y"
    )]
    Duration,
    /// The duration is finer than its setting, which counts in this unit.
    #[error("the time must be a whole number of {0}")]
    Fraction(&'static str),
    /// The value does not fit into 64 bits.
    #[error("the value is too large: use a smaller one")]
    Overflow,
}

/// Parses a size. `MB` is a power of 1,000; `MiB`, `Mi` and `M` are powers of 1,024. A fraction of a byte is dropped.
///
/// # Errors
///
/// Fails if the text is no size, or if the size overflows.
pub fn parse_size(text: &str) -> Result<u64, QuantityError> {
    let (term, rest) = Term::split_first(text.trim()).ok_or(QuantityError::Size)?;
    if !rest.is_empty() {
        return Err(QuantityError::Size);
    }
    let unit = term.unit.to_ascii_lowercase();
    // The unit consists of a prefix, which selects the power, and a suffix, which selects the base.
    let mut prefixes_with_powers = ["k", "m", "g", "t", "p"].into_iter().zip(1..);
    let suffix_and_power = prefixes_with_powers
        .find_map(|(prefix, power)| unit.strip_prefix(prefix).map(|suffix| (suffix, power)));
    let factor = match suffix_and_power {
        Some(("b", power)) => 1000_u64.pow(power),
        Some(("" | "i" | "ib", power)) => 1024_u64.pow(power),
        None if matches!(unit.as_str(), "" | "b" | "byte" | "bytes") && term.fraction.is_empty() => 1,
        Some(_) | None => return Err(QuantityError::Size),
    };
    Ok(term.multiply(factor)?.value)
}

/// Parses a duration. A number without a unit means seconds, and a year has 365 days.
///
/// # Errors
///
/// Fails if the text is no duration, or if its milliseconds overflow.
pub fn parse_duration(text: &str) -> Result<Duration, QuantityError> {
    parse_millis(text, SECOND_MS).map(Duration::from_millis)
}

/// Parses a sum of terms. A number without a unit must stand alone, and counts `default_unit_ms` milliseconds.
fn parse_millis(text: &str, default_unit_ms: u64) -> Result<u64, QuantityError> {
    let mut rest = text.trim();
    let mut total_ms = None::<u64>;
    while !rest.is_empty() {
        let (term, after_term) = Term::split_first(rest).ok_or(QuantityError::Duration)?;
        let is_only_term = total_ms.is_none() && after_term.is_empty();
        let factor = match term.unit.to_ascii_lowercase().as_str() {
            // A fraction needs a unit, because the dot in `36.000` may separate thousands.
            "" if is_only_term && term.fraction.is_empty() => default_unit_ms,
            "ms" | "msec" | "millisecond" | "milliseconds" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => SECOND_MS,
            // Many programs read `M` as months.
            "m" | "min" | "mins" | "minute" | "minutes" if term.unit != "M" => 60 * SECOND_MS,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3600 * SECOND_MS,
            "d" | "day" | "days" => DAY_MS,
            "w" | "wk" | "week" | "weeks" => 7 * DAY_MS,
            "y" | "yr" | "yrs" | "year" | "years" => 365 * DAY_MS,
            _ => return Err(QuantityError::Duration),
        };
        let millis = term.multiply(factor)?;
        if !millis.is_exact {
            return Err(QuantityError::Fraction("milliseconds"));
        }
        total_ms =
            Some(total_ms.unwrap_or_default().checked_add(millis.value).ok_or(QuantityError::Overflow)?);
        rest = after_term;
    }
    total_ms.ok_or(QuantityError::Duration)
}

/// A decimal number with its unit.
struct Term<'a> {
    /// Digits before the dot, which may be grouped with `_`.
    whole: &'a str,
    /// Digits after the dot. Empty for a whole number.
    fraction: &'a str,
    unit: &'a str,
}

/// The product of a [`Term`] and the factor of its unit.
struct Product {
    /// Rounded down.
    value: u64,
    is_exact: bool,
}

impl<'a> Term<'a> {
    /// Splits a text into its first term and the rest.
    fn split_first(text: &'a str) -> Option<(Term<'a>, &'a str)> {
        let split_while = |text: &'a str, is_part: fn(char) -> bool| {
            text.split_at(text.find(|character| !is_part(character)).unwrap_or(text.len()))
        };
        let (whole, rest) = split_while(text.strip_prefix('+').unwrap_or(text), |character| {
            character.is_ascii_digit() || character == '_'
        });
        let (fraction, rest) =
            split_while(rest.strip_prefix('.').unwrap_or(rest), |character| character.is_ascii_digit());
        let (unit, rest) = split_while(rest.trim_start(), char::is_alphabetic);
        if !whole.starts_with(|character: char| character.is_ascii_digit()) {
            return None;
        }
        Some((Term { whole, fraction, unit }, rest.trim_start()))
    }

    /// Multiplies the number.
    fn multiply(&self, factor: u64) -> Result<Product, QuantityError> {
        let multiply = || {
            let digits: u128 = (self.whole.replace('_', "") + self.fraction).parse().ok()?;
            let scale = 10_u128.checked_pow(self.fraction.len().try_into().ok()?)?;
            let product = digits.checked_mul(factor.into())?;
            Some(Product { value: (product / scale).try_into().ok()?, is_exact: product % scale == 0 })
        };
        multiply().ok_or(QuantityError::Overflow)
    }
}

/// Reads the value of a key that is a size.
pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Spanned<u64>>, D::Error> {
    deserialize_quantity(deserializer, parse_size)
}

/// Reads the value of a key that ends with `_ms`.
pub(super) fn millis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Spanned<u64>>, D::Error> {
    deserialize_quantity(deserializer, |text| parse_millis(text, 1))
}

/// Reads the value of a key that ends with `_s`.
pub(super) fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Spanned<u64>>, D::Error> {
    deserialize_quantity(deserializer, |text| match parse_millis(text, SECOND_MS)? {
        millis if millis % SECOND_MS == 0 => Ok(millis / SECOND_MS),
        _ => Err(QuantityError::Fraction("seconds")),
    })
}

fn deserialize_quantity<'de, D: Deserializer<'de>>(
    deserializer: D,
    parse: fn(&str) -> Result<u64, QuantityError>,
) -> Result<Option<Spanned<u64>>, D::Error> {
    let Some(spanned) = Option::<Spanned<Scalar>>::deserialize(deserializer)? else { return Ok(None) };
    let number = match spanned.value {
        Scalar::Number(number) => number,
        Scalar::Text(text) => parse(&text).map_err(D::Error::custom)?,
    };
    Ok(Some(Spanned::new(number, spanned.referenced, spanned.defined)))
}

enum Scalar {
    Number(u64),
    Text(String),
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Scalar, D::Error> {
        deserializer.deserialize_any(ScalarVisitor)
    }
}

struct ScalarVisitor;

impl Visitor<'_> for ScalarVisitor {
    type Value = Scalar;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number, 0 or more, or a number with a unit")
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Scalar, E> {
        Ok(Scalar::Number(number))
    }

    fn visit_u128<E: Error>(self, number: u128) -> Result<Scalar, E> {
        u64::try_from(number).map(Scalar::Number).map_err(|_| E::custom(QuantityError::Overflow))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Scalar, E> {
        u64::try_from(number)
            .map(Scalar::Number)
            .map_err(|_| E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Scalar, E> {
        // Unlike `Display`, `Debug` keeps the dot in `36.0`, so that the parser sees a fraction.
        Ok(Scalar::Text(format!("{number:?}")))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Scalar, E> {
        Ok(Scalar::Text(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_fractions_and_sums() {
        let seconds = |text| parse_duration(text).map(|time| time.as_secs());
        for text in ["5400", " 90m\r", "1.5h", "1h30m", "1 Hour 30 min", "5_400_000ms"] {
            assert_eq!(seconds(text), Ok(5400), "{text}");
        }
        assert_eq!(
            ["1y", "2w", "90D", "90days"].map(seconds),
            [365, 14, 90, 90].map(|days| Ok(days * 86_400))
        );
        for text in ["", "h", "-1", "1h30", "1 000", "36.000", "1,5h", "6M", "6 months", "1e3"] {
            assert_eq!(seconds(text), Err(QuantityError::Duration), "{text}");
        }
        for text in
            ["99999999999999999d", "500000000y500000000y", "999999999999999999999999999999999999999999"]
        {
            assert_eq!(seconds(text), Err(QuantityError::Overflow), "{text}");
        }
        assert_eq!(seconds("0.5ms"), Err(QuantityError::Fraction("milliseconds")));
    }

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        assert_eq!(
            ["7", "2kB", "2 KiB", "1.5G", "1_000 bytes"].map(parse_size),
            [7, 2000, 2048, 3 << 29, 1000].map(Ok)
        );
        assert_eq!(["1,5G", "GB", "1X", "1.000", "1G 1M"].map(parse_size), [Err(QuantityError::Size); 5]);
        assert_eq!(parse_size("99999999999T"), Err(QuantityError::Overflow));
    }
}
