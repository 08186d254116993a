//! Bytes as hexadecimal digits.

/// Encodes bytes in lowercase.
pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}

/// Decodes pairs of digits in either case.
pub fn parse_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |pos: usize| char::from(*text.as_bytes().get(pos)?).to_digit(16);
    (0..text.len()).step_by(2).map(|pos| Some((digit(pos)? * 16 + digit(pos + 1)?) as u8)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pairs_of_digits_are_decoded() {
        assert_eq!(hex(&parse_hex("000aFf").unwrap()), "000aff");
        assert_eq!(["abc", "+1", "0g", "ä"].map(parse_hex), [None, None, None, None]);
    }
}
