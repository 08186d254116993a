//! Runs a program without an image as another Unix user.

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use serde::{Deserialize, Serialize};
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use synod_oci::User;

/// The identity that a task takes on before its program starts.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct RunAs {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The supplementary group IDs.
    pub groups: Vec<u32>,
    /// The directories that the user must be able to reach: the working directory and the volumes.
    pub dirs: Vec<PathBuf>,
}

/// The users for tasks if none is configured, best first. The last one needs no account.
const DEFAULT_TASK_USERS: [&str; 3] = ["synod-task", "nobody", "65534"];

/// Returns the only user as which tasks may run outside isolated containers. An agent that runs as root
/// and `has_secrets` needs one, unless it is configured as `root`. Errors are user-facing messages.
pub fn choose_task_user(
    configured: Option<&str>,
    has_secrets: bool,
) -> Result<Option<String>, String> {
    let is_root = geteuid().is_root();
    let user = match configured {
        Some("root") if is_root => return Ok(None),
        Some(user) => user,
        None if is_root && has_secrets => {
            let usable = DEFAULT_TASK_USERS.into_iter().find(|user| check_task_user(user).is_ok());
            usable.unwrap_or(DEFAULT_TASK_USERS[0])
        }
        None => return Ok(None),
    };

    check_task_user(user)?;
    Ok(Some(user.to_owned()))
}

fn check_task_user(user: &str) -> Result<(), String> {
    let problem = match RunAs::resolve(user, Vec::new()) {
        Ok(Some(found)) if found.uid != 0 => return Ok(()),
        Ok(_) => "this user can read the worker's key".to_owned(),
        Err(reason) => reason,
    };
    Err(format!(
        "--task-user {user}: {problem}; run the worker as root, and name a user without privileges"
    ))
}

impl RunAs {
    /// Looks up `USER[:GROUP]` on this machine. Returns `None` if the node is unprivileged and
    /// already runs as that user.
    pub(crate) fn resolve(user: &str, dirs: Vec<PathBuf>) -> Result<Option<RunAs>, String> {
        let read = |file: &str| std::fs::read_to_string(file).unwrap_or_default();
        let found = RunAs::parse(user, &read("/etc/passwd"), &read("/etc/group"))?;
        let is_own = found.uid == geteuid().as_raw() && !user.contains(':');
        match (geteuid().is_root(), is_own) {
            (true, _) => Ok(Some(RunAs { dirs, ..found })),
            (false, true) => Ok(None),
            (false, false) => Err("only a node that runs as root can switch users".into()),
        }
    }

    fn parse(user: &str, passwd: &str, group: &str) -> Result<RunAs, String> {
        let User { uid, gid, groups, .. } =
            User::resolve(user, passwd, group).map_err(|e| e.to_string())?;
        // A numeric UID without an account must not end up in root's group.
        let gid = if gid == 0 && !user.contains(':') { uid } else { gid };
        // The kernel reads this ID as "leave unchanged".
        if [uid, gid].iter().chain(&groups).any(|id| *id == u32::MAX) {
            return Err(format!("{} is not a valid user or group ID", u32::MAX));
        }
        Ok(RunAs { uid, gid, groups, dirs: Vec::new() })
    }

    fn may_search(&self, dir: &Metadata) -> bool {
        let bit = if dir.uid() == self.uid {
            0o100
        } else if dir.gid() == self.gid || self.groups.contains(&dir.gid()) {
            0o010
        } else {
            0o001
        };
        self.uid == 0 || dir.mode() & bit != 0
    }

    /// Switches to this identity. It applies only to the calling thread, which must `exec` next.
    pub(crate) fn assume(&self) -> io::Result<()> {
        synod_jobs_containers::expose_dirs(&self.dirs, |dir| self.may_search(dir))?;
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        let uid = Uid::from_raw(self.uid);
        let gid = Gid::from_raw(self.gid);
        set_thread_groups(&groups)?;
        set_thread_res_gid(gid, gid, gid)?;
        Ok(set_thread_res_uid(uid, uid, uid)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_user_must_exist_and_differ_from_the_workers() {
        for user in ["0", "no-such-user", &geteuid().as_raw().to_string()] {
            assert!(check_task_user(user).is_err(), "{user}");
        }
    }

    #[test]
    fn users_do_not_inherit_root_ids() {
        let ids = |user: &str| {
            RunAs::parse(user, "db:x:70:71::/:\n", "").map(|found| (found.uid, found.gid))
        };
        assert_eq!(
            (ids("db"), ids("900"), ids("900:0")),
            (Ok((70, 71)), Ok((900, 900)), Ok((900, 0)))
        );
        assert!(
            ids("nobody").is_err() && ids("4294967295").is_err() && ids("1:4294967295").is_err()
        );
    }
}
