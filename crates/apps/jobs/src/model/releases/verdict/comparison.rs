//! Compares the traffic of a release with that of the release before.

use super::statistics::{capital, highest_median, lowest_median, mean, quantile, upper_bound};
use super::traffic::{Point, is_plain, levels, total};
use super::{Measure, Regression, SLOT_MS, Subject, Traffic, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// The chance of a false "worse" that all sequential tests of a release share.
const ERROR_RATE: f64 = 0.01;
/// A capital that proves nothing yet, but rules out "no worse".
const SUSPICIOUS_CAPITAL: f64 = 20.0;
/// The fewest points that are compared, before and after the release.
const BASELINE_POINTS_MIN: usize = 6;
const POINTS_MIN: usize = 8;
/// The most requests of one slot that count as independent in the baseline.
const INDEPENDENT_MAX: f64 = 3.0;

/// The slots for which errors must last, and for which the effects of cold caches or a busy machine must.
const SHORT_SLOTS: u64 = 18;
const LONG_SLOTS: u64 = 61;
const HOUR_SLOTS: f64 = (3_600_000 / SLOT_MS) as f64;

/// The requests on each side that "no worse" needs, and those after which the watch may end.
const REQUESTS_MIN: f64 = 100.0;
const AMPLE_REQUESTS: f64 = 300.0;
const REGRESSIONS_MAX: usize = 5;

/// A latency or a number of statements scores if it exceeds this multiple of its usual median.
const HIGH_FACTOR: f64 = 1.5;
/// A larger change of the demand explains a difference as well as the release does.
const DEMAND_FACTOR: f64 = 2.0;
/// The growth of a page's latency that no warm-up explains.
const DRASTIC: Growth = Growth { factor: 10.0, amount: 0.5 };
/// The same program can take this many times as long on another machine.
const MACHINE_FACTOR: f64 = 2.0;
/// A wait for CPUs excuses a delay of which it is this share. The balancer's wait is not measured.
const STARVED_SHARE: f64 = 0.25;
/// Many releases add a redirect or a 304 on purpose, so only a service that does little else is worse.
const REDIRECTS_MIN: f64 = 0.95;
const EXCEPTIONS_FACTOR: f64 = 3.0;
const EXITS_MIN: usize = 3;
/// Scanners find this page, and nobody sends passwords to it.
const FRONT_PAGE: &str = "GET /";

#[derive(Clone, Copy)]
struct Growth {
    factor: f64,
    amount: f64,
}

impl Growth {
    fn is_reached(self, before: f64, after: f64) -> bool {
        after >= before * self.factor && after >= before + self.amount
    }
}

/// How a measure is compared, with the least difference that matters.
#[derive(Clone, Copy)]
enum Rule {
    Share { margin: f64 },
    Median(Growth),
    Peak(Growth),
    Frequency(Growth),
}

impl Rule {
    fn of(subject: &Subject) -> Rule {
        match subject.measure {
            Measure::ServerErrors | Measure::StatementErrors => Rule::Share { margin: 0.01 },
            Measure::ClientErrors if subject.part.is_empty() => Rule::Share { margin: 0.1 },
            Measure::ClientErrors | Measure::Redirects => Rule::Share { margin: 0.4 },
            Measure::Exceptions => Rule::Share { margin: 0.05 },
            Measure::Latency | Measure::StatementLatency => {
                Rule::Median(Growth { factor: 2.5, amount: 0.05 })
            }
            Measure::StatementsPerRequest => Rule::Median(Growth { factor: 3.0, amount: 5.0 }),
            Measure::Memory => Rule::Peak(Growth { factor: 2.0, amount: 128.0 * 1_048_576.0 }),
            Measure::Exits => Rule::Frequency(Growth { factor: 10.0, amount: 2.0 }),
        }
    }

    /// Returns a number from 0 to 1 for each point.
    fn scores(self, points: &[Point], usual: f64) -> Vec<f64> {
        let score = |point: &Point| match self {
            Rule::Share { .. } => point.level,
            _ if point.level > HIGH_FACTOR * usual => 1.0,
            _ => 0.0,
        };
        points.iter().map(score).collect()
    }
}

/// Counts the slots from the first point to the last.
fn span(points: &[Point]) -> u64 {
    (points[points.len() - 1].at_ms - points[0].at_ms) / SLOT_MS + 1
}

/// Counts the requests without the measured status, up to `cap` in each slot.
fn accepted(points: &[Point], cap: f64) -> f64 {
    points.iter().map(|point| cap.min(point.count * (1.0 - point.level))).sum()
}

/// Returns whether the scores exceed a limit in each quarter of their time, which a burst's do not.
fn is_lasting(points: &[Point], scores: &[f64], limit: f64, clock: &[Point]) -> bool {
    // The clock stands still while nothing is measured, so that a gap empties no quarter.
    let tick = |point: &Point| clock.partition_point(|slot| slot.at_ms < point.at_ms);
    let first = tick(&points[0]);
    let length = tick(&points[points.len() - 1]) - first + 1;

    let mut excesses = [0.0_f64; 4];
    for (point, score) in points.iter().zip(scores) {
        excesses[(tick(point) - first) * 4 / length] += score - limit;
    }
    length as u64 >= SHORT_SLOTS && excesses.iter().all(|excess| *excess > 0.0)
}

/// A subject under the release before.
struct Norm {
    rule: Rule,
    usual: f64,
    highest_median: f64,
    /// The highest mean score that is no worse.
    limit: f64,
    /// Whether it was measured for [`LONG_SLOTS`].
    is_settled: bool,
    /// The requests or statements per slot.
    demand: f64,
    /// The requests of a busy slot, and [`accepted`] per slot. A crawler's visit inflates neither.
    cap: f64,
    accepted: f64,
}

/// A level that is high enough to matter.
struct Excess {
    level: f64,
    /// The result of the sequential test. It is infinite for the rules that have none.
    capital: f64,
    /// Whether it has been measured for long enough.
    is_ripe: bool,
}

fn demand(subject: &Subject, points: &[Point], traffic: &Traffic) -> f64 {
    let count = match subject.measure {
        Measure::Memory | Measure::Exceptions => traffic.requests(&subject.job),
        _ => total(points),
    };
    count / traffic.slots(&subject.job)
}

impl Norm {
    fn new(subject: &Subject, points: &[Point], traffic: &Traffic) -> Norm {
        let rule = Rule::of(subject);
        let usual = match rule {
            Rule::Share { .. } => mean(&levels(points)),
            Rule::Median(_) => quantile(levels(points), 0.5),
            Rule::Peak(_) => quantile(levels(points), 0.99),
            Rule::Frequency(_) => mean(&levels(points)) * HOUR_SLOTS,
        };

        let independent = points.iter().map(|point| point.count.min(INDEPENDENT_MAX)).sum();
        let bound = upper_bound(mean(&rule.scores(points, usual)), independent);
        let limit = match rule {
            Rule::Share { margin } => bound + margin,
            _ => bound.max(0.5),
        };

        let cap = quantile(points.iter().map(|point| point.count).collect(), 0.8);
        Norm {
            rule,
            usual,
            highest_median: highest_median(levels(points)),
            limit,
            is_settled: span(points) >= LONG_SLOTS,
            demand: demand(subject, points, traffic),
            cap,
            accepted: accepted(points, cap) / traffic.slots(&subject.job),
        }
    }

    fn excess(&self, subject: &Subject, points: &[Point], traffic: &Traffic) -> Option<Excess> {
        match self.rule {
            Rule::Share { .. } => self.share(subject, points, traffic),
            Rule::Median(growth) => self.median(growth, subject, points, traffic),
            Rule::Peak(growth) => {
                // A collector's peaks come and go, but a leak raises the minimum.
                let recent = &points[points.len().checked_sub(LONG_SLOTS as usize)?..];
                let level = quantile(levels(recent), 0.0);

                let is_worse = self.is_settled
                    && growth.is_reached(self.usual, level)
                    && demand(subject, points, traffic) <= DEMAND_FACTOR * self.demand;
                is_worse.then_some(Excess { level, capital: f64::INFINITY, is_ripe: true })
            }
            Rule::Frequency(growth) => {
                let exits = Vec::from_iter(points.iter().filter(|one| one.level > 0.0).copied());
                if exits.len() < EXITS_MIN {
                    return None;
                }

                // One outage of a dependency causes many exits in a short time.
                let length = span(&exits);
                let is_ripe = self.is_settled && length >= LONG_SLOTS.max(span(points) / 2);
                let level = mean(&levels(points)) * HOUR_SLOTS;
                let excess = Excess { level, capital: f64::INFINITY, is_ripe };

                let is_current = span(points) < 2 * length.max(LONG_SLOTS);
                let is_worse = (is_ripe || is_current) && growth.is_reached(self.usual, level);
                is_worse.then_some(excess)
            }
        }
    }

    /// Returns the capital of the sequential test, if the excess lasts.
    fn test(&self, points: &[Point], clock: &[Point]) -> Option<f64> {
        let scores = self.rule.scores(points, self.usual);
        let lasts = mean(&scores) > self.limit && is_lasting(points, &scores, self.limit, clock);
        lasts.then(|| capital(&scores, self.limit))
    }

    fn share(&self, subject: &Subject, points: &[Point], traffic: &Traffic) -> Option<Excess> {
        let capital = self.test(points, traffic.clock(&subject.job))?;
        let level = mean(&levels(points));

        let is_own = match subject.measure {
            Measure::ClientErrors if subject.part == FRONT_PAGE => true,
            Measure::ClientErrors if subject.part.is_empty() => {
                // A service that refuses its visitors also does so on the pages that scanners spare.
                let plain = traffic.plain_refusals(&subject.job);
                let is_confirmed = plain.is_empty() || mean(&plain) > self.limit;
                is_confirmed && self.has_lost_requests(subject, points, traffic)
            }
            Measure::ClientErrors => self.has_lost_requests(subject, points, traffic),
            Measure::Redirects => {
                level >= REDIRECTS_MIN && self.has_lost_requests(subject, points, traffic)
            }
            Measure::Exceptions => {
                level >= EXCEPTIONS_FACTOR * self.usual
                    && demand(subject, points, traffic) <= DEMAND_FACTOR * self.demand
            }
            _ => true,
        };
        is_own.then_some(Excess { level, capital, is_ripe: true })
    }

    /// The refusals of scanners and of wrong passwords come on top of the accepted requests. Those of a
    /// bad release take their place.
    fn has_lost_requests(&self, subject: &Subject, points: &[Point], traffic: &Traffic) -> bool {
        let usual_demand = self.demand * (1.0 - self.usual);
        let has_surged = demand(subject, points, traffic) > DEMAND_FACTOR * usual_demand;

        // Where strangers are refused, this count is the only evidence, and it is looked at often.
        let deviations = if is_plain(&subject.part) { 2.0 } else { 3.0 };
        let seen = accepted(points, self.cap);
        let at_most = seen + deviations * (seen + 1.0).sqrt();

        let expected = self.accepted * traffic.slots(&subject.job);
        let growth = mean(&levels(points)) - self.usual;
        !has_surged && at_most <= expected * (1.0 - growth / 2.0)
    }

    fn median(
        &self,
        growth: Growth,
        subject: &Subject,
        points: &[Point],
        traffic: &Traffic,
    ) -> Option<Excess> {
        let capital = self.test(points, traffic.clock(&subject.job))?;
        // The earlier half has the warm-up.
        let later = &points[points.len() / 2..];
        let level = quantile(levels(later), 0.5);
        if !growth.is_reached(self.usual, level) {
            return None;
        }

        // With fewer requests, each gets a larger share of the statements of background work.
        let change = demand(subject, points, traffic) / self.demand;
        let is_ratio = subject.measure == Measure::StatementsPerRequest;
        let is_comparable = change <= DEMAND_FACTOR && (!is_ratio || change >= 1.0 / DEMAND_FACTOR);

        let delay = (level - self.usual) * total(later);
        let is_starved = !is_ratio && traffic.starvation(later) >= STARVED_SHARE * delay;
        let is_certain = lowest_median(levels(later)) >= MACHINE_FACTOR * self.highest_median;
        let is_own = is_comparable && is_certain && !is_starved;

        let is_drastic =
            subject.measure == Measure::Latency && DRASTIC.is_reached(self.usual, level);
        let has_lasted = self.is_settled && span(points) >= LONG_SLOTS;
        Some(Excess { level, capital, is_ripe: is_own && (is_drastic || has_lasted) })
    }
}

/// The result of one look at a release's traffic.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Judgement {
    pub verdict: Verdict,
    pub regressions: Vec<Regression>,
    /// Whether there is no reason to look again.
    pub is_final: bool,
}

/// The summary of the release before.
pub struct Baseline {
    norms: BTreeMap<Subject, Norm>,
    /// The services with enough requests for "no worse".
    busy_jobs: BTreeSet<String>,
}

impl Baseline {
    /// Memory, exits and exceptions count only for the `updated` services. A database fills its cache
    /// under any release.
    pub fn new(traffic: &Traffic, updated: &BTreeSet<String>) -> Baseline {
        let mut baseline = Baseline { norms: BTreeMap::new(), busy_jobs: BTreeSet::new() };

        for (subject, points) in &traffic.series {
            let is_of_process =
                matches!(subject.measure, Measure::Memory | Measure::Exits | Measure::Exceptions);
            let is_relevant = !is_of_process || updated.contains(&subject.job);
            if !is_relevant || points.len() < BASELINE_POINTS_MIN {
                continue;
            }

            baseline.norms.insert(subject.clone(), Norm::new(subject, points, traffic));
            if subject.measure == Measure::ClientErrors && total(points) >= REQUESTS_MIN {
                baseline.busy_jobs.insert(subject.job.clone());
            }
        }
        baseline
    }

    /// Judges all traffic since the release. It may be called again whenever there is more.
    pub fn judge(&self, traffic: &Traffic) -> Judgement {
        let proof = self.norms.len() as f64 / ERROR_RATE;
        let mut regressions = Vec::new();
        let mut is_suspect = false;

        for (subject, norm) in &self.norms {
            let points = traffic.series.get(subject).filter(|points| points.len() >= POINTS_MIN);
            let Some(excess) = points.and_then(|points| norm.excess(subject, points, traffic))
            else {
                continue;
            };

            is_suspect |= excess.capital >= SUSPICIOUS_CAPITAL;
            if excess.is_ripe && excess.capital >= proof && regressions.len() < REGRESSIONS_MAX {
                let subject = subject.clone();
                regressions.push(Regression { subject, before: norm.usual, after: excess.level });
            }
        }

        if !regressions.is_empty() {
            return Judgement { verdict: Verdict::Worse, regressions, is_final: true };
        }

        let has_seen = |requests: f64, slots: f64| {
            let mut jobs = self.busy_jobs.iter();
            jobs.any(|job| traffic.requests(job) >= requests && traffic.slots(job) >= slots)
        };
        // Requests that all came at once cannot show a lasting difference.
        let is_spread = traffic.busy_slots() as u64 >= SHORT_SLOTS;
        if is_suspect || !is_spread || !has_seen(REQUESTS_MIN, 0.0) {
            return Judgement::default();
        }

        let is_final = has_seen(AMPLE_REQUESTS, HOUR_SLOTS);
        Judgement { verdict: Verdict::NoWorse, regressions, is_final }
    }
}
