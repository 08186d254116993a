//! ZooKeeper's tree and ACLs, stored as keys.

pub(crate) mod apply;
pub(crate) mod import;
pub(crate) mod layout;
pub(crate) mod acl;

