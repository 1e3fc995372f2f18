//! Writes numbers faster than `std::fmt` does, for text that each request needs.

use core::fmt::NumBuffer;

/// Appends a decimal number.
pub(crate) fn put_decimal(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes());
}

/// Appends three digits, such as the milliseconds of a second.
pub(crate) fn put_three_digits(out: &mut Vec<u8>, number: u32) {
    out.extend([number / 100, number / 10, number].map(|digit| b'0' + (digit % 10) as u8));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_decimal() {
        for number in [0, 7, 10, 12345, u64::MAX] {
            let mut out = Vec::new();
            put_decimal(&mut out, number);
            assert_eq!(String::from_utf8(out).unwrap(), number.to_string());
        }
    }

    #[test]
    fn three_digits_have_leading_zeros() {
        let text = |number| {
            let mut out = Vec::new();
            put_three_digits(&mut out, number);
            String::from_utf8(out).unwrap()
        };

        assert_eq!([0, 7, 42, 999].map(text), ["000", "007", "042", "999"]);
    }
}
