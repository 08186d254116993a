//! ZooKeeper's opcodes.

use super::node::Node;
use super::{CALLERS, Effect};
use crate::common::zookeeper::{Client, Message, batch, create, get_data, set_data};
use std::net::TcpStream;

const NO_AUTH: i32 = -102;

/// Opcodes whose response has no single decision on a znode: sync, auth and getEphemerals concern
/// the session; watches are checked for each event, and multiRead for each part.
const WITHOUT_DECISION: [i32; 9] = [9, 100, 103, 17, 18, 101, 105, 106, 22];

fn rows() -> Vec<(Message, Effect)> {
    let on = |opcode: i32, path: &str| Message::request(1, opcode).text(path);
    let open = |message: Message| message.int(1).int(31).text("world").text("anyone");
    vec![
        (on(3, "/team").bytes(&[0]), Effect::Reads),
        (get_data("/team"), Effect::Reads),
        (on(6, "/team"), Effect::Reads),
        (on(8, "/team").bytes(&[0]), Effect::Reads),
        (on(12, "/team").bytes(&[0]), Effect::Reads),
        (on(104, "/team"), Effect::Reads),
        (create(1, "/team/a", 0), Effect::Writes),
        (open(on(15, "/team/b").text("")).int(0), Effect::Writes),
        (open(on(19, "/team/c").text("")).int(4), Effect::Writes),
        (set_data("/team", "new"), Effect::Writes),
        (open(on(7, "/team")).int(-1), Effect::Writes),
        (batch(14, [set_data("/team", "new")]), Effect::Writes),
        (on(2, "/team/child").int(-1), Effect::Writes),
    ]
}

/// Returns whether the server ends the caller's connection without opening a session.
fn is_turned_away(node: &Node, caller: &str) -> bool {
    let stream = TcpStream::connect(node.relay(caller)).expect("the relay listens");
    let mut client = Client { stream, session: 0, password: Vec::new() };
    client.send(Message::default().int(0).long(0).int(6_000).long(0).int(16).bytes(&[0; 17]));
    client.hear().is_none()
}

#[test]
fn every_opcode_with_arguments_has_a_row() {
    let rows = rows();
    for opcode in -128..=255 {
        // The parser reads no arguments of an opcode that it does not know.
        let bare = Message::request(1, opcode).0;
        let has_row = rows.iter().any(|(row, _)| row.0.starts_with(&bare));
        let has_arguments = !synod_door_zookeeper::is_request(bare.into());
        assert_eq!(has_row || WITHOUT_DECISION.contains(&opcode), has_arguments, "{opcode}");
    }
}

#[test]
fn znodes_follow_roles() {
    let node = Node::start();
    node.delete_users();
    let mut root = node.connect("root");
    for path in ["/team", "/team/child"] {
        assert_eq!(root.call(create(1, path, 0)).0, 0);
    }
    let before = root.call(get_data("/team")).1.0;
    for caller in CALLERS {
        if matches!(caller, "anonymous" | "removed" | "recreated") {
            assert!(is_turned_away(&node, caller), "{caller}");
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
