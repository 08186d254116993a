//! Console actions: `POST /synod/action/WHAT?name=NAME`.
//!
//! **Invariants**
//! - An action requires the same permission as its command. Jobs are written on behalf of the
//!   caller.
//! - Cross-origin pages cannot trigger an action, whatever `cors` says. The request must carry
//!   [`MARK`], and browsers send that header cross-origin only if the server allows it, which none
//!   does.

use crate::Outcome;
use crate::monitor::members_job;
use crate::settings::Settings;
use http::{Method, StatusCode};
use serde_json::json;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_client::{Access, Client};
use synod_coord::{JOBS, Need};
use synod_host::Handle;
use synod_http::{Caller, Front, Inside, Request, respond};
use synod_jobs::{Drain, Jobs};
use synod_mvcc::Right;

const PAGE: &str = "/synod/action/";
const MARK: &str = "synod-action";
/// Job actions. The only other action is `lead`.
const OF_JOBS: [&str; 4] = ["stop", "restart", "drain", "undrain"];
/// Action timeout. A restart waits for tasks, which have five seconds to stop before they are
/// killed.
const DONE_WITHIN: Duration = Duration::from_secs(8);
const ANSWER_BYTES_MAX: usize = 4 << 10;

/// A node's handler for console actions.
#[derive(Clone)]
pub(crate) struct Actions {
    handle: Handle,
    settings: Arc<Settings>,
    /// In-process connection to the APIs, set once the listeners are open.
    inside: Arc<OnceLock<Inside>>,
}

fn what(request: &Request) -> &str {
    request.uri().path().strip_prefix(PAGE).unwrap_or_default()
}

fn needs(request: &Request) -> Need {
    if OF_JOBS.contains(&what(request)) { Need::Api(JOBS, Right::Write) } else { Need::Root }
}

impl Actions {
    /// Registers the action routes.
    pub fn route(front: &mut Front, handle: &Handle, settings: &Settings) -> Actions {
        let (handle, settings) = (handle.clone(), Arc::new(settings.clone()));
        let actions = Actions { handle, settings, inside: Arc::default() };
        let shared = actions.clone();
        front.route(PAGE, needs, move |request: Request, caller: Caller| {
            let actions = shared.clone();
            async move {
                let (status, told) = match actions.answer(request, caller).await {
                    Ok(()) => (StatusCode::OK, json!({})),
                    Err((status, why)) => (status, json!({ "error": why })),
                };
                respond(status, "application/json", format!("{told}\n"))
            }
        });
        actions
    }

    /// Connects the actions to the node's APIs.
    pub fn open(&self, inside: Inside) {
        let _ = self.inside.set(inside);
    }

    async fn answer(&self, request: Request, caller: Caller) -> Result<(), (StatusCode, String)> {
        let what = what(&request).to_owned();
        if what != "lead" && !OF_JOBS.contains(&&*what) {
            let why = format!("{what:?} is no action: say lead, {}", OF_JOBS.join(", "));
            return Err((StatusCode::NOT_FOUND, why));
        }
        if request.method() != Method::POST || !request.headers().contains_key(MARK) {
            return Err((StatusCode::BAD_REQUEST, format!("send a POST with the header {MARK}")));
        }
        let name = synod_console::asked_for(&request, "name");
        let name = name.ok_or((StatusCode::BAD_REQUEST, "say ?name= of the job or node".into()))?;
        let done = async {
            match &*what {
                "lead" => self.lead(&name).await,
                _ => self.of_jobs(&what, &name, caller.clone()).await,
            }
        };
        let late = |_| "the cluster has not answered in time: it may or may not be done".to_owned();
        let done = tokio::time::timeout(DONE_WITHIN, done).await;
        let done = done.map_err(|e| (StatusCode::SERVICE_UNAVAILABLE, late(e)))?;
        done.map_err(|why| (StatusCode::CONFLICT, why))?;
        tracing::info!(
            target: "synod::audit",
            event = "action",
            user = caller.who.user().map(|user| &**user),
            address = %caller.address.ip(),
            method = what,
            key = name,
            "somebody acted from the console"
        );
        Ok(())
    }

    async fn of_jobs(&self, what: &str, name: &str, caller: Caller) -> Outcome {
        let inside = self.inside.get().ok_or("this node is still starting")?.clone();
        let access = Access::default().with_inside(move || inside.connect_for(&caller));
        // The address is a placeholder and is never dialed.
        let client = Client::connect_as(["localhost:1"], &access).await;
        let jobs = Jobs::new(client.map_err(|e| e.to_string())?);
        let done = match what {
            "stop" => jobs.stop(name).await,
            "restart" => jobs.restart(name).await.map(drop),
            _ => jobs.drain(name, (what == "drain").then(Drain::default)).await,
        };
        done.map_err(|e| e.to_string())
    }

    /// Forwards a leadership transfer to the leader, since the browser reaches only this node.
    async fn lead(&self, name: &str) -> Outcome {
        let members = self.handle.published().members().clone();
        let to = members.values().find(|member| member.name == name);
        let to = to.ok_or_else(|| format!("no member is called {name:?}"))?;
        let leader = self.handle.leader().and_then(|id| members.get(&id));
        let url = leader.and_then(|leader| leader.client_urls.first()).ok_or("no member leads")?;
        let url = format!("{}/v3/maintenance/transfer-leadership", url.trim_end_matches('/'));
        let body = json!({"targetID": to.id.0.to_string()}).to_string();
        let request = http::Request::post(url).body(body.into()).map_err(|e| e.to_string())?;
        let client = members_job(&self.settings, DONE_WITHIN).client()?;
        let answer = client.send(request, ANSWER_BYTES_MAX).await;
        let answer = answer.map_err(|e| format!("the leader does not answer: {e}"))?;
        if answer.status().is_success() {
            return Ok(());
        }
        let told: serde_json::Value = serde_json::from_slice(answer.body()).unwrap_or_default();
        Err(format!(
            "the leader refuses: {}",
            told["message"].as_str().unwrap_or("it gives no reason")
        ))
    }
}
