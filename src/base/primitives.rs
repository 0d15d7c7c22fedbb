//! Integer conversions, locking and redaction, for this library, its binary and the simulator.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

pub use super::redact::redact;

/// Converts without loss, because the library requires 64-bit pointers.
#[inline]
pub fn to_u64(number: usize) -> u64 {
    saturating_u64(number)
}

/// Converts without loss, like [`to_u64`].
pub fn to_usize(number: impl Into<u64>) -> usize {
    usize::try_from(number.into()).unwrap_or(usize::MAX)
}

/// Converts an unsigned number, and returns the maximum if it does not fit.
pub fn saturating_u32(number: impl TryInto<u32>) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

/// Converts an unsigned number, and returns the maximum if it does not fit.
pub fn saturating_u64(number: impl TryInto<u64>) -> u64 {
    number.try_into().unwrap_or(u64::MAX)
}

/// Locks a mutex, even if it is poisoned.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    unpoisoned(mutex.lock())
}

/// Ignores the poisoning of a lock. The panic that caused it is reported where it happened.
pub fn unpoisoned<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}
