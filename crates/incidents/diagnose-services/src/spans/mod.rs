//! Adds what a service's spans show to its verdict.

mod compare;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use synod_diagnose::{Evidence, EvidenceKind, ONSET_ERROR_MS, ServiceVerdict};
use synod_event_service::Events;
use synod_events::{Event, Kind, Page, Request, Selector, label, nanos};
use synod_kv_coordination::Principal;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// The newest spans that are read of the harmed time, and of the calm time before it.
const SPANS_MAX: usize = 2_000;
const HARMED_MS: u64 = 60_000;
const CALM_MS: u64 = 3_600_000;
/// Harm is noticed this long after it began, at most.
const DETECTION_MS: u64 = 60_000;
const REFRESH_MS: u64 = 15_000;
/// A comparison that takes longer joins a later round.
const PATIENCE: Duration = Duration::from_millis(500);
/// The strongest verdicts, whose spans are compared.
const VERDICTS_MAX: usize = 8;

async fn read(events: &Events, service: &str, times_ms: Range<u64>) -> Result<Vec<Event>, String> {
    let selector = Selector::new(Kind::Span).label(label::SERVICE, service);
    let request = Request {
        since_ns: Some(nanos(times_ms.start)),
        until_ns: Some(nanos(times_ms.end)),
        is_masked: true,
        ..Request::events(selector, Page { limit: SPANS_MAX, ..Page::default() })
    };

    let answer = events.query(&Principal::Member, request).await;
    answer.map(|answer| answer.page).map_err(|e| e.to_string())
}

/// Compares the spans of the origin, or of the first affected service if the origin has none.
async fn facts(
    events: Events,
    verdict: ServiceVerdict,
    now_ms: u64,
) -> Result<Vec<Evidence>, String> {
    let began_ms = verdict.since_ms.saturating_sub(ONSET_ERROR_MS);
    let calm_until_ms = verdict.since_ms.saturating_sub(DETECTION_MS);

    for service in [&verdict.origin].into_iter().chain(verdict.affected.first()) {
        let harmed_ms = began_ms.max(now_ms.saturating_sub(HARMED_MS))..now_ms;
        let harmed = read(&events, service, harmed_ms).await?;
        if harmed.is_empty() {
            continue;
        }

        let calm_ms = calm_until_ms.saturating_sub(CALM_MS)..calm_until_ms;
        let calm = read(&events, service, calm_ms).await?;

        let service = service.clone();
        let is_slow = verdict.is_slow;
        let compare = move || compare::facts(&service, is_slow, &calm, &harmed);
        return synod_task::spawn_blocking(compare).await.map_err(|e| e.to_string());
    }
    Ok(Vec::new())
}

/// The latest comparison for one verdict, and the next one.
#[derive(Default)]
struct Inquiry {
    facts: Vec<Evidence>,
    /// Dropping it cancels the queries.
    running: JoinSet<Result<Vec<Evidence>, String>>,
    due_ms: u64,
}

impl Inquiry {
    fn begin_if_due(&mut self, events: &Events, verdict: &ServiceVerdict, now_ms: u64) {
        if self.running.is_empty() && now_ms >= self.due_ms {
            self.due_ms = now_ms + REFRESH_MS;
            self.running.spawn(synod_task::boxed(facts(events.clone(), verdict.clone(), now_ms)));
        }
    }

    async fn finish_by(&mut self, deadline: Instant) {
        if let Ok(Some(done)) = timeout_at(deadline, self.running.join_next()).await {
            self.facts = done.map_err(|e| e.to_string()).flatten().unwrap_or_else(|reason| {
                let words = format!("spans cannot be read: {reason}");
                vec![Evidence { owner: None, ..Evidence::new(EvidenceKind::BlindSpot, "", words) }]
            });
        }
    }
}

/// Compares spans in the background, so that a slow query delays no verdict.
pub(crate) struct SpanEvidence {
    events: Events,
    /// By origin, and by whether the harm is slowness.
    inquiries: BTreeMap<(String, bool), Inquiry>,
}

impl SpanEvidence {
    pub fn new(events: Events) -> SpanEvidence {
        SpanEvidence { events, inquiries: BTreeMap::new() }
    }

    /// Adds what is known so far to the verdicts of a round.
    pub async fn add_to(&mut self, verdicts: &mut [ServiceVerdict], now_ms: u64) {
        let deadline = Instant::now() + PATIENCE;
        let mut earlier = std::mem::take(&mut self.inquiries);
        for verdict in verdicts.iter_mut().take(VERDICTS_MAX) {
            let key = (verdict.origin.clone(), verdict.is_slow);
            let known = earlier.remove(&key).unwrap_or_default();
            let inquiry = self.inquiries.entry(key).or_insert(known);
            inquiry.begin_if_due(&self.events, verdict, now_ms);
            inquiry.finish_by(deadline).await;

            // A program often logs the exception that it records.
            let is_new = |fact: &&Evidence| {
                fact.label != compare::EXCEPTION || !crate::errors::is_logged(verdict, &fact.quote)
            };
            verdict.add(Vec::from_iter(inquiry.facts.iter().filter(is_new).cloned()));
        }
    }
}
