//! Reads the events of the services that have verdicts, for the comparison with calm times.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;
use synod_diagnose::{ONSET_ERROR_MS, ServiceVerdict};
use synod_diagnose_comparison::{HISTORY_MS, LEAD_MS, Period, Reading};
use synod_event_service::Events;
use synod_events::{Kind, Page, Request, Selector, label, nanos};
use synod_kv_coordination::Principal;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

const KINDS: [Kind; 4] = [Kind::Request, Kind::Call, Kind::Span, Kind::Sample];
/// The newest events of each kind that are read of a period.
const EVENTS_MAX: usize = 2_000;
/// The longest present, which a quiet service needs, ms.
const PRESENT_MS_MAX: u64 = 300_000;
/// Calls and spans arrive in batches, ms.
const ARRIVAL_MS: u64 = 6_000;
/// A reading that takes longer joins a later round.
const PATIENCE: Duration = Duration::from_secs(1);
/// The strongest verdicts whose events are read, and the services of each.
const VERDICTS_MAX: usize = 20;
const SERVICES_MAX: usize = 40;

/// The work behind one verdict.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Compared {
    pub calm: Period,
    pub now: Period,
    /// The reason why events are missing, if any are.
    pub gap: Option<String>,
}

/// By the service whose clients a verdict is about.
pub(crate) type Periods = BTreeMap<String, Compared>;

#[derive(Clone, PartialEq, Eq)]
struct Scope {
    services: BTreeSet<String>,
    since_ms: u64,
}

impl Scope {
    fn of(verdict: &ServiceVerdict) -> Scope {
        let names = verdict.affected.iter().chain([&verdict.origin]).chain(&verdict.related);
        Scope { services: names.take(SERVICES_MAX).cloned().collect(), since_ms: verdict.since_ms }
    }

    /// Returns the events, and whether the answers have gaps.
    async fn read(
        &self,
        events: &Events,
        times_ms: Range<u64>,
    ) -> Result<(Vec<Reading>, bool), String> {
        let mut readings = Vec::new();
        let mut has_gaps = false;
        for kind in KINDS {
            let services = self.services.iter().map(String::as_str);
            let selector = Selector::new(kind).any_of(label::SERVICE, services);
            let request = Request {
                since_ns: Some(nanos(times_ms.start)),
                until_ns: Some(nanos(times_ms.end)),
                is_masked: true,
                ..Request::events(selector, Page { limit: EVENTS_MAX, ..Page::default() })
            };

            let answer =
                events.query(&Principal::Member, request).await.map_err(|e| e.to_string())?;
            has_gaps |= !answer.gaps.is_empty();
            readings.push(Reading { kind, events: answer.page, has_more: answer.has_more });
        }
        Ok((readings, has_gaps))
    }

    async fn compare(
        self,
        events: Events,
        service: String,
        calm: Option<Period>,
        now_ms: u64,
    ) -> Result<Compared, String> {
        let calm = match calm {
            Some(calm) => calm,
            None => {
                let end_ms = self.since_ms.saturating_sub(LEAD_MS);
                let (readings, _) =
                    self.read(&events, end_ms.saturating_sub(HISTORY_MS)..end_ms).await?;
                let calm = synod_task::spawn_blocking(move || Period::calm(&readings, end_ms));
                calm.await.map_err(|e| e.to_string())?
            }
        };

        let end_ms = now_ms.saturating_sub(ARRIVAL_MS);
        let onset_ms = self.since_ms.saturating_sub(ONSET_ERROR_MS);
        let harm_ms = onset_ms.max(end_ms.saturating_sub(PRESENT_MS_MAX))..end_ms;
        let (readings, has_gaps) = self.read(&events, harm_ms.clone()).await?;

        let gap = has_gaps.then(|| "some events, which `synod events` reports as gaps".to_owned());
        let compared = synod_task::spawn_blocking(move || {
            let now = Period::present(&readings, &service, harm_ms, &calm);
            Compared { calm, now, gap }
        });
        compared.await.map_err(|e| e.to_string())
    }
}

/// The latest reading for one verdict, and the next one.
#[derive(Default)]
struct Inquiry {
    compared: Compared,
    /// The scope whose calm time `compared` has.
    scope: Option<Scope>,
    /// Dropping it cancels the queries.
    running: JoinSet<(Scope, Result<Compared, String>)>,
}

impl Inquiry {
    fn begin(&mut self, events: &Events, service: &str, scope: Scope, now_ms: u64) {
        if !self.running.is_empty() {
            return;
        }

        let calm = (self.scope.as_ref() == Some(&scope)).then(|| self.compared.calm.clone());
        let compared = scope.clone().compare(events.clone(), service.into(), calm, now_ms);
        self.running.spawn(synod_task::boxed(async { (scope, compared.await) }));
    }

    async fn finish_by(&mut self, deadline: Instant) {
        let Ok(Some(Ok((scope, result)))) = timeout_at(deadline, self.running.join_next()).await
        else {
            return;
        };

        self.scope = result.is_ok().then_some(scope);
        self.compared = result.unwrap_or_else(|reason| Compared {
            gap: Some(format!("its events, which cannot be read: {reason}")),
            ..Compared::default()
        });
    }
}

/// Reads in the background, so that a slow query delays no verdict.
pub(crate) struct PeriodReader {
    events: Events,
    inquiries: BTreeMap<String, Inquiry>,
}

impl PeriodReader {
    pub fn new(events: Events) -> PeriodReader {
        PeriodReader { events, inquiries: BTreeMap::new() }
    }

    /// Returns what is known so far about the services of the last round's verdicts.
    pub async fn read(
        &mut self,
        verdicts: impl Iterator<Item = &ServiceVerdict>,
        now_ms: u64,
    ) -> Periods {
        let mut earlier = std::mem::take(&mut self.inquiries);
        for verdict in verdicts.take(VERDICTS_MAX) {
            let Some(service) = verdict.affected.first() else { continue };
            let known = earlier.remove(service).unwrap_or_default();
            let inquiry = self.inquiries.entry(service.clone()).or_insert(known);
            inquiry.begin(&self.events, service, Scope::of(verdict), now_ms);
        }

        let deadline = Instant::now() + PATIENCE;
        let mut periods = Periods::new();
        for (service, inquiry) in &mut self.inquiries {
            inquiry.finish_by(deadline).await;
            periods.insert(service.clone(), inquiry.compared.clone());
        }
        periods
    }
}
