//! A member's share of a query: a scan of its own store, or of the object store.

use crate::{Bucket, Events, Scope, unavailable};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use synod_event_store::{FileName, Listing, Partition, Scanned, Scanner, nearest_first};
use synod_events::{
    Collected, Error, Gap, Kind, Labels, LineMask, Page, Plan, Request, Selector, label,
};

/// The maximum number of notices of dropped events that a query looks at.
const NOTICES_MAX: usize = 1_000;
/// The maximum number and size of the files that a scan fetches at a time.
const FETCHED_FILES_MAX: usize = 16;
const FETCHED_BYTES_MAX: u64 = 32 << 20;
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// A query for errors takes a stack trace as complete after this pause.
const TRACE_PAUSE: Duration = Duration::from_millis(50);

/// A request, with all that makes it mean the same on every member.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Question {
    pub request: Request,
    /// Replaces what the request's selector says about these labels.
    #[serde(default)]
    pub pinned: Labels,
    pub scope: Scope,
    pub now_ns: i64,
    pub oldest_ns: i64,
}

/// The scans that answer a question: those of its query, and then one for the notices of gaps.
pub(crate) struct Work {
    pub question: Question,
    pub plan: Plan,
    pub notices: Plan,
    is_cancelled: AtomicBool,
}

impl Work {
    pub fn new(question: Question) -> Result<Arc<Work>, Error> {
        let Question { now_ns, oldest_ns, .. } = question;
        let starts = match &question.scope {
            Scope::All => BTreeMap::new(),
            Scope::Applications(starts) => starts.clone(),
        };
        let plan = Plan::new(question.request.clone(), now_ns, oldest_ns)?;
        let plan = plan.starting_at(starts.clone()).pinned_to(&question.pinned)?;

        let selector = Selector::new(Kind::Gap).optional_label(label::APPLICATION, named(&plan));
        let page = Page { limit: NOTICES_MAX, after: plan.cursor().cloned(), ..Page::default() };
        let since_ns = plan.scans().map(|scan| plan.window(scan).start).min();
        let notices = Request { since_ns, ..Request::events(selector, page) };

        let notices = Plan::new(notices, now_ns, oldest_ns)?.starting_at(starts);
        Ok(Arc::new(Work { question, plan, notices, is_cancelled: AtomicBool::new(false) }))
    }

    fn passes(&self) -> impl Iterator<Item = (&Plan, usize)> {
        self.plan.scans().map(|scan| (&self.plan, scan)).chain([(&self.notices, 0)])
    }

    fn pass_reads(&self, (plan, scan): (&Plan, usize), partition: &Partition) -> bool {
        self.question.scope.includes(&partition.application)
            && plan.reads_kind(scan, partition.kind)
            && plan.reads_application(scan, &partition.application)
    }

    pub fn reads(&self, partition: &Partition) -> bool {
        self.passes().any(|pass| self.pass_reads(pass, partition))
    }

    /// Returns the start of the keys of all files that it may read.
    pub fn prefix(&self) -> String {
        named(&self.plan).map(|application| format!("{application}/")).unwrap_or_default()
    }

    pub fn empty_part(&self) -> Part {
        Part {
            results: self.passes().map(|(plan, scan)| plan.empty(scan)).collect(),
            gaps: BTreeSet::new(),
        }
    }
}

/// Returns the only application that a query can read, if it names one.
pub(crate) fn named(plan: &Plan) -> Option<&str> {
    let first = plan.named_application(plan.scans().next()?);
    first.filter(|_| plan.scans().all(|scan| plan.named_application(scan) == first))
}

/// Cancels the scans of a query when its future is dropped.
pub(crate) struct CancelOnDrop(pub Arc<Work>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.is_cancelled.store(true, Relaxed);
    }
}

/// The results of a [`Work`]'s scans over some of the events.
#[derive(Serialize, Deserialize)]
pub(crate) struct Part {
    pub results: Vec<Collected>,
    pub gaps: BTreeSet<Gap>,
}

impl Part {
    pub fn merge(&mut self, other: Part) -> Result<(), Error> {
        self.gaps.extend(other.gaps);
        self.results.iter_mut().zip(other.results).try_for_each(|(own, other)| own.merge(other))
    }

    fn add(&mut self, pass: usize, scanned: Scanned) -> Result<(), Error> {
        self.gaps.extend(scanned.gaps);
        self.results[pass].merge(scanned.collected)
    }

    fn add_horizons(&mut self, horizons: impl IntoIterator<Item = (Partition, u64)>) {
        let gap = |(Partition { application, kind }, before_ms)| Gap::Budget {
            application,
            kind,
            before_ms,
        };
        self.gaps.extend(horizons.into_iter().filter(|(key, _)| key.kind != Kind::Gap).map(gap));
    }
}

/// The events that a member has read from its own store.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Coverage {
    pub writer: u64,
    pub next_sequence: u64,
    /// Sorted.
    pub floors: Vec<(Partition, u64)>,
    pub has_bucket: bool,
}

impl Coverage {
    /// Returns whether the member has answered for a file, or has sealed it only afterwards.
    pub fn includes(&self, name: &FileName) -> bool {
        let floor = self.floors.binary_search_by(|(key, _)| key.cmp(&name.partition));
        name.writer == self.writer
            && name.first >= floor.map_or(self.next_sequence, |index| self.floors[index].1)
    }
}

impl Events {
    /// Runs `scan` on a thread, when one of the member's places for scans is free.
    async fn run_scan<T: Send + 'static>(
        &self,
        work: &Arc<Work>,
        scan: impl FnOnce(&Events, &Work, Option<&LineMask>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = self.0.scans.clone().acquire_owned().await.map_err(unavailable)?;
        let work = work.clone();

        self.run_blocking(move |events| {
            let _permit = permit;
            let mask = work.question.request.is_masked.then(|| events.line_mask()).transpose()?;
            scan(events, &work, mask.as_deref())
        })
        .await
    }

    fn line_mask(&self) -> Result<Box<LineMask>, Error> {
        let known = self.0.cluster.secrets().map_err(Error::Unavailable)?;
        Ok(Box::new(move |application, text| {
            let secrets = known.of_application(application).map_err(Error::Unavailable)?;
            Ok(synod_masking::mask_line(text, &secrets))
        }))
    }

    /// Scans this member's store.
    pub(crate) async fn scan_recent(&self, work: &Arc<Work>) -> Result<(Part, Coverage), Error> {
        if work.plan.scans().any(|scan| work.plan.reads_kind(scan, Kind::Error)) {
            self.run_blocking(|events| events.close_errors(TRACE_PAUSE)).await?;
        }

        self.run_scan(work, |events, work, mask| {
            let snapshot = events.0.store.snapshot(|partition| work.reads(partition));

            let mut part = work.empty_part();
            for (pass, (plan, scan)) in work.passes().enumerate() {
                let mask = mask.filter(|_| plan.request().is_masked);
                let scanner = Scanner { plan, scan, mask, is_cancelled: &work.is_cancelled };
                part.add(pass, scanner.snapshot(&snapshot)?)?;
            }

            let coverage = events.coverage(&snapshot);
            part.add_horizons(snapshot.horizons);
            Ok((part, coverage))
        })
        .await
    }

    pub(crate) fn coverage(&self, snapshot: &synod_event_store::Snapshot) -> Coverage {
        Coverage {
            writer: snapshot.writer,
            next_sequence: snapshot.next_sequence,
            floors: snapshot.floors.clone(),
            has_bucket: self.bucket().is_some(),
        }
    }

    /// Adds the files of the object store for which no member has answered.
    pub(crate) async fn scan_sealed(
        &self,
        work: &Arc<Work>,
        covered: &[Coverage],
        mut part: Part,
    ) -> Result<Part, Error> {
        let bucket = self.bucket().ok_or_else(|| unavailable("this node has no object store"))?;
        let listing = match self.list_for_query(&*bucket, work.prefix()).await {
            Ok(listing) => listing,
            Err(e) => {
                part.gaps.insert(Gap::Unreadable { reason: format!("the object store: {e}") });
                return Ok(part);
            }
        };

        part.gaps.extend(crate::archive::has_segments(&listing).then_some(Gap::Converting));
        part.add_horizons(listing.horizons.into_iter().filter(|(key, _)| work.reads(key)));

        let mut files = listing.files;
        files.retain(|(name, _)| !covered.iter().any(|coverage| coverage.includes(name)));
        for pass in 0..part.results.len() {
            self.scan_files(work, pass, &*bucket, &files, &mut part).await?;
        }
        Ok(part)
    }

    /// Lists the whole bucket for as long as it has segments, whose keys name no application.
    async fn list_for_query(
        &self,
        bucket: &dyn Bucket,
        prefix: String,
    ) -> std::io::Result<Listing> {
        let is_whole = self.0.may_have_segments.load(Relaxed);
        let listing =
            Listing::new(bucket.list(if is_whole { String::new() } else { prefix }).await?);

        if is_whole {
            self.0.may_have_segments.store(crate::archive::has_segments(&listing), Relaxed);
        }
        Ok(listing)
    }

    async fn scan_files(
        &self,
        work: &Arc<Work>,
        pass: usize,
        bucket: &dyn Bucket,
        files: &[(FileName, u64)],
        part: &mut Part,
    ) -> Result<(), Error> {
        let Some((plan, scan)) = work.passes().nth(pass) else { return Ok(()) };
        let window = plan.window(scan);

        let mut pending = Vec::from_iter(files.iter().filter(|(name, _)| {
            let (from, to) = name.times();
            work.pass_reads((plan, scan), &name.partition)
                && from < window.end
                && to >= window.start
        }));
        pending.sort_by_key(|(name, _)| std::cmp::Reverse(nearest_first(plan, name.times())));

        loop {
            let batch = next_batch(&mut pending, &part.results[pass]);
            if batch.is_empty() {
                return Ok(());
            }

            let fetch =
                |name: &&FileName| tokio::time::timeout(FETCH_TIMEOUT, bucket.get(name.key()));
            let results = join_all(batch.iter().map(fetch)).await;

            let mut fetched = Vec::new();
            for (name, result) in batch.into_iter().zip(results) {
                match result.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
                    Ok(bytes) => fetched.push((name.clone(), bytes)),
                    Err(e) => {
                        let reason = format!("the object store: {e}");
                        part.gaps.insert(Gap::Unreadable { reason });
                    }
                }
            }
            // Without a quorum, each further batch would only wait as long.
            if fetched.is_empty() {
                return Ok(());
            }

            let scanned = self.run_scan(work, move |_, work, mask| {
                let (plan, scan) = work.passes().nth(pass).expect("the pass exists");
                let mask = mask.filter(|_| plan.request().is_masked);
                Scanner { plan, scan, mask, is_cancelled: &work.is_cancelled }.files(&fetched)
            });
            part.add(pass, scanned.await?)?;
        }
    }
}

/// Takes the next files that could change a result from the end of `pending`.
fn next_batch<'a>(pending: &mut Vec<&'a (FileName, u64)>, result: &Collected) -> Vec<&'a FileName> {
    let mut batch = Vec::new();
    let mut total = 0;
    while batch.len() < FETCHED_FILES_MAX
        && total < FETCHED_BYTES_MAX
        && let Some((name, bytes)) = pending.pop()
    {
        let (from, to) = name.times();
        if result.has_room_for(from, to) {
            batch.push(name);
            total += bytes;
        }
    }
    batch
}
