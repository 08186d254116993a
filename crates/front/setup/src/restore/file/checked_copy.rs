//! A form of text that has a checksum, and survives pasting.
//!
//! Password managers, mail and chats wrap lines, curl quotes, join dashes and drop backslashes. They leave
//! letters and digits alone, so nothing else counts here.

use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use synod_base::{hex, parse_hex};

const BEGIN: &str = "BEGINSYNODRECOVERY";
const END: &str = "ENDSYNODRECOVERY";

pub fn encode(content: &[u8]) -> String {
    format!("{BEGIN}-{}{}-{END}", hex(digest(&SHA256, content).as_ref()), hex(content))
}

/// Returns the content of the copy in `text`, if there is one.
pub fn decode(text: &str) -> Result<Option<Vec<u8>>, &'static str> {
    // An export from a password manager escapes the line breaks.
    let mut letters = text.replace("\\r", "").replace("\\n", "").to_ascii_uppercase();
    letters.retain(|c| c.is_ascii_alphanumeric());

    let Some((_, rest)) = letters.split_once(BEGIN) else { return Ok(None) };
    let (digits, _) = rest.split_once(END).ok_or("it is cut off")?;
    if rest.contains(BEGIN) {
        return Err("it holds several recovery files: keep only one");
    }

    let bytes = parse_hex(digits).unwrap_or_default();
    match bytes.split_at_checked(SHA256_OUTPUT_LEN) {
        Some((sum, content)) if digest(&SHA256, content).as_ref() == sum => {
            Ok(Some(content.to_vec()))
        }
        _ => Err("its checksum is wrong. If you have no other copy, delete its field \
                  `checked_copy` to try the other fields"),
    }
}
