//! Text files as editors save them.

use encoding_rs::{Encoding, UTF_8};
use std::fmt;

/// The reason why a file is not valid text. Its message tells the user how to fix the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EncodingError {
    /// The file has a UTF-16 byte order mark, but invalid contents.
    InvalidUtf16,
    /// The file contains zero bytes.
    ZeroBytes,
    /// The line with this 1-based number is not UTF-8.
    InvalidUtf8(usize),
}

impl fmt::Display for EncodingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EncodingError::InvalidUtf16 => f.write_str(
                "the file has a UTF-16 byte order mark but is not valid UTF-16: save it as UTF-8",
            ),
            EncodingError::ZeroBytes => f.write_str(
                "the file contains NUL bytes and may be UTF-16 without a byte order mark: save it as UTF-8",
            ),
            EncodingError::InvalidUtf8(line) => {
                write!(f, "line {line} is not UTF-8: save the file as UTF-8")
            }
        }
    }
}

impl std::error::Error for EncodingError {}

/// Decodes a file as UTF-8 with an optional byte order mark, or as UTF-16 with one.
pub fn decode_text(bytes: &[u8]) -> Result<String, EncodingError> {
    match UTF_8.decode(bytes) {
        // Text contains no zero bytes, but in UTF-16 every other byte of ASCII text is zero.
        (text, ..) if text.contains('\0') => Err(EncodingError::ZeroBytes),
        (text, _, false) => Ok(text.into_owned()),
        (_, encoding, true) if encoding != UTF_8 => Err(EncodingError::InvalidUtf16),
        _ => {
            let valid = &bytes[..Encoding::utf8_valid_up_to(bytes)];
            Err(EncodingError::InvalidUtf8(valid.split(|byte| *byte == b'\n').count()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_and_utf16_are_decoded() {
        let utf16 = |text: &str, write: fn(u16) -> [u8; 2]| -> Vec<u8> {
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(write).collect()
        };
        for bytes in [
            "a: ä\n".as_bytes().to_vec(),
            "\u{feff}a: ä\n".as_bytes().to_vec(),
            utf16("a: ä\n", u16::to_le_bytes),
            utf16("a: ä\n", u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(&bytes).as_deref(), Ok("a: ä\n"));
        }
        let reason = decode_text(b"a\nb: \xe4\n").map_err(|e| e.to_string());
        assert_eq!(reason, Err("line 2 is not UTF-8: save the file as UTF-8".into()));
        let unmarked = &utf16("a: b\n", u16::to_le_bytes)[2..];
        assert_eq!(decode_text(unmarked), Err(EncodingError::ZeroBytes));
        assert_eq!(decode_text(b"\xff\xfea\0\0\xd8"), Err(EncodingError::InvalidUtf16));
    }
}
