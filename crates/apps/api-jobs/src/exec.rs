//! The endpoint behind `synod job exec`, on the node or worker that runs the task.
//!
//! A user who may change the job gets a [ticket](super::tickets) for one request from any node, which
//! audits it. The request and response bodies here then carry frames to and from the task's shim.

use crate::access::{Permissions, check_job_access, log_denied};
use crate::command_history::program_name;
use crate::history;
use crate::replica::Replica;
use crate::shells::{Authority, Shells};
use crate::tickets::{
    self, Claims, INVALID, RECHECK_EXEC_PATH, TicketSigner, VALID, VERIFY_EXEC_PATH, query_param,
};
use http::{Method, Response, StatusCode};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_http::{Body, Caller, Rejection, Request, Router, read_body, respond};
use synod_jobs::api::{EXEC_PATH, ISSUE_EXEC_PATH};
use synod_jobs::exec::{
    Builtin, ExecRequest, Shell, ShellsRequest, VolumeOperation, VolumeRequest,
};
use synod_jobs::logs::parse_run;
use synod_jobs::{Scope, Visibility, VolumeId, exec, now_ms};
use synod_jobs_placement::validate_name;
use synod_jobs_rules::standby::status::keeps_standby;
use synod_kv_coordination::{
    AuthAction, ErrorCode, Principal, RequiredAccess, ResourcePolicy, check_access, worker_name,
};
use synod_kv_services::Keyspace;
use synod_kv_state::KeyPermission;
use tokio::net::UnixStream;

/// Maximum size of a request's JSON, in bytes.
const REQUEST_BYTES_MAX: usize = 8 << 10;
/// How long a used ticket is remembered. It exceeds a ticket's lifetime, even with clock skew.
const USED_RETENTION: Duration = Duration::from_secs(600);

/// Parses a request, and returns it with its job and task.
fn parse_request(json: &str) -> Result<(ExecRequest, String, u32), String> {
    if json.len() > REQUEST_BYTES_MAX {
        return Err(format!("the command is too long: the limit is {REQUEST_BYTES_MAX} bytes"));
    }
    let request: ExecRequest =
        serde_json::from_str(json).map_err(|e| format!("invalid request: {e}"))?;
    let (job, task) = parse_run(&request.run).ok_or("invalid run ID: expected JOB.NUMBER.TOKEN")?;
    // The run ID is used as a directory name.
    validate_name("job", job)?;
    let job = job.to_owned();
    if request.command.is_empty() {
        return Err("the command is empty".into());
    }
    Ok((request, job, task))
}

/// Checks that the caller may change a job. A role that is limited to an application must also be
/// allowed to deploy the job as it is, since a command can use the job's secrets and privileges.
fn authorize(keyspace: &Keyspace, caller: &Caller, job: &str, run: &str) -> Result<(), Rejection> {
    let token = run.rsplit('.').next().and_then(|token| token.parse().ok()).unwrap_or(0);
    check_job_access(keyspace, caller, job, Some(token), KeyPermission::Write)?;
    if may_change_all_jobs(keyspace, caller) {
        return Ok(());
    }
    let users = keyspace.users();
    let principal = &caller.identity;
    let view = Replica::from_keyspace(keyspace).view(&Scope::Job(job.into()), Visibility::All);
    let view = view.unwrap_or_default();
    let checked = view.jobs.get(job).ok_or_else(|| "the job no longer exists".to_owned()).and_then(
        |stored| {
            // The instance may still run the previous version.
            let previous = stored.record.rollout.previous.iter().map(|version| &version.job);
            let permissions = Permissions { users: &users, principal };
            let checked = previous
                .chain([&stored.record.job])
                .try_for_each(|spec| permissions.check_powers(&view, spec));
            checked.map_err(|e| e.to_string())
        },
    );
    checked.map_err(|reason| {
        log_denied(caller, "JobExec", job);
        let reason =
            format!("permission denied: the user is not allowed to deploy this job: {reason}");
        Rejection(ErrorCode::PermissionDenied, reason)
    })
}

/// Returns whether the user of a running command has lost the right to it, or `None` if this node
/// cannot tell.
pub(crate) fn is_revoked(keyspace: &Keyspace, json: &str, ticket: &str) -> Option<bool> {
    let users = keyspace.users();
    let signer = TicketSigner::from_keyspace(keyspace);
    // A command that began before authentication was enabled has no ticket.
    if !users.enabled || ticket.is_empty() {
        return Some(users.enabled);
    }
    let revision = Claims::unverified(ticket).map_or(0, |claims| claims.revision);
    if !signer.has_key() || users.revision < revision {
        return None;
    }
    let mut signers = signer.with_earlier_secrets(keyspace);
    let claims = signers.find_map(|signer| Claims::verified(&signer.for_commands(), json, ticket));
    let Some(claims) = claims else { return Some(true) };
    // A ticket without a user is a member's own, and any change may concern it.
    let Some(user) = claims.user else { return Some(users.revision > revision) };
    let caller = Caller {
        identity: Principal::User(user),
        address: ([0, 0, 0, 0], 0).into(),
        certificate: None,
        encrypted: false,
        tls_version: None,
        job: None,
    };
    if let Ok(request) = serde_json::from_str::<VolumeRequest>(json) {
        return Some(!may_copy(keyspace, &caller, &request));
    }
    let Ok((request, job, _)) = parse_request(json) else { return Some(true) };
    Some(authorize(keyspace, &caller, &job, &request.run).is_err())
}

/// Judges the ticket of a command that is about to start. Deployments change roles too, so a ticket
/// outlasts a change after which its user still has the right.
fn judge_ticket(keyspace: &Keyspace, json: &str, ticket: &str) -> &'static str {
    let signer = TicketSigner::from_keyspace(keyspace).for_commands();
    signer.lasting_verdict(json, ticket, || is_revoked(keyspace, json, ticket))
}

fn may_change_all_jobs(keyspace: &Keyspace, caller: &Caller) -> bool {
    let all_jobs = AuthAction::Call(RequiredAccess::WRITE_JOBS);
    check_access(&keyspace.users(), &caller.identity, all_jobs, ResourcePolicy::Abstains).is_ok()
}

/// Returns whether the caller may change the applications of all volumes in a request.
fn owns_volumes(keyspace: &Keyspace, caller: &Caller, request: &VolumeRequest) -> bool {
    let scope = Scope::Node(request.node.clone());
    let view = Replica::from_keyspace(keyspace).view(&scope, Visibility::All);
    let Ok(view) = view else { return false };

    let users = keyspace.users();
    let permissions = Permissions { users: &users, principal: &caller.identity };
    let is_own = |id: &VolumeId| {
        view.volumes.get(&id.key()).is_some_and(|stored| {
            permissions.has_application(stored.record.application_name(), KeyPermission::Write)
        })
    };
    !request.volumes.is_empty() && request.volumes.iter().all(is_own)
}

/// Returns whether the caller is an administrator, a worker that asks for the update of its own standby,
/// or a team that compares its files with its own volume.
fn may_copy(keyspace: &Keyspace, caller: &Caller, request: &VolumeRequest) -> bool {
    if let VolumeOperation::UpdateStandby { id } = request.operation
        && let Some(worker) = worker_name(&keyspace.users(), &caller.identity)
    {
        let view =
            Replica::from_keyspace(keyspace).view(&Scope::Node(worker.into()), Visibility::All);
        return view.is_ok_and(|view| {
            keeps_standby(&view.standbys, worker, id, &request.node, &request.volumes)
        });
    }
    may_change_all_jobs(keyspace, caller)
        || request.operation == VolumeOperation::CompareProjectFiles
            && owns_volumes(keyspace, caller, request)
}

/// Returns whether this cluster has granted a run. The task records of a restored copy name runs
/// on the original's workers, which share the copy's secrets and would accept its tickets.
async fn is_granted(keyspace: &Keyspace, job: &str, run: &str) -> bool {
    let has_grant = || {
        let view = Replica::from_keyspace(keyspace).view(&Scope::Job(job.into()), Visibility::All);
        view.is_ok_and(|view| view.has_grant_for(run))
    };
    // This node may not have applied a new grant yet.
    has_grant() || keyspace.barrier().await.is_ok() && has_grant()
}

/// Returns whether a command is a part of a backup, a restore or a trial. Only root may say so itself,
/// or anybody in a cluster without users. The ticket must have been verified.
pub(crate) fn is_own_command(json: &str, ticket: &str) -> bool {
    let request = serde_json::from_str::<serde_json::Value>(json);
    let says_so = request.is_ok_and(|request| request["is_for_backup"].as_bool() == Some(true));

    match Claims::unverified(ticket).and_then(|claims| claims.user) {
        Some(user) => history::is_own_process(&user) || says_so && &**user.name() == "root",
        None => says_so && ticket.is_empty(),
    }
}

/// Audits a command and returns its ticket, which is empty in a cluster without users.
async fn issue(keyspace: &Keyspace, caller: &Caller, json: &str) -> Response<Body> {
    // A role change after this point makes the verifier check the right again.
    let signer = TicketSigner::from_keyspace(keyspace).for_commands();
    if let Ok(request) = serde_json::from_str::<ShellsRequest>(json) {
        return issue_for_shells(keyspace, &signer, caller, &request, json).await;
    }
    if let Ok(request) = serde_json::from_str::<VolumeRequest>(json) {
        return issue_for_volumes(keyspace, &signer, caller, &request, json).await;
    }
    let (request, job, task) = match parse_request(json) {
        Ok(parsed) => parsed,
        Err(reason) => return respond(StatusCode::BAD_REQUEST, "text/plain", reason + "\n"),
    };
    if let Err(rejection) = authorize(keyspace, caller, &job, &request.run) {
        return rejection.to_response();
    }
    if !is_granted(keyspace, &job, &request.run).await {
        let reason = format!("task {task} of job {job} is not running in this cluster\n");
        return respond(StatusCode::CONFLICT, "text/plain", reason);
    }
    let Some(ticket) = sign(&signer, caller, json) else { return sealed() };
    let user = caller.identity.user().map(|user| &**user);
    let address = caller.address.ip();
    let command = format!("{:?}", request.command);
    tracing::info!(
        target: "synod::audit",
        event = "exec",
        user,
        %address,
        job,
        task,
        command,
        "authorized a user to run a command inside a task"
    );

    // A forwarded port starts a command for each connection.
    let is_connection = matches!(Builtin::parse(&request.command), Some(Builtin::Connect { .. }));
    if let Some(program) = program_name(&request.command).filter(|_| !is_connection) {
        let is_own = is_own_command(json, &ticket);
        history::record_command(keyspace, caller, (job.as_str(), task), program, is_own);
    }

    respond(StatusCode::OK, "text/plain", ticket)
}

/// Returns a ticket that names the caller, or `None` if this node lacks the key.
fn sign(signer: &TicketSigner, caller: &Caller, json: &str) -> Option<String> {
    let named = match &caller.identity {
        Principal::User(user) => Some(user),
        _ => None,
    };
    tickets::issue_to(signer, json, named, now_ms()).or((!signer.has_users()).then(String::new))
}

fn sealed() -> Response<Body> {
    let reason = "this node does not have the key to unseal the secrets\n";
    respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", reason)
}

/// Describes a request for the audit log and for `synod job shells`.
fn describe(request: &VolumeRequest) -> Vec<String> {
    let operation = format!("{:?}", request.operation);
    [operation].into_iter().chain(request.volumes.iter().map(|id| id.dir_name())).collect()
}

/// Returns the ticket with which an administrator or a standby's node copies volumes.
async fn issue_for_volumes(
    keyspace: &Keyspace,
    signer: &TicketSigner,
    caller: &Caller,
    request: &VolumeRequest,
    json: &str,
) -> Response<Body> {
    if !may_copy(keyspace, caller, request) {
        log_denied(caller, "VolumeCopy", "");
        let reason = "permission denied: copying volumes needs WRITE on all jobs";
        return Rejection(ErrorCode::PermissionDenied, reason.into()).to_response();
    }
    let is_offered = || {
        let view = Replica::from_keyspace(keyspace).view(&Scope::All, Visibility::All);
        view.is_ok_and(|view| {
            view.offers
                .get(&request.node)
                .is_some_and(|o| o.record.started_ms == request.started_ms)
        })
    };
    if !(is_offered() || keyspace.barrier().await.is_ok() && is_offered()) {
        let reason = format!(
            "node {:?} is not running in this cluster, or has just restarted\n",
            request.node
        );
        return respond(StatusCode::CONFLICT, "text/plain", reason);
    }
    let Some(ticket) = sign(signer, caller, json) else { return sealed() };
    let user = caller.identity.user().map(|user| &**user);
    let address = caller.address.ip();
    let command = format!("{:?}", describe(request));
    tracing::info!(target: "synod::audit", event = "volume_copy", user, %address, command, "authorized a user to copy or replace volumes");
    respond(StatusCode::OK, "text/plain", ticket)
}

/// Returns the ticket with which an administrator lists or ends commands on any machine.
async fn issue_for_shells(
    keyspace: &Keyspace,
    signer: &TicketSigner,
    caller: &Caller,
    request: &ShellsRequest,
    json: &str,
) -> Response<Body> {
    if !may_change_all_jobs(keyspace, caller) {
        log_denied(caller, "JobShells", "");
        let reason = "permission denied: listing and ending shells needs WRITE on all jobs";
        return Rejection(ErrorCode::PermissionDenied, reason.into()).to_response();
    }
    let Some(ticket) = sign(signer, caller, json) else { return sealed() };
    if let ShellsRequest::End { id } = request {
        let user = caller.identity.user().map(|user| &**user);
        let address = caller.address.ip();
        tracing::info!(target: "synod::audit", event = "exec_end", user, %address, key = id, "authorized a user to end a command inside a task");
    }
    respond(StatusCode::OK, "text/plain", ticket)
}

/// Registers a node's endpoints that issue and verify tickets.
pub(crate) fn route_tickets(router: &mut Router, keyspace: &Keyspace) {
    let permission = |request: &Request| match (request.uri().path(), request.method()) {
        // The handler checks the job.
        (ISSUE_EXEC_PATH, &Method::POST) => RequiredAccess::User,
        (VERIFY_EXEC_PATH | RECHECK_EXEC_PATH, _) => RequiredAccess::Public,
        _ => RequiredAccess::Root,
    };
    let issuer = keyspace.clone();
    router.route(ISSUE_EXEC_PATH, permission, move |request: Request, caller: Caller| {
        let issuer = issuer.clone();
        async move {
            match read_body(request.into_body(), REQUEST_BYTES_MAX).await {
                Ok(body) => issue(&issuer, &caller, &String::from_utf8_lossy(&body)).await,
                Err(reason) => reason.into(),
            }
        }
    });
    let judge = keyspace.clone();
    router.route(RECHECK_EXEC_PATH, permission, move |request: Request, _: Caller| {
        let json = query_param(&request, "task");
        let ticket = query_param(&request, "ticket");
        let (status, verdict) = match is_revoked(&judge, &json, &ticket) {
            Some(is_revoked) => (StatusCode::OK, if is_revoked { INVALID } else { VALID }),
            None => (StatusCode::SERVICE_UNAVAILABLE, ""),
        };
        std::future::ready(respond(status, "text/plain", verdict))
    });
    let verifier = keyspace.clone();
    router.route(VERIFY_EXEC_PATH, permission, move |request: Request, _: Caller| {
        let json = query_param(&request, "task");
        let ticket = query_param(&request, "ticket");
        let verdict = judge_ticket(&verifier, &json, &ticket);
        std::future::ready(respond(StatusCode::OK, "text/plain", verdict))
    });
}

/// The tickets that have started a command. An intercepted ticket must not be replayed.
#[derive(Default)]
struct UsedTickets(Mutex<BTreeMap<String, Instant>>);

impl UsedTickets {
    /// Returns whether this is the first use. A cluster without users has no tickets.
    fn admit(&self, ticket: &str) -> bool {
        let mut used = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        used.retain(|_, used_at| used_at.elapsed() < USED_RETENTION);
        ticket.is_empty() || used.insert(ticket.to_owned(), Instant::now()).is_none()
    }
}

/// Registers the endpoint for the tasks in `dir`. A worker has no keyspace, and its guard checks the
/// ticket instead.
pub(crate) fn route(router: &mut Router, dir: PathBuf, authority: Authority) {
    let keyspace = authority.keyspace();
    let shells = Shells::new(authority);
    let is_allowed = move |json: &str, ticket: &str| {
        keyspace.as_ref().is_none_or(|keyspace| judge_ticket(keyspace, json, ticket) != INVALID)
    };
    let used = Arc::new(UsedTickets::default());
    let permission = |request: &Request| match (request.uri().path(), request.method()) {
        (EXEC_PATH, &Method::POST) => RequiredAccess::Public,
        _ => RequiredAccess::Root,
    };
    router.route(EXEC_PATH, permission, move |request: Request, caller: Caller| {
        let json = query_param(&request, "request");
        let ticket = query_param(&request, "ticket");
        let is_exec = request.uri().path() == EXEC_PATH && request.method() == Method::POST;
        let control = serde_json::from_str::<ShellsRequest>(&json).ok();
        let transfer =
            serde_json::from_str::<VolumeRequest>(&json).ok().filter(|_| control.is_none());
        let admitted = match (control.is_none() && transfer.is_none())
            .then(|| parse_request(&json))
            .transpose()
        {
            _ if !is_exec => Err((StatusCode::METHOD_NOT_ALLOWED, format!("use POST {EXEC_PATH}"))),
            Err(reason) => Err((StatusCode::BAD_REQUEST, reason)),
            Ok(parsed) if is_allowed(&json, &ticket) && used.admit(&ticket) => Ok(parsed),
            Ok(_) => Err((
                StatusCode::UNAUTHORIZED,
                "the one-time access ticket is invalid or was already used".into(),
            )),
        };
        let dir = dir.clone();
        let shells = shells.clone();
        async move {
            let opened = match (admitted, transfer) {
                (Err((status, reason)), _) => return respond(status, "text/plain", reason + "\n"),
                (Ok(Some((wanted, job, task))), _) => {
                    start_command(&dir, &caller, wanted, job, task).await
                }
                (Ok(None), Some(transfer)) => {
                    let agent = exec::connect(&dir, &transfer).await;
                    let agent =
                        agent.map_err(|e| format!("the node's job agent is not running: {e}\n"));
                    agent.map(|agent| (agent, String::new(), 0, describe(&transfer)))
                }
                (Ok(None), None) => return shells.control(control),
            };
            let (stream, job, task, command) = match opened {
                Ok(opened) => opened,
                Err(reason) => return respond(StatusCode::NOT_FOUND, "text/plain", reason),
            };
            let user = Claims::unverified(&ticket)
                .and_then(|claims| Some(claims.user?.name().to_string()));
            let id = String::new();
            let address = caller.address.ip().to_string();
            let shell = Shell { id, job, task, user, address, command, since_ms: now_ms() };
            shells.relay(shell, (json, ticket), request, stream)
        }
    });
}

/// Connects to a task's shim. Returns the connection, with the job, the task and the command.
async fn start_command(
    dir: &Path,
    caller: &Caller,
    wanted: ExecRequest,
    job: String,
    task: u32,
) -> Result<(UnixStream, String, u32, Vec<String>), String> {
    let shim = exec::connect(&dir.join(&wanted.run), &wanted)
        .await
        .map_err(|_| format!("task {task} of job {job} has ended\n"))?;
    let address = caller.address.ip();
    let command = format!("{:?}", wanted.command);
    tracing::info!(
        target: "synod::audit",
        event = "exec_started",
        %address,
        job,
        task,
        command,
        "a command was started in a task"
    );
    Ok((shim, job, task, wanted.command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_validated_and_ticket_is_single_use() {
        let json = |run: &str| format!(r#"{{"run":"{run}","command":["sh"]}}"#);
        assert!(
            parse_request(&json("a.b.2.9")).is_ok_and(|(_, job, task)| job == "a.b" && task == 2)
        );
        for bad in ["", "a", "../a.0.1", "a/b.0.1", "...0.1"] {
            assert!(parse_request(&json(bad)).is_err(), "{bad}");
        }
        let used = UsedTickets::default();
        assert_eq!(["a", "b", "a"].map(|ticket| used.admit(ticket)), [true, true, false]);
    }
}
