//! Console actions: `POST /synod/action/WHAT?name=NAME`.
//!
//! **Invariants**
//! - An action requires the same permission as its command. Jobs are written on behalf of the
//!   caller.
//! - Cross-origin pages cannot trigger an action, whatever `cors` says. The request must carry
//!   [`CSRF_HEADER`], and browsers send that header cross-origin only if the server allows it, which none
//!   does.

use crate::Outcome;
use crate::monitor::members_job;
use crate::settings::Settings;
use http::{Method, StatusCode};
use serde_json::json;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_client::{Access, Client};
use synod_http::{Caller, InProcess, Request, Router, respond};
use synod_jobs::{Drain, JobClient};
use synod_kv_coordination::{JOBS, RequiredAccess};
use synod_kv_runtime::MemberHandle;
use synod_kv_state::KeyPermission;

const PATH_PREFIX: &str = "/synod/action/";
const CSRF_HEADER: &str = "synod-action";
/// Job actions. The only other action is `transfer_leadership`.
const JOB_ACTIONS: [&str; 4] = ["stop", "restart", "drain", "undrain"];
/// Action timeout. A restart waits for tasks, which have five seconds to stop before they are
/// killed.
const ACTION_TIMEOUT: Duration = Duration::from_secs(8);
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// A node's handler for console actions.
#[derive(Clone)]
pub(crate) struct ConsoleActions {
    handle: MemberHandle,
    settings: Arc<Settings>,
    /// In-process connection to the APIs, set once the listeners are open.
    in_process: Arc<OnceLock<InProcess>>,
}

fn action_name(request: &Request) -> &str {
    request.uri().path().strip_prefix(PATH_PREFIX).unwrap_or_default()
}

fn permission(request: &Request) -> RequiredAccess {
    if JOB_ACTIONS.contains(&action_name(request)) {
        RequiredAccess::Api(JOBS, KeyPermission::Write)
    } else {
        RequiredAccess::Root
    }
}

impl ConsoleActions {
    /// Registers the action routes.
    pub fn route(
        router: &mut Router,
        handle: &MemberHandle,
        settings: &Settings,
    ) -> ConsoleActions {
        let (handle, settings) = (handle.clone(), Arc::new(settings.clone()));
        let actions = ConsoleActions { handle, settings, in_process: Arc::default() };
        let shared = actions.clone();
        router.route(PATH_PREFIX, permission, move |request: Request, caller: Caller| {
            let actions = shared.clone();
            async move {
                let (status, body) = match actions.execute(request, caller).await {
                    Ok(()) => (StatusCode::OK, json!({})),
                    Err((status, why)) => (status, json!({ "error": why })),
                };
                respond(status, "application/json", format!("{body}\n"))
            }
        });
        actions
    }

    /// Connects the actions to the node's APIs.
    pub fn connect(&self, in_process: InProcess) {
        let _ = self.in_process.set(in_process);
    }

    async fn execute(&self, request: Request, caller: Caller) -> Result<(), (StatusCode, String)> {
        let action = action_name(&request).to_owned();
        if action != "lead" && !JOB_ACTIONS.contains(&&*action) {
            let why =
                format!("unknown action {action:?}; expected lead, {}", JOB_ACTIONS.join(", "));
            return Err((StatusCode::NOT_FOUND, why));
        }
        if request.method() != Method::POST || !request.headers().contains_key(CSRF_HEADER) {
            return Err((
                StatusCode::BAD_REQUEST,
                format!("send a POST with the header {CSRF_HEADER}"),
            ));
        }
        let name = synod_console::query_param(&request, "name");
        let name =
            name.ok_or((StatusCode::BAD_REQUEST, "the query parameter `name` is missing".into()))?;
        let done = async {
            match &*action {
                "lead" => self.transfer_leadership(&name).await,
                _ => self.run_job_action(&action, &name, caller.clone()).await,
            }
        };
        let late = |_| {
            "timed out waiting for the cluster: the action may or may not have taken effect"
                .to_owned()
        };
        let done = tokio::time::timeout(ACTION_TIMEOUT, done).await;
        let done = done.map_err(|e| (StatusCode::SERVICE_UNAVAILABLE, late(e)))?;
        done.map_err(|why| (StatusCode::CONFLICT, why))?;
        tracing::info!(
            target: "synod::audit",
            event = "action",
            user = caller.identity.user().map(|user| &**user),
            address = %caller.address.ip(),
            method = action,
            key = name,
            "console action"
        );
        Ok(())
    }

    async fn run_job_action(&self, action: &str, name: &str, caller: Caller) -> Outcome {
        let in_process = self.in_process.get().ok_or("this node is still starting")?.clone();
        let access = Access::default().with_inside(move || in_process.connect_for(&caller));
        // The address is a placeholder and is never dialed.
        let client = Client::connect_as(["localhost:1"], &access).await;
        let jobs = JobClient::new(client.map_err(|e| e.to_string())?);
        let done = match action {
            "stop" => jobs.stop(name).await,
            "restart" => jobs.restart(name).await.map(drop),
            _ => jobs.drain(name, (action == "drain").then(Drain::default)).await,
        };
        done.map_err(|e| e.to_string())
    }

    /// Forwards a leadership transfer to the leader, since the browser reaches only this node.
    async fn transfer_leadership(&self, name: &str) -> Outcome {
        let members = self.handle.published().members().clone();
        let to = members.values().find(|member| member.name == name);
        let to = to.ok_or_else(|| format!("no member is called {name:?}"))?;
        let leader = self.handle.leader().and_then(|id| members.get(&id));
        let url =
            leader.and_then(|leader| leader.client_urls.first()).ok_or("there is no leader")?;
        let url = format!("{}/v3/maintenance/transfer-leadership", url.trim_end_matches('/'));
        let body = json!({"targetID": to.id.0.to_string()}).to_string();
        let request = http::Request::post(url).body(body.into()).map_err(|e| e.to_string())?;
        let client = members_job(&self.settings, ACTION_TIMEOUT).client()?;
        let response = client.send(request, RESPONSE_BYTES_MAX).await;
        let response = response.map_err(|e| format!("the leader does not answer: {e}"))?;
        if response.status().is_success() {
            return Ok(());
        }
        let reply: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
        Err(format!(
            "the leader refuses: {}",
            reply["message"].as_str().unwrap_or("no reason given")
        ))
    }
}
