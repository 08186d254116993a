//! Who may make a node run programs, and which of its files those programs can read.

use crate::CliResult;
use crate::config::url_lists::{resolve_urls, socket_file, split_list};
use crate::settings::Settings;
use rustix::process::geteuid;
use std::path::Path;
use synod_jobs_agent::run_as::choose_task_user;

/// Returns the user who has started this command, through `sudo` or directly.
pub fn invoking_user() -> u32 {
    let caller = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    caller.unwrap_or_else(|| geteuid().as_raw())
}

/// Returns the owner of a node that runs jobs and listens only on loopback. Without one, every user of
/// the machine could run programs as the node's user.
pub(crate) fn default_owner(settings: &Settings) -> Option<u32> {
    let lists = [&settings.listen_client_urls, &settings.listen_peer_urls];
    let is_local = |url: String| {
        let is_loopback =
            |all: Vec<std::net::SocketAddr>| all.iter().all(|one| one.ip().is_loopback());
        socket_file(&url).is_some() || resolve_urls("", &url).is_ok_and(is_loopback)
    };

    let is_owned = settings.jobs
        && !settings.allow_everybody
        && lists.into_iter().flat_map(|list| split_list(list)).all(is_local);
    is_owned.then(invoking_user)
}

/// Returns the user of a node's tasks. Fails if they would have to share a user with its keys.
pub(crate) fn node_task_user(settings: &Settings) -> CliResult<Option<String>> {
    if !settings.jobs {
        return Ok(None);
    }

    // Nobody trusts a self-signed key.
    let keys = [
        (settings.peer_key_file.as_path(), settings.peer_auto_tls),
        (settings.key_file.as_path(), settings.auto_tls),
        (settings.sealing_key_file.as_path(), false),
    ];
    let trusted =
        |(key, is_self_signed): &(&Path, bool)| !key.as_os_str().is_empty() && !is_self_signed;
    let key = keys.into_iter().find(trusted).map(|(key, _)| key);
    if let Some(key) = key.filter(|_| !geteuid().is_root()) {
        return Err(format!(
            "jobs would run as this process's user and could read the node's key {}: run `synod \
             worker` as a separate OS user with its own certificate instead (docs/use/jobs.md)",
            key.display()
        ));
    }

    let configured = Some(settings.task_user.as_str()).filter(|user| !user.is_empty());
    choose_task_user(configured, key.is_some())
}
