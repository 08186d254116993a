//! Limits on the number of items in a request. A bound on its bytes is not enough: an empty item takes
//! two bytes on the wire and a hundred in memory, and compresses to almost nothing.

use crate::compression::BodyError;
use http::StatusCode;
use prost::encoding::decode_varint;

/// Maximum number of protobuf strings and nested messages, JSON delimiters, or text lines in a
/// body.
const ITEMS_MAX: usize = 1_000_000;
/// Maximum number of parameters in a query string or form.
const PARAMETERS_MAX: usize = 1_000;
/// The decoder refuses messages that are nested more deeply.
const DEPTH_MAX: usize = 100;

pub(crate) fn check_items(count: usize) -> Result<(), BodyError> {
    if count <= ITEMS_MAX {
        return Ok(());
    }
    let reason = format!("the body has more than {ITEMS_MAX} items: send smaller batches");
    Err((StatusCode::PAYLOAD_TOO_LARGE, reason))
}

/// Checks a protobuf message before it is decoded.
pub(crate) fn check_protobuf(message: &[u8]) -> Result<(), BodyError> {
    check_items(count_items(message))
}

/// Returns the number of strings and nested messages. Counting stops beyond the limit.
pub(crate) fn count_items(message: &[u8]) -> usize {
    let mut count = 0;
    count_fields(message, 0, &mut count);
    count
}

/// Checks a sequence of protobuf messages, each preceded by its length.
pub(crate) fn check_delimited(mut body: &[u8]) -> Result<(), BodyError> {
    let mut count = 0;
    while count <= ITEMS_MAX
        && let Some(message) = take_delimited(&mut body)
    {
        count += 1;
        count_fields(message, 0, &mut count);
    }
    check_items(count)
}

/// Checks a text body, counting one item per delimiter.
pub(crate) fn check_text(body: &[u8], delimiters: &[u8]) -> Result<(), BodyError> {
    check_items(body.iter().filter(|byte| delimiters.contains(byte)).take(ITEMS_MAX + 1).count())
}

/// Checks a query string or form body.
pub(crate) fn check_parameters(encoded: &[u8]) -> Result<(), BodyError> {
    match encoded.split(|byte| *byte == b'&').nth(PARAMETERS_MAX) {
        None => Ok(()),
        Some(_) => Err((StatusCode::BAD_REQUEST, format!("more than {PARAMETERS_MAX} parameters"))),
    }
}

#[inline(always)]
pub(crate) fn take_delimited<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
    let input: &'a [u8] = bytes;
    let (taken, rest) = input.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

/// Returns the tag and contents of each length-delimited field, up to the first malformed field.
pub(crate) fn delimited_fields(mut message: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            if message.is_empty() {
                return None;
            }
            let key = decode_varint(&mut message).ok()?;
            let skipped = match key & 7 {
                0 if decode_varint(&mut message).is_ok() => 0,
                1 => 8,
                2 => return Some((key >> 3, take_delimited(&mut message)?)),
                // The start or the end of a group.
                3 | 4 => 0,
                5 => 4,
                _ => return None,
            };
            message = message.get(skipped..).unwrap_or_default();
        }
    })
}

/// Counts the length-delimited fields that the decoder would allocate for. Without a schema, a
/// string is scanned as if it were a message, which can only raise the count.
fn count_fields(message: &[u8], depth: usize, count: &mut usize) {
    for (_, inner) in delimited_fields(message) {
        if *count > ITEMS_MAX || depth > DEPTH_MAX {
            return;
        }
        *count += 1;
        count_fields(inner, depth + 1, count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::encoding::encode_varint;

    #[test]
    fn empty_messages_are_counted_at_any_depth() {
        let flat = [0x0a_u8, 0].repeat(ITEMS_MAX);
        assert_eq!(check_protobuf(&flat), Ok(()));
        let mut delimited = Vec::new();
        encode_varint(flat.len() as u64, &mut delimited);
        delimited.extend(&flat);
        assert!(check_delimited(&delimited).is_err());
        // The message follows a varint and an empty group, and precedes a malformed tail.
        let nested = [&[0x10_u8, 1, 0x1b, 0x1c, 0x0a][..], &delimited[..], &[0xff][..]].concat();
        assert!(check_protobuf(&nested).is_err());
    }

    #[test]
    fn lines_and_parameters_are_counted() {
        assert_eq!(check_text("\n".repeat(ITEMS_MAX).as_bytes(), b"\n"), Ok(()));
        assert!(check_text("\n".repeat(ITEMS_MAX + 1).as_bytes(), b"\n").is_err());
        let form = |count: usize| vec!["a=1"; count].join("&");
        assert_eq!(check_parameters(form(PARAMETERS_MAX).as_bytes()), Ok(()));
        assert!(check_parameters(form(PARAMETERS_MAX + 1).as_bytes()).is_err());
    }
}
