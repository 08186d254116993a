//! Console actions: `POST /synod/action/WHAT?name=NAME`.
//!
//! **Invariants**
//! - An action requires the same permission as its command. Jobs are written on behalf of the
//!   caller.
//! - Cross-origin pages cannot trigger an action, whatever `cors` says. The request must carry
//!   [`CSRF_HEADER`], which browsers send cross-origin only if the server allows it, and no node
//!   does.

use crate::{dashboard_store, query_param};
use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::json;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_client::{Access, Client};
use synod_http::{Caller, InProcess, Request, Router, respond};
use synod_jobs::model::releases::Intent;
use synod_jobs::{Drain, Job, JobClient};
use synod_kv_coordination::{JOBS, RequiredAccess};
use synod_kv_runtime::MemberHandle;
use synod_kv_state::KeyPermission;

const PATH_PREFIX: &str = "/synod/action/";
const CSRF_HEADER: &str = "synod-action";
/// The actions on jobs and their nodes.
const JOB_ACTIONS: [&str; 8] =
    ["stop", "restart", "scale", "revert", "rollback", "rollback-release", "drain", "undrain"];
const LEAD: &str = "lead";
const SAVE_PANEL: &str = "save-panel";
/// How long a request waits for its action.
const ACTION_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a restart may continue after its request. It exceeds a task's longest grace period.
const RESTART_TIMEOUT: Duration = Duration::from_secs(2 * 3_600);

/// Sends a request to another member with this member's credentials, within a timeout.
pub type MemberClient = Arc<dyn Fn(http::Request<Bytes>, Duration) -> MemberResponse + Send + Sync>;
type MemberResponse = Pin<Box<dyn Future<Output = Result<http::Response<Bytes>, String>> + Send>>;

/// A node's handler for console actions.
#[derive(Clone)]
pub struct ConsoleActions {
    handle: MemberHandle,
    members: MemberClient,
    /// In-process connection to the APIs, set once the listeners are open.
    in_process: Arc<OnceLock<InProcess>>,
}

fn action_name(request: &Request) -> &str {
    request.uri().path().strip_prefix(PATH_PREFIX).unwrap_or_default()
}

fn permission(request: &Request) -> RequiredAccess {
    if matches!(action_name(request), "drain" | "undrain") {
        RequiredAccess::WRITE_JOBS
    } else if JOB_ACTIONS.contains(&action_name(request)) {
        // The job API checks that the job is the caller's.
        RequiredAccess::ApiOrApplication(JOBS, KeyPermission::Write)
    } else if action_name(request) == SAVE_PANEL {
        // The dashboard's keys are written on behalf of the caller.
        RequiredAccess::User
    } else {
        RequiredAccess::Root
    }
}

/// The arguments of an action, from its query string.
struct Arguments {
    count: Option<u32>,
    /// The minimum and maximum size of an autoscaled service.
    range: Option<(u32, u32)>,
    version: Option<u64>,
    title: String,
    query: String,
    unit: String,
}

fn number<T: FromStr>(request: &Request, name: &str) -> Result<Option<T>, String> {
    let parse = |text: String| text.parse::<T>().map_err(|_| format!("invalid {name} {text:?}"));
    query_param(request, name).map(parse).transpose()
}

impl Arguments {
    fn parse(request: &Request) -> Result<Arguments, String> {
        let text = |name: &str| query_param(request, name).unwrap_or_default();
        Ok(Arguments {
            count: number(request, "count")?,
            range: number::<u32>(request, "min")?.zip(number::<u32>(request, "max")?),
            version: number(request, "version")?,
            title: text("title"),
            query: text("query"),
            unit: text("unit"),
        })
    }

    /// Returns the service with its new size. An autoscaled service stays autoscaled.
    fn resize(&self, job: Option<&Job>) -> Result<Job, String> {
        let mut job = job.ok_or("service not found")?.clone();
        match (&mut job.scaling, self.count, self.range) {
            (None, Some(count @ 1..), None) => job.count = count,
            (Some(scaling), None, Some((min, max))) if min <= max => {
                (scaling.min, scaling.max) = (min, max);
                job.count = scaling.clamp_count(job.count);
            }
            (None, ..) => return Err("expected a count of at least 1".into()),
            (Some(_), ..) => return Err("the service is autoscaled: specify min and max instead of a count, with min <= max".into()),
        }
        Ok(job)
    }
}

/// Returns services to earlier versions, as one change. `steps` is `JOB:VERSION,…`, so that exactly
/// what the user has confirmed is done, however often the request arrives.
async fn roll_back(jobs: &JobClient, steps: &str) -> Result<(), String> {
    let parse = |step: &str| {
        let (job, version) = step.rsplit_once(':')?;
        Some((job.to_owned(), version.parse::<u64>().ok()?))
    };
    let steps: Option<Vec<_>> = steps.split(',').map(parse).collect();
    let (jobs, mut done) = (jobs.as_one_batch(), String::new());
    for (job, version) in steps.ok_or("expected name=JOB:VERSION, or several with commas")? {
        jobs.revert(&job, Some(version)).await.map_err(|e| format!("{done}{job}: {e}"))?;
        done += &format!("{job} was rolled back; ");
    }
    Ok(())
}

/// Returns an application to a release. `goal` is `APPLICATION:RELEASE`.
async fn roll_back_application(jobs: &JobClient, goal: &str) -> Result<(), String> {
    let goal = goal.rsplit_once(':').and_then(|(name, number)| Some((name, number.parse().ok()?)));
    let (application, number) = goal.ok_or("expected name=APPLICATION:RELEASE")?;
    let intent = Intent::Rollback { to: Some(number), keep_secrets: false };
    let plan = jobs.release(application, intent, false).await.map_err(|e| e.to_string())?;
    plan.map(drop).ok_or_else(|| "this node is too old to keep releases".into())
}

impl ConsoleActions {
    /// Registers the action routes.
    pub fn route(
        router: &mut Router,
        handle: &MemberHandle,
        members: MemberClient,
    ) -> ConsoleActions {
        let actions =
            ConsoleActions { handle: handle.clone(), members, in_process: Arc::default() };
        let shared = actions.clone();
        router.route(PATH_PREFIX, permission, move |request: Request, caller: Caller| {
            let actions = shared.clone();
            async move {
                let (status, body) = match actions.execute(request, caller).await {
                    Ok(()) => (StatusCode::OK, json!({})),
                    Err((status, reason)) => (status, json!({ "error": reason })),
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
        if ![LEAD, SAVE_PANEL].contains(&&*action) && !JOB_ACTIONS.contains(&&*action) {
            let job_actions = JOB_ACTIONS.join(", ");
            let reason = format!(
                "unknown action {action:?}; expected {job_actions}, {LEAD} or {SAVE_PANEL}"
            );
            return Err((StatusCode::NOT_FOUND, reason));
        }
        if request.method() != Method::POST || !request.headers().contains_key(CSRF_HEADER) {
            return Err((
                StatusCode::BAD_REQUEST,
                format!("this action requires a POST request with the header {CSRF_HEADER}"),
            ));
        }
        let name = query_param(&request, "name");
        let name =
            name.ok_or((StatusCode::BAD_REQUEST, "the query parameter `name` is missing".into()))?;
        let arguments =
            Arguments::parse(&request).map_err(|reason| (StatusCode::BAD_REQUEST, reason))?;
        let (limit, timeout_hint) = match &*action {
            "restart" => (RESTART_TIMEOUT, "the restart continues in the background"),
            _ => (ACTION_TIMEOUT, "the action may or may not have taken effect"),
        };
        // Run in a separate task: a batch job would stay stopped if its restart were cancelled with
        // the request.
        let work = self.clone().perform(caller, action, name, arguments);
        let task = tokio::spawn(tokio::time::timeout(limit, work));
        let Ok(Ok(Ok(done))) = tokio::time::timeout(ACTION_TIMEOUT, task).await else {
            let reason = format!("timed out waiting for the cluster: {timeout_hint}");
            return Err((StatusCode::SERVICE_UNAVAILABLE, reason));
        };
        done.map_err(|reason| (StatusCode::CONFLICT, reason))
    }

    /// Runs an action, and audits it if it succeeds.
    async fn perform(
        self,
        caller: Caller,
        action: String,
        name: String,
        arguments: Arguments,
    ) -> Result<(), String> {
        match &*action {
            LEAD => self.transfer_leadership(&name).await?,
            _ => self.run_as(caller.clone(), &action, &name, &arguments).await?,
        }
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

    /// Runs an action that writes keys on behalf of the caller.
    async fn run_as(
        &self,
        caller: Caller,
        action: &str,
        name: &str,
        arguments: &Arguments,
    ) -> Result<(), String> {
        let in_process = self.in_process.get().ok_or("this node is still starting")?.clone();
        let access = Access::default().with_inside(move || in_process.connect_for(&caller));
        // The address is a placeholder and is never dialed.
        let client = Client::connect_as(["localhost:1"], &access).await;
        let client = client.map_err(|e| e.to_string())?;
        if action == SAVE_PANEL {
            let Arguments { title, query, unit, .. } = arguments;
            return dashboard_store::add_panel(&client, name, title, query, unit).await;
        }
        let jobs = JobClient::new(client);
        let result = match action {
            "stop" => jobs.stop(name).await,
            "restart" => jobs.restart(name).await.map(drop),
            "scale" => jobs.deploy(name, false, |job| arguments.resize(job)).await.map(drop),
            "revert" => jobs.revert(name, arguments.version).await.map(drop),
            "rollback" => return roll_back(&jobs, name).await,
            "rollback-release" => return roll_back_application(&jobs, name).await,
            _ => jobs.drain(name, (action == "drain").then(Drain::default)).await,
        };
        result.map_err(|e| e.to_string())
    }

    /// Forwards a leadership transfer to the leader, since the browser reaches only this node.
    async fn transfer_leadership(&self, name: &str) -> Result<(), String> {
        let members = self.handle.published().members().clone();
        let to = members.values().find(|member| member.name == name);
        let to = to.ok_or_else(|| format!("member {name:?} not found"))?;
        let leader = self.handle.leader().and_then(|id| members.get(&id));
        let url =
            leader.and_then(|leader| leader.client_urls.first()).ok_or("there is no leader")?;
        let url = format!("{}/v3/maintenance/transfer-leadership", url.trim_end_matches('/'));
        let body = json!({"targetID": to.id.0.to_string()}).to_string();
        let request = http::Request::post(url).body(body.into()).map_err(|e| e.to_string())?;
        let response = (self.members)(request, ACTION_TIMEOUT).await;
        let response = response.map_err(|e| format!("the leader is not responding: {e}"))?;
        if response.status().is_success() {
            return Ok(());
        }
        let reply: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
        Err(format!(
            "the leader refused the request: {}",
            reply["message"].as_str().unwrap_or("no reason given")
        ))
    }
}
