//! Answers a request from all members and from the object store.

use crate::part::{CancelOnDrop, Coverage, Part, Question, Work, named};
use crate::peers::Call;
use crate::{Events, Peer, Right, Scope};
use futures_util::future::{join, join_all};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_events::{
    Answer, Cursor, Error, Gap, Kind, Labels, Page, Plan, Request, label, millis, nanos, quote,
};
use synod_kv_coordination::Principal;
use synod_task::BoxFuture;

/// For this long after a removal, a member that does not answer is taken to have nothing newer. Otherwise
/// a name could not change hands until that member is back.
const REMOVAL_MS: u64 = 600_000;
const QUERY_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum number of gaps in an answer.
const GAPS_MAX: usize = 20;

impl Events {
    /// Answers a request with the events that a caller may read. Dropping the future cancels it.
    pub fn query<'a>(
        &'a self,
        caller: &'a Principal,
        request: Request,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(
            async move { self.run_query(self.question(caller, Right::Read, request).await?).await },
        )
    }

    /// Like [`Events::query`], with only the events that one application has had since a time.
    pub fn query_application<'a>(
        &'a self,
        caller: &'a Principal,
        (application, since_ms): (&'a str, u64),
        request: Request,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(async move {
            let question = self.question(caller, Right::Read, request).await?;
            let allowed_ns = match &question.scope {
                Scope::All => Some(0),
                Scope::Applications(starts) => starts.get(application).copied(),
            };

            let start = allowed_ns.map(|ns| (application.to_owned(), ns.max(nanos(since_ms))));
            let scope = Scope::Applications(start.into_iter().collect());
            self.run_query(Question { scope, ..question }).await
        })
    }

    async fn run_query(&self, question: Question) -> Result<Answer, Error> {
        let started = Instant::now();
        let work = CancelOnDrop(Work::new(question)?);

        let answer = tokio::time::timeout(QUERY_TIMEOUT, self.answer(&work.0)).await;
        self.0.metrics.count_query(started.elapsed());
        answer.unwrap_or_else(|_| {
            let seconds = QUERY_TIMEOUT.as_secs();
            Err(Error::Invalid(format!(
                "the query took more than {seconds} s: name an application, or shorten the time range"
            )))
        })
    }

    /// Returns whether a team that has an application since a time would find any events, or might once
    /// all members answer.
    pub async fn has_events(&self, application: &str, since_ms: u64) -> Result<bool, Error> {
        let since_ns = nanos(since_ms);
        let query = format!(r#"{{application={}, kind!="gap"}}"#, quote(application));
        let page = Page { limit: 1, ..Page::default() };

        let work = CancelOnDrop(Work::new(Question {
            request: Request { since_ns: Some(since_ns), ..Request::events(query, page) },
            pinned: Labels::new(),
            scope: Scope::Applications([(application.to_owned(), since_ns)].into()),
            now_ns: nanos(synod_clock::now_ms() + 1),
            oldest_ns: nanos(self.expiry_ms()),
        })?);
        let Answer { page, gaps, .. } = Box::pin(self.answer(&work.0)).await?;

        let is_unreachable =
            gaps.iter().any(|report| matches!(report.gap, Gap::Unreachable { .. }));
        let was_just_removed = synod_clock::now_ms() < since_ms.saturating_add(REMOVAL_MS);
        Ok(!page.is_empty() || is_unreachable && !was_just_removed)
    }

    /// Checks a request, and the caller's right to make it.
    pub(crate) async fn question(
        &self,
        caller: &Principal,
        right: Right,
        request: Request,
    ) -> Result<Question, Error> {
        let caller = caller.clone();
        self.run_blocking(move |events| {
            let now_ns = nanos(synod_clock::now_ms() + 1);
            let oldest_ns = nanos(events.expiry_ms());

            let plan = Plan::new(request.clone(), now_ns, oldest_ns)?;
            let wants_requests =
                |scan| plan.reads_kind(scan, Kind::Request) && !plan.reads_kind(scan, Kind::Log);
            if !events.is_retaining() && plan.scans().any(wants_requests) {
                let reason =
                    "this cluster keeps no requests, because job-log-bytes or job-log-days is 0";
                return Err(Error::Invalid(reason.into()));
            }

            let scope = events.0.cluster.scope(&caller, right, named(&plan))?;
            Ok(Question { request, pinned: Labels::new(), scope, now_ns, oldest_ns })
        })
        .await
    }

    pub(crate) async fn answer(&self, work: &Arc<Work>) -> Result<Answer, Error> {
        let peers = self.0.cluster.peers();
        let call = Call::ScanRecent(work.question.clone());
        let asked = join_all(peers.iter().map(|peer| self.ask::<(Part, Coverage)>(peer, &call)));
        let (own, replies) = join(self.scan_recent(work), asked).await;

        let (mut part, coverage) = own?;
        let mut covered = vec![coverage];
        let mut peer_with_bucket = None;
        for (peer, reply) in peers.iter().zip(replies) {
            let Ok(reply) = reply else {
                part.gaps.insert(Gap::Unreachable { node: peer.name.clone() });
                continue;
            };

            // A stale address may lead to a member that has answered already.
            let (other, coverage) = reply?;
            if covered.iter().any(|known| known.writer == coverage.writer) {
                part.gaps.insert(Gap::Unreachable { node: peer.name.clone() });
                continue;
            }

            part.merge(other)?;
            peer_with_bucket = peer_with_bucket.or(coverage.has_bucket.then_some(peer));
            covered.push(coverage);
        }

        // Whoever follows an answer has seen all that has left the members.
        if work.plan.cursor().is_none() {
            part = self.add_sealed(work, &covered, peer_with_bucket, part).await?;
        }

        let work = work.clone();
        self.run_blocking(move |events| events.finish(&work, part, &covered)).await
    }

    async fn add_sealed(
        &self,
        work: &Arc<Work>,
        covered: &[Coverage],
        peer_with_bucket: Option<&Peer>,
        mut part: Part,
    ) -> Result<Part, Error> {
        if self.bucket().is_some() {
            return self.scan_sealed(work, covered, part).await;
        }
        let Some(peer) = peer_with_bucket else { return Ok(part) };

        let call = Call::ScanSealed(work.question.clone(), covered.to_vec(), work.empty_part());
        match self.ask(peer, &call).await {
            Ok(sealed) => part.merge(sealed?)?,
            Err(reason) => {
                let reason = format!("the object store of {}: {reason}", peer.name);
                part.gaps.insert(Gap::Unreadable { reason });
            }
        }
        Ok(part)
    }

    fn finish(&self, work: &Work, part: Part, covered: &[Coverage]) -> Result<Answer, Error> {
        let Part { mut results, mut gaps } = part;
        let Work { plan, question, .. } = work;

        let notices = work.notices.finish(Vec::from_iter(results.pop()))?.page;
        let mut answer = plan.finish(results)?;

        let earlier = Cursor { time_ns: question.now_ns, writers: BTreeMap::new() };
        answer.cursor = plan.cursor().cloned().unwrap_or(earlier);
        answer.cursor.writers.extend(covered.iter().map(|it| (it.writer, it.next_sequence)));

        for notice in &notices {
            let gap = Gap::from_event(notice).filter(|gap| match gap {
                Gap::Dropped { dropped, .. } => selects(plan, dropped.missing, &notice.labels),
                _ => false,
            });
            gaps.extend(gap);
        }
        match plan.cursor() {
            Some(_) => gaps.retain(|gap| !matches!(gap, Gap::Budget { .. })),
            None => gaps.extend(self.lost_machines(plan, &question.scope)?),
        }

        let requested = plan.scans().map(|scan| plan.requested_window(scan).start).min();
        if requested.is_some_and(|start| start > 0) {
            gaps.insert(Gap::Retention {
                before_ms: millis(question.oldest_ns),
                days: self.0.days,
            });
        }

        let (since_ms, until_ms) = answered_times(plan, &answer);
        gaps.retain(|gap| gap.affects(since_ms, until_ms));
        answer.gaps = summarised(gaps).into_iter().take(GAPS_MAX).map(Into::into).collect();
        Ok(answer)
    }

    fn lost_machines(&self, plan: &Plan, scope: &Scope) -> Result<Vec<Gap>, Error> {
        let mut gaps = Vec::new();
        for lost in self.0.cluster.lost_instances()? {
            let label = |name| lost.labels.get(name).cloned().unwrap_or_default();
            let is_selected =
                [Kind::Log, Kind::Error].iter().any(|kind| selects(plan, *kind, &lost.labels));

            if is_selected && scope.includes(&label(label::APPLICATION)) {
                gaps.push(Gap::MachineLost { node: label(label::NODE), at_ms: lost.at_ms });
            }
        }
        Ok(gaps)
    }
}

/// Returns whether a query would miss events of a kind. Errors are missing where lines are.
fn selects(plan: &Plan, kind: Kind, labels: &Labels) -> bool {
    let kinds = [kind, if kind == Kind::Log { Kind::Error } else { kind }];
    plan.scans().any(|scan| kinds.iter().any(|kind| plan.could_select(scan, *kind, labels)))
}

/// Returns the times that an answer speaks of, ms. A full page says nothing of those beyond it.
fn answered_times(plan: &Plan, answer: &Answer) -> (u64, u64) {
    let windows = || plan.scans().map(|scan| plan.requested_window(scan));
    let since_ms = millis(windows().map(|window| window.start).min().unwrap_or(i64::MAX));
    let until_ms = millis(windows().map(|window| window.end).max().unwrap_or(0));

    match (answer.page.first(), answer.page.last()) {
        (_, Some(last)) if answer.has_more && plan.is_forward() => (since_ms, last.time_ms() + 1),
        (Some(first), _) if answer.has_more => (first.time_ms(), until_ms),
        _ => (since_ms, until_ms),
    }
}

/// Joins the gaps that have one cause.
fn summarised(gaps: BTreeSet<Gap>) -> Vec<Gap> {
    let mut joined = Vec::<Gap>::new();
    for gap in gaps {
        if !joined.last_mut().is_some_and(|previous| previous.absorb(&gap)) {
            joined.push(gap);
        }
    }
    joined
}
