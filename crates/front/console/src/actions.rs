//! Console actions: `POST /synod/action/WHAT?name=NAME`. `table.rs` lists them.
//! `POST /synod/action/plan/WHAT` returns the plan of an action that makes a release.
//!
//! **Invariants**
//! - An action calls the same functions as its command, through a client that has the caller's rights.
//! - A plan needs the right of its action. It has a path of its own, so that a node which does not know
//!   plans refuses the request instead of carrying it out.
//! - The value of a variable or a secret arrives in the body, and is neither logged nor returned.
//! - A response says only that the work was accepted, if it has a query for the progress.
//! - Cross-origin pages cannot trigger an action, whatever `cors` says. The request must carry
//!   `CSRF_HEADER`, which browsers send cross-origin only if the server allows it, and no node
//!   does.

mod backups;
mod call;
mod cluster;
mod dashboards;
mod once;
mod plan;
mod releases;
mod rights;
mod services;
mod settings;
mod table;

use crate::Viewers;
use bytes::Bytes;
use call::{Call, Outcome, Refusal};
use http::{Method, StatusCode};
use once::Once;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_api_records::dashboard::DASHBOARD_BYTES_MAX;
use synod_client::{Access, Client};
use synod_http::{BodyError, Caller, InProcess, Request, Router, read_body, respond};
use synod_jobs_client::{JobClient, confirmation};
use synod_jobs_records::JobError;
use synod_jobs_records::api::Subjects;
use synod_kv_coordination::RequiredAccess;
use synod_kv_services::Keyspace;
use synod_kv_services::audit::log_rejected;
use table::{ACTIONS, Action, HARMLESS, PLANNED, Subject};

const PATH_PREFIX: &str = "/synod/action/";
const PLAN_PREFIX: &str = "plan/";
const CSRF_HEADER: &str = "synod-action";
/// It leaves room for the escapes in the largest secret, and in the largest dashboard.
const BODY_BYTES_MAX: usize = 3 * DASHBOARD_BYTES_MAX;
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
    keyspace: Keyspace,
    viewers: Viewers,
    members: MemberClient,
    /// In-process connection to the APIs, set once the listeners are open.
    in_process: Arc<OnceLock<InProcess>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestBody {
    value: Option<String>,
}

/// Returns the action of a path, and whether only its plan is asked for.
fn find(path: &str) -> Result<(&'static Action, bool), Refusal> {
    let name = path.strip_prefix(PATH_PREFIX).unwrap_or_default();
    let (name, is_plan) = name.strip_prefix(PLAN_PREFIX).map_or((name, false), |name| (name, true));
    let offered = || ACTIONS.iter().filter(|action| !is_plan || PLANNED.contains(&action.name));

    let action = offered().find(|action| action.name == name).ok_or_else(|| {
        let names = Vec::from_iter(offered().map(|action| action.name)).join(", ");
        Refusal(StatusCode::NOT_FOUND, format!("unknown action {name:?}; expected one of {names}"))
    })?;
    Ok((action, is_plan))
}

fn value_in(body: Result<Bytes, BodyError>) -> Result<Option<String>, Refusal> {
    match body {
        Ok(body) if body.is_empty() => Ok(None),
        // The parser's error could quote the value.
        Ok(body) => serde_json::from_slice::<RequestBody>(&body)
            .map(|body| body.value)
            .map_err(|_| Refusal::invalid("the body must be a JSON object with the text `value`")),
        Err(e @ BodyError::TooLarge(_)) => {
            Err(Refusal(StatusCode::PAYLOAD_TOO_LARGE, e.to_string()))
        }
        Err(e) => Err(Refusal::invalid(e.to_string())),
    }
}

/// Refuses to change a protected environment, unless the parameter `confirm` names its application.
async fn check_confirmed(action: &Action, call: &Call) -> Result<(), Refusal> {
    let names = call.name.split(',').filter_map(|name| name.split(':').next()).map(str::to_owned);
    let subjects = match action.subject {
        _ if HARMLESS.contains(&action.name) => return Ok(()),
        Subject::Cluster => return Ok(()),
        Subject::Job => Subjects::jobs(names.collect()),
        Subject::Application => Subjects { applications: names.collect(), ..Subjects::default() },
    };

    call.jobs.confirm(&subjects).await.map_err(|error| match error {
        JobError::Unconfirmed { application, .. } => Refusal(
            StatusCode::PRECONDITION_REQUIRED,
            format!("This environment is protected. Type “{application}” to confirm"),
        ),
        other => other.into(),
    })
}

/// Runs an action, and audits it if it succeeds.
async fn perform(action: &'static Action, call: Call, caller: Caller) -> Outcome {
    let name = call.name.clone();
    let receipt = (action.handler)(call).await?;
    tracing::info!(
        target: "synod::audit",
        event = "action",
        user = caller.identity.user().map(|user| &**user),
        address = %caller.address.ip(),
        method = action.name,
        key = name,
        "console action"
    );
    Ok(receipt)
}

impl ConsoleActions {
    /// Registers the action routes, and `/synod/rights`.
    pub fn route(
        router: &mut Router,
        keyspace: &Keyspace,
        members: MemberClient,
    ) -> ConsoleActions {
        let actions = ConsoleActions {
            keyspace: keyspace.clone(),
            viewers: Viewers::new(keyspace.handle()),
            members,
            in_process: Arc::default(),
        };
        let shared = actions.clone();
        let handler = move |request: Request, caller: Caller| {
            let actions = shared.clone();
            async move {
                let (status, body) = match actions.execute(request, caller).await {
                    Ok(receipt) => (StatusCode::OK, json!(receipt)),
                    Err(Refusal(status, reason)) => (status, json!({ "error": reason })),
                };
                respond(status, "application/json", format!("{body}\n"))
            }
        };
        // The right depends on the subject's application, so the handler checks it.
        router.route(PATH_PREFIX, |_| RequiredAccess::User, handler);
        rights::route(router, &actions.viewers);
        actions
    }

    /// Connects the actions to the node's APIs.
    pub fn connect(&self, in_process: InProcess) {
        let _ = self.in_process.set(in_process);
    }

    async fn client_for(&self, caller: Caller) -> Result<JobClient, String> {
        let in_process = self.in_process.get().ok_or("this node is still starting")?.clone();
        let access = Access::default().with_inside(move || in_process.connect_for(&caller));
        // The address is a placeholder and is never dialed.
        let client = Client::connect_as(["localhost:1"], &access).await;
        client.map(JobClient::new).map_err(|e| e.to_string())
    }

    async fn execute(&self, request: Request, caller: Caller) -> Outcome {
        let (head, body) = request.into_parts();
        let (action, is_plan) = find(head.uri.path())?;
        let query = head.uri.query().unwrap_or_default();
        let mut query: BTreeMap<String, String> =
            form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let name = query.remove("name").unwrap_or_default();
        let body = read_body(body, BODY_BYTES_MAX).await;
        if !rights::permits(&self.viewers, &caller.identity, action, &name).await {
            let address = Some(caller.address.ip());
            let path = head.uri.path();
            log_rejected(&caller.identity, address, path, name.as_bytes(), "PermissionDenied");
            return Err(Refusal::denied(action.right.requirement()));
        }
        if head.method != Method::POST || !head.headers.contains_key(CSRF_HEADER) {
            let reason =
                format!("this action requires a POST request with the header {CSRF_HEADER}");
            return Err(Refusal::invalid(reason));
        }
        if name.is_empty() {
            return Err(Refusal::invalid("the query parameter `name` is missing"));
        }
        let value = value_in(body)?;
        let (limit, timeout_hint) = match action.name {
            "restart" => (RESTART_TIMEOUT, "the restart continues in the background"),
            _ => (ACTION_TIMEOUT, "the action may or may not have taken effect"),
        };
        let node = self.clone();
        let confirmed = query.get("confirm").cloned().unwrap_or_default();
        let work = async move {
            let jobs = node.client_for(caller.clone()).await?;
            let call = Call { node, jobs, name, query, value, is_plan };
            if is_plan {
                return (action.handler)(call).await;
            }

            check_confirmed(action, &call).await?;
            let once = Once::of(action.name, &call, &caller.identity)?;

            match once {
                Some(once) => once.run(perform(action, call, caller)).await,
                None => perform(action, call, caller).await,
            }
        };
        // Run in a separate task: a batch job would stay stopped if its restart were cancelled with
        // the request.
        let work = confirmation::confirmed(confirmed, work);
        let task = synod_task::spawn(tokio::time::timeout(limit, work));
        let Ok(Ok(Ok(outcome))) = tokio::time::timeout(ACTION_TIMEOUT, task).await else {
            let reason = format!("timed out waiting for the cluster: {timeout_hint}");
            return Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, reason));
        };
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_actions_that_honour_a_dry_run_have_a_plan() {
        let is_plan = |name: &str| find(&format!("{PATH_PREFIX}{name}")).map(|found| found.1).ok();

        for name in PLANNED {
            assert_eq!(is_plan(name), Some(false));
            assert_eq!(is_plan(&format!("plan/{name}")), Some(true));
        }
        assert_eq!(is_plan("plan/stop"), None);
    }
}
