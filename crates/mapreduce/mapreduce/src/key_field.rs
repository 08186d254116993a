//! Key field specs in the syntax of `sort`: `-k1,1 -k2.3,2nr`.

use memchr::memchr;
use serde::{Deserialize, Serialize};

/// A range of a key, used for sorting or partitioning.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyField {
    /// The first field and character, 1-based.
    #[serde(rename = "begin")]
    pub start: (u32, u32),
    /// The last field and character. Field 0 means the end of the key; character 0, the end of the
    /// field.
    pub end: (u32, u32),
    /// Whether to compare numerically.
    #[serde(rename = "number")]
    pub numeric: bool,
    /// Whether to sort in descending order.
    pub reverse: bool,
}

/// Returns the byte range of a field in a key.
fn field_range(key: &[u8], separator: u8, field: u32) -> Option<(usize, usize)> {
    let mut offset = 0;
    for _ in 1..field {
        offset += memchr(separator, &key[offset..])? + 1;
    }
    Some((offset, memchr(separator, &key[offset..]).map_or(key.len(), |end| offset + end)))
}

impl KeyField {
    /// Extracts this range from a key, or returns `None` if the key is too short.
    pub fn extract<'a>(&self, key: &'a [u8], separator: u8) -> Option<&'a [u8]> {
        let start = field_range(key, separator, self.start.0)?.0 + self.start.1 as usize - 1;
        let end = match (self.end, field_range(key, separator, self.end.0)) {
            ((0, _), _) | (_, None) => key.len(),
            ((_, 0), Some((_, end))) => end,
            ((_, last), Some((from, _))) => (from + last as usize).min(key.len()),
        };
        (start < key.len()).then(|| &key[start..end.max(start)])
    }
}

/// Appends an order-preserving encoding of a field. A missing field is the smallest value.
pub fn encode(field: &KeyField, bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    let from = out.len();
    match bytes {
        None => out.push(0),
        Some(bytes) if field.numeric => encode_number(bytes, out),
        Some(bytes) => {
            out.push(1);
            for byte in bytes {
                out.push(*byte);
                // Escape zero bytes, since zeros terminate the field.
                out.extend((*byte == 0).then_some(0xff));
            }
            out.extend([0, 0]);
        }
    }
    if field.reverse {
        out[from..].iter_mut().for_each(|byte| *byte = !*byte);
    }
}

/// Encodes a number as `sort -n` parses it: sign, digits and optional fraction. Anything else
/// counts as 0.
fn encode_number(text: &[u8], out: &mut Vec<u8>) {
    let (negative, text) = match text.strip_prefix(b"-") {
        Some(text) => (true, text),
        None => (false, text),
    };
    let digits = |text: &[u8]| text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (integer, rest) = text.split_at(digits(text));
    let integer = &integer[integer.iter().take_while(|byte| **byte == b'0').count()..];
    let fraction = rest.strip_prefix(b".").unwrap_or_default();
    let fraction = &fraction[..digits(fraction)];
    let fraction =
        &fraction[..fraction.iter().rposition(|byte| *byte != b'0').map_or(0, |last| last + 1)];
    if integer.is_empty() && fraction.is_empty() {
        return out.push(2);
    }
    out.push(if negative { 1 } else { 3 });
    let from = out.len();
    out.extend((integer.len() as u32).to_be_bytes());
    out.extend(integer);
    out.extend(fraction);
    out.push(0);
    if negative {
        out[from..].iter_mut().for_each(|byte| *byte = !*byte);
    }
}

/// Parses `sort` options. Only `-k`, `-n` and `-r` are accepted.
pub fn parse_fields(options: &str) -> Result<Vec<KeyField>, String> {
    let invalid_options = || {
        format!(
            "{options:?}: expected sort options such as -k1,1 -k2,2nr; the flags n and r are \
             supported"
        )
    };
    let mut fields = Vec::new();
    let mut defaults = KeyField { start: (1, 1), ..KeyField::default() };
    let mut args = options.split_whitespace();
    while let Some(word) = args.next() {
        match word.strip_prefix("-k") {
            Some("") => fields.push(args.next().and_then(parse_field).ok_or_else(invalid_options)?),
            Some(field) => fields.push(parse_field(field).ok_or_else(invalid_options)?),
            None => {
                let flags = word.strip_prefix('-').filter(|flags| !flags.is_empty());
                apply_flags(&mut defaults, flags.ok_or_else(invalid_options)?)
                    .ok_or_else(invalid_options)?;
            }
        }
    }
    if fields.is_empty() && (defaults.numeric || defaults.reverse) {
        fields.push(defaults);
    }
    for field in fields.iter_mut().filter(|field| !field.numeric && !field.reverse) {
        (field.numeric, field.reverse) = (defaults.numeric, defaults.reverse);
    }
    Ok(fields)
}

fn apply_flags(field: &mut KeyField, flags: &str) -> Option<()> {
    for flag in flags.chars() {
        match flag {
            'n' => field.numeric = true,
            'r' => field.reverse = true,
            _ => return None,
        }
    }
    Some(())
}

/// Parses one key spec, such as `2.3,4nr`.
fn parse_field(text: &str) -> Option<KeyField> {
    let mut field = KeyField::default();
    let (begin, end) = text.split_once(',').map_or((text, None), |(a, b)| (a, Some(b)));
    let mut position = |text: &str, default_char| {
        let flags = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        apply_flags(&mut field, &text[flags..])?;
        let (number, character) = match text[..flags].split_once('.') {
            Some((number, character)) => (number, character.parse().ok()?),
            None => (&text[..flags], default_char),
        };
        number.parse().ok().filter(|number| *number > 0).map(|number: u32| (number, character))
    };
    let start = position(begin, 1).filter(|begin| begin.1 > 0)?;
    let end = match end {
        Some(end) => position(end, 0)?,
        None => (0, 0),
    };
    (field.start, field.end) = (start, end);
    Some(field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sort_style_key_fields() {
        let read = |text| parse_fields(text).unwrap();
        assert_eq!(read("-k2.3,4nr"), read("-k 2.3nr,4"));
        let field = read("-nr -k2")[0];
        assert_eq!(
            (field.start, field.end, field.numeric, field.reverse),
            ((2, 1), (0, 0), true, true)
        );
        assert!(read("").is_empty());
        for bad in ["-k", "-k0", "-kx", "-k1,", "-k1.0", "-f", "k1", "-", "-k1,2b"] {
            assert!(parse_fields(bad).is_err(), "{bad}");
        }
        let extract = |options, key: &'static str| {
            let field = read(options)[0].extract(key.as_bytes(), b'.');
            field.map(|bytes| String::from_utf8_lossy(bytes).into_owned())
        };
        assert_eq!(extract("-k2,2", "a.bc.d").as_deref(), Some("bc"));
        assert_eq!(extract("-k2.2,3.1", "a.bc.de").as_deref(), Some("c.d"));
        assert_eq!(extract("-k2", "a.bc.de").as_deref(), Some("bc.de"));
        assert_eq!(extract("-k4", "a.bc.de"), None);
        assert_eq!(extract("-k2.9,2", "a.b.cdefghijkl").as_deref(), Some(""));
    }
}
