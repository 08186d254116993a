//! What the captures cannot hold: encryption, timing, huge messages and endless pipelines.

use crate::entry::replay;
use crate::tally;
use synod_call_parser::Side::{self, Client, Server};
use synod_call_parser::{Outcome, Parser, STATEMENT_BYTES_MAX};

const STARTUP: &[u8] = b"\0\0\0\x10\0\x03\0\0user\0a\0\0";
const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
const READY: &[u8] = b"Z\0\0\0\x05I";
const MYSQL_OK: &[u8] = &[0, 0, 0, 2, 0, 0, 0];

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
}

fn packet(sequence: u8, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_le_bytes()[..3], &[sequence], body].concat()
}

fn greeting() -> Vec<u8> {
    packet(0, &[&b"\x0a8.4\0"[..], &[0; 13], &[0xff; 2], &[0; 16]].concat())
}

fn handshake(capabilities: u32) -> Vec<u8> {
    packet(1, &[&capabilities.to_le_bytes()[..], &[0; 28]].concat())
}

fn command(words: &str) -> Vec<u8> {
    let strings = words.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", words.split(' ').count(), String::from_iter(strings)).into_bytes()
}

fn play(turns: &[(Side, &[u8])]) -> Vec<String> {
    tally(&replay(turns, true, || 1_000))
}

#[test]
fn encrypted_and_foreign_bytes_are_no_longer_parsed_but_still_counted() {
    let conversations: [&[(Side, &[u8])]; 5] = [
        &[(Client, SSL_REQUEST), (Server, b"S")],
        &[(Client, STARTUP), (Server, b"\x16\x03\x01\0\0")],
        &[(Server, &greeting()), (Client, &handshake(0xa01))],
        &[(Server, b"220 mail\r\n"), (Client, b"EHLO a\r\n")],
        &[(Client, &command("CLIENT REPLY OFF"))],
    ];
    for turns in conversations {
        let mut parser = Parser::default();
        let mut calls = Vec::new();
        turns.iter().for_each(|(side, bytes)| parser.feed(*side, bytes, 0, &mut calls));
        assert_eq!([Client, Server].map(|side| parser.skippable(side)), [usize::MAX; 2]);
        [Client, Server, Server].iter().for_each(|side| parser.skip(*side, 9, 0, &mut calls));
        assert_eq!((tally(&calls), parser.memory_bytes()), (vec!["1 untimed -".into()], 0));
    }
}

#[test]
fn payload_need_not_be_seen() {
    let mut parser = Parser::default();
    let mut calls = Vec::new();
    parser.feed(Client, &command("GET a"), 10, &mut calls);
    parser.feed(Server, format!("$1000000\r\n{:100}", "").as_bytes(), 20, &mut calls);
    assert_eq!(parser.skippable(Server), 999_901);
    parser.skip(Server, 999_901, 30, &mut calls);
    parser.feed(Server, b"\n", 40, &mut calls);
    assert_eq!(calls[0].outcome, Outcome::Timed { status: 200, latency_us: 30 });
}

#[test]
fn command_behind_a_blocking_one_is_not_slow() {
    let pipeline = [command("BLPOP a 0"), command("GET a")].concat();
    let mut parser = Parser::default();
    let mut calls = Vec::new();
    parser.feed(Client, &pipeline, 0, &mut calls);
    parser.feed(Server, b"*-1\r\n", 9_000, &mut calls);
    parser.feed(Server, b"|1\r\n+a\r\n+b\r\n_\r\n", 9_005, &mut calls);
    let outcomes = Vec::from_iter(calls.iter().map(|call| call.outcome));
    assert_eq!(outcomes, [Outcome::Untimed, Outcome::Timed { status: 200, latency_us: 5 }]);
    parser.feed(Client, &pipeline, 9_010, &mut calls);
    assert_eq!(parser.close(Server, 9_020), None);
}

#[test]
fn subscription_ends_the_calls() {
    let confirmation = b">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n";
    let turns: [(Side, &[u8]); 3] =
        [(Client, &command("SUBSCRIBE a")), (Server, confirmation), (Client, &command("PING"))];
    assert_eq!(play(&turns), ["1 untimed SUBSCRIBE"]);
}

#[test]
fn refused_and_unanswered_calls_fail() {
    let refusal = packet(0, b"\xff\x10\x04Too many connections");
    assert_eq!(play(&[(Server, &refusal)]), ["1 500 [1040] (login)"]);
    let full = b"-ERR max number of clients reached\r\n";
    let expected = ["1 500 [ERR max number of clients] PING"];
    assert_eq!(play(&[(Client, &command("PING")), (Server, full)]), expected);
    assert_eq!(play(&[(Server, full), (Client, &command("PING"))]), ["1 499 [(abandoned)] PING"]);
}

#[test]
fn huge_mysql_messages_span_packets() {
    let mut query = b"\x03SELECT a FROM t WHERE b = '".to_vec();
    query.extend(b"xyzzy ".repeat(STATEMENT_BYTES_MAX));
    query.resize(0xff_ffff, b' ');
    let eof = packet(9, b"\xfe\0\0\x02\0");
    // The row begins like the end of the rows, and its second packet like an error.
    let row = [packet(4, &vec![0xfe; 0xff_ffff]), packet(5, b"\xff\x10\x04")].concat();
    let result = [packet(1, &[1]), packet(2, b"\x03def"), eof.clone(), row, eof].concat();
    let calls = play(&[
        (Server, &greeting()),
        (Client, &handshake(0x201)),
        (Server, &packet(2, MYSQL_OK)),
        (Client, &[packet(0, &query), packet(1, b"'")].concat()),
        (Server, &result),
    ]);
    assert_eq!(calls, ["1 200 (login)", "1 200 SELECT a FROM t WHERE b = …"]);
}

#[test]
fn deep_pipeline_is_counted_in_full() {
    let commands = [command("SET a b"), command("GET a")].concat().repeat(50_000);
    let calls = play(&[(Client, &commands), (Server, &b"+OK\r\n".repeat(100_000))]);
    assert_eq!(calls, ["256 200 SET", "255 200 GET", "99489 200 (other)"]);
}

/// `replay` checks the memory after each turn.
#[test]
fn client_that_prepares_and_sends_without_end_gets_bounded_memory() {
    let text = format!("SELECT {}\0", "abc + ".repeat(STATEMENT_BYTES_MAX / 5));
    let mut turns = vec![(Client, STARTUP.to_vec()), (Server, READY.to_vec())];
    turns.extend((0..600).map(|i| (Client, message(b'P', format!("{i}\0{text}").as_bytes()))));
    let pair = [message(b'Q', text.as_bytes()), message(b'S', b"")].concat();
    turns.extend((0..600).map(|_| (Client, pair.clone())));
    let turns = Vec::from_iter(turns.iter().map(|(side, bytes)| (*side, &bytes[..])));
    assert_eq!(play(&turns), ["1 200 (login)"]);
}
