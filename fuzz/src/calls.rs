//! The entry point for the parsers of the containers' relay.

use synod_call_parser::{Call, Dialect, MEMORY_BYTES_MAX, Parser, SHAPE_BYTES_MAX, Side, shape};

/// Splits a conversation into what each side has sent. A turn begins with two bytes: the highest
/// bit is set for the server, and the other bits are the length.
pub fn turns(mut data: &[u8]) -> Vec<(Side, &[u8])> {
    let mut turns = Vec::new();
    while let [high, low, rest @ ..] = data {
        let len = usize::from(u16::from_be_bytes([high & 0x7f, *low])).min(rest.len());
        turns.push((if high & 0x80 == 0 { Side::Client } else { Side::Server }, &rest[..len]));
        data = &rest[len..];
    }
    turns
}

/// Returns the database calls of a conversation, whose turns arrive in pieces of the sizes that
/// `piece` returns. With `skips`, the parser sees only the bytes that it asks for.
pub fn replay(turns: &[(Side, &[u8])], skips: bool, mut piece: impl FnMut() -> usize) -> Vec<Call> {
    let mut parser = Parser::default();
    let mut calls = Vec::new();
    for (now_us, &(side, mut bytes)) in (0..).zip(turns) {
        while !bytes.is_empty() {
            let skipped = if skips { parser.skippable(side).min(bytes.len()) } else { 0 };
            let len = if skipped > 0 { skipped } else { piece().min(bytes.len()) };
            match skipped {
                0 => parser.feed(side, &bytes[..len], now_us, &mut calls),
                _ => parser.skip(side, len, now_us, &mut calls),
            }
            bytes = &bytes[len..];
        }
        assert!(parser.memory_bytes() <= MEMORY_BYTES_MAX);
    }
    calls.extend(parser.close(Side::Client, turns.len() as u64));
    calls.retain(|call| !call.protocol.is_empty());
    calls
}

/// Parses the bytes as a conversation with a database, and as a statement. The calls must not
/// depend on how the bytes are split or skipped.
pub fn calls(data: &[u8]) -> bool {
    let turns = turns(data);
    let whole = replay(&turns, false, || usize::MAX);
    assert_eq!(replay(&turns, true, || data.len() % 7 + 1), whole);
    let alone = [Dialect::Postgres, Dialect::MySql].map(|dialect| shape(data, dialect, false));
    for shape in whole.iter().flat_map(|call| &call.statement).chain(&alone) {
        let is_plain = !shape.contains(|c: char| c.is_control() || "'\"`\\".contains(c));
        assert!(is_plain && shape.len() <= SHAPE_BYTES_MAX, "{shape:?}");
    }
    !whole.is_empty()
}
