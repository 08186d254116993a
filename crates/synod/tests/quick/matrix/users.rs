//! The users of the matrix.

use crate::node::Node;

const TEAM: [&str; 7] = [
    "team/",
    "synod/file/team",
    "synod/service/team/",
    "synod/s3/team",
    "synod/s3/synod-images/",
    "synod/zookeeper/team",
    "synod/consul/kv/team/",
];
const OTHER_TEAM: [&str; 6] = [
    "other/",
    "synod/file/other",
    "synod/service/other/",
    "synod/s3/other/",
    "synod/zookeeper/other",
    "synod/consul/kv/other/",
];

/// Starts a secure node with the users. Each certificate is issued before its user exists.
pub fn node_with_users() -> Node {
    let node = Node::secure(&["s3", "zookeeper", "consul"]);
    for user in ["norole", "other", "removed", "recreated", "reader", "owner"] {
        node.admin(&format!("certificate {user}"));
        node.admin(&format!("user add {user} --no-password"));
    }
    for (role, right, prefixes) in [
        ("owner", "readwrite", &TEAM[..]),
        ("reader", "read", &TEAM[..]),
        ("other", "readwrite", &OTHER_TEAM[..]),
    ] {
        node.admin(&format!("role add {role}"));
        for prefix in prefixes {
            node.admin(&format!("role grant-permission {role} {right} {prefix} --prefix"));
        }
        node.admin(&format!("user grant-role {role} {role}"));
    }
    node.admin("user grant-role removed owner");
    node.admin("user grant-role recreated owner");
    node
}

/// Deletes `removed` and `recreated`, and adds a new `recreated` with the same role.
pub fn delete_users(node: &Node) {
    node.admin("user delete removed");
    node.admin("user delete recreated");
    node.admin("user add recreated --no-password");
    node.admin("user grant-role recreated owner");
}
