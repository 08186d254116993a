//! The gateway through which a database's pgBackRest reaches its archive, as an S3 bucket.
//!
//! A container comes through its names for etcd's API, and so with its application's certificate.
//!
//! **Invariants**
//! - A request stays within one service's archive, and needs the rights on its application's keys.
//! - The target's credentials and the encryption key stay in the node.
//! - A rehearsal writes and deletes nothing.

mod lag;
mod quota;
mod s3;

pub(crate) use lag::{Archived, databases, forget_removed, lacks_base};
pub use lag::{METRICS, stalled};

use crate::status::{read_key, read_record};
use crate::{Config, identity};
use http::{Response, StatusCode};
use s3::{Call, Operation};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_backup::audit::{AUDIT_KEY, Audit};
use synod_backup::status::REHEARSAL_KEY;
use synod_backup::wal_archive::{BaseKind, Mark, PART_BYTES_MAX, Series, Tail, WalArchive};
use synod_backup::{BackupError, BackupKey, CLOCK_SKEW_MAX_MS, Repository, Target};
use synod_http::{Body, Caller, Request, Router, drain_body, read_body, respond};
use synod_jobs_client::now_ms;
use synod_jobs_records::etcd_prefix;
use synod_kv_coordination::{RequiredAccess, prefix_range};
use synod_kv_services::Keyspace;
use synod_kv_services::access::{AuthAction, authorize_caller};
use synod_kv_state::KeyPermission;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const PATH: &str = "/synod-archive";
/// A database that runs the previous version's `deploy/postgres.yaml` sends no tails without this answer.
const ENROLLED: &str = r#"{"append_only":true}"#;
/// The most requests that use the target at once, in all and for one application. Each may hold
/// two copies of a part in memory.
const REQUESTS_MAX: usize = 12;
const APPLICATION_REQUESTS_MAX: usize = 4;
/// How long a request waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest body that is not a file.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

type Refusal = (StatusCode, String);
/// A request's share of the two limits.
type Turn = [OwnedSemaphorePermit; 2];

fn unavailable(reason: impl ToString) -> Refusal {
    (StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
}

fn invalid(reason: impl ToString) -> Refusal {
    (StatusCode::BAD_REQUEST, reason.to_string())
}

struct Gateway {
    /// The series of each service, and the time of its latest mark after the last report to this node.
    anchors: Mutex<BTreeMap<String, (String, Option<u64>)>>,
    config: Config,
    keyspace: Keyspace,
    /// Opened on first use, and again after an error.
    repository: Mutex<Option<Repository>>,
    quota: quota::Quota,
    turns: Arc<Semaphore>,
    application_turns: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

/// Registers the gateway and its metrics. A node without a backup target answers 404.
pub fn route(router: &mut Router, config: Config, keyspace: &Keyspace) {
    let permission = |_: &Request| RequiredAccess::User;
    // A database keeps its WAL until every node has answered 404. Without a route, only root
    // would get that answer.
    if config.target.is_empty() {
        router.route(PATH, permission, |request: Request, _: Caller| async {
            drain_body(request.into_body()).await;
            s3::refuse((StatusCode::NOT_FOUND, "this node has no backup target".into()))
        });
        return;
    }

    let handle = keyspace.handle().clone();
    router.register_metrics(move |page| lag::write_metrics(&handle, page));
    let gateway = Arc::new(Gateway {
        quota: quota::Quota::new(config.archive_bytes),
        config,
        keyspace: keyspace.clone(),
        anchors: Mutex::default(),
        repository: Mutex::default(),
        turns: Arc::new(Semaphore::new(REQUESTS_MAX)),
        application_turns: Mutex::default(),
    });
    router.route(PATH, permission, move |request: Request, caller: Caller| {
        let answer = gateway.clone().handle(request, caller);
        async { answer.await.unwrap_or_else(s3::refuse) }
    });
}

impl Gateway {
    /// Returns a service's application, if the caller may use its archive.
    fn authorize(&self, service: &str, caller: &Caller) -> Result<String, Refusal> {
        let denied = || (StatusCode::FORBIDDEN, format!("you have no database {service:?}"));
        let record = lag::database(self.keyspace.handle(), service).map_err(unavailable)?;
        let application = record.ok_or_else(denied)?.job.application_name().to_owned();
        let keys = prefix_range(etcd_prefix(&application).as_bytes());
        let users = self.keyspace.users();
        let from = Some(caller.address.ip());
        for permission in [KeyPermission::Read, KeyPermission::Write] {
            let action = AuthAction::Keys(&keys, permission);
            authorize_caller(&users, &caller.identity, from, Some(PATH), action)
                .map_err(|_| denied())?;
        }
        Ok(application)
    }

    /// Returns how far back a database's user wants to restore, or 0 if the service does not say.
    fn archive_days(&self, service: &str) -> Result<u32, BackupError> {
        let record = lag::database(self.keyspace.handle(), service).map_err(BackupError::Local)?;
        let record = record.ok_or_else(|| BackupError::Local(format!("{service} is gone")))?;

        // A deployment refuses a value that cannot be read. One that is already stored keeps everything.
        Ok(record.job.archive_days().map_or(u32::MAX, Option::unwrap_or_default))
    }

    /// Refuses the series of an earlier service with this name, which may have been another team's. A
    /// service that has taken over its keys continues its series.
    fn check_series(&self, application: &str, call: &Call) -> Result<(), Refusal> {
        let read = |key| lag::read(self.keyspace.handle(), key).map_err(unavailable);
        let revision = call.series.split('-').next().and_then(|text| text.parse::<i64>().ok());
        let job = read(synod_jobs_records::state::keys::job(&call.service))?;
        let current = read(format!("{}db/initialize", etcd_prefix(application)))?;
        let is_own = job.is_some_and(|job| revision > Some(job.create_revision))
            || current.is_some_and(|key| revision == Some(key.mod_revision));
        is_own
            .then_some(())
            .ok_or((StatusCode::FORBIDDEN, "this is an earlier service's archive".into()))
    }

    async fn take_turn(&self, application: &str) -> Result<Turn, Refusal> {
        let own = {
            let mut all = self.application_turns.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, turns| Arc::strong_count(turns) > 1);
            let new = || Arc::new(Semaphore::new(APPLICATION_REQUESTS_MAX));
            all.entry(application.into()).or_insert_with(new).clone()
        };
        let both = async {
            Some([own.acquire_owned().await.ok()?, self.turns.clone().acquire_owned().await.ok()?])
        };
        let turn = tokio::time::timeout(QUEUE_TIMEOUT, both).await.ok().flatten();
        turn.ok_or_else(|| unavailable("earlier requests still wait for the backup target"))
    }

    fn open(&self) -> Result<Repository, BackupError> {
        let mut opened = self.repository.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(repository) = &*opened {
            return Ok(repository.clone());
        }
        let report = |error: &str| tracing::warn!(error, "a WAL archive waits for its target");
        let target = Target::parse(&self.config.target, |name| std::env::var(name).ok(), report);
        let key = BackupKey::read(&self.config.key_file)?;
        Ok(opened.insert(Repository::open(target.map_err(BackupError::Local)?, key)?).clone())
    }

    /// Returns the label of a base backup whose files the audit has missed.
    fn lost_base(&self, service: &str) -> Option<String> {
        let audit: Audit = read_record(self.keyspace.handle(), AUDIT_KEY)?;
        Some(audit.archives.get(service)?.open_loss()?.name.clone())
    }

    fn set_anchor(&self, call: &Call, time_ms: Option<u64>) {
        let mut anchors = self.anchors.lock().unwrap_or_else(PoisonError::into_inner);
        if !anchors.contains_key(&call.service) {
            let handle = self.keyspace.handle();
            anchors.retain(|service, _| !matches!(lag::database(handle, service), Ok(None)));
        }

        anchors.insert(call.service.clone(), (call.series.clone(), time_ms));
    }

    /// Returns whether a tail continues what this process has last seen in the target. Storing a tail
    /// reads nothing, so after a change of the target or the key it would promise moments without a base.
    fn has_anchor(&self, call: &Call, tail: &Tail) -> bool {
        let wanted = (call.series.clone(), Some(tail.anchor.time_ms));
        let anchors = self.anchors.lock().unwrap_or_else(PoisonError::into_inner);
        anchors.get(&call.service) == Some(&wanted) && self.lost_base(&call.service).is_none()
    }

    /// An error of the target may show its address and account, so only the log has it.
    fn refusal(&self, service: &str, error: BackupError) -> Refusal {
        match error {
            BackupError::NotFound(_) => (StatusCode::NOT_FOUND, "no such file".into()),
            BackupError::Unsupported(reason) => invalid(reason),
            error => {
                tracing::warn!(service, %error, "cannot use a database's WAL archive");
                self.repository.lock().unwrap_or_else(PoisonError::into_inner).take();
                unavailable(format!("the backup target fails: see the log of {}", self.config.name))
            }
        }
    }

    async fn handle(
        self: Arc<Self>,
        request: Request,
        caller: Caller,
    ) -> Result<Response<Body>, Refusal> {
        let (head, body) = request.into_parts();
        // A file is read only when it is its turn.
        let (message, file) = match head.method == http::Method::PUT {
            true => (Default::default(), Some(body)),
            false => (read_body(body, MESSAGE_BYTES_MAX).await.map_err(invalid)?, None),
        };
        let call = Call::parse(&head, &message);
        let call = call.ok_or_else(|| invalid("an archive does not support this request"))?;
        // This also brings the node's replica up to date.
        let cluster = identity::cluster_id(&self.keyspace).await.map_err(unavailable)?;
        let service = call.service.clone();
        let application = self.authorize(&call.service, &caller)?;
        let rehearsal = read_key(self.keyspace.handle(), REHEARSAL_KEY).map_err(unavailable)?;
        if rehearsal.is_some() && !call.operation.is_read() {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "a rehearsal archives nothing".into()));
        }
        if call.operation == Operation::Enroll {
            lag::record(&self.keyspace, &service, None).await;
            return Ok(respond(StatusCode::OK, "application/json", ENROLLED));
        }
        self.check_series(&application, &call)?;
        let turn = self.take_turn(&application).await?;
        let content: Vec<u8> = match file {
            Some(body) => read_body(body, PART_BYTES_MAX).await.map_err(invalid)?.into(),
            None if call.operation.stores_file() => message.to_vec(),
            None => Vec::new(),
        };
        let is_report = matches!(call.operation, Operation::Report(_));
        let gateway = self.clone();
        let work = synod_task::spawn_blocking(move || {
            let done = gateway.open().and_then(|repository| {
                let archive = WalArchive::new(&repository, &cluster, &application, &call.service)?;
                let mut series = archive.series(&call.series)?;
                series.is_append_only = true;
                if call.operation.stores_file() {
                    let bytes = content.len() as u64;
                    let measure = || archive.application_bytes(now_ms());
                    gateway.quota.admit(&application, bytes, now_ms(), measure)?;
                }
                match &call.operation {
                    Operation::Report(mark) => {
                        let lost_base = gateway.lost_base(&call.service);
                        let done = gateway
                            .archive_days(&call.service)
                            .and_then(|days| series.set_retention(days))
                            .and_then(|()| report(series, *mark, lost_base, turn));
                        gateway.set_anchor(&call, done.as_ref().ok().and_then(|(_, ms)| *ms));
                        done
                    }
                    Operation::Extend(tail) if !gateway.has_anchor(&call, tail) => {
                        Err(BackupError::Unsupported("a report must come first".into()))
                    }
                    Operation::Extend(tail) => extend(&series, tail, content),
                    _ => Ok((call.run(&series, content, turn)?, None)),
                }
            });
            done.map_err(|error| gateway.refusal(&call.service, error))
        });
        let (response, until_ms) = work.await.map_err(unavailable)??;
        if until_ms.is_some() {
            lag::record(&self.keyspace, &service, until_ms).await;
        } else if is_report {
            lag::record_missing_base(&self.keyspace, &service).await;
        }
        Ok(response)
    }
}

fn check_clock(mark: Mark) -> Result<(), BackupError> {
    if mark.time_ms > now_ms() + CLOCK_SKEW_MAX_MS {
        return Err(BackupError::Unsupported("the database's clock is ahead of the node's".into()));
    }
    Ok(())
}

/// Stores a tail. Also returns the latest time that can be restored.
fn extend(
    series: &Series,
    tail: &Tail,
    message: Vec<u8>,
) -> Result<(Response<Body>, Option<u64>), BackupError> {
    check_clock(tail.mark)?;
    series.put_tail(tail, message)?;
    Ok((respond(StatusCode::OK, "application/json", "{}"), Some(tail.mark.time_ms)))
}

/// Takes a primary's report. Also returns the latest time that can be restored.
fn report(
    series: Series,
    mark: Option<Mark>,
    lost_base: Option<String>,
    turn: Turn,
) -> Result<(Response<Body>, Option<u64>), BackupError> {
    static EXPIRY: Semaphore = Semaphore::const_new(1);
    mark.map_or(Ok(()), check_clock)?;

    // This status makes the database begin another series, and leaves this one to a repair.
    if lost_base.is_some() && series.is_ruined()? {
        return Ok((
            s3::refuse((StatusCode::GONE, "the archive's catalog is damaged".into())),
            None,
        ));
    }

    let mut progress = series.advance(mark, now_ms())?;

    // A differential backup might build on the files that are gone.
    if let Some(label) = lost_base
        && series.ends_with_base(&label)?
    {
        progress.due = Some(BaseKind::Full);
    }

    // A base backup is due once a day, which is often enough for this too.
    if progress.due.is_some()
        && let Ok(permit) = EXPIRY.try_acquire()
    {
        synod_task::spawn_blocking(move || {
            let _held = (permit, turn);
            if let Err(error) = series
                .expire_predecessors(synod_clock::expiry_time_ms(synod_clock::PROBATION_MAX_MS))
            {
                tracing::warn!(%error, "cannot delete the archive of a database's replaced data");
            }
            if let Err(error) = series.expire_tails().and(series.trim_editions()) {
                tracing::warn!(%error, "cannot delete the superseded files of a WAL archive");
            }
        });
    }
    let json = serde_json::json!(progress).to_string();
    Ok((respond(StatusCode::OK, "application/json", json), progress.until_ms))
}
