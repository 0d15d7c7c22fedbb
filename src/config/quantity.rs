//! Reads sizes and durations as people type them, for the command line and the YAML file.

use core::fmt;
use core::time::Duration;

use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

const SECOND_MS: u64 = 1000;
const DAY_MS: u64 = 86_400 * SECOND_MS;

/// Error for an invalid size or duration. It does not quote the text, which may be a private key that was pasted by mistake.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum QuantityError {
    /// The text is not a size.
    #[error("expected a whole number of bytes, or a size such as `500MB` or `1.5GiB`")]
    Size,
    /// The text is not a duration.
    #[error(
        "expected a whole number, or a time such as `30s`, `1h30m` or `90d`; the units are ms, s, m (minutes), h, d, w and y"
    )]
    Duration,
    /// The duration is not a whole number of the named unit, in which the setting is stored.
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
/// Fails if the text is not a size, or if the size overflows.
pub fn parse_size(text: &str) -> Result<u64, QuantityError> {
    let (term, rest) = Term::split_first(text.trim()).ok_or(QuantityError::Size)?;
    if !rest.is_empty() {
        return Err(QuantityError::Size);
    }
    let unit = term.unit.to_ascii_lowercase();
    let is_bytes = matches!(unit.as_str(), "" | "b" | "byte" | "bytes");
    if is_bytes && !term.fraction.is_empty() {
        return Err(QuantityError::Size);
    }
    let bytes_per_unit =
        if is_bytes { 1 } else { bytes_per_prefixed_unit(&unit).ok_or(QuantityError::Size)? };
    let product = term.checked_mul(bytes_per_unit).ok_or(QuantityError::Overflow)?;
    Ok(product.value)
}

/// Returns the number of bytes in a lowercase unit with a prefix, such as `kb` or `gib`.
fn bytes_per_prefixed_unit(unit: &str) -> Option<u64> {
    let (prefix, suffix) = unit.split_at_checked(1)?;
    let exponent = match prefix {
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        "p" => 5,
        _ => return None,
    };
    match suffix {
        "b" => Some(1000_u64.pow(exponent)),
        "" | "i" | "ib" => Some(1024_u64.pow(exponent)),
        _ => None,
    }
}

/// Parses a duration. A number without a unit means seconds, and a year has 365 days.
///
/// # Errors
///
/// Fails if the text is not a duration, or if its milliseconds overflow.
pub fn parse_duration(text: &str) -> Result<Duration, QuantityError> {
    parse_millis(text, SECOND_MS).map(Duration::from_millis)
}

/// Parses a sum of terms, such as `1h30m`. A number without a unit must stand alone, and is multiplied by `default_unit_ms`.
fn parse_millis(text: &str, default_unit_ms: u64) -> Result<u64, QuantityError> {
    let mut rest = text.trim();
    if rest.is_empty() {
        return Err(QuantityError::Duration);
    }
    let mut total_ms: u64 = 0;
    let mut is_first_term = true;
    while !rest.is_empty() {
        let (term, after_term) = Term::split_first(rest).ok_or(QuantityError::Duration)?;
        let is_only_term = is_first_term && after_term.is_empty();
        let unit_ms = match term.unit.to_ascii_lowercase().as_str() {
            // A fraction needs a unit, because the dot in `36.000` may separate thousands.
            "" if is_only_term && term.fraction.is_empty() => default_unit_ms,
            "ms" | "msec" | "millisecond" | "milliseconds" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => SECOND_MS,
            // An uppercase `M` is rejected, because many programs read it as months.
            "m" | "min" | "mins" | "minute" | "minutes" if term.unit != "M" => 60 * SECOND_MS,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3600 * SECOND_MS,
            "d" | "day" | "days" => DAY_MS,
            "w" | "wk" | "week" | "weeks" => 7 * DAY_MS,
            "y" | "yr" | "yrs" | "year" | "years" => 365 * DAY_MS,
            _ => return Err(QuantityError::Duration),
        };
        let Product { value: term_ms, is_exact } =
            term.checked_mul(unit_ms).ok_or(QuantityError::Overflow)?;
        if !is_exact {
            return Err(QuantityError::Fraction("milliseconds"));
        }
        total_ms = total_ms.checked_add(term_ms).ok_or(QuantityError::Overflow)?;
        rest = after_term;
        is_first_term = false;
    }
    Ok(total_ms)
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
    /// Splits a text into its first term and the rest. Returns `None` unless the text begins with a number.
    fn split_first(text: &'a str) -> Option<(Term<'a>, &'a str)> {
        let unsigned = text.strip_prefix('+').unwrap_or(text);
        if !unsigned.starts_with(|character: char| character.is_ascii_digit()) {
            return None;
        }
        let (whole, rest) = split_while(unsigned, |character| character.is_ascii_digit() || character == '_');
        let after_dot = rest.strip_prefix('.').unwrap_or(rest);
        let (fraction, rest) = split_while(after_dot, |character| character.is_ascii_digit());
        let (unit, rest) = split_while(rest.trim_start(), char::is_alphabetic);
        Some((Term { whole, fraction, unit }, rest.trim_start()))
    }

    /// Multiplies the number by `factor` in integer arithmetic. Returns `None` on overflow.
    fn checked_mul(&self, factor: u64) -> Option<Product> {
        // The number is `numerator / denominator`: 1.25 is 125 / 100.
        let numerator: u128 = (self.whole.replace('_', "") + self.fraction).parse().ok()?;
        let denominator = 10_u128.checked_pow(u32::try_from(self.fraction.len()).ok()?)?;
        let product = numerator.checked_mul(u128::from(factor))?;
        Some(Product {
            value: u64::try_from(product / denominator).ok()?,
            is_exact: product % denominator == 0,
        })
    }
}

/// Splits `text` before its first character that fails `predicate`.
fn split_while(text: &str, predicate: fn(char) -> bool) -> (&str, &str) {
    let end = text.find(|character| !predicate(character)).unwrap_or(text.len());
    text.split_at(end)
}

/// Reads the value of a key that is a size.
pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Spanned<u64>>, D::Error> {
    deserialize_quantity(deserializer, parse_size)
}

/// Reads the value of a key that ends with `_ms`.
pub(super) fn millis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Spanned<u64>>, D::Error> {
    let default_unit_ms = 1;
    deserialize_quantity(deserializer, |text| parse_millis(text, default_unit_ms))
}

/// Reads the value of a key that ends with `_s`.
pub(super) fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Spanned<u64>>, D::Error> {
    deserialize_quantity(deserializer, |text| match parse_millis(text, SECOND_MS)? {
        millis if millis % SECOND_MS == 0 => Ok(millis / SECOND_MS),
        _ => Err(QuantityError::Fraction("seconds")),
    })
}

/// Deserializes an optional value: a number as it is, and a text with `parse`.
fn deserialize_quantity<'de, D: Deserializer<'de>>(
    deserializer: D,
    parse: impl FnOnce(&str) -> Result<u64, QuantityError>,
) -> Result<Option<Spanned<u64>>, D::Error> {
    let Some(spanned) = Option::<Spanned<Scalar>>::deserialize(deserializer)? else { return Ok(None) };
    let number = match spanned.value {
        Scalar::Number(number) => number,
        Scalar::Text(text) => parse(&text).map_err(D::Error::custom)?,
    };
    // The number keeps the positions in the file, for error messages.
    Ok(Some(Spanned::new(number, spanned.referenced, spanned.defined)))
}

/// A YAML value before its unit is parsed.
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
