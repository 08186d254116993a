//! The outcomes of a route's requests, its objective, and the report on both.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// `GET` with an optional `application` returns a [`Report`].
pub const AVAILABILITY_PATH: &str = "/synod/monitor/availability";

/// The balancers' counter of requests by `service`, `route` and `outcome`. Its label `since` is the time
/// at which it began, so a series is never reset.
pub const OUTCOMES: &str = "synod_service_request_outcomes_total";
/// Maximum bytes of a route in a label.
pub const ROUTE_BYTES_MAX: usize = 100;
/// The latencies by which requests are counted, ms.
pub const BOUNDS_MS: [u32; 14] =
    [5, 10, 25, 50, 100, 200, 250, 300, 500, 1_000, 2_000, 5_000, 10_000, 30_000];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Outcome {
    /// It was answered within this many ms, and not within the bound before.
    Within(u32),
    /// It was answered after the last bound.
    Later,
    Failed,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Within(ms) => write!(f, "{ms}ms"),
            Outcome::Later => f.write_str("later"),
            Outcome::Failed => f.write_str("failed"),
        }
    }
}

impl FromStr for Outcome {
    type Err = String;

    fn from_str(text: &str) -> Result<Outcome, String> {
        match (text, text.strip_suffix("ms").map(str::parse)) {
            ("later", _) => Ok(Outcome::Later),
            ("failed", _) => Ok(Outcome::Failed),
            (_, Some(Ok(ms))) => Ok(Outcome::Within(ms)),
            _ => Err(format!("{text:?} is not the outcome of a request")),
        }
    }
}

impl From<Outcome> for String {
    fn from(outcome: Outcome) -> String {
        outcome.to_string()
    }
}

impl TryFrom<String> for Outcome {
    type Error = String;

    fn try_from(text: String) -> Result<Outcome, String> {
        text.parse()
    }
}

/// Numbers of requests.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Counts(pub BTreeMap<Outcome, u64>);

impl Counts {
    pub fn add(&mut self, outcome: Outcome, count: u64) {
        let total = self.0.entry(outcome).or_default();
        *total = total.saturating_add(count);
    }

    /// Returns the number of requests whose outcome is worse than `limit`, or of all.
    pub fn beyond(&self, limit: Option<Outcome>) -> u64 {
        let worse = self.0.iter().filter(|(outcome, _)| Some(**outcome) > limit);
        worse.fold(0, |sum, (_, count)| count.saturating_add(sum))
    }

    pub fn total(&self) -> u64 {
        self.beyond(None)
    }

    pub fn failed(&self) -> u64 {
        self.beyond(Some(Outcome::Later))
    }

    /// Returns the first outcome within which a share of the answered requests lies.
    pub fn quantile(&self, share: f64) -> Option<Outcome> {
        let failed = self.failed();
        let slower_max = (1.0 - share) * (self.total() - failed) as f64;

        let mut answered = self.0.keys().copied().filter(|outcome| *outcome != Outcome::Failed);
        answered.find(|outcome| (self.beyond(Some(*outcome)) - failed) as f64 <= slower_max)
    }
}

impl<'a> std::iter::Sum<&'a Counts> for Counts {
    fn sum<I: Iterator<Item = &'a Counts>>(all: I) -> Counts {
        let mut sum = Counts::default();
        all.flat_map(|counts| &counts.0).for_each(|(outcome, count)| sum.add(*outcome, *count));
        sum
    }
}

/// The share of a route's requests that must succeed, and perhaps do so in time.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Objective {
    /// The share of requests that may be bad.
    pub budget: f64,
    within_ms: Option<u32>,
}

impl Objective {
    /// Parses `99.9%` or `99% within 300ms`.
    pub fn parse(text: &str) -> Result<Objective, String> {
        let (target, latency) = match text.split_once("within") {
            Some((target, latency)) => (target, Some(latency.replace(' ', ""))),
            None => (text, None),
        };

        let percent = target.trim().trim_end_matches('%').trim_end().parse::<f64>().ok();
        let percent = percent.filter(|percent| (50.0..=99.9999).contains(percent)).ok_or(
            "expected an objective from 50% to 99.9999%, such as `99.9%` or `99% within 300ms`",
        )?;

        let bound = |text: String| {
            let ns = synod_formats::parse_duration_ns(&text);
            BOUNDS_MS.into_iter().find(|ms| Some(u64::from(*ms) * 1_000_000) == ns).ok_or_else(
                || {
                    let all = BOUNDS_MS.map(format_bound).join(", ");
                    format!("the latency of an objective must be one of {all}")
                },
            )
        };
        Ok(Objective {
            budget: (100.0 - percent) / 100.0,
            within_ms: latency.map(bound).transpose()?,
        })
    }

    /// Returns the number of requests that have failed or were late.
    pub fn bad(&self, counts: &Counts) -> u64 {
        counts.beyond(Some(self.within_ms.map_or(Outcome::Later, Outcome::Within)))
    }

    /// Returns the share of bad requests as a multiple of the budget.
    pub fn burn_rate(&self, counts: &Counts) -> f64 {
        self.bad(counts) as f64 / counts.total().max(1) as f64 / self.budget
    }
}

fn format_bound(ms: u32) -> String {
    if ms < 1_000 { format!("{ms}ms") } else { format!("{}s", ms / 1_000) }
}

/// A route's requests in one period.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Period {
    /// A day or a month in UTC, such as `2026-01-31` or `2026-01`; empty for the last 30 days.
    pub name: String,
    pub requests: u64,
    pub failed: u64,
    /// The share that has not failed, such as `99.95 %`. It is rounded down.
    pub availability: String,
    /// The bounds below which these percentiles of the latency lie, such as `≤ 50ms`.
    pub p50: String,
    pub p99: String,
    /// The share of the error budget that is left, by the present objective. It can be negative.
    pub budget_left: Option<f64>,
    pub outcomes: Counts,
}

impl Period {
    pub fn new(name: &str, outcomes: Counts, objective: Option<Objective>) -> Period {
        let (requests, failed) = (outcomes.total(), outcomes.failed());
        let thousandths = (u128::from(requests - failed) * 100_000).checked_div(requests.into());
        let percent = |thousandths| format!("{} %", thousandths as f64 / 1e3);

        let [p50, p99] = [0.5, 0.99].map(|share| match outcomes.quantile(share) {
            Some(Outcome::Within(ms)) => format!("≤ {}", format_bound(ms)),
            Some(_) => format!("> {}", format_bound(BOUNDS_MS[BOUNDS_MS.len() - 1])),
            None => String::new(),
        });
        Period {
            name: name.into(),
            availability: thousandths.map(percent).unwrap_or_default(),
            budget_left: objective.map(|objective| 1.0 - objective.burn_rate(&outcomes)),
            requests,
            failed,
            p50,
            p99,
            outcomes,
        }
    }
}

/// The requests that one route has sent to one service.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteReport {
    pub route: String,
    pub service: String,
    /// Whether the route is gone, or leads to another service now.
    pub is_past: bool,
    pub objective: Option<String>,
    pub last_30_days: Period,
    /// Those with requests, the newest first.
    pub months: Vec<Period>,
    pub days: Vec<Period>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub routes: Vec<RouteReport>,
    /// The reasons why requests may be missing.
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(all: &[(&str, u64)]) -> Counts {
        Counts(all.iter().map(|(name, count)| (name.parse().unwrap(), *count)).collect())
    }

    #[test]
    fn objective_counts_failures_and_with_a_latency_late_answers() {
        let counts = counts(&[("300ms", 900), ("500ms", 60), ("later", 30), ("failed", 10)]);
        let bad = |text| Objective::parse(text).map(|objective| objective.bad(&counts)).ok();

        assert_eq!(
            ["99.9", "99.9 %", "99% within 0.3s", "99% within 1 s"].map(bad),
            [10, 10, 100, 40].map(Some)
        );
        assert_eq!(
            ["100%", "0.999", "NaN", "", "99% within 333ms", "99% within"].map(bad),
            [None; 6]
        );
    }

    #[test]
    fn one_failure_is_never_rounded_away() {
        let period =
            Period::new("", counts(&[("5ms", 980_000), ("2000ms", 20_000), ("failed", 1)]), None);

        assert_eq!([period.availability, period.p50, period.p99], ["99.999 %", "≤ 5ms", "≤ 2s"]);
        assert_eq!(Period::new("", Counts::default(), None).availability, "");
    }
}
