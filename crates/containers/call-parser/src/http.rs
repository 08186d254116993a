//! Recognises HTTP/1 by the start of what one read returns.

pub(crate) fn is_request(bytes: &[u8]) -> bool {
    let method_len = bytes.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    method_len >= 3 && bytes[method_len..].starts_with(b" /")
}

/// Returns the status of the final response, which may follow interim ones at once.
pub(crate) fn status(mut bytes: &[u8]) -> Option<u16> {
    loop {
        let digits = bytes.strip_prefix(b"HTTP/1.")?.get(2..5)?;
        let status = std::str::from_utf8(digits).ok()?.parse().ok()?;
        if status >= 200 || status == 101 {
            return Some(status);
        }
        bytes = &bytes[bytes.windows(4).position(|four| four == b"\r\n\r\n")? + 4..];
    }
}
