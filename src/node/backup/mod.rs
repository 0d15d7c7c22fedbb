//! Online backups: the exports in progress, and the data that they hand to a client.

pub(crate) mod data;
pub(super) mod exports;

#[cfg(test)]
mod tests;
