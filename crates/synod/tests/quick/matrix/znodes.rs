//! ZooKeeper's opcodes.

use super::users::{delete_users, node_with_users};
use super::{CALLERS, Effect};
use crate::common::zookeeper::{Client, Message, batch, create, four_letter, get_data, set_data};
use crate::node::Node;
use std::net::TcpStream;

const NO_AUTH: i32 = -102;

/// Restores a data watch on `path` that has missed every change. Opcode 105 has two more lists.
fn set_watches(opcode: i32, path: &str) -> Message {
    let lists = Message::request(1, opcode).long(0).int(1).text(path).int(0).int(0);
    if opcode == 105 { lists.int(0).int(0) } else { lists }
}

fn rows() -> Vec<(Message, Effect)> {
    let path_request = |opcode: i32, path: &str| Message::request(1, opcode).text(path);
    let open = |message: Message| message.int(1).int(31).text("world").text("anyone");
    vec![
        (path_request(3, "/team").bytes(&[0]), Effect::Reads),
        (get_data("/team"), Effect::Reads),
        (path_request(6, "/team"), Effect::Reads),
        (path_request(8, "/team").bytes(&[0]), Effect::Reads),
        (path_request(12, "/team").bytes(&[0]), Effect::Reads),
        (path_request(104, "/team"), Effect::Reads),
        // These succeed for every user. `watches_and_partial_reads_follow_roles` checks what they reveal.
        (path_request(9, "/team"), Effect::AnyUser),
        (path_request(17, "/team").int(3), Effect::AnyUser),
        (path_request(18, "/team").int(3), Effect::AnyUser),
        (batch(22, [get_data("/team")]), Effect::AnyUser),
        (Message::request(1, 100).int(0).text("digest").text("ann:secret"), Effect::AnyUser),
        (Message::request(1, 101).long(0).int(0).int(0).int(0), Effect::AnyUser),
        (Message::request(1, 102).text(""), Effect::AnyUser),
        (path_request(103, "/team"), Effect::AnyUser),
        (Message::request(1, 105).long(0).int(0).int(0).int(0).int(0).int(0), Effect::AnyUser),
        (path_request(106, "/team/quiet").int(0), Effect::AnyUser),
        (create(1, "/team/a", 0), Effect::Writes),
        (open(path_request(15, "/team/b").text("")).int(0), Effect::Writes),
        (open(path_request(19, "/team/c").text("")).int(4), Effect::Writes),
        (open(path_request(21, "/team/d").text("")).int(5).long(60_000), Effect::Writes),
        (set_data("/team", "new"), Effect::Writes),
        (open(path_request(7, "/team")).int(-1), Effect::Writes),
        (batch(14, [set_data("/team", "new")]), Effect::Writes),
        (path_request(2, "/team/child").int(-1), Effect::Writes),
    ]
}

/// Returns whether the server closes the caller's connection without opening a session.
fn is_rejected(node: &Node, caller: &str) -> bool {
    let stream = TcpStream::connect(node.relay(caller)).unwrap();
    let mut client = Client { stream, session: 0, password: Vec::new() };
    client.send(Message::default().int(0).long(0).int(6_000).long(0).int(16).bytes(&[0; 17]));
    client.receive().is_none()
}

#[test]
fn every_opcode_with_arguments_has_a_row() {
    let rows = rows();
    for opcode in -128..=255 {
        // The parser reads no arguments of an opcode that it does not know.
        let bare = Message::request(1, opcode).0;
        let has_row = rows.iter().any(|(row, _)| row.0.starts_with(&bare));
        let has_arguments = !synod_api_zookeeper::is_request(bare.into());
        assert_eq!(has_row, has_arguments, "{opcode}");
    }
}

#[test]
fn four_letter_commands_follow_roles() {
    let node = node_with_users();
    delete_users(&node);
    for caller in CALLERS {
        let probe = |command: &str| four_letter(&node.relay(caller), command).unwrap();
        let is_user = Effect::AnyUser.is_allowed(caller);
        let is_root = caller == "root";
        assert_eq!([probe("ruok"), probe("isro")], ["imok", "rw"], "{caller}");
        for (command, part, is_shown) in [
            ("envi", env!("CARGO_PKG_VERSION"), is_user),
            ("srvr", "Mode: standalone", is_user),
            ("conf", "serverId=", is_user),
            ("mntr", "zk_server_state", is_user),
            ("mntr", "zk_packets_received", is_root),
            ("srvr", "Node count", is_root),
            ("stat", "/127.0.0.1:", is_root),
        ] {
            let response = probe(command);
            assert_eq!(response.contains(part), is_shown, "{caller}, {command}: {response}");
            assert!(is_user || command == "envi" || response.lines().count() == 1, "{response}");
        }
    }
}

#[test]
fn znodes_follow_roles() {
    let node = node_with_users();
    delete_users(&node);
    let mut root = node.connect("root");
    for path in ["/team", "/team/child"] {
        assert_eq!(root.call(create(1, path, 0)).0, 0);
    }
    let before = root.call(get_data("/team")).1.0;
    for caller in CALLERS {
        if !Effect::AnyUser.is_allowed(caller) {
            assert!(is_rejected(&node, caller), "{caller}");
            continue;
        }
        if caller == "owner" {
            assert_eq!(root.call(get_data("/team")).1.0, before, "a refused write took effect");
        }
        let mut client = node.connect(caller);
        for (row, (request, effect)) in rows().into_iter().enumerate() {
            let error = client.call(request).0;
            assert_eq!(error != NO_AUTH, effect.is_allowed(caller), "{caller}, row {row}: {error}");
        }
    }
}

#[test]
fn watches_and_partial_reads_follow_roles() {
    let node = node_with_users();
    let mut root = node.connect("root");
    assert_eq!(root.call(create(1, "/team", 0)).0, 0);
    for caller in CALLERS.into_iter().filter(|caller| Effect::AnyUser.is_allowed(caller)) {
        let mut client = node.connect(caller);
        let may_read = Effect::Reads.is_allowed(caller);
        let events = if may_read { vec!["/team"] } else { Vec::new() };

        let (_, mut parts) = client.call(batch(22, [get_data("/team")]));
        let _opcode = parts.int();
        let _is_last = parts.take::<1>();
        let error = parts.int();
        assert_eq!(error != NO_AUTH, may_read, "{caller}: multiRead");
        for opcode in [101, 105] {
            assert_eq!(client.events_before(set_watches(opcode, "/team")), events, "{caller}");
        }
        assert_eq!(client.call(Message::request(1, 106).text("/team").int(0)).0, 0);
        assert_eq!(root.call(set_data("/team", caller)).0, 0);
        assert_eq!(client.events(), events, "{caller}: addWatch");
    }
}
