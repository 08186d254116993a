//! The HTTP routes of the join protocol, with their authorization, rate limit and audit log.

use crate::admission::balancer_name;
use crate::attempts::Attempts;
use crate::machine_list::{Destination, MachineList};
use crate::messages::{
    CANCEL_QUERY, CLUSTER_PATH, CREDENTIALS_PATH, ClusterInfo, DELETE_USER_PATH, ENROLL_PATH,
    JoinRequest, MACHINE_PATH, MACHINES_PATH, MachineRequest, PROMOTE_PATH, RENEW_BALANCER_PATH,
    RENEW_PATH, REVOKE_CREDENTIAL_PATH, REVOKE_PATH, ROSTER_PATH, Revocation, TOKENS_PATH,
    first_port,
};
use crate::service::{JoinService, Refusal};
use http::header::{CACHE_CONTROL, HeaderValue};
use http::{Method, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_clock::now_ms;
use synod_http::{Body, Caller, Request, RevocationFuture, Router, read_body, respond};
use synod_jobs_records::api::ETCD_ACCESS_PATH;
use synod_jobs_records::releases::balancer_user;
use synod_kv_coordination::{
    ClientCertificate, Principal, RequiredAccess, worker_name, worker_user,
};
use synod_kv_services::Keyspace;
use synod_kv_services::access::{CallerContext, run_as_caller};
use synod_metrics::{Counter, Family, counter};
use synod_tls::audit::Entry;

const REQUEST_BYTES_MAX: usize = 32 << 10;
/// How long a revoked worker stays connected, so that it can learn why it is refused.
const DISCONNECT_DELAY: Duration = Duration::from_secs(1);
/// Maximum characters of a caller's text in the audit log.
const AUDITED_CHARS_MAX: usize = 200;

/// The metrics of joining.
pub const METRICS: &[Family] = &[counter(
    "synod_worker_joins_total",
    "Number of requests to join as a worker, by result: joined, bad_token, paused or failed.",
)];
const RESULTS: [&str; 4] = ["joined", "bad_token", "paused", "failed"];

struct Routes {
    service: JoinService,
    attempts: Mutex<Attempts>,
    /// Serializes enrollments, since writes for workers with the same token would conflict.
    enroll_lock: tokio::sync::Mutex<()>,
    results: [Counter; RESULTS.len()],
}

fn permission(request: &Request) -> RequiredAccess {
    match (request.uri().path(), request.method()) {
        (CLUSTER_PATH, &Method::GET) | (ENROLL_PATH | MACHINE_PATH, &Method::POST) => {
            RequiredAccess::Public
        }
        (REVOKE_CREDENTIAL_PATH, &Method::POST) => RequiredAccess::User,
        (RENEW_BALANCER_PATH, &Method::POST) => RequiredAccess::REPORT_REQUESTS,
        (RENEW_PATH, &Method::POST) | (ETCD_ACCESS_PATH, &Method::GET) => RequiredAccess::Worker,
        _ => RequiredAccess::Root,
    }
}

/// Registers the routes, and gives joined workers their permissions. Without a `cluster_file`,
/// this node cannot sign their certificates.
pub fn route(
    router: &mut Router,
    keyspace: &Keyspace,
    cluster_file: Option<std::path::PathBuf>,
    s3_urls: &str,
    has_backups: bool,
) {
    keyspace.set_worker_scope(super::scope::SCOPE);
    let routes = Arc::new(Routes {
        service: JoinService {
            keyspace: keyspace.clone(),
            cluster_file,
            s3_port: first_port(s3_urls),
            has_backups,
        },
        attempts: Mutex::default(),
        enroll_lock: tokio::sync::Mutex::default(),
        results: Default::default(),
    });
    let counted = routes.clone();
    router.register_metrics(move |page| {
        page.describe(METRICS);
        let counts = RESULTS.into_iter().zip(&counted.results);
        page.samples(
            "synod_worker_joins_total",
            counts.map(|(result, count)| (format!("result=\"{result}\""), count.get())),
        );
    });
    for path in ["/synod/join", ETCD_ACCESS_PATH] {
        let routes = routes.clone();
        router.route(path, permission, move |request: Request, caller: Caller| {
            let routes = routes.clone();
            let member = CallerContext::new(Principal::Member, Some(caller.address.ip()));
            run_as_caller(member, async move { to_response(routes.handle(request, &caller).await) })
        });
    }
}

/// For the certificate of a joined worker or balancer, returns a future that resolves once it is revoked.
pub fn revocation(
    keyspace: &Keyspace,
    certificate: &Arc<ClientCertificate>,
) -> Option<RevocationFuture> {
    let name = certificate.name()?;
    name.strip_prefix(&worker_user("")).or(name.strip_prefix(&balancer_user("")))?;
    let keyspace = keyspace.clone();
    let certificate = certificate.clone();
    Some(Box::pin(async move {
        let mut changes = keyspace.changes();
        while !is_revoked(&keyspace, &certificate) {
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
        tokio::time::sleep(DISCONNECT_DELAY).await;
    }))
}

fn source(caller: &Caller) -> IpAddr {
    caller.address.ip().to_canonical()
}

fn is_revoked(keyspace: &Keyspace, certificate: &ClientCertificate) -> bool {
    let users = keyspace.users();
    certificate.is_revoked(&users) || certificate.is_of_deleted_user(&users)
}

pub(crate) fn describe(refusal: &Refusal) -> (StatusCode, &str) {
    match refusal {
        Refusal::BadToken(reason) => (StatusCode::UNPROCESSABLE_ENTITY, reason),
        Refusal::Paused => (
            StatusCode::TOO_MANY_REQUESTS,
            "too many invalid join tokens came from this address; try again in a minute",
        ),
        Refusal::Revoked => (StatusCode::GONE, "this worker is revoked"),
        Refusal::Invalid(reason) => (StatusCode::BAD_REQUEST, reason),
        Refusal::Conflict(reason) => (StatusCode::CONFLICT, reason),
        Refusal::Unavailable(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
    }
}

fn to_response(result: Result<Value, Refusal>) -> Response<Body> {
    let mut response = match result {
        Ok(value) => respond(StatusCode::OK, "application/json", value.to_string()),
        Err(refusal) => {
            let (status, reason) = describe(&refusal);
            respond(status, "text/plain; charset=utf-8", format!("{reason}\n"))
        }
    };
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn parse<T: DeserializeOwned>(request: Request) -> Result<T, Refusal> {
    let body = read_body(request.into_body(), REQUEST_BYTES_MAX).await;
    let too_long = || format!("the request is incomplete, or has over {REQUEST_BYTES_MAX} bytes");
    let body = body.map_err(|_| Refusal::Invalid(too_long()))?;
    serde_json::from_slice(&body).map_err(|e| Refusal::Invalid(format!("invalid request: {e}")))
}

fn audit<T>(caller: &Caller, method: &str, key: &str, result: &Result<T, Refusal>) {
    let truncate = |text: &str| text.escape_debug().take(AUDITED_CHARS_MAX).collect::<String>();
    let user = caller.identity.user().map(|user| &**user);
    let address = Some(caller.address.ip());
    let key = truncate(key);
    let entry = Entry { user, address, method, key: Some(&key), code: "OK" };
    match result.as_ref().map_err(describe) {
        Ok(_) => entry.log_change(),
        Err((status, reason)) => {
            Entry { code: status.as_str(), ..entry }.log_refusal(Some(&truncate(reason)))
        }
    }
}

impl Routes {
    async fn handle(&self, request: Request, caller: &Caller) -> Result<Value, Refusal> {
        let path = request.uri().path().to_owned();
        let method = request.method().clone();
        let user = caller.identity.user().map_or("", |user| &**user);
        match (path.as_str(), method) {
            (CLUSTER_PATH, Method::GET) => Ok(json!(self.cluster(caller).await?)),
            (ENROLL_PATH, Method::POST) => {
                let request: JoinRequest = parse(request).await?;
                let enroll = self.service.enroll(&request, source(caller));
                Ok(json!(self.attempt("WorkerJoin", &request, caller, true, enroll).await?))
            }
            (MACHINE_PATH, Method::POST) => {
                let request: MachineRequest = parse(request).await?;
                let admit = self.service.admit(&request, source(caller));
                let MachineRequest { worker, dry_run, .. } = &request;
                Ok(json!(self.attempt("MachineJoin", worker, caller, !dry_run, admit).await?))
            }
            (ETCD_ACCESS_PATH, Method::GET) => {
                // A job's name needs no escaping.
                let job = request.uri().query().and_then(|query| query.strip_prefix("job="));
                let job = job.unwrap_or_default().to_owned();
                Ok(json!(self.service.etcd_access(&job, &caller.identity).await?))
            }
            (MACHINES_PATH, Method::GET) => Ok(json!(self.service.machine_list().await?)),
            (MACHINES_PATH, Method::POST) => {
                let changes: MachineList = parse(request).await?;
                for (name, wanted) in &changes {
                    let done = self.service.set_destination(name, wanted).await;
                    let destination = wanted.destination.as_ref().map_or("", Destination::as_str);
                    audit(caller, "MachineDestinationSet", &format!("{name} {destination}"), &done);
                    done?;
                }

                Ok(json!(self.service.machine_list().await?))
            }
            (ROSTER_PATH, Method::GET) => Ok(json!(self.service.roster()?)),
            (PROMOTE_PATH, Method::POST) => Ok(json!(self.service.promote().await?)),
            (RENEW_BALANCER_PATH, Method::POST) => {
                let name = balancer_name(&self.service.keyspace.users(), &caller.identity);
                let reason =
                    "only the balancer of a machine that has joined can renew its certificate";
                let name = name.ok_or_else(|| Refusal::Invalid(reason.into()))?;
                Ok(json!(self.service.certify_balancer(name)?))
            }
            (RENEW_PATH, Method::POST) => {
                let name = worker_name(&self.service.keyspace.users(), &caller.identity);
                let reason = "only a worker that has joined can renew its certificate";
                Ok(json!(
                    self.service.certify(name.ok_or_else(|| Refusal::Invalid(reason.into()))?)?
                ))
            }
            (TOKENS_PATH, Method::GET) => Ok(json!(self.service.tokens().await?)),
            (TOKENS_PATH, Method::POST) => {
                let result =
                    self.service.create_token(parse(request).await?, &caller.identity).await;
                let id = result.as_ref().map_or("", |new| new.info.id.as_str());
                audit(caller, "JoinTokenCreate", id, &result);
                Ok(json!(result?))
            }
            (REVOKE_PATH, Method::POST) => {
                let revocation: Revocation = parse(request).await?;
                let (method, key, done) = match &revocation {
                    Revocation::Token(id) => {
                        ("JoinTokenRevoke", id, self.service.revoke_token(id).await)
                    }
                    Revocation::Worker(name) => {
                        ("WorkerRevoke", name, self.service.revoke_worker(name).await)
                    }
                };
                audit(caller, method, key, &done);
                done.map(|()| json!({}))
            }
            (CREDENTIALS_PATH, Method::GET) => Ok(json!(self.service.credentials().await?)),
            (CREDENTIALS_PATH, Method::POST) => {
                let result =
                    self.service.issue_credential(parse(request).await?, &caller.identity).await;
                let key = result.as_ref().map(|new| format!("{} {}", new.info.user, new.info.id));
                audit(caller, "CredentialCreate", &key.unwrap_or_default(), &result);
                Ok(json!(result?))
            }
            (REVOKE_CREDENTIAL_PATH, Method::POST) => {
                let cancels = request.uri().query() == Some(CANCEL_QUERY);
                let presented = caller.certificate.as_ref().map(|cert| cert.serial());
                let leaving = presented.filter(|_| !cancels);

                let id: String = parse(request).await?;
                let done = self.service.revoke_credential(&id, user, leaving).await;
                audit(caller, "CredentialRevoke", &id, &done);
                Ok(json!(done?))
            }
            (DELETE_USER_PATH, Method::POST) => {
                let name: String = parse(request).await?;
                Ok(json!(self.service.delete_user(&name, &caller.identity).await?))
            }
            _ => Err(Refusal::Invalid("unknown method".into())),
        }
    }

    async fn cluster(&self, caller: &Caller) -> Result<ClusterInfo, Refusal> {
        let keyspace = &self.service.keyspace;
        if caller.certificate.as_ref().is_some_and(|cert| is_revoked(keyspace, cert)) {
            return Err(Refusal::Revoked);
        }
        // Every user may list the members.
        let is_user =
            caller.identity.user().is_some_and(|user| keyspace.users().users.contains_key(&**user));
        let endpoints = if is_user { self.service.endpoints() } else { Vec::new() };
        Ok(ClusterInfo { ca: self.service.ca()?, endpoints })
    }

    fn attempts(&self) -> MutexGuard<'_, Attempts> {
        self.attempts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs an attempt to join, within the limit on bad tokens. A dry run (not `is_change`) is
    /// counted and audited only if it fails.
    async fn attempt<T>(
        &self,
        method: &str,
        request: &JoinRequest,
        caller: &Caller,
        is_change: bool,
        join: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let from = source(caller);
        let _guard = self.enroll_lock.lock().await;
        let is_rate_limited = self.attempts().is_rate_limited(from, now_ms());
        let result = if is_rate_limited { Err(Refusal::Paused) } else { join.await };
        let [joined, bad_token, paused, failed] = &self.results;
        match &result {
            Ok(_) if !is_change => return result,
            Ok(_) => joined.inc(),
            Err(Refusal::BadToken(_)) => {
                self.attempts().record_failure(from, now_ms());
                bad_token.inc();
            }
            Err(Refusal::Paused) => paused.inc(),
            Err(_) => failed.inc(),
        }
        audit(caller, method, &format!("{} {}", request.name, request.id), &result);
        result
    }
}
