//! Access checks that outlast a single request.

use crate::connection::Connection;
use synod_mvcc::{Acl, Right, perms};
use synod_services::znode;

impl Connection<'_> {
    /// Returns whether both the znode's ACL and the user's current roles allow reading it.
    pub fn may_read(&self, path: &[u8], acl: &Acl) -> bool {
        acl.allows(&self.ids, perms::READ) && znode::may(&self.server.cell, path, Right::Read)
    }
}
