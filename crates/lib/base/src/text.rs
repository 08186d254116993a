//! Encoding detection and readable parse errors for user-written text files.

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

/// Decodes a file as UTF-8 with an optional byte-order mark, or as UTF-16 with one.
pub fn decode_text(bytes: &[u8]) -> Result<String, EncodingError> {
    let decode_utf16 = |read: fn([u8; 2]) -> u16| {
        let units = bytes[2..].chunks_exact(2).map(|pair| read([pair[0], pair[1]]));
        let text: Result<String, _> = char::decode_utf16(units).collect();
        text.map_err(|_| EncodingError::InvalidUtf16)
    };
    match bytes {
        [0xff, 0xfe, ..] => decode_utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => decode_utf16(u16::from_be_bytes),
        // Text contains no zero bytes, but in UTF-16 every other byte of ASCII text is zero.
        _ if bytes.contains(&0) => Err(EncodingError::ZeroBytes),
        _ => {
            let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
            let text = std::str::from_utf8(bytes);
            text.map(str::to_owned).map_err(|e| {
                let line = 1 + bytes[..e.valid_up_to()].iter().filter(|b| **b == b'\n').count();
                EncodingError::InvalidUtf8(line)
            })
        }
    }
}

/// Rewrites a serde error about a field or value in plain language. Omits string values, which may
/// be secret. Returns `None` for other errors, such as syntax errors.
pub fn explain_serde_error(message: &str) -> Option<String> {
    let quoted = |text: &str| text.split('`').nth(1).map(str::to_owned);
    if let Some(names) = message.strip_prefix("unknown field ") {
        let name = quoted(names)?;
        let hint = match closest_name(&name, names.split('`').skip(3).step_by(2)) {
            Some(known) => format!("; did you mean {known:?}?"),
            None => String::new(),
        };
        return Some(format!("unknown field {name:?}{hint}"));
    }
    if let Some(name) = message.strip_prefix("missing field ") {
        return Some(format!("{} is missing", quoted(name)?));
    }
    let value =
        message.strip_prefix("invalid type: ").or(message.strip_prefix("invalid value: "))?;
    let (found, expected) = value.rsplit_once(", expected ")?;
    Some(format!("expected {}, found {}", describe_type(expected), describe_type(found)))
}

/// Translates a parser's name for a type into plain language.
pub fn describe_type(name: &str) -> String {
    let description = match name {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a non-negative whole number",
        "i8" | "i16" | "i32" | "i64" | "isize" => "a whole number",
        "f32" | "f64" | "floating point" => "a number",
        "a boolean" | "boolean" => "true or false",
        "null" | "unit value" | "Option value" => "nothing",
        _ if name.starts_with("seq") || name == "a sequence" => "a list",
        _ if name.starts_with("map") || name.starts_with("struct") || name == "a map" => {
            "a mapping"
        }
        _ if name.contains("string") || name.contains("scalar") => "a string",
        _ => name,
    };
    // serde quotes a number or boolean in backticks after its type. Show that value instead.
    name.split('`').nth(1).filter(|_| !name.starts_with("string")).unwrap_or(description).to_owned()
}

/// Returns the closest known name within an edit distance of two.
fn closest_name<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let (edits, known) = known.map(|known| (strsim::levenshtein(name, known), known)).min()?;
    (edits <= 2 && edits < name.chars().count()).then_some(known)
}

/// Describes a hard-to-see mistake in a config line: a no-break space or a Markdown fence.
pub fn hidden_mistake(line: &str) -> Option<&'static str> {
    let before_quotes = line.split(['"', '\'']).next().unwrap_or_default();
    if before_quotes.contains('\u{a0}') {
        return Some(
            "this line contains a no-break space, often copied from a web page: use a plain space",
        );
    }
    line.starts_with("```").then_some("a Markdown code fence (```) is not YAML: remove this line")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_and_utf16_are_decoded() {
        let decode_utf16 = |text: &str, write: fn(u16) -> [u8; 2]| -> Vec<u8> {
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(write).collect()
        };
        for bytes in [
            "a: ä\n".as_bytes().to_vec(),
            "\u{feff}a: ä\n".as_bytes().to_vec(),
            decode_utf16("a: ä\n", u16::to_le_bytes),
            decode_utf16("a: ä\n", u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(&bytes).as_deref(), Ok("a: ä\n"));
        }
        let reason = decode_text(b"a\nb: \xe4\n").map_err(|e| e.to_string());
        assert_eq!(reason, Err("line 2 is not UTF-8: save the file as UTF-8".into()));
        let unmarked = &decode_utf16("a: b\n", u16::to_le_bytes)[2..];
        assert_eq!(decode_text(unmarked), Err(EncodingError::ZeroBytes));
    }

    #[test]
    fn deserialization_errors_omit_string_values() {
        for (message, plain) in [
            (
                "unknown field `nmae`, expected one of `data-dir`, `name`",
                "unknown field \"nmae\"; did you mean \"name\"?",
            ),
            ("unknown field `x`, expected `name`", "unknown field \"x\""),
            ("missing field `input`", "input is missing"),
            (
                "invalid type: string \"hush, expected\", expected u64",
                "expected a non-negative whole number, found a string",
            ),
            (
                "invalid value: integer `70000`, expected u16",
                "expected a whole number from 0 to 65535, found 70000",
            ),
            ("invalid type: map, expected a sequence", "expected a list, found a mapping"),
            ("invalid type: sequence, expected a string", "expected a string, found a list"),
        ] {
            assert_eq!(explain_serde_error(message).as_deref(), Some(plain), "{message}");
        }
        assert_eq!(explain_serde_error("unclosed array, expected `]`"), None);
    }
}
