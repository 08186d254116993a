//! The HTTP API of events, and what the event service needs to know of jobs.

mod cluster;
mod crashes;
mod files;
mod intake;
mod job_logs;
mod log_filter;

pub use cluster::CallMember;
pub use crashes::erase_crash_output;
pub use files::readable_event_files;

use crate::Config;
use http::{Method, Response, StatusCode};
use std::sync::Arc;
use std::time::Duration;
use synod_base::Version;
use synod_event_service::{Events, PEER_PATH};
use synod_events::{DELETE_PATH, Error, QUERY_PATH};
use synod_http::{Body, Caller, Request, Router, read_body, respond};
use synod_jobs_secrets::SecretCache;
use synod_kv_coordination::{JOBS, RequiredAccess};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::KeyPermission;

const PEER_REQUEST_BYTES_MAX: usize = 16 << 20;
/// The time before a new leader's first round, and between its rounds.
const FIRST_ROUND_DELAY: Duration = Duration::from_secs(3);
const ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// Opens the member's store. Blocks.
pub(crate) fn open(
    keyspace: &Keyspace,
    secrets: &SecretCache,
    config: &Config,
) -> Result<Events, String> {
    let cluster = cluster::Member::new(keyspace, secrets, config);
    let opened = Events::open(&config.events, Arc::new(cluster));
    opened.map_err(|e| format!("cannot open the events in {}: {e}", config.events.dir.display()))
}

/// Registers the endpoints, and starts the upkeep.
pub(crate) fn start(router: &mut Router, keyspace: &Keyspace, events: &Events) {
    synod_task::spawn(events.clone().run());
    keyspace.jobs().add(Upkeep { keyspace: keyspace.clone(), events: events.clone() });

    let metrics = events.clone();
    router.register_metrics(move |page| metrics.write_metrics(page));

    let api = Api { keyspace: keyspace.clone(), events: events.clone() };
    let changes_jobs = |_: &Request| RequiredAccess::ApiOrApplication(JOBS, KeyPermission::Write);
    api.route(router, QUERY_PATH, |_| RequiredAccess::READ_OWN_JOBS, Api::query);
    api.route(router, DELETE_PATH, changes_jobs, Api::delete);
    api.route(router, PEER_PATH, |_| RequiredAccess::Root, Api::answer_peer);
    api.route_intake(router);
    api.route_job_logs(router);
}

#[derive(Clone)]
struct Api {
    keyspace: Keyspace,
    events: Events,
}

type Handled = Result<Response<Body>, Error>;

fn refusal(error: Error) -> Response<Body> {
    let status = match error {
        Error::Invalid(_) => StatusCode::BAD_REQUEST,
        Error::Denied(_) => StatusCode::FORBIDDEN,
        Error::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        Error::Unreadable(_) | Error::InDoubt(_) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    respond(status, "text/plain; charset=utf-8", format!("{error}\n"))
}

fn json_response(json: impl Into<Body>) -> Handled {
    Ok(respond(StatusCode::OK, "application/json", json))
}

fn require_post(request: &Request) -> Result<(), Error> {
    match *request.method() {
        Method::POST => Ok(()),
        _ => Err(Error::Invalid("this path takes only POST".into())),
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    synod_task::spawn_blocking(work).await.unwrap_or_else(|e| Err(Error::InDoubt(e.to_string())))
}

fn unavailable(error: impl std::fmt::Display) -> Error {
    Error::Unavailable(error.to_string())
}

impl Api {
    fn route<F: Future<Output = Handled> + Send + 'static>(
        &self,
        router: &mut Router,
        path: &str,
        permission: fn(&Request) -> RequiredAccess,
        handle: fn(Api, Request, Caller) -> F,
    ) {
        let api = self.clone();
        router.route(path, permission, move |request: Request, caller: Caller| {
            let handling = handle(api.clone(), request, caller);
            async move { handling.await.unwrap_or_else(refusal) }
        });
    }

    async fn query(self, request: Request, caller: Caller) -> Handled {
        let application = synod_http::query_param(&request, "for_application");
        let pairs = request.uri().query().unwrap_or_default().split('&');
        let pairs = Vec::from_iter(pairs.filter(|pair| !pair.starts_with("for_application=")));
        let request = synod_events::Request::from_query(&pairs.join("&"))?;

        let answer = match &application {
            Some(name) => {
                self.events.query_application(&caller.identity, (name, 0), request).await?
            }
            None => self.events.query(&caller.identity, request).await?,
        };
        json_response(run_blocking(move || Ok(answer.to_json())).await?)
    }

    async fn delete(self, request: Request, caller: Caller) -> Handled {
        require_post(&request)?;
        let request = synod_events::Request::from_query(request.uri().query().unwrap_or_default())?;

        // The query may quote what is to be forgotten, so it is not logged.
        let deletion = self.events.delete(&caller.identity, request).await;
        let user = caller.identity.user().map(|user| &**user);
        let count = deletion.as_ref().ok().map(|deletion| deletion.deleted);
        let address = caller.address.ip();
        tracing::info!(target: "synod::audit", event = "delete_events", user, %address, count, "a deletion of events was requested");

        json_response(serde_json::json!(deletion?).to_string())
    }

    async fn answer_peer(self, request: Request, _: Caller) -> Handled {
        match read_body(request.into_body(), PEER_REQUEST_BYTES_MAX).await {
            Ok(body) => json_response(self.events.answer_peer(&body).await?),
            Err(reason) => Ok(reason.into()),
        }
    }
}

/// Keeps the bucket within its budget, and converts the log archive.
struct Upkeep {
    keyspace: Keyspace,
    events: Events,
}

impl Upkeep {
    async fn convert_archive(&self) -> Result<(), Error> {
        // Until the version has risen, the cluster can return to a program that reads only segments.
        let version = self.keyspace.handle().cluster_version().version;
        if version <= Version::PREVIOUS || !self.events.has_archive().await? {
            return Ok(());
        }

        let keyspace = self.keyspace.clone();
        let owners = run_blocking(move || intake::RunOwners::read(&keyspace)).await?;
        self.events.convert_archive(Arc::new(move |run: &str| owners.labels_of(run))).await
    }
}

impl LeaderJob for Upkeep {
    const NAME: &'static str = "events";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, cell: MemberHandle) {
        tokio::time::sleep(FIRST_ROUND_DELAY).await;
        loop {
            let version = cell.cluster_version().version;
            if let Err(error) = self.convert_archive().await {
                tracing::warn!(%error, "cannot convert the log archive to events");
            }
            if let Err(error) = self.events.enforce_budget().await {
                tracing::warn!(%error, "cannot keep the events within their limits");
            }

            // The end of an upgrade begins the conversion.
            let deadline = tokio::time::Instant::now() + ROUND_INTERVAL;
            while tokio::time::Instant::now() < deadline
                && cell.cluster_version().version == version
            {
                tokio::time::sleep(FIRST_ROUND_DELAY).await;
            }
        }
    }
}
