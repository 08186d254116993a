//! The limits of ZooKeeper's API.

use super::{MIB, RequestResult, check, etcd};
use crate::common::Cluster;
use crate::common::zookeeper::{Client, Message, batch, create, get_data, set_data};
use std::cell::RefCell;
use std::io::Write;
use std::ops::Range;

const BAD_ARGUMENTS: &str = "error -8.";
const INVALID_ACL: &str = "error -114.";
const AUTH_FAILED: &str = "error -115.";
const CLOSED: &str = "the connection has ended";

fn connect(address: &str) -> Client {
    Client::with_timeout(address, 0, &[0; 16], 40_000)
}

fn call(client: &mut Client, request: Message) -> RequestResult {
    let frame = Message::default().int(request.0.len() as i32).bytes(&request.0);
    client.stream.write_all(&frame.0).map_err(|_| CLOSED)?;
    let mut response = client.receive().ok_or(CLOSED)?;
    match (response.int(), response.long(), response.int()) {
        (_, _, 0) => Ok(()),
        (_, _, error) => Err(format!("error {error}.")),
    }
}

/// Creates a znode whose ACL has these ids of one scheme.
fn create_with(path: &str, scheme: &str, ids: &[String]) -> Message {
    let request = Message::request(1, 1).text(path).text("").int(ids.len() as i32);
    ids.iter().fold(request, |request, id| request.int(31).text(scheme).text(id)).int(0)
}

/// Returns a connection with `count` different ids, whose credentials have `bytes` each.
fn connect_with_auth(address: &str, count: usize, bytes: usize) -> Result<Client, String> {
    let mut client = connect(address);
    for number in 0..count {
        let credentials = format!("{number:0width$}:p", width = bytes - 2);
        call(&mut client, Message::request(-4, 100).int(0).text("digest").text(&credentials))?;
    }
    Ok(client)
}

pub fn requests(node: &Cluster, address: &str) {
    let send = |request: Message| call(&mut connect(address), request);
    assert_eq!(send(create(1, "/big", 0)), Ok(()));
    let data = |bytes: usize| send(set_data("/big", &"x".repeat(bytes)));
    let large_reads = |count: usize| send(batch(22, (0..count).map(|_| get_data("/big"))));
    let reads = |count: usize| send(batch(22, (0..count).map(|_| get_data("/"))));
    let checks = |count: usize| {
        send(batch(14, (0..count).map(|_| Message::request(1, 13).text("/").int(-1))))
    };
    let entries = |count: usize| {
        let ids: Vec<String> = (0..count).map(|n| format!("user{n}:hash")).collect();
        send(create_with(&format!("/entries{count}"), "digest", &ids))
    };
    let acl = |bytes: usize| {
        send(create_with(&format!("/acl{bytes}"), "digest", &["u".repeat(bytes) + ":hash"]))
    };
    let ids = |count: usize| connect_with_auth(address, count, 8).map(drop);
    let credentials = |bytes: usize| connect_with_auth(address, 1, bytes).map(drop);
    let private = |path: String| create_with(&path, "auth", &[String::new()]);
    let expanded_acl = |count: usize| -> RequestResult {
        call(&mut connect_with_auth(address, count, 1_024)?, private(format!("/ids{count}")))
    };
    let expanded_multi = |count: usize| -> RequestResult {
        let creates = (0..count).map(|n| private(format!("/multi{count}-{n}")));
        call(&mut connect_with_auth(address, 14, 1_024)?, batch(14, creates))
    };
    check(
        node,
        &[
            ("request", 1_000_000, MIB + 65_536, CLOSED, &data),
            ("response", 8, 9, BAD_ARGUMENTS, &large_reads),
            ("response of 2 GB", 1, 2_000, BAD_ARGUMENTS, &large_reads),
            ("multiRead", 1_000, 1_001, BAD_ARGUMENTS, &reads),
            ("multi", 10_000, 10_001, BAD_ARGUMENTS, &checks),
            ("entries of an ACL", 128, 129, INVALID_ACL, &entries),
            ("bytes of an ACL", 16_300, 16 << 10, INVALID_ACL, &acl),
            ("ids", 16, 17, AUTH_FAILED, &ids),
            ("credentials", 1_024, 1_025, AUTH_FAILED, &credentials),
            ("ACL after auth is replaced", 15, 16, INVALID_ACL, &expanded_acl),
            ("multi after auth is replaced", 80, 150, BAD_ARGUMENTS, &expanded_multi),
        ],
    );
}

/// Returns a `setWatches2` request with a recursive watch on the path of each number.
fn set_watches(numbers: Range<usize>, path: impl Fn(usize) -> String) -> Message {
    let request = Message::request(-8, 105).long(0).int(0).int(0).int(0).int(0);
    let request = request.int(numbers.len() as i32);
    numbers.fold(request, |request, number| request.text(&path(number)))
}

pub fn watches(node: &Cluster, address: &str) {
    let paths = |count: usize| call(&mut connect(address), set_watches(0..count, |_| "/w".into()));
    // Each call adds that many different paths of 16 KiB to the same connection.
    let watcher = RefCell::new((connect(address), 0));
    let more_bytes = |count: usize| -> RequestResult {
        let (client, next) = &mut *watcher.borrow_mut();
        for _ in 0..count / 32 {
            let path = |n: usize| format!("/{n:07}{}", "w".repeat((16 << 10) - 8));
            call(client, set_watches(*next..*next + 32, path))?;
            *next += 32;
        }
        Ok(())
    };
    check(
        node,
        &[
            ("paths of a setWatches", 50_000, 50_001, CLOSED, &paths),
            ("bytes of watched paths", 2_048, 32, CLOSED, &more_bytes),
        ],
    );

    // Not timed, because ending the connection includes the removal of all its watches.
    let mut client = connect(address);
    let mut add = |numbers| call(&mut client, set_watches(numbers, |n| format!("/{n}")));
    for first in (0..200_000).step_by(50_000) {
        assert_eq!(add(first..first + 50_000), Ok(()), "watches from {first}");
    }
    assert_eq!(add(200_000..200_001), Err(CLOSED.into()));
    etcd::assert_serving(node);
}
