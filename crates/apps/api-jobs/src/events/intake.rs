//! Takes in the output of workers and the requests of balancers, and decides whose they are.
//!
//! **Invariant**: events that arrive late never pass to a later job of the same name, unless that job
//! has also inherited a route from their time.

use super::{Api, Handled, require_post, run_blocking, unavailable};
use crate::replica::Replica;
use crate::tickets::query_param;
use bytes::Bytes;
use http::StatusCode;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_api_records::routes::{NO_ROUTE_REVISION, RouteTarget};
use synod_event_service::{archive, requests};
use synod_events::{
    Batch, Block, Dropped, Error, INGEST_PATH, Kind, Labels, REQUESTS_PATH, Row, label, millis,
};
use synod_http::{Body, Caller, Request, Router, read_body, respond};
use synod_jobs::logs::{ACCESS_SUFFIX, parse_run};
use synod_jobs::{DEFAULT_APPLICATION, JobSnapshot, Scope, Visibility};
use synod_jobs_output::job_labels;
use synod_kv_coordination::{ROUTES, RequiredAccess, prefix_range};
use synod_kv_services::Keyspace;

/// Maximum routes, and bytes of them, that are read.
const ROUTES_MAX: usize = 100_000;
const ROUTE_BYTES_MAX: usize = 64 << 20;

/// Finds the owners of runs whose lines do not say whose they are.
pub(super) struct RunOwners(Arc<JobSnapshot>);

impl RunOwners {
    /// Reads all jobs from this node's replica. Blocks.
    pub fn read(keyspace: &Keyspace) -> Result<RunOwners, Error> {
        let view = Replica::from_keyspace(keyspace).view(&Scope::All, Visibility::All);
        view.map(RunOwners).map_err(unavailable)
    }

    /// A run that is older than its job's record may have been another application's, so it is no
    /// team's.
    pub fn labels_of(&self, run: &str) -> Labels {
        let (job, task) = parse_run(run).unwrap_or((run, 0));
        let token = run.rsplit('.').next().and_then(|token| token.parse::<i64>().ok());

        let stored = self.0.jobs.get(job).filter(|stored| token > Some(stored.created));
        let owner =
            stored.map_or(DEFAULT_APPLICATION, |stored| stored.record.job.application_name());

        let mut labels = job_labels(job, owner);
        labels.insert(label::RUN.into(), run.into());
        labels.insert(label::INSTANCE.into(), task.to_string());
        labels
    }
}

/// Returns the revision that has created a job's oldest route.
fn oldest_route(keyspace: &Keyspace, job: &str) -> Result<i64, Error> {
    let range = prefix_range(ROUTES.as_bytes());
    let routes = keyspace.handle().published().page(&range, ROUTES_MAX, ROUTE_BYTES_MAX);

    let own = routes.map_err(unavailable)?.into_iter().filter(|route| {
        synod_facts::if_readable::<RouteTarget>(&route.value).is_some_and(|to| to.service == job)
    });
    Ok(own.map(|route| route.create_revision).min().unwrap_or(i64::MAX))
}

/// Returns the release that an instance, `NUMBER@NODE`, ran at a time, if the records still say so.
fn release_at(view: &JobSnapshot, job: &str, instance: &str, time_ms: u64) -> Option<u64> {
    let (number, node) = instance.split_once('@')?;
    let number: u32 = number.parse().ok()?;

    let grant = view.grants.get(&(node.to_owned(), job.to_owned(), number));
    let current =
        grant.filter(|grant| grant.record.since_ms <= time_ms).map(|grant| grant.record.version);
    let earlier = || {
        let mut attempts = view.task(job, number)?.attempts.iter();
        attempts.find(|run| run.node == node && run.at_ms >= time_ms).map(|run| run.version)
    };
    view.jobs.get(job)?.record.release_of(current.or_else(earlier)?)
}

/// A balancer's records of one service.
struct Records {
    service: String,
    /// Names the balancer's process, or is empty.
    sender: String,
    /// The position of the first record among all that it has for the service.
    offset: u64,
    bytes: Bytes,
}

impl Records {
    /// Returns no events unless the service is a job, because only a job's record says who may read
    /// them. Blocks.
    fn to_blocks(&self, keyspace: &Keyspace) -> Result<Vec<Block>, Error> {
        let Records { service, sender, .. } = self;
        let view =
            Replica::from_keyspace(keyspace).view(&Scope::Job(service.clone()), Visibility::All);
        let view = view.map_err(unavailable)?;
        let Some(job) = view.jobs.get(service) else { return Ok(Vec::new()) };

        let mut labels = job_labels(service, job.record.job.application_name());
        labels.remove(label::JOB);
        let source = |part: &str| {
            if sender.is_empty() { String::new() } else { format!("{sender}/{service}/{part}") }
        };

        let oldest = LazyCell::new(|| oldest_route(keyspace, service));
        let mut by_release = BTreeMap::<Option<u64>, Block>::new();
        let mut notices = Vec::new();

        for record in requests::parse(&self.bytes)? {
            let time_ms = millis(record.time_ns);
            let field = |wanted| requests::pairs(record.text).find(|(name, _)| *name == wanted);
            let release = field(label::INSTANCE)
                .and_then(|(_, instance)| release_at(&view, service, instance, time_ms));

            let is_own = match record.route_revision {
                NO_ROUTE_REVISION => release.is_some() || time_ms >= job.record.submitted_ms,
                revision => revision >= job.created || revision >= oldest.clone()?,
            };
            if !is_own {
                continue;
            }

            let position = self.offset.saturating_add(record.offset);
            if let Some(amount) = requests::dropped(record.text) {
                let dropped =
                    Dropped { missing: Kind::Request, from_ms: 0, until_ms: time_ms, amount };
                notices.push(dropped.to_block(labels.clone(), &source("gaps"), position));
                continue;
            }

            let block = by_release.entry(release).or_insert_with(|| {
                let mut block = Block::new(Kind::Request, labels.clone());
                block
                    .labels
                    .extend(release.map(|number| (label::RELEASE.into(), number.to_string())));
                block.source = source(&release.unwrap_or(0).to_string());
                block
            });

            let fields = &requests::fields(record.text);
            let trace_id = field("trace_id").map_or("", |(_, id)| id);
            block.push(Row {
                time_ns: record.time_ns,
                position,
                fields,
                trace_id,
                ..Row::default()
            });
        }
        Ok(by_release.into_values().chain(notices).collect())
    }
}

fn accepted() -> Handled {
    Ok(respond(StatusCode::NO_CONTENT, "text/plain", Body::empty()))
}

async fn read(request: Request, bytes_max: usize) -> Result<Bytes, Error> {
    require_post(&request)?;
    read_body(request.into_body(), bytes_max).await.map_err(|e| Error::Invalid(e.to_string()))
}

impl Api {
    pub(super) fn route_intake(&self, router: &mut Router) {
        self.route(router, INGEST_PATH, |_| RequiredAccess::Worker, Api::take_batch);
        self.route(router, REQUESTS_PATH, |_| RequiredAccess::REPORT_REQUESTS, Api::take_requests);
    }

    async fn take_batch(self, request: Request, _: Caller) -> Handled {
        let body = read(request, Batch::BYTES_MAX).await?;
        run_blocking(move || {
            let mut blocks = Batch::from_bytes(&body)?.blocks;
            let owners = LazyCell::new(|| RunOwners::read(&self.keyspace));

            for block in blocks.iter_mut().filter(|it| !it.labels.contains_key(label::APPLICATION))
            {
                let run = block.labels.get(label::RUN).map_or("", String::as_str);
                let mut labels = owners.as_ref().map_err(Error::clone)?.labels_of(run);
                labels.append(&mut block.labels);
                block.labels = labels;
            }
            self.events.ingest_blocking(blocks)
        })
        .await?;
        accepted()
    }

    async fn take_requests(self, request: Request, _: Caller) -> Handled {
        let service = query_param(&request, "service");
        let sender = query_param(&request, "sender");
        let offset = query_param(&request, "offset").parse();
        let offset = offset.map_err(|e| Error::Invalid(format!("offset: {e}")))?;

        let bytes = read(request, archive::SEGMENT_BYTES_MAX).await?;
        self.store_requests(Records { service, sender, offset, bytes }).await
    }

    async fn store_requests(self, records: Records) -> Handled {
        // Addresses are personal data, which the settings have declined to keep.
        if self.events.is_retaining() {
            run_blocking(move || self.events.ingest_blocking(records.to_blocks(&self.keyspace)?))
                .await?;
        }
        accepted()
    }

    /// Takes a segment of a job's lines, or the records of `JOB@access`.
    pub(super) async fn take_segment(self, request: Request) -> Handled {
        let job = query_param(&request, "job");
        let bytes = read(request, archive::SEGMENT_BYTES_MAX).await?;
        if let Some(service) = job.strip_suffix(ACCESS_SUFFIX) {
            let records =
                Records { service: service.to_owned(), sender: String::new(), offset: 0, bytes };
            return self.store_requests(records).await;
        }

        synod_jobs_placement::validate_name("job", &job).map_err(Error::Invalid)?;
        if bytes.is_empty() {
            return accepted();
        }

        run_blocking(move || {
            let (lines, damage) = archive::read_segment(&bytes);
            if let Some(reason) = damage {
                return Err(Error::Invalid(format!("invalid log segment: {reason}")));
            }
            if lines.iter().any(|line| parse_run(&line.run).is_none_or(|(own, _)| own != job)) {
                return Err(Error::Invalid(format!(
                    "the segment has lines of another job than {job}"
                )));
            }

            let owners = RunOwners::read(&self.keyspace)?;
            self.events
                .ingest_blocking(archive::to_blocks(lines, &move |run: &str| owners.labels_of(run)))
        })
        .await?;
        accepted()
    }
}
