//! Turns what the tasks' packets, sockets and locks show into evidence: the causes that nobody logs.
//!
//! **Invariants**
//! - A clue alone is no incident. Its service's requests must have got worse since it began.
//! - A line names no job and no statement of another application.

mod attempts;
mod holds;

use crate::activity::Measure;
use crate::bursts::read_events;
use crate::calm::GAP_MS_MAX;
use crate::causes::Jobs;
use crate::conclusion::{Harm, HarmKind};
use crate::peers::PeerUsage;
use crate::placement::Facts;
use crate::ranking::Reader;
use crate::service_signals::{REQUESTS, SERVICE};
use std::collections::BTreeSet;
use synod_diagnose::{Evidence, EvidenceKind, ServiceVerdict, is_outside};
use synod_diagnose_ranker::{HOLD_MS_MAX, Unit};
use synod_promql::NAME;

/// Maximum services that are examined at once, and maximum clues of a verdict.
const SERVICES_MAX: usize = 30;
const CLUES_MAX: usize = 3;
/// A clue must last this long to begin an incident, ms.
const LASTING_MS: u64 = 30_000;
/// The windows of the recent requests, and of the usual ones before a clue, s.
const RECENT_S: u64 = 300;
const USUAL_S: u64 = 1_800;
/// With a clue, so few requests show harm if they are this many times worse than usual.
const REQUESTS_MIN: f64 = 2.0;
const WORSE_FACTOR: f64 = 5.0;
const FAILED_SHARE_MIN: f64 = 0.2;
const SLOW_SECONDS_MIN: f64 = 1.0;
/// Fewer connections exhaust no server.
const CONNECTIONS_MIN: f64 = 10.0;
const SECONDS: &str = "synod_service_request_seconds";
const STRANGER: &str = "a job of another application";

/// An observation that may explain the harm of a service.
#[derive(Clone, Debug, Default)]
struct Clue {
    service: String,
    fact: Evidence,
    since_ms: u64,
    /// The time at which it was last observed.
    seen_ms: u64,
    /// How long before and how long after an incident it may have begun, ms.
    leeway_ms: (u64, u64),
    /// The service, host or name that it is evidence against, if it is strong enough.
    accused: Option<String>,
    /// Whether it may be a result of the harm rather than its cause.
    is_symptom: bool,
    /// The job that the fact names, and the fact for readers outside that job's application.
    holder: Option<(String, Evidence)>,
}

impl Clue {
    fn fits(&self, onset_ms: u64) -> bool {
        let (before_ms, after_ms) = self.leeway_ms;
        (onset_ms.saturating_sub(before_ms)..=onset_ms.saturating_add(after_ms))
            .contains(&self.since_ms)
    }

    /// Returns the service or `HOST:PORT` that it accuses.
    fn place(&self, facts: &Facts<'_>) -> Option<String> {
        let accused = self.accused.as_deref()?;
        let host = format!("{accused}:");
        let mut peers = facts.graph.callees(&self.service).into_iter();
        peers.find(|peer| *peer == accused || peer.starts_with(&host)).map(String::from)
    }

    fn fact_for(&self, jobs: &Jobs) -> &Evidence {
        match &self.holder {
            Some((holder, masked)) if !are_siblings(jobs, holder, &self.service) => masked,
            _ => &self.fact,
        }
    }
}

fn are_siblings(jobs: &Jobs, one: &str, other: &str) -> bool {
    jobs.get(one).zip(jobs.get(other)).is_some_and(|(a, b)| a.application == b.application)
}

fn read_clues(reader: &mut Reader<'_>, service: &str) -> Vec<Clue> {
    [holds::read(reader, service), attempts::read(reader, service)].concat()
}

/// The requests to a service in some period.
#[derive(Clone, Copy)]
struct Served {
    count: f64,
    failed: f64,
    seconds: f64,
    /// The samples in which requests have taken long. One long request is in only one.
    slow_samples: f64,
}

impl Served {
    fn read(reader: &mut Reader<'_>, service: &str, window_s: u64, ago_s: u64) -> Served {
        let to_ms = reader.at_ms as i64 - ago_s as i64 * 1_000;
        let from_ms = to_ms - window_s as i64 * 1_000;
        // `increase` would miss the first failure, with which its counter begins.
        let mut read = |metric: &str, class: &str| -> Vec<f64> {
            let matchers = [
                (NAME, "=", metric),
                (SERVICE, "=", service),
                ("protocol", "=", ""),
                ("code_class", "=", class),
            ];
            let events = read_events(reader.source, &matchers, (from_ms - GAP_MS_MAX, to_ms));
            let events = events.unwrap_or_else(|e| {
                reader.problem = Some(format!("cannot read {metric}: {e}"));
                Vec::new()
            });
            events.iter().filter(|event| event.0 >= from_ms).map(|event| event.1).collect()
        };
        let times = read(&format!("{SECONDS}_sum"), "");
        Served {
            count: read(&format!("{SECONDS}_count"), "").iter().sum(),
            failed: read(REQUESTS, "5xx").iter().sum(),
            seconds: times.iter().sum(),
            slow_samples: times.iter().filter(|time| **time >= SLOW_SECONDS_MIN).count() as f64,
        }
    }

    fn harm(self, usual: Served) -> Option<HarmKind> {
        let is_worse = |now: f64, before: f64, floor: f64| {
            now / self.count >= floor.max(WORSE_FACTOR * before / usual.count)
        };
        if self.count < REQUESTS_MIN || usual.count < 1.0 {
            None
        } else if self.failed >= REQUESTS_MIN
            && is_worse(self.failed, usual.failed, FAILED_SHARE_MIN)
        {
            Some(HarmKind::Failures)
        } else {
            (self.slow_samples >= REQUESTS_MIN
                && is_worse(self.seconds, usual.seconds, SLOW_SECONDS_MIN))
            .then_some(HarmKind::Slowness)
        }
    }
}

fn harm_of(reader: &mut Reader<'_>, clue: &Clue) -> Option<Harm> {
    let service = &clue.service;
    let age_ms = reader.at_ms.saturating_sub(clue.since_ms);
    if clue.is_symptom || clue.seen_ms < clue.since_ms + LASTING_MS || age_ms > HOLD_MS_MAX {
        return None;
    }
    let age_s = age_ms / 1_000;
    // A clue is reported some seconds after it has begun.
    let usual = Served::read(reader, service, USUAL_S, age_s + 10);
    Served::read(reader, service, age_s + 5, 0).harm(usual)?;
    let recent = Served::read(reader, service, RECENT_S.min(age_s + 5), 0);
    let (kind, Served { count, failed, .. }) = (recent.harm(usual)?, recent);
    let [mean, before] = [recent, usual].map(|one| Unit::Seconds.format(one.seconds / one.count));
    let description = match kind {
        HarmKind::Failures => {
            format!("{failed} of the last {count} requests to {service} have failed")
        }
        _ => format!(
            "the last {count} requests to {service} took {mean} on average, usually {before}"
        ),
    };
    Some(Harm { kind, service: service.clone(), since_ms: clue.since_ms, description })
}

/// Returns the harm that too few requests show for the ranker, but that a clue confirms.
pub(crate) fn harms(reader: &mut Reader<'_>) -> Vec<Harm> {
    let sum = |series: String| format!("sum by ({SERVICE}) (increase({series}[{RECENT_S}s]))");
    let failed = sum(format!(r#"{REQUESTS}{{protocol="", code_class="5xx"}}"#));
    let [seconds, count] =
        ["sum", "count"].map(|part| sum(format!(r#"{SECONDS}_{part}{{protocol=""}}"#)));
    // The window also has the requests from before the harm.
    let level = format!(
        "({failed} / {FAILED_SHARE_MIN} + {seconds} / {SLOW_SECONDS_MIN} or {seconds}) / {count}"
    );
    let mut harms = Vec::new();
    for (labels, _) in reader.query(&format!("topk({SERVICES_MAX}, {level} > 0.2)")) {
        let clues = read_clues(reader, labels.get(SERVICE));
        harms.extend(clues.iter().find_map(|clue| harm_of(reader, clue)));
    }
    harms
}

/// The clues that fit a verdict, strongest first.
pub(crate) struct Clues(Vec<Clue>);

impl Clues {
    pub fn read(reader: &mut Reader<'_>, verdict: &ServiceVerdict, facts: &Facts<'_>) -> Clues {
        let mut services = BTreeSet::<&str>::new();
        for name in verdict.affected.iter().chain([&verdict.origin]) {
            let below = facts.graph.downstream(name).into_iter().chain([name.as_str()]);
            services.extend(below.filter(|peer| are_siblings(facts.jobs, name, peer)));
        }
        let services = services.into_iter().take(SERVICES_MAX);
        let mut clues = Vec::from_iter(services.flat_map(|name| read_clues(reader, name)));
        clues.retain(|clue| clue.fits(verdict.since_ms));
        clues.sort_by_key(|clue| (clue.accused.is_none(), clue.is_symptom));
        Clues(clues)
    }

    pub fn accuse(&self, service: &str) -> bool {
        self.0.iter().any(|clue| clue.accused.as_deref() == Some(service))
    }

    /// Returns the lowest service or host that the clues accuse, unless there are several.
    pub fn accused(&self, facts: &Facts<'_>) -> Option<String> {
        let mut places = BTreeSet::from_iter(self.0.iter().filter_map(|clue| clue.place(facts)));
        let above = BTreeSet::from_iter(places.iter().flat_map(|name| facts.graph.upstream(name)));
        places.retain(|name| !above.contains(name.as_str()));
        places.pop_first().filter(|_| places.is_empty())
    }

    /// Adds the clues to a verdict whose origin is settled.
    pub fn add_to(
        self,
        verdict: &mut ServiceVerdict,
        facts: &Facts<'_>,
        connections: &[PeerUsage],
    ) {
        let mut found = Vec::<Evidence>::new();
        for clue in self.0.into_iter().chain(main_caller(verdict, facts, connections)) {
            let mut fact = clue.fact_for(facts.jobs).clone();
            if found.iter().any(|told| told.to_string().starts_with(&fact.to_string())) {
                continue;
            }

            if clue.is_symptom {
                fact = Evidence { kind: EvidenceKind::Context, ..fact.with_label("") };
            }
            if let Some(accused) = clue.place(facts) {
                fact.subject = accused;
            }
            found.push(fact);
        }

        Evidence::rank(&mut found, Some(&verdict.origin), verdict.since_ms);
        verdict.add(found.into_iter().take(CLUES_MAX));
    }
}

/// Finds the service that has most of the origin's connections, if that is new or the origin fails.
fn main_caller(
    verdict: &ServiceVerdict,
    facts: &Facts<'_>,
    connections: &[PeerUsage],
) -> Option<Clue> {
    let origin = &verdict.origin;
    let rows = || connections.iter().filter(|row| row.peer == *origin && !is_outside(origin));
    let total: f64 = rows().map(|row| row.open).sum();
    // A caller whose connections wait is a victim.
    let PeerUsage { caller, open, .. } =
        rows().find(|row| row.open - row.waiting >= CONNECTIONS_MIN.max(total / 2.0))?;
    let usual = facts.activity.compare(caller, Measure::OpenTo(origin.clone()));
    let has_risen = usual.is_some_and(|(usual, _)| *open >= 2.0 * usual);
    let is_notable = has_risen || usual.is_none() || verdict.affected.contains(origin);
    let describe = |who: &str| {
        let words = format!("{who} holds {open:.0} of the {total:.0} connections to {origin}");
        let fact = Evidence::new(EvidenceKind::Behaviour, origin, words);

        // Connections also pile up behind a cause, so what the origin says itself comes first.
        fact.with_label("one caller's connections").with_surprise(Evidence::NEW - 1.0)
    };
    (is_notable && facts.jobs.get(caller)?.is_service).then(|| Clue {
        service: origin.clone(),
        fact: describe(caller),
        // A pool always holds its connections.
        is_symptom: !has_risen,
        holder: Some((caller.clone(), describe(STRANGER))),
        ..Clue::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causes::JobFacts;

    #[test]
    fn two_requests_show_harm_unless_it_is_usual() {
        let served =
            |count, failed, seconds| Served { count, failed, seconds, slow_samples: count };
        let usual = served(9.0, 0.0, 0.9);
        assert_eq!(served(2.0, 2.0, 0.1).harm(usual), Some(HarmKind::Failures));
        assert_eq!(served(2.0, 0.0, 8.0).harm(usual), Some(HarmKind::Slowness));
        assert_eq!(Served { slow_samples: 1.0, ..served(2.0, 0.0, 8.0) }.harm(usual), None);
        assert_eq!(served(1.0, 1.0, 8.0).harm(usual), None);
        assert_eq!(served(99.0, 2.0, 9.0).harm(usual), None);
        assert_eq!(served(2.0, 2.0, 8.0).harm(served(9.0, 4.0, 20.0)), None);
    }

    #[test]
    fn holder_of_another_application_is_not_named() {
        let job = |name: &str| JobFacts { application: name.into(), ..JobFacts::default() };
        let jobs = [("web", "shop"), ("cron", "shop"), ("blog", "blog")];
        let jobs = Jobs::from(jobs.map(|(name, application)| (name.to_owned(), job(application))));
        let line = |holder: &str| {
            let fact = |words: &str| Evidence::new(EvidenceKind::Obstacle, "web", words);
            let holder = Some((holder.to_owned(), fact("masked")));
            let clue =
                Clue { service: "web".into(), fact: fact("named"), holder, ..Clue::default() };
            clue.fact_for(&jobs).to_string()
        };
        assert_eq!(["cron", "blog", "deleted"].map(line), ["named", "masked", "masked"]);
    }
}
