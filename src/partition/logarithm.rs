//! The negative logarithm of a hash, for weighted hashing. It uses integers, because floats differ between platforms.
//!
//! A hash is a number below 2^64. As a fraction of 2^64 it has a negative binary logarithm. The integer part is the
//! number of leading zeros. The fractional part comes from a table of 256 steps, with linear interpolation between
//! them. The table is computed at compile time, by repeated squaring, bit by bit. It is part of the hash format: no bit
//! of it may change.

use crate::base::primitives::to_usize;

/// Number of fractional bits of a logarithm.
const FRACTION_BITS: u32 = 48;
/// Number of steps in the table.
const STEPS: usize = 256;
/// Number of bits that select a step.
const STEP_BITS: u32 = 8;

/// `log2(1 + i / 256)`, with 48 fractional bits.
static LOG2_TABLE: [u64; STEPS + 1] = table();

const fn table() -> [u64; STEPS + 1] {
    let mut table = [0; STEPS + 1];
    let mut step = 0;
    // `1 + step / 256`, with 32 fractional bits.
    let mut argument: u64 = 1 << 32;
    while step < STEPS {
        table[step] = log2_of_mantissa(argument);
        argument += 1 << (32 - STEP_BITS);
        step += 1;
    }
    table[STEPS] = 1 << FRACTION_BITS;
    table
}

/// Returns the binary logarithm of a number from 1 to below 2 that has 32 fractional bits.
///
/// Squaring the number doubles its logarithm. Each time the square is 2 or more, the next bit of the logarithm is one.
const fn log2_of_mantissa(argument: u64) -> u64 {
    // 62 fractional bits, so that rounding stays below the last bit of the result.
    let mut mantissa = widen(argument) << 30;
    let mut result = 0;
    let mut bit = 0;
    while bit < FRACTION_BITS {
        mantissa = (mantissa * mantissa) >> 62;
        result <<= 1;
        let is_at_least_two = mantissa >> 63 != 0;
        if is_at_least_two {
            mantissa >>= 1;
            result |= 1;
        }
        bit += 1;
    }
    result
}

/// Converts to `u128` in constants, where `u128::from` is not available.
const fn widen(value: u64) -> u128 {
    let [a, b, c, d, e, f, g, h] = value.to_le_bytes();
    u128::from_le_bytes([a, b, c, d, e, f, g, h, 0, 0, 0, 0, 0, 0, 0, 0])
}

/// Returns `-log2(hash / 2^64)` with 48 fractional bits: from just above 0 to 65. The higher the hash, the lower the
/// result.
pub(super) fn negative_log2(hash: u64) -> u64 {
    let leading_zeros = hash.leading_zeros();
    if leading_zeros == u64::BITS {
        // Zero has no logarithm. It gets one more than a hash of 1, whose result is 64.
        return 65 << FRACTION_BITS;
    }
    // The shift removes the leading one. The rest is the fraction of a number from 1 to below 2.
    let fraction = (hash << leading_zeros) << 1;
    let step = to_usize(fraction >> (u64::BITS - STEP_BITS));
    let position_in_step = u128::from((fraction << STEP_BITS) >> (u64::BITS - FRACTION_BITS));
    let step_height = u128::from(LOG2_TABLE[step + 1] - LOG2_TABLE[step]);
    let interpolated =
        u64::try_from((step_height * position_in_step) >> FRACTION_BITS).expect("less than one step");
    (u64::from(leading_zeros + 1) << FRACTION_BITS) - (LOG2_TABLE[step] + interpolated)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: u64 = 1 << FRACTION_BITS;

    #[test]
    fn powers_of_two_are_exact() {
        for zeros in 0..64 {
            assert_eq!(negative_log2(1 << (63 - zeros)), (zeros + 1) * ONE);
        }
        assert_eq!(negative_log2(0), 65 * ONE);
    }

    #[test]
    fn intermediate_values_match_real_logarithm() {
        // -log2(0.75), -log2(0.625), -log2(0.9): computed elsewhere, 48 fractional bits.
        for (hash, expected) in [
            (3 << 62, 116_822_670_443_561),
            (5 << 61, 190_860_273_699_730),
            (16_602_069_666_338_596_454, 42_785_067_187_393),
        ] {
            let found = negative_log2(hash);
            assert!(found.abs_diff(expected) < ONE / 100_000, "{hash}: {found} for {expected}");
        }
    }

    #[test]
    fn result_decreases_as_hash_increases() {
        let mut last = u64::MAX;
        for step in 0..100_000_u64 {
            let next = negative_log2(step * (u64::MAX / 100_000));
            assert!(next <= last);
            last = next;
        }
        assert!(negative_log2(u64::MAX) < ONE / 1_000_000);
    }
}
