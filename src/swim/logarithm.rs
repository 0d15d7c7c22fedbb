//! Integer logarithms. Floating-point results could differ between platforms, and so could simulation runs.
//!
//! Timeouts and limits grow with the logarithm of the cluster size (SWIM §4.1, Lifeguard §4). Logarithms are
//! fixed-point numbers with 16 fractional bits.

/// The number one in this fixed-point format.
pub(super) const FIXED_POINT_ONE: u64 = 1 << 16;

/// log10(2), in fixed point.
const LOG10_OF_2: u64 = 19_728;

/// ln(1) to ln(9), in fixed point. That is more than the number of confirmations that count, plus one.
const LN_TABLE: [u64; 9] = [0, 45_426, 71_999, 90_852, 105_476, 117_424, 127_527, 136_278, 143_997];

/// Returns the binary logarithm of `n` in fixed point, rounded down. For 0 it returns that of 1.
pub(super) fn log2(n: u64) -> u64 {
    let n = n.max(1);
    let integer_part = u64::from(n.ilog2());
    // The mantissa is a number from 1 to 2 with 31 fractional bits. Squaring it doubles its logarithm.
    let mut mantissa = if integer_part >= 31 { n >> (integer_part - 31) } else { n << (31 - integer_part) };
    let mut fraction = 0;
    for _ in 0..16 {
        mantissa = (mantissa * mantissa) >> 31;
        fraction <<= 1;
        if mantissa >= 1 << 32 {
            mantissa >>= 1;
            fraction += 1;
        }
    }
    (integer_part << 16) + fraction
}

/// Returns the decimal logarithm of `n` in fixed point. It is exact for powers of ten.
pub(super) fn log10(n: u64) -> u64 {
    let exponent = u64::from(n.max(1).ilog10());
    if n == 10_u64.pow(n.max(1).ilog10()) {
        return exponent << 16;
    }
    (log2(n) * LOG10_OF_2) >> 16
}

/// Returns `ceil(log10(n + 1))`, the number of decimal digits of `n`.
pub(super) fn decimal_digits(n: u64) -> u32 {
    n.checked_ilog10().map_or(0, |log| log + 1)
}

/// Returns `ln(n)` in fixed point for `n` from 1 to 9, and `ln(9)` for larger numbers.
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
