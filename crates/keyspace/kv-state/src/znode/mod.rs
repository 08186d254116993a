//! ZooKeeper's tree and ACLs, stored as keys.

pub(crate) mod acl;
pub(crate) mod apply;
pub(crate) mod import;
pub(crate) mod layout;
