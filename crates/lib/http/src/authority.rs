//! Repairs invalid HTTP/2 `authority` values. Some gRPC clients send their target string, such as
//! `http://10.0.0.1:2379` (etcdctl 3.4) or `ipv4:10.0.0.1:2379,10.0.0.2:2379` (Python). etcd
//! accepts these, but the HTTP/2 library resets the stream, so the value is rewritten before the
//! library reads it.
//!
//! Later requests refer to the value by its HPACK table index (RFC 7541), so only the first request
//! is inspected. **Invariant**: the value keeps its length, so that both sides agree on the table's
//! contents.

use http::uri::Authority;

const FRAME_HEAD: usize = 9;
/// The default maximum frame size, which this server never raises.
const FRAME_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The index of `authority` in HPACK's static table.
const AUTHORITY: usize = 1;

/// A buffer for a client's HTTP/2 frames up to its first request.
#[derive(Default)]
pub(crate) struct AuthorityFilter(Vec<u8>);

impl AuthorityFilter {
    /// Appends complete frames to `out`. Returns `true` once the first request has passed, after
    /// which no filtering is needed.
    pub fn feed(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        self.0.extend_from_slice(bytes);
        let mut rest = &self.0[..];
        let is_done = loop {
            let [a, b, c, kind, ..] = *rest else { break false };
            let length = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
            if length > FRAME_MAX {
                break true;
            }
            if rest.len() < FRAME_HEAD + length {
                break false;
            }
            let (frame, behind) = rest.split_at(FRAME_HEAD + length);
            rest = behind;
            if kind == HEADERS {
                match repair_frame(frame) {
                    Some(repaired) => out.extend_from_slice(&repaired),
                    None => out.extend_from_slice(frame),
                }
                break true;
            }
            out.extend_from_slice(frame);
        };
        let rest = rest.to_vec();
        self.0 = rest;
        if is_done {
            out.append(&mut self.0);
        }
        is_done
    }

    /// Returns the buffered incomplete frame.
    pub fn into_buffered(self) -> Vec<u8> {
        self.0
    }
}

/// Returns the frame with a repaired authority, or `None` if the authority is valid or cannot be
/// parsed.
fn repair_frame(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = frame[4];
    let mut offset = FRAME_HEAD;
    offset += usize::from(flags & PADDED != 0);
    offset += if flags & PRIORITY != 0 { 5 } else { 0 };
    let (from, to) = find_authority(frame, offset)?;
    let (length, text) = decode_integer(frame, from, 7)?;
    let text = frame.get(text..text + length)?;
    let name = if frame[from] & 0x80 == 0 { text.to_vec() } else { decode_huffman(text)? };
    if Authority::try_from(&name[..]).is_ok() {
        return None;
    }
    let name = sanitize(&name);
    let mut value = Vec::new();
    encode_length(&mut value, name.len());
    let repaired = [&frame[FRAME_HEAD..from], &value, &name, &frame[to..]].concat();
    let length = u32::try_from(repaired.len()).ok()?.to_be_bytes();
    Some([&length[1..], &frame[3..FRAME_HEAD], &repaired].concat())
}

/// Returns the byte range of the `authority` value in a header block.
fn find_authority(block: &[u8], mut pos: usize) -> Option<(usize, usize)> {
    let string_end = |pos: usize| {
        let (length, text) = decode_integer(block, pos, 7)?;
        Some(text + length)
    };
    while pos < block.len() {
        let bits = match block[pos] {
            // Skip an indexed field or a table size update.
            0x80.. => {
                pos = decode_integer(block, pos, 7)?.1;
                continue;
            }
            0x20..=0x3f => {
                pos = decode_integer(block, pos, 5)?.1;
                continue;
            }
            0x40..=0x7f => 6,
            _ => 4,
        };
        let (name, mut value) = decode_integer(block, pos, bits)?;
        if name == 0 {
            value = string_end(value)?;
        }
        pos = string_end(value)?;
        if name == AUTHORITY {
            return (pos <= block.len()).then_some((value, pos));
        }
    }
    None
}

/// Decodes an HPACK integer with a `bits`-bit prefix, and returns it with its end offset.
fn decode_integer(block: &[u8], mut pos: usize, bits: u32) -> Option<(usize, usize)> {
    let max = (1_usize << bits) - 1;
    let mut number = usize::from(*block.get(pos)?) & max;
    pos += 1;
    if number < max {
        return Some((number, pos));
    }
    for shift in [0, 7, 14] {
        let byte = usize::from(*block.get(pos)?);
        pos += 1;
        number += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some((number, pos));
        }
    }
    None
}

/// Encodes the length of a string literal without Huffman coding.
fn encode_length(out: &mut Vec<u8>, number: usize) {
    if number < 0x7f {
        return out.push(number as u8);
    }
    out.push(0x7f);
    let mut rest = number - 0x7f;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// The part of HPACK's Huffman table that addresses use: the code length in bits, the first code,
/// and the characters in code order.
const HUFFMAN_TABLE: [(u32, u32, &[u8]); 5] = [
    (5, 0, b"012aceiost"),
    (6, 0x14, b" %-./3456789=A_bdfghlmnpru"),
    (7, 0x5c, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, 0xf8, b"&*,;XZ"),
    (13, 0x1ff8, b"\0$@[]~"),
];

/// Decodes a Huffman-coded string, or returns `None` if it has other characters.
fn decode_huffman(encoded: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let mut code = 0;
    let mut length = 0;
    for bit in encoded.iter().flat_map(|byte| (0..8).rev().map(move |n| u32::from(byte >> n & 1))) {
        code = code << 1 | bit;
        length += 1;
        if length > 13 {
            return None;
        }
        let group = HUFFMAN_TABLE.iter().find(|(bits, ..)| *bits == length);
        let found =
            group.and_then(|(_, first, symbols)| symbols.get(code.checked_sub(*first)? as usize));
        if let Some(character) = found {
            out.push(*character);
            (code, length) = (0, 0);
        }
    }
    // The last byte is padded with ones.
    (length < 8 && code == (1 << length) - 1).then_some(out)
}

/// Returns a valid authority of the same length, preserving the port.
fn sanitize(name: &[u8]) -> Vec<u8> {
    let port = name.iter().rposition(|b| *b == b':');
    let port = port.filter(|pos| name[pos + 1..].iter().all(u8::is_ascii_digit));
    let sanitize = |(pos, b): (usize, &u8)| match b {
        b':' if Some(pos) == port => b':',
        b if b.is_ascii_alphanumeric() || *b == b'.' => *b,
        _ => b'-',
    };
    name.iter().enumerate().map(sanitize).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let head = [0, (payload.len() >> 8) as u8, payload.len() as u8, kind, 4, 0, 0, 0, 1];
        [&head[..], payload].concat()
    }

    /// `:method: POST`, `authority` and `:scheme: http`.
    fn request(authority: &[u8]) -> Vec<u8> {
        frame(HEADERS, &[&[0x83, 0x41][..], authority, &[0x86]].concat())
    }

    fn text(name: &str) -> Vec<u8> {
        [&[name.len() as u8][..], name.as_bytes()].concat()
    }

    fn run_filter(sent: &[u8], piece: usize) -> Vec<u8> {
        let mut beginning = AuthorityFilter::default();
        let mut out = Vec::new();
        let mut ended = false;
        for bytes in sent.chunks(piece) {
            match ended {
                true => out.extend_from_slice(bytes),
                false => ended = beginning.feed(bytes, &mut out),
            }
        }
        [out, beginning.into_buffered()].concat()
    }

    #[test]
    fn invalid_authority_is_repaired_at_same_length() {
        let settings = frame(4, &[0, 3, 0, 0, 0, 100]);
        let data = frame(0, b"data");
        for (name, wanted) in [
            ("http://127.0.0.1:2379", "http---127.0.0.1:2379"),
            ("ipv4:10.0.0.1:1,10.0.0.2:2", "ipv4-10.0.0.1-1-10.0.0.2:2"),
            ("http://[::1]:2379", "http------1-:2379"),
            ("a.example:80", "a.example:80"),
        ] {
            assert!(Authority::try_from(wanted).is_ok(), "{wanted}");
            let full_stream = |name| [&settings[..], &request(&text(name)), &data].concat();
            for piece in [1, 7, 1_000] {
                assert_eq!(run_filter(&full_stream(name), piece), full_stream(wanted), "{name}");
            }
        }
    }

    #[test]
    fn huffman_encoded_authority_is_decoded() {
        // RFC 7541, appendix C.4.1.
        let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decode_huffman(&example).as_deref(), Some(&b"www.example.com"[..]));
        // As etcdctl 3.4 sends http://127.0.0.1:2379.
        let bits = |text: &str| {
            let code = |c: &u8| {
                let found = HUFFMAN_TABLE.iter().find_map(|(bits, first, all)| {
                    Some((*bits, first + all.iter().position(|b| b == c)? as u32))
                });
                let (bits, code) = found.unwrap();
                format!("{code:0width$b}", width = bits as usize)
            };
            text.as_bytes().iter().map(code).collect::<String>()
        };
        let mut bit_string = bits("http://127.0.0.1:2379");
        bit_string.extend(std::iter::repeat_n('1', (8 - bit_string.len() % 8) % 8));
        let byte = |pos: usize| u8::from_str_radix(&bit_string[pos..pos + 8], 2).unwrap();
        let encoded: Vec<u8> = (0..bit_string.len()).step_by(8).map(byte).collect();
        let encoded = [&[0x80 | encoded.len() as u8][..], &encoded].concat();
        assert_eq!(run_filter(&request(&encoded), 5), request(&text("http---127.0.0.1:2379")));
    }

    #[test]
    fn malformed_frames_pass_through_unchanged() {
        for sent in [
            frame(HEADERS, &[0x41, 0x7f, 0xff, 0xff, 0xff, 0xff]),
            frame(HEADERS, &[0x41, 20, b'a']),
            frame(HEADERS, &[]),
            b"\xff\xff\xff\x01\x00\x00\x00\x00\x01".to_vec(),
            b"\x00\x00".to_vec(),
        ] {
            assert_eq!(run_filter(&sent, 3), sent);
        }
    }
}
