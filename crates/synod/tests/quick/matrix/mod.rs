//! Operations on one team's keys, objects, images and znodes, by every kind of caller. `who.rs` has
//! the first check of each gRPC method and page, before a resource is known.

mod identity;
mod node;
mod objects;
mod znodes;

use base64::prelude::{BASE64_STANDARD, Engine};
use node::Node;
use serde_json::json;

/// The user `owner` may read and write the team's resources, and `reader` may read them. `other` has
/// the same rights on another team's. `removed` and `recreated` had the owner's role, and use the
/// credentials from before they were deleted; the new user `recreated` has that role too.
///
/// Those who may write come last, so that all others ask about resources that exist.
const CALLERS: [&str; 8] =
    ["anonymous", "norole", "other", "removed", "recreated", "reader", "owner", "root"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Effect {
    Reads,
    Writes,
}

impl Effect {
    fn of_method(method: &str) -> Effect {
        if matches!(method, "GET" | "HEAD") { Effect::Reads } else { Effect::Writes }
    }

    fn is_allowed(self, caller: &str) -> bool {
        matches!(caller, "owner" | "root") || caller == "reader" && self == Effect::Reads
    }
}

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

#[test]
fn keys_locks_and_files_follow_roles() {
    let node = Node::start();
    node.delete_users();
    let key = base64("team/key");
    let (get, put) = (json!({"key": key}), json!({"key": key, "value": base64("new")}));
    let rows = [
        ("/v3/kv/range", get.clone(), Effect::Reads),
        ("/v3/kv/txn", json!({"success": [{"request_range": get}]}), Effect::Reads),
        ("/synod/v1/lock/describe", json!({"name": key}), Effect::Reads),
        ("/synod/v1/file/set", json!({"path": "team/file", "parents": true}), Effect::Writes),
        ("/synod/v1/file/get", json!({"path": "team/file"}), Effect::Reads),
        ("/synod/v1/file/delete", json!({"path": "team/file"}), Effect::Writes),
        ("/v3/kv/put", put.clone(), Effect::Writes),
        ("/v3/kv/txn", json!({"failure": [{"request_put": put}]}), Effect::Writes),
        ("/v3/kv/deleterange", get, Effect::Writes),
    ];
    node.admin("put team/key old");
    for caller in CALLERS {
        if caller == "owner" {
            assert!(node.admin("get team/key").contains("old"), "a refused write took effect");
        }
        for (path, request, effect) in &rows {
            let answer = node.call(caller, path, request);
            assert_eq!(
                !answer.is_refused(),
                effect.is_allowed(caller),
                "{caller} {path}: {answer:?}"
            );
        }
    }
}

#[test]
fn a_cell_stores_foreign_keys_only_for_users_of_its_prefix() {
    let node = Node::start();
    node.admin("cell create team --prefix team/");
    node.admin("role grant-permission owner readwrite shared");
    let url = format!("{}/v3/kv/put", node.url);
    let put = |caller: &str, key: &str| {
        let request = json!({"key": base64(key)}).to_string();
        node.curl(caller, &["-H", "synod-cell: team", "-d", &request, &url])
    };
    synod_testkit::wait_until("the cell serves", || put("owner", "shared").status == 200);
    let answer = put("other", "other/key");
    assert!(answer.is_refused(), "{answer:?}");
}
