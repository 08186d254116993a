//! The job API: `POST /synod/v1/job/METHOD`, with JSON in both directions.

use crate::Config;
use crate::access::{self, Permissions};
use crate::confirmations::Confirmations;
use crate::masking::Masking;
use crate::replica::{Replica, unavailable};
use crate::spec::{complete_spec, read_request};
use http::{Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use synod_changes::routes::{SetCertificate, SetRoutes};
use synod_facts::{ErrorKind, KeyspaceError};
use synod_http::{Body, Caller, IdleTime, InProcess, Request, Router, read_body, respond};
use synod_jobs::api::methods::*;
use synod_jobs::api::{CURRENT_FORM_PARAMETER, Form};
use synod_jobs::api::{Empty, ErrorResponse, JOB_API_PATH, PingResponse};
use synod_jobs::{JobChange, JobError};
use synod_jobs_secrets::SecretCache;
use synod_kv_coordination::{ErrorCode, RequiredAccess};
use synod_kv_services::{Error, Keyspace};

/// Maximum size of a request, bytes.
pub(super) const REQUEST_BYTES_MAX: usize = 2 << 20;

/// A node's job API.
#[derive(Clone)]
pub struct JobApi {
    pub(super) keyspace: Keyspace,
    pub(super) secrets: SecretCache,
    pub events: synod_event_service::Events,
    /// The authority that signed the certificate of the image registry.
    pub(super) registry_ca: Option<PathBuf>,
    /// How to reach the nodes and workers that keep output.
    pub(super) output_access: synod_client::Access,
    /// In-process connection to the APIs, set once the listeners are open.
    pub(super) in_process: Arc<OnceLock<InProcess>>,
    pub(super) open_bucket: crate::OpenBucket,
    pub(super) series_of: crate::SeriesOf,
    pub(super) abilities: synod_jobs::model::volumes::operations::Abilities,
    pub(super) backup_max_age_s: u64,
    pub(super) schemas: Arc<[synod_facts::Schema]>,
}

/// Converts an error of the keyspace.
pub(super) fn job_error(error: Error) -> JobError {
    match error {
        Error::Denied => JobError::Denied(
            "none of the user's roles may write the keys that store this job".into(),
        ),
        Error::MissingPermission(_) => JobError::refused(ErrorKind::Denied, error.to_string()),
        Error::Learner => unavailable(error.to_string()),
        _ if matches!(error.kind(), ErrorCode::Unavailable | ErrorCode::DeadlineExceeded) => {
            unavailable(error.to_string())
        }
        _ => JobError::Invalid(error.to_string()),
    }
}

pub(super) fn parse<T: DeserializeOwned>(request: Value) -> Result<T, JobError> {
    serde_json::from_value(request).map_err(|e| JobError::Invalid(format!("invalid request: {e}")))
}

pub(super) fn error_response(error: &JobError) -> Response<Body> {
    if let JobError::Cluster(KeyspaceError::Unavailable(reason)) = error {
        return respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{reason}\n"));
    }
    let (status, body) = ErrorResponse::new(error);
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
    respond(status, "application/json", json!(body).to_string())
}

fn permission(_: &Request) -> RequiredAccess {
    RequiredAccess::User
}

/// The parameters in a request's URL.
#[derive(Default)]
struct Query {
    batch: u64,
    form: Form,
    confirmations: Confirmations,
}

impl Query {
    fn parse(text: &str) -> Query {
        let mut query = Query::default();
        for (name, value) in text.split('&').filter_map(|pair| pair.split_once('=')) {
            match name {
                "batch" => query.batch = value.parse().unwrap_or(0),
                CURRENT_FORM_PARAMETER => query.form = Form::Current,
                _ => query.confirmations.add(name, value),
            }
        }
        query
    }
}

/// Matches a method's name. Each arm gets the method's request, and must yield its response.
macro_rules! match_method {
    ($name:ident, $json:ident; $($method:ident($request:pat) => $response:expr,)*) => {
        match $name {
            $($method::NAME => {
                let $request = parse::<<$method as Method>::Request>($json)?;
                let response: <$method as Method>::Response = $response;
                Ok(json!(response))
            })*
            other => {
                let reason = format!("the job API has no method {other:?}");
                Err(JobError::refused(ErrorKind::UnknownMethod, reason))
            }
        }
    };
}

impl JobApi {
    /// Registers the API.
    pub(crate) fn route(
        router: &mut Router,
        keyspace: &Keyspace,
        config: &Config,
    ) -> Result<JobApi, String> {
        let authorities = &config.authorities;
        let registry_ca = authorities.iter().find(|file| !file.as_os_str().is_empty()).cloned();
        let secrets = SecretCache::new(keyspace);
        let api = JobApi {
            keyspace: keyspace.clone(),
            events: crate::events::open(keyspace, &secrets, config)?,
            secrets,
            registry_ca,
            output_access: super::logs::output_access(config),
            in_process: Arc::default(),
            open_bucket: config.open_bucket.clone(),
            series_of: config.series_of.clone(),
            abilities: config.operations,
            backup_max_age_s: config.backup_max_age_s,
            schemas: config.schemas.as_slice().into(),
        };
        let shared = api.clone();
        router.route(JOB_API_PATH, permission, move |request: Request, caller: Caller| {
            shared.clone().handle(request, caller)
        });
        Ok(api)
    }

    /// Connects the API to the node's other APIs, through which it finds images.
    pub fn connect(&self, in_process: InProcess) {
        let _ = self.in_process.set(in_process);
    }

    async fn handle(self, request: Request, caller: Caller) -> Response<Body> {
        let (head, body) = request.into_parts();
        let method = head.uri.path().strip_prefix(JOB_API_PATH).unwrap_or_default();
        let is_release = method == Release::NAME;
        let limit = if is_release { crate::releases::REQUEST_BYTES_MAX } else { REQUEST_BYTES_MAX };
        let body = match read_body(body, limit).await {
            Ok(body) => body,
            Err(e) => return e.into(),
        };
        if head.method != http::Method::POST {
            return error_response(&JobError::Invalid(
                "the job API accepts only POST requests".into(),
            ));
        }
        let request = match read_request(&body) {
            Ok(request) => request,
            Err(error) => return error_response(&error),
        };
        let name = request["name"]
            .as_str()
            .or(request["job"]["name"].as_str())
            .or(request["application"].as_str());
        let name = name.unwrap_or_default().to_owned();
        let started = Instant::now();
        let waits = request["wait_ms"].as_u64() > Some(0);
        let query = Query::parse(head.uri.query().unwrap_or_default());
        let mut response = match self.dispatch(method, request, query, &caller).await {
            Ok(json) => respond(StatusCode::OK, "application/json", json.to_string()),
            Err(error) => {
                if matches!(error, JobError::Denied(_)) {
                    access::log_denied(&caller, head.uri.path(), &name);
                }
                error_response(&error)
            }
        };
        if waits {
            response.extensions_mut().insert(IdleTime(started.elapsed()));
        }
        response
    }

    async fn dispatch(
        &self,
        method: &str,
        mut request: Value,
        Query { batch, form, confirmations }: Query,
        caller: &Caller,
    ) -> Result<Value, JobError> {
        let masking = Masking::take_from(&mut request, method)?;

        if let Some(spec) = request.get_mut("job") {
            complete_spec(spec)?;
        }
        let services = request.pointer_mut("/intent/deploy/services").and_then(Value::as_array_mut);
        let specs = services.into_iter().flatten().filter_map(|service| service.get_mut("spec"));
        specs.filter(|spec| !spec.is_null()).try_for_each(complete_spec)?;
        let specs = request.pointer_mut("/intent/update/services").and_then(Value::as_array_mut);
        specs.into_iter().flatten().try_for_each(complete_spec)?;

        self.keyspace.barrier().await.map_err(job_error)?;
        let request = self.restore_hidden(request, caller).await?;
        self.check_confirmed((method, &request), confirmations, caller).await?;

        if CHANGES.contains(&method) {
            let change: JobChange = parse(json!({ method: request }))?;
            if matches!(change, JobChange::Deploy { .. } | JobChange::Revert { .. }) {
                self.await_upgrade().await?;
            }
            return Ok(json!(self.change(change, batch, caller).await?));
        }

        let response = self.answer(method, request, form, caller).await?;
        match masking {
            Some(masking) => self.mask(masking, response).await,
            None => Ok(response),
        }
    }

    async fn answer(
        &self,
        method: &str,
        json: Value,
        form: Form,
        caller: &Caller,
    ) -> Result<Value, JobError> {
        match_method! { method, json;
            Ping(_) => self.ping(caller),
            Read(request) => self.read(request, form, caller).await?,
            Get(request) => self.get(request, caller).await?,
            List(request) => self.list(request, caller).await?,
            Output(request) => self.output(request, caller).await?,
            Plan(request) => self.plan(request, caller).await?,
            Image(request) => self.image(request, caller).await?,
            Applications(request) => self.applications(request, caller).await?,
            History(query) => self.history(query, caller).await?,
            DiscardRecord(request) => self.discard_record(request, caller).await?,

            Confirm(_) => Empty {},
            Release(request) => self.release(request, caller).await?,
            Releases(request) => self.releases(request, caller).await?,
            ForgetReleases(request) => self.forget_releases(request, caller).await?,

            Operate(request) => self.operate(request, caller).await?,
            Operations(query) => self.operations(query, caller).await?,
            CancelOperation(query) => self.cancel_operation(query, caller).await?,
            OpenSaved(saved) => self.open_saved(saved, caller)?,

            Remedies(request) => self.remedies(request, caller).await?,
            PauseRemedies(request) => self.pause_remedies(request, caller).await?,

            Routes(_) => self.routes(caller).await?,
            SetRoutes(changes) => self.change_routes(changes, caller).await?,
            SetCertificate(request) => self.set_certificate(request, caller).await?,
            ProbeRoutes(request) => self.probe_routes(request, caller).await?,
            BalancerPorts(_) => self.balancer_ports(caller).await?,
            LaggingBalancers(request) => self.lagging_balancers(request, caller).await?,
        }
    }

    fn ping(&self, caller: &Caller) -> PingResponse {
        let users = self.keyspace.users();
        let permissions = Permissions { users: &users, principal: &caller.identity };
        PingResponse {
            reads_all_images: permissions.reads_all_images(),
            is_confined: permissions.is_confined(),
            is_upgraded: self.is_upgraded(),
        }
    }

    /// Runs `work` on a blocking thread, with the latest state and the caller's current
    /// permissions.
    pub(super) async fn with_state<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce(&Replica, Permissions<'_>) -> Result<T, JobError> + Send + 'static,
    ) -> Result<T, JobError> {
        let keyspace = self.keyspace.clone();
        let principal = caller.identity.clone();
        let work = move || {
            let users = keyspace.users();
            work(
                &Replica::seen_by(&keyspace, &principal),
                Permissions { users: &users, principal: &principal },
            )
        };
        self.keyspace.run_blocking(work).await.map_err(job_error)?
    }
}
