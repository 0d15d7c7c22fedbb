//! Puts a number before a noun.

use std::fmt::Display;

/// Returns "1 record" or "2 records", for a noun whose plural ends in an added "s".
pub fn counted<T: Display + From<u8> + PartialEq>(count: T, noun: &str) -> String {
    let ending = if count == T::from(1) { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

/// Returns "1 record is" or "2 records are".
pub fn counted_are<T: Display + From<u8> + PartialEq>(count: T, noun: &str) -> String {
    let verb = if count == T::from(1) { "is" } else { "are" };
    format!("{} {verb}", counted(count, noun))
}
