//! Finds the services and the pages whose requests fail, are refused or are slow.

use super::runs::{Found, Runs};
use super::{Harm, HarmKind};
use crate::messages::is_muted;
use crate::reader::Reader;
use crate::service_signals::{FAILED_SHARE, LOGGED_ERRORS, REQUESTS, SERVICE};
use crate::timelines::{self, Counts, PERIOD_MS, Timeline, step_of, sum};
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{Aspect, Evidence, EvidenceKind, ONSET_ERROR_MS};
use synod_diagnose_comparison::{LEAD_MS, PIECES_MIN, RISE_FACTOR, RunTest, SHARE_MIN, Step};
use synod_diagnose_ranker::Unit;
use synod_jobs::logs::ErrorExample;

/// The extra time of a request that many visitors notice, and that a single one does, s.
const BUSY_SLOWDOWN: f64 = 0.05;
const QUIET_SLOWDOWN: f64 = 0.25;
/// Clients cause some 4xx responses themselves, so only a larger rise of their share counts.
const REFUSED_SHARE: f64 = 0.2;

fn test(aspect: Aspect, page: &str) -> RunTest {
    match aspect {
        Aspect::Latency => RunTest { slack: BUSY_SLOWDOWN, ceiling: None },
        Aspect::Refusals => RunTest { slack: REFUSED_SHARE, ceiling: None },
        // One page that has always failed is a bug, and no incident.
        _ => RunTest { slack: 0.0, ceiling: page.is_empty().then_some(FAILED_SHARE) },
    }
}

/// One aspect of a service's requests.
struct Requests<'a> {
    service: &'a str,
    aspect: Aspect,
    /// By page. The empty name has all requests.
    timelines: &'a BTreeMap<String, Timeline>,
    now_ms: u64,
}

impl Requests<'_> {
    fn since(&self, page: &str, from_ms: u64) -> Counts {
        sum(&self.timelines[page], from_ms, u64::MAX)
    }

    /// Returns whether a run's 4xx responses come on top of the successful requests, as a scanner's do,
    /// and not in their place. A scanner also finds a few pages that crash.
    fn is_scan(&self, page: &str, found: &Found) -> bool {
        let timeline = &self.timelines[page];
        let window_ms = self.now_ms.saturating_sub(found.since_ms).min(LEAD_MS);
        let now = self.since(page, self.now_ms - window_ms);
        let before = |end_ms: u64| sum(timeline, end_ms.saturating_sub(window_ms), end_ms);

        // The end of a busy spell is no fall.
        let last = before(found.since_ms);
        let earlier = before(found.since_ms.saturating_sub(window_ms));
        let usual = match earlier.requests > 0.0 {
            true => last.successes().min(earlier.successes()),
            false => last.successes(),
        };

        let extra = now.refused - now.abandoned - last.refused;
        let fall = usual - now.successes();
        let has_fallen = fall > (RISE_FACTOR * usual.sqrt()).max(SHARE_MIN * extra.min(usual));
        !has_fallen && (self.aspect == Aspect::Refusals || extra >= RISE_FACTOR * now.failed)
    }

    /// Returns whether a service is slower only because its visitors have turned to pages that were
    /// never fast, such as exports.
    fn is_other_mix(&self, runs: &Runs, since_ms: u64) -> bool {
        let pages = self.timelines.iter().filter(|(page, _)| !page.is_empty());
        let has_slowed = pages.filter_map(|(page, timeline)| {
            let steps = runs.calm(self.service, &timelines::steps(timeline, self.aspect));
            let (calm, run) = steps.split_at(steps.partition_point(|step| step.at_ms < since_ms));

            let baseline = test(self.aspect, page).baseline(calm)?;
            Some(run.iter().any(|step| baseline.is_exceeded_by(step)))
        });
        has_slowed.reduce(|one, other| one || other) == Some(false)
    }

    fn find(&self, runs: &Runs, page: &str) -> Option<Found> {
        let steps: Vec<Step> = timelines::steps(&self.timelines[page], self.aspect);
        let found =
            runs.find((self.service, self.aspect, page), test(self.aspect, page), &steps)?;

        // A page's counters do not tell abandoned requests from refused ones.
        let is_abandoned = self.since("", found.latest_ms).level(Aspect::Refusals) == 0.0;
        let is_excused = match self.aspect {
            Aspect::Refusals if is_abandoned => true,
            _ if found.is_known => false,
            Aspect::Latency => page.is_empty() && self.is_other_mix(runs, found.since_ms),
            Aspect::Refusals => self.is_scan(page, &found),
            _ => self.is_scan("", &found),
        };
        (!is_excused).then_some(found)
    }

    fn is_harm(&self, page: &str, Found { run, latest_ms, is_known, .. }: &Found) -> bool {
        let latest = self.since(page, *latest_ms);
        if self.aspect != Aspect::Latency {
            let is_large = latest.level(self.aspect) >= FAILED_SHARE;
            return *is_known || is_large || RISE_FACTOR * run.density >= 1.0;
        }

        let extra = run.density * (run.level - run.baseline.mean.unwrap_or(0.0));
        let is_busy = latest.timed * 1e3 >= SHARE_MIN * (self.now_ms - latest_ms) as f64;
        extra >= if is_busy { BUSY_SLOWDOWN } else { QUIET_SLOWDOWN }
    }

    fn describe(&self, page: &str, from_ms: u64, usual: Option<f64>) -> Evidence {
        let service = self.service;
        let counts = self.since(page, from_ms);
        let (amount, requests) = counts.parts(self.aspect);

        let (kind, unit, status) = match self.aspect {
            Aspect::Latency => (EvidenceKind::Slowness, Unit::Seconds, ""),
            Aspect::Refusals => (EvidenceKind::Refusals, Unit::Share, "4xx"),
            _ => (EvidenceKind::Failures, Unit::Share, "5xx"),
        };
        let usually =
            usual.map_or(String::new(), |usual| format!(", usually {}", unit.format(usual)));
        let level = unit.format(counts.level(self.aspect));

        if !page.is_empty() {
            let rest = match self.aspect {
                Aspect::Latency => format!("takes {level}{usually}"),
                _ => {
                    format!(
                        "answers {amount:.0} of {requests:.0} requests with a {status} status{usually}"
                    )
                }
            };
            return Evidence::quoting(kind, "a page", service, page, &rest);
        }

        let words = match self.aspect {
            Aspect::Latency => format!("the mean latency of {service} is {level}{usually}"),
            _ => format!(
                "the {status} share of {service} is {level} ({amount:.0} of {requests:.0} requests){usually}"
            ),
        };
        Evidence::new(kind, service, words)
    }

    /// Returns the page that has suffered most, and its usual value.
    fn worst_page(&self, runs: &Runs, found: &Found) -> Option<(&str, Option<f64>)> {
        let pages = self.timelines.iter().filter(|(page, _)| !page.is_empty());
        let harmed = pages.filter_map(|(page, timeline)| {
            let mut calm = runs.calm(self.service, &timelines::steps(timeline, self.aspect));
            calm.retain(|step| step.at_ms < found.since_ms);

            // A page without a past may be slow or refuse by design, but it should not fail.
            let baseline = test(self.aspect, "").baseline(&calm)?;
            let latest = self.since(page, found.latest_ms);
            let level = Step { at_ms: found.latest_ms, value: latest.level(self.aspect) };

            let excess = (level.value - baseline.mean.unwrap_or(0.0)) * latest.requests;
            baseline.is_exceeded_by(&level).then_some((page.as_str(), baseline.mean, excess))
        });
        harmed.max_by(|a, b| a.2.total_cmp(&b.2)).map(|(page, usual, _)| (page, usual))
    }

    /// Returns the harm of some runs, of which that of the whole service comes first.
    fn harm(&self, runs: &Runs, all: &[(&str, Found)]) -> Option<Harm> {
        let &(_, first) = all.iter().min_by_key(|(_, found)| found.since_ms)?;
        let whole = all.first().filter(|(page, _)| page.is_empty()).map(|(_, found)| found);

        let extra =
            |(page, found): &&(&str, Found)| self.since(page, found.latest_ms).parts(self.aspect).0;
        let pages = all.iter().filter(|(page, _)| !page.is_empty());
        let worst = pages.max_by(|a, b| extra(a).total_cmp(&extra(b)));

        let mut facts = Vec::new();
        let described = all.first().filter(|_| whole.is_some()).into_iter().chain(worst);
        for (page, found) in described {
            facts.push(
                self.describe(page, found.latest_ms, found.run.baseline.mean).since(first.since_ms),
            );
        }

        let (part, usual) = match (worst, self.worst_page(runs, &first)) {
            (Some((page, found)), _) => (*page, found.run.baseline.mean),
            (None, Some((page, usual))) => {
                let fact = self.describe(page, first.latest_ms, usual);
                facts.push(Evidence { kind: EvidenceKind::Page, ..fact });
                (page, usual)
            }
            (None, None) => ("", first.run.baseline.mean),
        };

        let kind = match self.aspect {
            Aspect::Latency => HarmKind::Slowness,
            Aspect::Refusals => HarmKind::Refusals,
            _ if self.since("", first.latest_ms).level(self.aspect) >= FAILED_SHARE => {
                HarmKind::Failures
            }
            _ => HarmKind::FewFailures,
        };
        let is_mild = |(_, Found { run, .. }): &(&str, Found)| {
            kind == HarmKind::Slowness && run.level < RISE_FACTOR * run.baseline.mean.unwrap_or(0.0)
        };

        Some(Harm {
            kind,
            service: self.service.into(),
            since_ms: first.since_ms,
            calm_ms: first.calm_ms,
            part: part.into(),
            usual: usual.or((self.aspect == Aspect::Failures).then_some(0.0)),
            is_mild: all.iter().all(is_mild),
            facts,
        })
    }
}

/// Leaves out the single failures that come with an error which is ignored.
fn mute(reader: &Reader<'_>, error: &ErrorExample, timelines: &mut BTreeMap<String, Timeline>) {
    let labels = [(SERVICE, error.service.as_str()), ("error", &error.id)];
    let from_ms = reader.now_ms.saturating_sub(PERIOD_MS);

    for (at_ms, _) in reader.total(LOGGED_ERRORS, &labels, from_ms).increases {
        let near_ms = step_of(at_ms.saturating_sub(ONSET_ERROR_MS))..at_ms + ONSET_ERROR_MS;
        for timeline in timelines.values_mut() {
            if sum(timeline, near_ms.start, near_ms.end).failed < PIECES_MIN {
                timeline.range_mut(near_ms.clone()).for_each(|(_, counts)| counts.failed = 0.0);
            }
        }
    }
}

/// Returns the harms, and the pages that have become slower by too little to be one.
pub(super) fn find(
    reader: &Reader<'_>,
    runs: &mut Runs,
    errors: &[(bool, ErrorExample)],
) -> (Vec<Harm>, Vec<Evidence>) {
    let active =
        reader.query(&format!("sum by ({SERVICE}) (increase({REQUESTS}[{LEAD_MS}ms])) > 0"));
    let active = active.iter().map(|(labels, _)| labels.get(SERVICE).to_owned());

    let mut harms = Vec::new();
    let mut regressions = Vec::new();
    for service in &BTreeSet::from_iter(active.chain(runs.services().cloned())) {
        let mut timelines = timelines::read(reader, service);
        if sum(&timelines[""], 0, u64::MAX).failed > 0.0 {
            let muted =
                errors.iter().filter(|error| error.1.service == *service && is_muted(error));
            muted.for_each(|(_, error)| mute(reader, error, &mut timelines));
        }

        for aspect in [Aspect::Failures, Aspect::Refusals, Aspect::Latency] {
            let requests =
                Requests { service, aspect, timelines: &timelines, now_ms: reader.now_ms };
            let pages = timelines.keys().map(String::as_str);
            let (large, small): (Vec<_>, Vec<_>) = pages
                .filter_map(|page| Some((page, requests.find(runs, page)?)))
                .partition(|(page, found)| requests.is_harm(page, found));

            harms.extend(requests.harm(runs, &large));
            large.into_iter().for_each(|(page, found)| runs.keep((service, aspect, page), found));

            regressions.extend(small.into_iter().map(|(page, found)| {
                let fact = requests.describe(page, found.latest_ms, found.run.baseline.mean);
                Evidence { kind: EvidenceKind::Page, ..fact.since(found.since_ms) }
            }));
        }
    }
    (harms, regressions)
}
