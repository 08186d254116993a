//! The HTTP routes of `synod notify`. Only root may use them, because a receiver gets the output of
//! programs, and makes a node connect to any address. `silences.rs`, `records.rs` and `errors.rs` handle
//! the other routes.

use crate::store::StoredReceiver;
use crate::{Service, lock, silences};
use http::{Method, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;
use synod_http::{Body, Caller, Request, Router, read_body, respond};
use synod_jobs::{JobSnapshot, now_ms};
use synod_kv_coordination::{Principal, RequiredAccess};
use synod_kv_services::access::{CallerContext, run_as_caller};
use synod_notify::api::{
    ADD_PATH, AddRequest, AddResponse, ERRORS_PATH, IGNORE_PATH, INCIDENTS_PATH, NameRequest,
    PROBLEMS_PATH, RECEIVERS_PATH, REMOVE_PATH, REPORT_PATH, ReceiverInfo, SILENCE_ADD_PATH,
    SILENCE_REMOVE_PATH, SILENCES_PATH, TEST_PATH,
};
use synod_notify::{Format, Message, Receiver, validate_name};
use synod_tls::audit::Entry;

const REQUEST_BYTES_MAX: usize = 16 << 10;
const RECEIVERS_MAX: usize = 100;

/// A status, and the reason for it.
pub(crate) struct Refusal(pub StatusCode, pub String);

impl From<synod_kv_services::Error> for Refusal {
    fn from(e: synod_kv_services::Error) -> Refusal {
        Refusal(StatusCode::SERVICE_UNAVAILABLE, e.to_string())
    }
}

pub(crate) fn invalid(reason: String) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, reason)
}

pub(crate) fn conflict(reason: String) -> Refusal {
    Refusal(StatusCode::CONFLICT, reason)
}

pub(crate) fn route(router: &mut Router, service: Arc<Service>) {
    let api = move |request: Request, caller: Caller| {
        let service = service.clone();
        let member = CallerContext::new(Principal::Member, Some(caller.address.ip()));
        run_as_caller(member, async move { to_response(service.handle(request, &caller).await) })
    };
    router.route(RECEIVERS_PATH, |_| RequiredAccess::Root, api.clone());
    router.route(INCIDENTS_PATH, |_| RequiredAccess::READ_OWN_DIAGNOSIS, api.clone());
    router.route(PROBLEMS_PATH, |_| RequiredAccess::User, api.clone());
    router.route(ERRORS_PATH, silences::permission, api.clone());
    router.route(SILENCES_PATH, silences::permission, api);
}

fn to_response(result: Result<Value, Refusal>) -> Response<Body> {
    match result {
        Ok(value) => respond(StatusCode::OK, "application/json", value.to_string()),
        Err(Refusal(status, reason)) => respond(status, "text/plain; charset=utf-8", reason + "\n"),
    }
}

pub(crate) async fn parse<T: DeserializeOwned>(request: Request) -> Result<T, Refusal> {
    let body = read_body(request.into_body(), REQUEST_BYTES_MAX).await.ok();
    // The parser's error could quote the URL.
    let parsed = body.and_then(|body| serde_json::from_slice(&body).ok());
    parsed.ok_or_else(|| {
        invalid(format!("the request is invalid, or has over {REQUEST_BYTES_MAX} bytes"))
    })
}

pub(crate) fn audit(caller: &Caller, method: &str, name: &str) {
    let user = caller.identity.user().map(|user| &**user);
    let address = Some(caller.address.ip());
    Entry { user, address, method, key: Some(name), code: "OK" }.log_change();
}

impl Service {
    async fn handle(self: Arc<Self>, request: Request, caller: &Caller) -> Result<Value, Refusal> {
        let path = request.uri().path().to_owned();
        let method = request.method().clone();
        match (path.as_str(), method) {
            (RECEIVERS_PATH, Method::GET) => {
                let infos: Result<Vec<_>, _> =
                    self.receivers().await?.iter().map(|one| self.info(one)).collect();
                Ok(json!(infos?))
            }
            (ADD_PATH, Method::POST) => {
                let response = self.add(parse(request).await?).await?;
                if response.added {
                    audit(caller, "ReceiverAdd", &response.receiver.name);
                }
                Ok(json!(response))
            }
            (TEST_PATH, Method::POST) => {
                let stored = self.find(parse(request).await?).await?;
                let receiver = stored.receiver.map_err(conflict)?;
                let result = self.test(&stored.name, &receiver).await;
                self.transport.count_attempt(&stored.name, &receiver, result.is_ok());
                result.map(|()| json!({ "name": stored.name, "delivered": true }))
            }
            (REMOVE_PATH, Method::POST) => {
                let stored = self.find(parse(request).await?).await?;
                if !self.store.remove(&stored).await? {
                    return Err(conflict(format!(
                        "{} was changed concurrently: try again",
                        stored.name
                    )));
                }
                audit(caller, "ReceiverRemove", &stored.name);
                Ok(json!({ "name": stored.name, "removed": true }))
            }
            (REPORT_PATH, Method::GET) => Ok(json!(*lock(&self.report))),
            (INCIDENTS_PATH, Method::GET) => self.list_incidents(request, caller).await,
            (PROBLEMS_PATH, Method::GET) => Ok(json!(self.list_problems(caller).await?)),
            (ERRORS_PATH, Method::GET) => self.list_errors(caller).await,
            (IGNORE_PATH, Method::POST) => self.ignore_error(request, caller).await,
            (SILENCES_PATH, Method::GET) => self.list_silences(caller).await,
            (SILENCE_ADD_PATH, Method::POST) => self.add_silence(request, caller).await,
            (SILENCE_REMOVE_PATH, Method::POST) => self.remove_silence(request, caller).await,
            _ => Err(Refusal(StatusCode::NOT_FOUND, "no such path or method".into())),
        }
    }

    async fn receivers(&self) -> Result<Vec<StoredReceiver>, Refusal> {
        self.store.0.barrier().await?;
        Ok(self.store.receivers()?)
    }

    async fn find(&self, NameRequest { name }: NameRequest) -> Result<StoredReceiver, Refusal> {
        validate_name(&name).map_err(invalid)?;
        let found = self.receivers().await?.into_iter().find(|stored| stored.name == name);
        found.ok_or_else(|| {
            conflict(format!("there is no receiver {name}; see `synod notify list`"))
        })
    }

    fn info(&self, stored: &StoredReceiver) -> Result<ReceiverInfo, Refusal> {
        let name = stored.name.clone();
        let ledger = self.store.ledger(&stored.name)?;
        Ok(match &stored.receiver {
            Ok(receiver) => ReceiverInfo {
                firing: ledger.firing(),
                error: ledger.error,
                ..describe(name, receiver)
            },
            Err(error) => {
                ReceiverInfo { name, error: Some(error.clone()), ..ReceiverInfo::default() }
            }
        })
    }

    async fn test(&self, name: &str, receiver: &Receiver) -> Result<(), Refusal> {
        if self.is_rehearsal().map_err(|e| Refusal(StatusCode::SERVICE_UNAVAILABLE, e))? {
            let reason = "this cluster is a rehearsal, and sends no messages";
            return Err(Refusal(StatusCode::CONFLICT, reason.into()));
        }
        let message = Message::test(name, receiver.application.as_deref(), now_ms());
        self.transport.send(receiver, &message).await.map_err(|failure| {
            let host = receiver.host();
            let reason = failure.reason;
            let mut reason = format!("the test message to {host} was not delivered: {reason}");
            if failure.is_rejected && receiver.format != Format::Mail {
                reason += &format!(
                    "\nit was sent in the format {}; --format chooses another",
                    receiver.format
                );
            }
            Refusal(StatusCode::BAD_GATEWAY, reason)
        })
    }

    async fn add(&self, request: AddRequest) -> Result<AddResponse, Refusal> {
        let AddRequest { name, url, format, application, console_url, period_s, weekly, skip_test } =
            request;
        let format = format.unwrap_or_else(|| Format::detect(&url));
        let receiver = Receiver {
            url,
            format,
            application,
            added_ms: now_ms(),
            console_url,
            period_s,
            weekly,
        };
        validate_name(&name).and_then(|()| receiver.validate()).map_err(invalid)?;
        if let Some(application) = &receiver.application {
            synod_jobs_placement::validate_name("application", application).map_err(invalid)?;
        }
        let taken = || {
            conflict(format!(
                "another receiver is named {name}: remove it first, with {}",
                synod_advice::notify_remove(&name)
            ))
        };
        let existing = self.receivers().await?;
        if let Some(stored) = existing.iter().find(|stored| stored.name == name) {
            let is_same =
                |old: &Receiver| *old == Receiver { added_ms: old.added_ms, ..receiver.clone() };
            return match stored.receiver.as_ref().is_ok_and(is_same) {
                true => Ok(AddResponse {
                    receiver: self.info(stored)?,
                    added: false,
                    warnings: Vec::new(),
                }),
                false => Err(taken()),
            };
        }
        if existing.len() >= RECEIVERS_MAX {
            return Err(conflict(format!("the limit of {RECEIVERS_MAX} receivers is reached")));
        }
        if !skip_test {
            let not_added =
                |Refusal(status, reason)| Refusal(status, format!("nothing was added: {reason}"));
            self.test(&name, &receiver).await.map_err(not_added)?;
        }
        if !self.store.add(&name, &receiver).await? {
            return Err(taken());
        }
        let warnings = self.warnings(&receiver).await;
        Ok(AddResponse { receiver: describe(name, &receiver), added: true, warnings })
    }

    pub(crate) async fn jobs(&self) -> Arc<JobSnapshot> {
        let read = self.config.jobs;
        let cell = self.store.0.handle().clone();
        synod_task::spawn_blocking(move || read(&cell)).await.ok().flatten().unwrap_or_default()
    }

    async fn warnings(&self, receiver: &Receiver) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.store.seals() {
            warnings.push("the URL is stored in clear text, because sealing (encryption of secrets) is not enabled".into());
        }
        if let Some(application) = &receiver.application {
            let view = self.jobs().await;
            let mut jobs = view.jobs.values();
            if !jobs.any(|stored| stored.record.job.application_name() == application) {
                warnings.push(format!("the application {application} has no services or jobs yet"));
            }
        }
        warnings
    }
}

fn describe(name: String, receiver: &Receiver) -> ReceiverInfo {
    ReceiverInfo {
        name,
        format: Some(receiver.format),
        host: Some(receiver.host().to_owned()),
        application: receiver.application.clone(),
        console_url: receiver.console_url.clone(),
        period_s: receiver.heartbeat_s(),
        weekly: receiver.weekly,
        ..ReceiverInfo::default()
    }
}
