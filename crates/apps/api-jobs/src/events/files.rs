//! Decides which of the events' files a team may read through the S3 API.

use crate::access::Permissions;
use crate::replica::Replica;
use synod_event_service::{BUCKET, oldest_in_file};
use synod_jobs::model::history::owned_since_ms;
use synod_kv_coordination::Principal;
use synod_kv_services::Keyspace;
use synod_kv_state::KeyPermission;

/// Returns the application that a file or a prefix belongs to, if the caller may read it.
pub fn readable_event_files(
    keyspace: &Keyspace,
    caller: &Principal,
    bucket: &str,
    key: &str,
    is_prefix: bool,
) -> Option<String> {
    let (application, _) = key.split_once('/').filter(|_| bucket == BUCKET)?;
    let permissions = Permissions { users: &keyspace.users(), principal: caller };
    if !permissions.has_application(application, KeyPermission::Read) {
        return None;
    }

    // A name can change hands. A file that begins in an earlier team's time stays closed as a whole.
    let since_ms = owned_since_ms(Replica::from_keyspace(keyspace).reader(), application).ok()?;
    let is_own = oldest_in_file(key).map_or(is_prefix, |oldest_ms| oldest_ms >= since_ms);
    is_own.then(|| application.to_owned())
}
