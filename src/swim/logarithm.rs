//! Integer logarithms. Floating-point results could differ between platforms, and so could simulation runs.
//!
//! Timeouts and limits grow with the logarithm of the cluster size (SWIM §4.1, Lifeguard §4). Logarithms are
//! fixed-point numbers with 16 fractional bits.

/// Number of fractional bits in a fixed-point number.
const FRACTION_BITS: u32 = 16;

/// The number one in this fixed-point format.
pub(super) const FIXED_POINT_ONE: u64 = 1 << FRACTION_BITS;

/// Number of fractional bits in the mantissa of [`log2`]. With this many, its square still fits into a `u64`.
const MANTISSA_FRACTION_BITS: u32 = 31;

/// log10(2), in fixed point.
const LOG10_OF_2: u64 = 19_728;

/// ln(1) to ln(9), in fixed point. Suspicion timeouts need no more than `ln(CONFIRMATIONS_MAX + 1)`.
const LN_TABLE: [u64; 9] = [0, 45_426, 71_999, 90_852, 105_476, 117_424, 127_527, 136_278, 143_997];

/// Returns the binary logarithm of `n` in fixed point, rounded down. Returns 0 for `n == 0`.
pub(super) fn log2(n: u64) -> u64 {
    let n = n.max(1);
    let exponent = n.ilog2();
    // `n = mantissa · 2^exponent`, with `1 <= mantissa < 2`.
    let mut mantissa = if exponent >= MANTISSA_FRACTION_BITS {
        n >> (exponent - MANTISSA_FRACTION_BITS)
    } else {
        n << (MANTISSA_FRACTION_BITS - exponent)
    };
    // Squaring the mantissa doubles its logarithm. If the square reaches 2, the next bit of the fraction is 1.
    let mut fraction = 0;
    for _ in 0..FRACTION_BITS {
        mantissa = (mantissa * mantissa) >> MANTISSA_FRACTION_BITS;
        fraction <<= 1;
        if mantissa >= (2 << MANTISSA_FRACTION_BITS) {
            mantissa /= 2;
            fraction += 1;
        }
    }
    u64::from(exponent) * FIXED_POINT_ONE + fraction
}

/// Returns the decimal logarithm of `n` in fixed point. It is exact for powers of ten. Returns 0 for `n == 0`.
pub(super) fn log10(n: u64) -> u64 {
    let n = n.max(1);
    let exponent = n.ilog10();
    if n == 10_u64.pow(exponent) {
        return u64::from(exponent) * FIXED_POINT_ONE;
    }
    log2(n) * LOG10_OF_2 / FIXED_POINT_ONE
}

/// Returns `ceil(log10(n + 1))`, the number of decimal digits of `n`. Returns 0 for `n == 0`.
pub(super) fn decimal_digits(n: u64) -> u32 {
    if n == 0 { 0 } else { n.ilog10() + 1 }
}

/// Returns `ln(n)` in fixed point, with `n` clamped to `1..=9`.
pub(super) fn ln(n: usize) -> u64 {
    LN_TABLE[n.clamp(1, LN_TABLE.len()) - 1]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logarithms_match_reference_values() {
        for (n, expected) in
            [(1, 0), (2, FIXED_POINT_ONE), (8, 3 * FIXED_POINT_ONE), (10, 217_705), (1000, 653_117)]
        {
            assert!(log2(n).abs_diff(expected) <= 2, "log2({n}) = {}, not {expected}", log2(n));
        }
        for (n, expected) in [
            (1, 0),
            (10, FIXED_POINT_ONE),
            (100, 2 * FIXED_POINT_ONE),
            (10_000, 4 * FIXED_POINT_ONE),
            (50, 111_345),
        ] {
            assert!(log10(n).abs_diff(expected) <= 8, "log10({n}) = {}, not {expected}", log10(n));
        }
    }

    #[test]
    fn digits_is_the_ceiling_of_the_logarithm_of_one_more() {
        assert_eq!([0, 1, 9, 10, 99, 100, 9_999, 10_000].map(decimal_digits), [0, 1, 1, 2, 2, 3, 4, 5]);
    }

    #[test]
    fn number_that_is_wider_than_the_mantissa_keeps_its_fraction() {
        for shift in [28, 29, 60] {
            assert_eq!(log2(10 << shift), log2(10) + shift * FIXED_POINT_ONE);
        }
    }
}
