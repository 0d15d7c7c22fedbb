//! The feature levels at which the behaviour of the store changes.

/// Lowest feature level at which the store supports transactions.
pub const TRANSACTIONS: u16 = 3;

/// Lowest feature level at which system keys are hidden from other ranges, and each key has a version counter.
pub const SYSTEM_KEYS: u16 = 4;

/// Lowest feature level at which the store records the indexes of keys even before its first transaction.
///
/// From this level on, a system key also stays attached to its session when it is overwritten.
pub const INDEXES: u16 = 5;

/// Lowest feature level at which a scan in a transaction undoes the retained changes of a partly compacted log entry.
pub(super) const EXACT_SCANS: u16 = 6;
