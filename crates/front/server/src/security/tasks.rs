//! Collects the facts for the decisions in [`synod_jobs_agent::trust`]: who may make a node run
//! programs, and which of its files those programs can read.

use crate::CliResult;
use crate::config::url_lists::{resolve_urls, socket_file, split_list};
use crate::settings::Settings;
use http::StatusCode;
use rustix::process::geteuid;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use synod_api_jobs::worker_guard::{TRUST_PATH, TRUSTED, UNTRUSTED};
use synod_http::{Caller, ListenConfig, Request, RequiredAccess, Router, ServedPaths, respond};
use synod_jobs_agent::WorkGate;
use synod_jobs_agent::run_as::choose_task_user;
use synod_jobs_agent::trust::{Exposure, Protection, needs_task_user};
use synod_kv_runtime::MemberHandle;

/// Interval at which an agent that takes no work checks the cluster again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The checks between two log entries about it.
const CHECKS_PER_MESSAGE: u64 = 120;

/// Returns the user who has started this command, through `sudo` or directly.
pub fn invoking_user() -> u32 {
    let caller = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    caller.unwrap_or_else(|| geteuid().as_raw())
}

fn is_remote(lists: [&str; 2]) -> bool {
    let is_local = |url: String| {
        let is_loopback =
            |all: Vec<std::net::SocketAddr>| all.iter().all(|one| one.ip().is_loopback());
        socket_file(&url).is_some() || resolve_urls("", &url).is_ok_and(is_loopback)
    };

    !lists.into_iter().flat_map(split_list).all(is_local)
}

/// Returns the owner of a node that names none.
pub(crate) fn default_owner(settings: &Settings) -> Option<u32> {
    let authorities = [&settings.cluster_file, &settings.trusted_ca_file];
    let exposure = Exposure {
        runs_jobs: settings.jobs,
        allows_everybody: settings.allow_everybody,
        has_authority: authorities.iter().any(|file| !file.as_os_str().is_empty()),
        has_remote_core: is_remote([&settings.listen_client_urls, &settings.listen_peer_urls]),
        has_remote_api: is_remote([&settings.listen_http_urls, &settings.listen_consul_urls]),
    };

    exposure.has_owner().then(invoking_user)
}

/// Tells whether this node keeps strangers from storing jobs.
#[derive(Clone)]
pub(crate) struct NodeTrust {
    /// The part that only a restart changes.
    configured: Protection,
    handle: MemberHandle,
}

impl NodeTrust {
    pub(crate) fn new(
        settings: &Settings,
        listening: &[ListenConfig],
        handle: &MemberHandle,
    ) -> NodeTrust {
        let mut full = listening.iter().filter(|listen| listen.served_paths == ServedPaths::All);
        let configured = Protection {
            has_users: false,
            has_owner: synod_process::owner::is_set(),
            requires_certificates: full
                .all(|listen| listen.tls.as_ref().is_some_and(|tls| tls.requires_client_cert())),
            allows_everybody: settings.allow_everybody,
        };

        NodeTrust { configured, handle: handle.clone() }
    }

    fn has_users(&self) -> bool {
        self.handle.published().users().enabled
    }

    fn is_trusted(&self) -> bool {
        Protection { has_users: self.has_users(), ..self.configured }.is_trusted()
    }

    /// Returns whether the node's first task will run in a cluster with users.
    pub(crate) fn expects_users(&self) -> bool {
        self.has_users() || !self.configured.is_trusted()
    }

    /// Returns the gate of the node's own agent.
    pub(crate) fn gate(self) -> WorkGate {
        work_gate(move || std::future::ready(Some(self.is_trusted())))
    }

    /// Registers the page that workers ask.
    pub(crate) fn route(self, router: &mut Router) {
        let page = move |_: Request, _: Caller| {
            let word = if self.is_trusted() { TRUSTED } else { UNTRUSTED };
            std::future::ready(respond(StatusCode::OK, "text/plain", word))
        };
        router.route(TRUST_PATH, |_| RequiredAccess::Public, page);
    }
}

/// Returns a gate that opens once `is_trusted` confirms the cluster. `None` means that no node has said.
pub(crate) fn work_gate<F>(is_trusted: impl Fn() -> F + Send + Sync + 'static) -> WorkGate
where
    F: Future<Output = Option<bool>> + Send,
{
    let is_trusted = Arc::new(is_trusted);
    WorkGate::new(move || {
        let is_trusted = is_trusted.clone();
        async move {
            let (mut refusals, mut silences) = (0, 0);
            loop {
                match is_trusted().await {
                    Some(true) => return,
                    Some(false) => {
                        if refusals % CHECKS_PER_MESSAGE == 0 {
                            log_refusal();
                        }
                        refusals += 1;
                    }
                    None => {
                        silences += 1;
                        if silences % CHECKS_PER_MESSAGE == 6 {
                            log_silence();
                        }
                    }
                }
                tokio::time::sleep(RECHECK_INTERVAL).await;
            }
        }
    })
}

fn log_refusal() {
    tracing::error!(
        "this machine takes no jobs, because anyone who reaches the cluster could run programs here. \
         Enable users (`synod user add root`, then `synod admin auth enable`), require client \
         certificates (trusted-ca-file), or let the nodes listen only on loopback. If you trust \
         everybody who can reach them, start the nodes with --allow-everybody"
    );
}

fn log_silence() {
    tracing::warn!(
        "this worker takes no jobs yet, because no node has said who may run them. Check that the \
         nodes are reachable and upgraded, and that a cluster on loopback belongs to this user"
    );
}

/// Returns the user of a node's tasks. Fails if they would have to share a user with its keys.
pub(crate) fn node_task_user(settings: &Settings, has_users: bool) -> CliResult<Option<String>> {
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
    let is_needed = needs_task_user(geteuid().is_root(), key, has_users)?;

    let configured = Some(settings.task_user.as_str()).filter(|user| !user.is_empty());
    choose_task_user(configured, is_needed)
}
