//! The negative logarithm of a hash, for weighted hashing. It uses integers, because floats differ between platforms.
//!
//! A hash is a number below 2^64. As a fraction of 2^64 it has a negative binary logarithm. The integer part follows from
//! the number of leading zeros. The fractional part comes from a table of 256 steps, with linear interpolation between
//! them. The table is computed at compile time, by repeated squaring, bit by bit. It is part of the hash format: no bit
//! of it may change.

use crate::base::primitives::to_usize;

/// Number of fractional bits of a logarithm.
const FRACTION_BITS: u32 = 48;
/// Number of steps in the table.
const STEPS: usize = 256;
/// Number of bits that select a step.
const STEP_BITS: u32 = STEPS.ilog2();
/// Number of fractional bits of a mantissa, which is a number from 1 to below 2.
///
/// The square of a mantissa must fit into 128 bits, and its rounding error must stay below the last bit of a logarithm.
const MANTISSA_BITS: u32 = 62;
/// Stands in for the negative logarithm of 0, which is infinite. It is one more than that of a hash of 1.
const NEGATIVE_LOG2_OF_ZERO: u64 = 65 << FRACTION_BITS;

/// `log2(1 + step / STEPS)` for each step, with [`FRACTION_BITS`] fractional bits. The last element ends the last step.
static LOG2_TABLE: [u64; STEPS + 1] = log2_table();

const fn log2_table() -> [u64; STEPS + 1] {
    let mut table = [0; STEPS + 1];
    let mut step = 0;
    // `1 + step / STEPS`
    let mut mantissa: u128 = 1 << MANTISSA_BITS;
    while step < STEPS {
        table[step] = log2_of_mantissa(mantissa);
        mantissa += 1 << (MANTISSA_BITS - STEP_BITS);
        step += 1;
    }
    // `log2(2)` is exactly 1.
    table[STEPS] = 1 << FRACTION_BITS;
    table
}

/// Returns the binary logarithm of a mantissa.
///
/// Squaring a number doubles its logarithm. Each time the square is 2 or more, the next bit of the logarithm is one.
const fn log2_of_mantissa(mut mantissa: u128) -> u64 {
    const TWO: u128 = 2 << MANTISSA_BITS;
    let mut logarithm = 0;
    let mut bit_count = 0;
    while bit_count < FRACTION_BITS {
        mantissa = (mantissa * mantissa) >> MANTISSA_BITS;
        logarithm <<= 1;
        if mantissa >= TWO {
            mantissa /= 2;
            logarithm |= 1;
        }
        bit_count += 1;
    }
    logarithm
}

/// Returns `-log2(hash / 2^64)` with 48 fractional bits: from just above 0 to 65. The higher the hash, the lower the
/// result.
pub(super) fn negative_log2(hash: u64) -> u64 {
    if hash == 0 {
        return NEGATIVE_LOG2_OF_ZERO;
    }
    // `hash / 2^64` is `(1 + fraction) / 2^exponent`, so the result is `exponent - log2(1 + fraction)`.
    let leading_zeros = hash.leading_zeros();
    let exponent = u64::from(leading_zeros + 1);
    // The second shift removes the leading one.
    let fraction = (hash << leading_zeros) << 1;
    let step = to_usize(fraction >> (u64::BITS - STEP_BITS));
    // The bits after those that select the step, as a fraction with `FRACTION_BITS` bits.
    let position_in_step = u128::from((fraction << STEP_BITS) >> (u64::BITS - FRACTION_BITS));
    let step_height = u128::from(LOG2_TABLE[step + 1] - LOG2_TABLE[step]);
    let height_in_step =
        u64::try_from((step_height * position_in_step) >> FRACTION_BITS).expect("less than one step");
    (exponent << FRACTION_BITS) - (LOG2_TABLE[step] + height_in_step)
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
