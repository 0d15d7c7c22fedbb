//! Puts a number before a noun.

use std::fmt::Display;

/// Returns "1 record" or "2 records", for a noun with a regular plural.
pub fn counted(count: impl Display, noun: &str) -> String {
    match count.to_string().as_str() {
        "1" => format!("1 {noun}"),
        count if noun.ends_with("ry") => format!("{count} {}ies", &noun[..noun.len() - 1]),
        count if noun.ends_with("ch") || noun.ends_with('s') => format!("{count} {noun}es"),
        count => format!("{count} {noun}s"),
    }
}

/// Returns "1 record is" or "2 records are".
pub fn counted_with_verb(count: impl Display, noun: &str) -> String {
    let verb = if count.to_string() == "1" { "is" } else { "are" };
    format!("{} {verb}", counted(count, noun))
}
