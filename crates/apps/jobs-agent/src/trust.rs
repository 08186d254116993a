//! Decides whose jobs a machine runs, and what those jobs must be kept from. The decisions are pure.

use std::path::Path;

/// The addresses of a node, and what it demands of its callers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Exposure {
    pub runs_jobs: bool,
    /// The setting `allow-everybody`.
    pub allows_everybody: bool,
    /// Whether a CA vouches for clients, who may then be any user of the machine.
    pub has_authority: bool,
    /// Whether other machines can reach the client or the peer port.
    pub has_remote_core: bool,
    /// Whether they can reach the HTTP or the Consul port.
    pub has_remote_api: bool,
}

impl Exposure {
    /// Returns whether the node belongs to the user who starts it.
    ///
    /// A node without jobs needs an owner from the start, because a later worker would run whatever
    /// others have stored. It has none if it is set up to serve others.
    pub fn has_owner(self) -> bool {
        let serves_others = self.has_authority || self.has_remote_api;
        !self.allows_everybody && !self.has_remote_core && (self.runs_jobs || !serves_others)
    }
}

/// What keeps strangers from storing jobs through a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Protection {
    pub has_users: bool,
    pub has_owner: bool,
    /// Whether every address that can store a job requires a client certificate.
    pub requires_certificates: bool,
    /// The setting `allow-everybody`.
    pub allows_everybody: bool,
}

impl Protection {
    /// Returns whether a machine may run the cluster's jobs.
    pub fn is_trusted(self) -> bool {
        self.has_users || self.has_owner || self.requires_certificates || self.allows_everybody
    }
}

/// Returns whether a node's tasks need another user than the node's. `key` is a private key that others
/// trust. With `has_roles`, not everybody who may run jobs may also read the node's data.
///
/// Only root can switch users, so any other node with a key is refused.
pub fn needs_task_user(is_root: bool, key: Option<&Path>, has_roles: bool) -> Result<bool, String> {
    match key {
        Some(key) if !is_root => Err(format!(
            "jobs would run as this process's user and could read the node's key {}: run `synod \
             worker` as a separate OS user with its own certificate instead (docs/reference/jobs.md#workers-in-a-cluster-with-users)",
            key.display()
        )),
        _ => Ok(is_root && (key.is_some() || has_roles)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_an_owner_unless_it_serves_others() {
        let plain = Exposure::default();
        for (node, without_jobs, with_jobs) in [
            (plain, true, true),
            (Exposure { has_authority: true, ..plain }, false, true),
            (Exposure { has_remote_api: true, ..plain }, false, true),
            (Exposure { has_remote_core: true, ..plain }, false, false),
            (Exposure { allows_everybody: true, ..plain }, false, false),
        ] {
            assert_eq!(node.has_owner(), without_jobs, "{node:?}");
            assert_eq!(Exposure { runs_jobs: true, ..node }.has_owner(), with_jobs, "{node:?}");
        }
    }

    #[test]
    fn any_one_protection_is_enough() {
        let open = Protection::default();
        assert!(!open.is_trusted());

        for node in [
            Protection { has_users: true, ..open },
            Protection { has_owner: true, ..open },
            Protection { requires_certificates: true, ..open },
            Protection { allows_everybody: true, ..open },
        ] {
            assert!(node.is_trusted(), "{node:?}");
        }
    }

    #[test]
    fn tasks_are_kept_from_keys_and_from_the_data_of_other_users() {
        let key = Some(Path::new("n1.key"));
        assert_eq!(needs_task_user(true, None, false), Ok(false));
        assert_eq!(needs_task_user(true, None, true), Ok(true));
        assert_eq!(needs_task_user(true, key, false), Ok(true));
        assert_eq!(needs_task_user(false, None, true), Ok(false));
        assert!(needs_task_user(false, key, false).is_err_and(|e| e.contains("n1.key")));
    }
}
