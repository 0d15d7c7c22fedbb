//! Reads a number of bytes, with or without a unit.

use core::fmt;

use serde::de::{Deserialize, Deserializer, Error, Unexpected, Visitor};
use serde_saphyr::Spanned;

/// Parses a size. `MB` is a power of 1,000; `MiB`, `Mi` and `M` are powers of 1,024.
#[doc(hidden)]
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) =
        text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len()));
    let (number, unit): (u64, _) = (number.parse().ok()?, unit.trim_start().to_ascii_lowercase());
    if matches!(unit.as_str(), "" | "b") {
        return Some(number);
    }
    let mut prefixes = ["k", "m", "g", "t"].into_iter().zip(1..);
    match prefixes.find_map(|(prefix, power)| Some((unit.strip_prefix(prefix)?, power)))? {
        ("b", power) => number.checked_mul(1000_u64.pow(power)),
        ("" | "i" | "ib", power) => number.checked_mul(1024_u64.pow(power)),
        _ => None,
    }
}

/// Reads the value of a key that is a size.
pub(super) fn read<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Spanned<u64>>, D::Error> {
    let given = Option::<Spanned<Size>>::deserialize(value)?;
    Ok(given.map(|given| Spanned::new(given.value.0, given.referenced, given.defined)))
}

struct Size(u64);

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Size, D::Error> {
        value.deserialize_any(SizeVisitor).map(Size)
    }
}

struct SizeVisitor;

impl Visitor<'_> for SizeVisitor {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number of bytes or units, such as `1000000`, `500MB` or `2GiB`")
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<u64, E> {
        Ok(bytes)
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<u64, E> {
        u64::try_from(bytes).map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))
    }

    /// The error does not quote the text, which may be a key that was pasted by mistake.
    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        parse_size(text).ok_or_else(|| E::invalid_value(Unexpected::Other("this text"), &self))
    }
}
