//! The log archive: task output in a bucket, where it outlives its task and its machine.
//!
//! Agents and balancers post segments to a node, so they need no key for the object store. The leader keeps the
//! bucket within its budget.

use crate::access::check_job_access;
use crate::applications::JobOwners;
use crate::tickets::query_param;
use crate::{Config, OpenBucket};
use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, Response, StatusCode};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;
use synod_http::{Body, Caller, Rejection, Request, Router, read_body, respond};
use synod_jobs::api::ARCHIVE_PATH;
use synod_jobs::logs::{ACCESS_SUFFIX, LogFilter, LogPage, Matches, parse_run};
use synod_jobs::{QuotaKind, now_ms};
use synod_jobs_output::{
    ArchiveBudget, SEGMENT_BYTES_MAX, SegmentInfo, read_segment, search_segment,
};
use synod_jobs_placement::validate_name;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{
    AuthAction, JOB_RECORDS, RequiredAccess, ResourcePolicy, check_access,
};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::KeyPermission;
use synod_s3::SystemBucket;
use tokio::sync::Semaphore;

const BUCKET: &str = "synod-logs";
const CONTENT_TYPE: &str = "application/gzip";
const DAY_MS: u64 = 86_400_000;
/// The interval between rounds of deleting and merging.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum merges in a round.
const MERGES_MAX: usize = 50;
/// The maximum number of concurrent searches, and of compressed bytes that each reads.
const SEARCHES_MAX: usize = 2;
const SEARCH_BYTES_MAX: u64 = 256 << 20;
/// The number of segments that a search reads at a time.
const SEGMENTS_AT_ONCE: usize = 4;

type Refusal = (StatusCode, String);

fn unavailable(e: impl std::fmt::Display) -> Refusal {
    (StatusCode::SERVICE_UNAVAILABLE, format!("the log archive is unavailable: {e}"))
}

#[derive(Clone)]
pub(crate) struct Archive {
    keyspace: Keyspace,
    open_bucket: OpenBucket,
    budget: ArchiveBudget,
    searches: Arc<Semaphore>,
}

/// Returns the job whose output or access log has this name.
pub(crate) fn job_of(log: &str) -> &str {
    log.strip_suffix(ACCESS_SUFFIX).unwrap_or(log)
}

fn permission(request: &Request) -> RequiredAccess {
    match (request.uri().path(), request.method()) {
        // The handler checks the job.
        (ARCHIVE_PATH, &Method::GET) => RequiredAccess::User,
        (ARCHIVE_PATH, &Method::POST) if query_param(request, "job").ends_with(ACCESS_SUFFIX) => {
            RequiredAccess::REPORT_REQUESTS
        }
        (ARCHIVE_PATH, &Method::POST) => RequiredAccess::Worker,
        _ => RequiredAccess::Root,
    }
}

/// Checks that the caller may read a job, and returns the revision after which its runs must have
/// been placed. An earlier job of the same name may have belonged to another application.
fn authorize(keyspace: &Keyspace, caller: &Caller, job: &str) -> Result<i64, Rejection> {
    let all_jobs = AuthAction::Call(RequiredAccess::READ_JOBS);
    if check_access(&keyspace.users(), &caller.identity, all_jobs, ResourcePolicy::Abstains).is_ok()
    {
        return Ok(0);
    }
    check_job_access(keyspace, caller, job, None, KeyPermission::Read)?;
    let key = single_key(format!("{JOB_RECORDS}{job}"));
    let stored = keyspace.handle().published().page(&key, 1, usize::MAX).unwrap_or_default().pop();
    Ok(stored.map_or(i64::MAX, |stored| stored.create_revision))
}

/// Registers the endpoint and the leader's upkeep.
pub(crate) fn start(router: &mut Router, keyspace: &Keyspace, config: Config) -> Archive {
    let age_ms = config.log_days.saturating_mul(DAY_MS);
    let archive = Archive {
        keyspace: keyspace.clone(),
        open_bucket: config.open_bucket,
        budget: ArchiveBudget { bytes: config.log_bytes, age_ms },
        searches: Arc::new(Semaphore::new(SEARCHES_MAX)),
    };
    if config.has_object_store {
        keyspace.jobs().add(archive.clone());
    }
    let keyspace = keyspace.clone();
    let shared = archive.clone();
    router.route(ARCHIVE_PATH, permission, move |request: Request, caller: Caller| {
        let archive = shared.clone();
        let is_upload = request.method() == Method::POST;
        let job = query_param(&request, "job");
        let authorized =
            if is_upload { Ok(0) } else { authorize(&keyspace, &caller, job_of(&job)) };
        async move {
            let handled = match authorized {
                Ok(placed_after) => archive.handle(request, placed_after).await,
                Err(rejection) => Ok(rejection.to_response()),
            };
            handled.unwrap_or_else(|(status, reason)| respond(status, "text/plain", reason + "\n"))
        }
    });
    archive
}

impl Archive {
    /// Adds a job's lines to `matches`, unless this node has no archive, and returns whether it has
    /// read all segments that matter. The caller has checked the reader's rights. If this is
    /// cancelled, the lines that were found so far remain.
    pub(crate) async fn search_into(
        &self,
        job: &str,
        placed_after: i64,
        matches: &mut Matches<'_>,
    ) -> io::Result<bool> {
        let Ok(bucket) = self.bucket() else { return Ok(true) };
        let _permit = self.searches.acquire().await.map_err(io::Error::other)?;
        search(&bucket, job, &LogFilter { placed_after, ..matches.filter().clone() }, matches).await
    }

    pub(crate) fn exists(&self) -> bool {
        self.bucket().is_ok()
    }

    fn bucket(&self) -> Result<SystemBucket, Refusal> {
        let refusal = |reason: &str| (StatusCode::NOT_IMPLEMENTED, reason.to_owned());
        if self.budget.bytes == 0 || self.budget.age_ms == 0 {
            return Err(refusal(
                "the log archive is disabled because job-log-bytes or job-log-days is 0",
            ));
        }
        let bucket = (self.open_bucket)(BUCKET);
        bucket.ok_or_else(|| refusal("this node has no log archive: it needs --listen-s3-urls"))
    }

    async fn handle(&self, request: Request, placed_after: i64) -> Result<Response<Body>, Refusal> {
        let bad_request = |reason: String| (StatusCode::BAD_REQUEST, reason);
        let job = query_param(&request, "job");
        let is_upload = request.method() == Method::POST;
        let filter = LogFilter::from_query(request.uri().query().unwrap_or_default());
        let mut segment = match read_body(request.into_body(), SEGMENT_BYTES_MAX).await {
            Ok(segment) => segment,
            Err(reason) => return Ok(reason.into()),
        };
        let bucket = self.bucket()?;
        if is_upload && job.ends_with(ACCESS_SUFFIX) {
            let keyspace = self.keyspace.clone();
            let name = job_of(&job).to_owned();
            let pack = move || crate::access_log::pack(&keyspace, &name, &segment);
            let packed = synod_task::spawn_blocking(pack).await.map_err(unavailable)?;
            segment = packed.map_err(unavailable)?.into();
            if segment.is_empty() {
                return Ok(respond(StatusCode::NO_CONTENT, "text/plain", Body::empty()));
            }
        }
        validate_name("job", job_of(&job)).map_err(bad_request)?;
        if !is_upload {
            let filter = filter.map_err(bad_request)?;
            let mut matches = Matches::new(&filter);
            let is_complete = self.search_into(&job, placed_after, &mut matches).await;
            let truncated = !is_complete.map_err(unavailable)?;
            matches.merge(LogPage { truncated, ..LogPage::default() });
            let json = serde_json::to_vec(&matches.into_page()).map_err(unavailable)?;
            return Ok(respond(StatusCode::OK, "application/json", json));
        }
        if !segment.is_empty() {
            let copy = segment.clone();
            let info = synod_task::spawn_blocking(move || inspect_segment(job, &copy)).await;
            let info = info.map_err(unavailable)?.map_err(bad_request)?;
            bucket.put(info.key(), segment, CONTENT_TYPE).await.map_err(unavailable)?;
        }
        Ok(respond(StatusCode::NO_CONTENT, "text/plain", Body::empty()))
    }

    /// Deletes what exceeds the budget, and merges small segments.
    async fn maintain(&self, bucket: &SystemBucket) -> io::Result<()> {
        let mut objects = list(bucket, "").await?;
        objects.sort();
        let keyspace = self.keyspace.clone();
        let owners = synod_task::spawn_blocking(move || JobOwners::read(&keyspace)).await?;
        let owners = owners.map_err(|e| io::Error::other(e.to_string()))?;
        let quota_of = |name: &str| {
            crate::find_quota(self.keyspace.handle(), name, QuotaKind::Logs).map(|(bytes, _)| bytes)
        };
        let evicted = self.budget.evict_access_first(
            &mut objects,
            synod_clock::expiry_time_ms(self.budget.age_ms),
            |job| owners.of(job_of(job)).into(),
            quota_of,
        );
        for segment in &evicted {
            bucket.delete(segment.key()).await?;
        }
        if !evicted.is_empty() {
            let count = evicted.len();
            tracing::debug!(
                count,
                "deleted log segments to stay within the limits job-log-bytes and job-log-days"
            );
        }
        for group in ArchiveBudget::merges(&objects, now_ms()).into_iter().take(MERGES_MAX) {
            // One unreadable segment must not hold up the other groups.
            if let Err(e) = merge(bucket, &group).await {
                tracing::debug!(job = group[0].job, error = %e, "cannot merge log segments");
            }
        }
        Ok(())
    }
}

impl LeaderJob for Archive {
    const NAME: &'static str = "log_archive";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _cell: MemberHandle) {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            if let Ok(bucket) = self.bucket()
                && let Err(e) = self.maintain(&bucket).await
            {
                tracing::warn!(error = %e, "cannot enforce the log archive's size and age limits");
            }
        }
    }
}

/// Validates an uploaded segment. Its key depends only on its content, so a retry overwrites it.
fn inspect_segment(job: String, segment: &Bytes) -> Result<SegmentInfo, String> {
    let mut first_ms = u64::MAX;
    let mut last_ms = 0;
    let mut is_own = true;
    let read = read_segment(segment, |line| {
        (first_ms, last_ms) = (first_ms.min(line.time_ms), line.time_ms.max(last_ms));
        is_own &= parse_run(&line.run).is_some_and(|(run_job, _)| run_job == job);
    });
    read.map_err(|e| format!("invalid log segment: {e}"))?;
    if !is_own || first_ms > last_ms {
        return Err(format!(
            "a log segment must be non-empty, and contain only lines of job {job}"
        ));
    }
    let unique = synod_base::hash64(&[&segment[..]]);
    let bytes = segment.len() as u64;
    Ok(SegmentInfo { job, first_ms, last_ms, unique, bytes })
}

/// Returns the bytes that each application has in the archive, or `None` if this node cannot tell.
pub(crate) async fn usage(open: &OpenBucket, owners: &JobOwners) -> Option<BTreeMap<String, u64>> {
    let mut usage = BTreeMap::<String, u64>::new();
    for segment in list(&open(BUCKET)?, "").await.ok()? {
        *usage.entry(owners.of(job_of(&segment.job)).into()).or_default() +=
            segment.charged_bytes();
    }
    Some(usage)
}

async fn list(bucket: &SystemBucket, prefix: &str) -> io::Result<Vec<SegmentInfo>> {
    let objects = bucket.list(prefix).await?;
    Ok(objects.iter().filter_map(|(key, bytes)| SegmentInfo::parse(key, *bytes)).collect())
}

/// Replaces segments with their concatenation. If this is interrupted, lines are stored twice.
async fn merge(bucket: &SystemBucket, group: &[SegmentInfo]) -> io::Result<()> {
    let mut merged = group[0].clone();
    let mut bytes = Vec::new();
    for segment in group {
        bytes.extend_from_slice(&bucket.get(segment.key(), SEGMENT_BYTES_MAX).await?);
        merged.last_ms = merged.last_ms.max(segment.last_ms);
    }
    merged.unique = synod_base::hash64(&[&bytes[..]]);
    bucket.put(merged.key(), bytes.into(), CONTENT_TYPE).await?;
    for segment in group {
        bucket.delete(segment.key()).await?;
    }
    Ok(())
}

/// Searches a job's segments, beginning with those whose lines are kept, until the others can no
/// longer affect the result.
async fn search(
    bucket: &SystemBucket,
    job: &str,
    filter: &LogFilter,
    matches: &mut Matches<'_>,
) -> io::Result<bool> {
    let mut pending = Vec::<SegmentInfo>::new();
    let mut visited = std::collections::BTreeSet::new();
    let mut bytes = 0;
    let mut is_partial = false;
    let mut is_stale = true;
    loop {
        if std::mem::take(&mut is_stale) {
            pending = list(bucket, &format!("{job}/")).await?;
            match filter.start {
                Some(_) => pending.sort_by_key(|segment| std::cmp::Reverse(segment.first_ms)),
                None => pending.sort_by_key(|segment| segment.last_ms),
            }
        }
        let wanted = std::iter::from_fn(|| pending.pop()).filter(|segment| {
            matches.could_include(segment.first_ms, segment.last_ms)
                && visited.insert(segment.clone())
        });
        let batch: Vec<SegmentInfo> = wanted.take(SEGMENTS_AT_ONCE).collect();
        bytes += batch.iter().map(|segment| segment.bytes).sum::<u64>();
        if batch.is_empty() || bytes > SEARCH_BYTES_MAX {
            return Ok(!is_partial && batch.is_empty());
        }
        let read = |segment: SegmentInfo| async move {
            let data = bucket.get(segment.key(), SEGMENT_BYTES_MAX).await?;
            let filter = filter.clone();
            io::Result::Ok(
                synod_task::spawn_blocking(move || search_segment(&data, &filter)).await?,
            )
        };
        for page in join_all(batch.into_iter().map(read)).await {
            match page {
                Ok(page) => matches.merge(page),
                // The segment was merged into one that was not in the listing.
                Err(e) if e.kind() == ErrorKind::NotFound => is_stale = true,
                Err(_) => is_partial = true,
            }
        }
    }
}
