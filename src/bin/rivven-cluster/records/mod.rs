//! `produce` and `consume`: write lines to a topic, and print its records as lines.
//!
//! Each line, without its newline, becomes the value of one record. Only the lossless format, which is JSON with the key and
//! value in Base64, preserves all keys and values that contain newlines.

mod consume;
mod format;
mod group;
mod produce;
mod salvage;
pub mod stall;
mod start;

pub use self::consume::{ConsumeOptions, consume};
pub use self::group::{GroupOptions, group};
pub use self::produce::{ProduceOptions, produce};
pub use self::salvage::{SalvageOptions, salvage};
