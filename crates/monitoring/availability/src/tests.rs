use super::*;
use std::collections::BTreeMap;
use synod_api_records::availability::{Counts, Objective, Outcome};
use synod_formats::{DAY_MS, format_timestamp};
use synod_promql::{Labels, STALE, Sample, Series};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The start of 2028, which is a leap year.
const START_MS: u64 = 21_184 * DAY_MS;
const FAST: Outcome = Outcome::Within(50);

/// The counters of balancers, and the samples of their reports.
#[derive(Default)]
struct Balancers {
    counters: BTreeMap<&'static str, (u64, Counts)>,
    samples: BTreeMap<(&'static str, u64, Outcome), Vec<Sample>>,
}

impl Balancers {
    fn serve(&mut self, balancer: &'static str, outcome: Outcome, count: u64, now_ms: u64) {
        if count > 0 {
            self.counters
                .entry(balancer)
                .or_insert((now_ms, Counts::default()))
                .1
                .add(outcome, count);
        }
    }

    fn report(&mut self, balancer: &'static str, is_heard: bool, now_ms: u64) {
        let Some((since_ms, counts)) = self.counters.get(balancer) else { return };
        for (outcome, count) in &counts.0 {
            let value = if is_heard { *count as f64 } else { STALE };
            let sample = Sample { timestamp_ms: now_ms as i64, value };
            self.samples.entry((balancer, *since_ms, *outcome)).or_default().push(sample);
        }
    }

    /// Returns the samples from a time on, as a node whose clock is ahead has stamped them.
    fn select(&mut self, from_ms: u64, ahead_ms: u64) -> Vec<Series> {
        self.samples.retain(|_, samples| {
            samples.retain(|sample| sample.timestamp_ms as u64 >= from_ms);
            !samples.is_empty()
        });

        let series = self.samples.iter().map(|((balancer, since_ms, outcome), samples)| {
            let [since, outcome] = [since_ms.to_string(), outcome.to_string()];
            let labels = [("balancer", *balancer), ("since", &since), ("outcome", &outcome)];
            let shift =
                |one: &Sample| Sample { timestamp_ms: one.timestamp_ms + ahead_ms as i64, ..*one };
            Series::new(Labels::new(labels), samples.iter().map(shift).collect())
        });
        series.collect()
    }
}

/// Balancers restart and are cut off, the cluster stores nothing for days, writes are lost, and nodes with
/// different clocks read overlapping times.
#[test]
fn simulated_year_gives_the_exact_counts_of_each_month() {
    let mut state = 7_u64;
    let mut random = |below: u64| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };

    let mut balancers = Balancers::default();
    let mut truth = BTreeMap::<String, Counts>::new();
    let (mut stored, mut read_ms) = (serde_json::json!(Account::default()).to_string(), START_MS);
    let end_ms = START_MS + 366 * DAY_MS;

    for now_ms in (START_MS + MINUTE_MS..end_ms).step_by(HOUR_MS as usize / 2) {
        let day = (now_ms - START_MS) / DAY_MS;
        for balancer in ["a", "b", "quiet"] {
            // The quiet one is idle for longer than its counters are remembered.
            let is_idle = balancer == "quiet" && !day.is_multiple_of(40);
            let is_heard = balancer != "b" || day % 61 != 10;

            let failures = if random(200) == 0 { 500 } else { random(20) / 19 };
            for (outcome, count) in
                [(FAST, random(900)), (Outcome::Later, random(2)), (Outcome::Failed, failures)]
            {
                if !is_idle && count > 0 {
                    balancers.serve(balancer, outcome, count, now_ms);
                    truth
                        .entry(format_timestamp(now_ms)[..7].into())
                        .or_default()
                        .add(outcome, count);
                }
            }
            balancers.report(balancer, is_heard, now_ms);
            if is_heard && balancer != "quiet" && random(150) == 0 {
                balancers.counters.remove(balancer);
            }
        }

        let (has_quorum, is_last) = (!(88..93).contains(&day), now_ms + HOUR_MS / 2 > end_ms);
        if has_quorum && random(6) == 0 || is_last {
            let mut account: Account = serde_json::from_str(&stored).unwrap();
            account.read(&balancers.select(read_ms - HOUR_MS, random(1_500)));
            account.expire(|_| now_ms);

            if random(10) > 0 || is_last {
                (stored, read_ms) = (serde_json::json!(account).to_string(), now_ms);
            }
        }
    }

    let report = serde_json::from_str::<Account>(&stored).unwrap().report(None, 0, end_ms - 1);
    assert_eq!((truth.len(), report.days.len()), (12, 30));
    let months = report.months.into_iter().map(|month| (month.name, month.outcomes));
    assert_eq!(BTreeMap::from_iter(months), truth);
    assert!(stored.len() < 8 << 10, "{}", stored.len());
}

/// Returns an account with one request on each of some days.
fn account(days: &[u64]) -> Account {
    let mut balancers = Balancers::default();
    for now_ms in days.iter().map(|day| START_MS + day * DAY_MS) {
        balancers.serve("a", FAST, 1, now_ms);
        balancers.report("a", true, now_ms);
    }

    let mut account = Account::default();
    account.read(&balancers.select(0, 0));
    account
}

#[test]
fn month_is_kept_for_thirteen_months_after_its_end() {
    let mut account = account(&[30]);

    account.expire(|_| START_MS + (366 + 31 + 28) * DAY_MS);
    assert!(!account.is_empty(), "on 1 March of the next year");
    account.expire(|_| START_MS + 430 * DAY_MS);
    assert!(account.is_empty());
}

#[test]
fn next_owner_of_a_name_sees_no_period_that_has_the_earlier_ones_requests() {
    let names = |own_since_ms| {
        let report = account(&[20, 25, 35]).report(None, own_since_ms, START_MS + 36 * DAY_MS);
        Vec::from_iter(report.months.into_iter().chain(report.days).map(|period| period.name))
    };

    assert_eq!(names(START_MS + 20 * DAY_MS).len(), 5);
    assert_eq!(names(START_MS + 20 * DAY_MS + 1), ["2028-02", "2028-02-05", "2028-01-26"]);
}

/// Returns the minutes in which an alert fires. `traffic` has the good and the failed requests of a minute.
fn alarms(objective: &str, traffic: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
    let objective = Objective::parse(objective).unwrap();
    let (mut balancers, mut burn) = (Balancers::default(), Burn::new(0));

    let fires = |minute: &u64| {
        let now_ms = START_MS + minute * MINUTE_MS;
        let (good, failed) = traffic(*minute);
        balancers.serve("a", FAST, good, now_ms);
        balancers.serve("a", Outcome::Failed, failed, now_ms);
        balancers.report("a", true, now_ms);

        burn.read(&balancers.select(now_ms - MINUTE_MS, 0), now_ms);
        burn.alarming_rate(objective, now_ms).is_some()
    };
    (0..900).filter(fires).collect()
}

#[test]
fn outage_alerts_at_once_and_ends_with_its_recent_part() {
    let outage = |minute| if (400..402).contains(&minute) { (0, 100) } else { (100, 0) };
    assert_eq!(alarms("99.9%", outage), Vec::from_iter(400..407));
}

#[test]
fn steady_trickle_alerts_only_if_it_spends_a_twentieth_of_the_budget_in_six_hours() {
    let trickle = |failed| alarms("99.9%", |minute| (1_000, if minute < 400 { 0 } else { failed }));

    assert!(trickle(5).is_empty());
    assert!((600..630).contains(&trickle(10)[0]));
}

#[test]
fn few_failures_at_night_wake_nobody() {
    assert!(alarms("99.99%", |minute| (0, u64::from(minute.is_multiple_of(100)))).is_empty());
}

#[test]
fn outage_alerts_even_with_a_large_budget() {
    assert!(!alarms("80%", |minute| if minute < 400 { (100, 0) } else { (0, 100) }).is_empty());
}
