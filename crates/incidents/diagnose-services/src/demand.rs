//! Compares a service's clients, user agents, pages and statements with their own past.

use crate::calm::SURGE_FACTOR;
use crate::lost_pages::{LASTING_ROUNDS, LostPages};
use std::collections::{BTreeMap, VecDeque};
use synod_diagnose::{Evidence, EvidenceKind, Facet, TRAFFIC_WINDOW_MS, Tally};
use synod_diagnose_ranker::{ROUND_MS, Unit, surprise};

/// A round becomes part of the past after this many more, so that the start of a fault does not.
const DELAY_ROUNDS: usize = 6;
/// The time constant with which the past fades. A regression is listed for as long.
pub(crate) const MEMORY_ROUNDS: u64 = 360;
/// The least past with which rates are compared. The first windows are only partly filled.
const PAST_ROUNDS_MIN: f64 = 3.5;
/// Windows overlap, so the past counts a request this often.
pub(crate) const OVERLAP: f64 = TRAFFIC_WINDOW_MS as f64 / ROUND_MS as f64;
const WINDOW_S: u64 = TRAFFIC_WINDOW_MS / 1_000;
/// Maximum groups in a service's past, and maximum pages or statements that are described.
const GROUPS_MAX: usize = 500;
const DESCRIBED_MAX: usize = 2;
/// Fewer requests say nothing about a group.
pub(crate) const REQUESTS_MIN: f64 = 3.0;
/// Fewer requests are no surge. A group with this share of one is named.
const SURGE_REQUESTS_MIN: f64 = 45.0;
const DOMINANT_SHARE: f64 = 0.5;
/// A client or an agent is named only if its share has risen by this much. One proxy may send everything.
const SHARE_RISE_MIN: f64 = 0.1;
/// A time or a size has changed if it has by this factor, and by these amounts.
const CHANGE_FACTOR: f64 = 5.0;
const PAGE_MS_MIN: f64 = 50.0;
const STATEMENT_MS_MIN: f64 = 10.0;
const BYTES_MIN: f64 = 1_000.0;
/// With this many requests in a window, the ranker judges the latency.
const RANKED_REQUESTS: f64 = 12.0;
/// Slow spells that are at most this many rounds apart count as one.
const SLOW_PAUSE_ROUNDS: u64 = 6;

pub(crate) type Groups = BTreeMap<(Facet, String), Tally>;

/// The present and the past of one service.
#[derive(Default)]
pub(crate) struct Demand {
    now: Groups,
    pending: VecDeque<Groups>,
    /// The fading sums of the earlier rounds, and their number.
    past: Groups,
    rounds: f64,
    held_rounds: u64,
    /// The slow rounds of the current spell, and the rounds since the last of them.
    slow_rounds: (u64, u64),
    /// The successive rounds that have had any slow request.
    tainted_rounds: u64,
    pub lost: LostPages,
}

fn total(groups: &Groups) -> Tally {
    groups.get(&(Facet::All, String::new())).copied().unwrap_or_default()
}

fn mean_ms(tally: &Tally) -> f64 {
    tally.ms / tally.requests.max(1.0)
}

fn format_mean(tally: &Tally) -> String {
    Unit::Seconds.format(mean_ms(tally) / 1e3)
}

/// Counts large responses as slow too. That is right while their time goes into producing them, and not
/// into a visitor's slow connection.
pub(crate) fn count_large_pages(groups: &mut Groups) {
    let mut added = 0.0;
    for (key, tally) in groups.iter_mut() {
        if key.0 == Facet::Page && tally.is_large_and_slow() && tally.served > tally.slow {
            added += tally.served - tally.slow;
            tally.slow = tally.served;
        }
    }
    groups.entry((Facet::All, String::new())).and_modify(|all| all.slow += added);
}

fn noun(facet: Facet) -> &'static str {
    match facet {
        Facet::Client => "a client",
        Facet::Agent => "a user agent",
        Facet::Statement => "a statement",
        Facet::Page | Facet::All => "a page",
    }
}

/// Returns the advice against a group's requests. A page's visitors may all be welcome.
fn limit_advice(facet: Facet) -> &'static str {
    match facet {
        Facet::Client | Facet::Agent => {
            "if these requests are unwanted, give the route a `rate_limit`, which applies to each client"
        }
        Facet::Page | Facet::Statement | Facet::All => "",
    }
}

/// Describes how the responses of a group differ from its past.
fn describe_change(facet: Facet, now: &Tally, past: &Tally) -> Option<String> {
    let requests = now.requests;
    for (what, count, before) in [
        ("a 5xx status", now.failed, past.failed),
        ("a 4xx status", now.refused, past.refused),
        ("a redirect", now.redirected, past.redirected),
    ] {
        let usual = before / past.requests;
        if count / requests >= DOMINANT_SHARE.max(CHANGE_FACTOR * usual) {
            let usual = Unit::Share.format(usual);
            return Some(format!(
                "answers {count} of {requests} requests with {what}, usually {usual}"
            ));
        }
    }
    let rise_min = if facet == Facet::Statement { STATEMENT_MS_MIN } else { PAGE_MS_MIN };
    if mean_ms(now) >= (CHANGE_FACTOR * mean_ms(past)).max(mean_ms(past) + rise_min) {
        return Some(format!("takes {}, usually {}", format_mean(now), format_mean(past)));
    }
    let [size, usual] = [now, past].map(|tally| tally.bytes / tally.served.max(1.0));
    let differs = size.max(usual) >= CHANGE_FACTOR * size.min(usual) + BYTES_MIN;
    (differs && now.served.min(past.served) >= REQUESTS_MIN)
        .then(|| format!("answers with {size:.0} bytes, usually {usual:.0}"))
}

impl Demand {
    /// Takes one round, and returns whether anything is still known about the service. With a `hold`, its
    /// values are not usual until they have lasted that many rounds.
    pub fn observe(&mut self, now: Groups, hold: Option<u64>) -> bool {
        self.held_rounds = if hold.is_some() { self.held_rounds + 1 } else { 0 };
        let is_held = hold.is_some_and(|rounds| self.held_rounds <= rounds);

        let previous = std::mem::replace(&mut self.now, now);
        self.lost.observe(&self.now, &mut self.past, self.rounds);
        let all = total(&self.now);
        self.tainted_rounds = if all.slow > 0.0 { self.tainted_rounds + 1 } else { 0 };
        // If no request is fast any more, the spell began with the first slow one.
        let is_total = all.slow >= all.requests && self.tainted_rounds >= LASTING_ROUNDS;
        self.slow_rounds = match self.slow_rounds {
            (slow, _) if is_total && self.is_slow() => (LASTING_ROUNDS.max(slow + 1), 0),
            (slow, _) if self.is_slow() => (slow + 1, 0),
            (slow, pause) if pause < SLOW_PAUSE_ROUNDS => (slow, pause + 1),
            _ => (0, 0),
        };
        if is_held || (1..=LASTING_ROUNDS).contains(&self.slow_rounds.0) {
            self.pending.clear();
        } else if !previous.is_empty() || self.rounds > 0.0 || !self.pending.is_empty() {
            self.pending.push_back(previous);
        }
        if self.pending.len() >= DELAY_ROUNDS
            && let Some(oldest) = self.pending.pop_front()
        {
            self.learn(oldest);
        }
        [&self.now, &self.past].into_iter().chain(&self.pending).any(|groups| !groups.is_empty())
    }

    fn learn(&mut self, groups: Groups) {
        let kept = 1.0 - 1.0 / MEMORY_ROUNDS as f64;
        self.rounds = self.rounds * kept + 1.0;
        for sum in self.past.values_mut() {
            *sum = sum.combine(Tally::default(), |sum, _| sum * kept);
        }
        for (key, tally) in groups {
            if key.0 == Facet::Page && self.lost.contains(&key.1) {
                continue;
            }
            let sum = self.past.entry(key).or_default();
            *sum = sum.combine(tally, |sum, more| sum + more);
        }
        let mut counts = Vec::from_iter(self.past.values().map(|sum| sum.requests));
        counts.sort_by(|a, b| b.total_cmp(a));
        let floor = counts.get(GROUPS_MAX).copied().unwrap_or(0.5);
        self.past.retain(|_, sum| sum.requests > floor);
    }

    /// Names the client, the agent and the page that account for most of a surge of requests, or whose
    /// additional requests are far costlier than the others.
    pub fn surges(&self, service: &str) -> Vec<Evidence> {
        if self.rounds < PAST_ROUNDS_MIN || total(&self.past).requests == 0.0 {
            return Vec::new();
        }
        let all = total(&self.now);
        let usual_all = total(&self.past).requests / self.rounds;
        let is_flood = all.requests >= SURGE_REQUESTS_MIN.max(SURGE_FACTOR * usual_all);
        let mut found = Vec::new();
        for (key, now) in &self.now {
            let usual = self.past.get(key).map_or(0.0, |sum| sum.requests / self.rounds);
            let others = all.combine(*now, |all, own| all - own);
            let is_costly = others.requests >= REQUESTS_MIN
                && now.ms > DOMINANT_SHARE * all.ms.max(TRAFFIC_WINDOW_MS as f64)
                && mean_ms(now) >= SURGE_FACTOR * mean_ms(&others);
            let share_rise = now.requests / all.requests - usual / usual_all;
            if matches!(key.0, Facet::Client | Facet::Agent | Facet::Page)
                && (key.0 == Facet::Page || is_costly || share_rise >= SHARE_RISE_MIN)
                && now.requests >= REQUESTS_MIN.max(SURGE_FACTOR * usual)
                && (is_costly || is_flood && now.requests > DOMINANT_SHARE * all.requests)
            {
                let rest = format!(
                    "accounts for {} of the {} requests in {WINDOW_S} s, usually {usual:.0} of {usual_all:.0}, and for {} of their time",
                    now.requests,
                    all.requests,
                    Unit::Share.format(now.ms / all.ms.max(1.0))
                );
                let fact =
                    Evidence::quoting(EvidenceKind::Behaviour, noun(key.0), service, &key.1, &rest);
                let fact = fact.with_surprise(surprise(now.requests / usual));
                found.push(fact.with_label("a surge of requests").with_remedy(limit_advice(key.0)));
            }
        }
        if is_flood && found.is_empty() {
            let line = format!(
                "{service} got {} requests in {WINDOW_S} s, usually {usual_all:.0}, and no client, user agent or page stands out",
                all.requests
            );
            found.push(Evidence::new(EvidenceKind::Context, service, line));
        }
        found
    }

    /// Names a user agent that has come with slowness. If it waits for each answer, as a crawler does, it
    /// makes no surge, and its requests take no longer than those that queue behind them.
    pub fn newcomer(&self, service: &str) -> Option<Evidence> {
        let all = total(&self.now);
        let is_new = |key: &(Facet, String)| key.0 == Facet::Agent && !self.past.contains_key(key);
        let new = self.now.iter().filter(|(key, _)| is_new(key));
        let ((_, agent), now) = new.max_by(|a, b| a.1.ms.total_cmp(&b.1.ms))?;

        // It must keep several requests open all the time, which no single visitor does.
        let open = now.ms / TRAFFIC_WINDOW_MS as f64;
        let is_notable = open >= REQUESTS_MIN && now.ms >= DOMINANT_SHARE / 2.0 * all.ms;
        if !is_notable || self.rounds < PAST_ROUNDS_MIN {
            return None;
        }

        let rest = format!("is new, and keeps {open:.0} requests open at a time");
        let fact = Evidence::quoting(EvidenceKind::Change, "a user agent", service, agent, &rest);
        Some(fact.with_label("a new client").with_remedy(limit_advice(Facet::Agent)))
    }

    /// Names a new page whose requests last far longer than the others, which may wait for their workers.
    pub fn long_requests(&self, service: &str) -> Option<Evidence> {
        let all = total(&self.now);
        let new = self
            .now
            .iter()
            .filter(|(key, _)| key.0 == Facet::Page && !self.past.contains_key(*key));
        let ((_, page), now) = new.max_by(|a, b| a.1.ms.total_cmp(&b.1.ms))?;

        let others = all.combine(*now, |all, own| all - own);
        let is_long =
            mean_ms(now) >= SURGE_FACTOR * mean_ms(&others) && now.ms >= TRAFFIC_WINDOW_MS as f64;
        let are_others_slow = others.slow >= REQUESTS_MIN.max(DOMINANT_SHARE * others.requests);
        if !is_long || !are_others_slow || self.rounds < PAST_ROUNDS_MIN {
            return None;
        }

        let rest = format!(
            "is new, and its requests stay open for {} each, so they may occupy all workers",
            format_mean(now)
        );
        Some(
            Evidence::quoting(EvidenceKind::Behaviour, "a page", service, page, &rest)
                .with_label("long requests"),
        )
    }

    /// Describes the pages or statements that have become worse. Once a service `is_harmed`, a single
    /// request counts, and so does a page without a past.
    pub fn regressions(&self, service: &str, facet: Facet, is_harmed: bool) -> Vec<Evidence> {
        let mut groups = Vec::from_iter(self.now.iter().filter(|(key, _)| key.0 == facet));
        groups.sort_by(|(_, a), (_, b)| b.failed.total_cmp(&a.failed).then(b.ms.total_cmp(&a.ms)));
        let described = groups.into_iter().filter_map(|(key, now)| {
            let past = self.past.get(key).filter(|past| past.requests >= REQUESTS_MIN * OVERLAP);
            let past = past.filter(|_| is_harmed || now.requests >= REQUESTS_MIN);
            let rest = match past.and_then(|past| describe_change(facet, now, past)) {
                Some(change) => change,
                None if is_harmed && now.failed > 0.0 => {
                    format!("answers {} of {} requests with a 5xx status", now.failed, now.requests)
                }
                None if is_harmed && now.slow > 0.0 && past.is_none() => {
                    format!("takes {}", format_mean(now))
                }
                None => return None,
            };
            let kind =
                if facet == Facet::Page { EvidenceKind::Page } else { EvidenceKind::Context };
            Some(Evidence::quoting(kind, noun(facet), service, &key.1, &rest))
        });
        described.take(DESCRIBED_MAX).collect()
    }

    fn is_slow(&self) -> bool {
        let has_slowed = |now: &Tally, past: &Tally| {
            past.requests >= REQUESTS_MIN * OVERLAP && mean_ms(now) >= CHANGE_FACTOR * mean_ms(past)
        };
        // Exports and long polls have never been fast.
        let mut pages = self.now.iter().filter(|(key, now)| key.0 == Facet::Page && now.slow > 0.0);
        let all = total(&self.now);
        all.requests < RANKED_REQUESTS
            && all.slow >= REQUESTS_MIN
            && all.slow > DOMINANT_SHARE * all.requests
            && has_slowed(&all, &total(&self.past))
            && pages.any(|(key, now)| self.past.get(key).is_some_and(|past| has_slowed(now, past)))
    }

    /// Returns the age and the description of the slowness of a service that has too few requests for
    /// the ranker.
    pub fn sparse_slowness(&self, service: &str) -> Option<(u64, String)> {
        let ((slow, pause), now) = (self.slow_rounds, total(&self.now));
        let goes_on = pause == 0 || now.slow > DOMINANT_SHARE * now.requests;
        (slow >= LASTING_ROUNDS && goes_on).then(|| {
            let count = now.requests;
            let time = format_mean(&now);
            let usual = format_mean(&total(&self.past));
            (
                slow * ROUND_MS,
                format!(
                    "the last {count} requests to {service} took {time} on average, usually {usual}"
                ),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes each page with its requests and the time of each.
    fn pages(rows: &[(&str, f64, f64)]) -> Groups {
        let mut groups = Groups::new();
        for &(page, requests, ms) in rows {
            let slow = if ms >= 2_000.0 { requests } else { 0.0 };
            let tally = Tally { requests, slow, ms: requests * ms, ..Tally::default() };
            for key in [(Facet::All, String::new()), (Facet::Page, page.to_owned())] {
                let sum = groups.entry(key).or_default();
                *sum = sum.combine(tally, |sum, more| sum + more);
            }
        }
        groups
    }

    fn after_a_quiet_night(rows: &[(&str, f64, f64)]) -> Demand {
        let mut demand = Demand::default();
        for _ in 0..30 {
            demand.observe(pages(&[("/", 10.0, 20.0)]), None);
        }
        for round in 0..100 {
            demand.observe(pages(rows), (round > 3).then_some(MEMORY_ROUNDS));
        }
        demand
    }

    #[test]
    fn only_additional_demand_is_a_surge() {
        let found = after_a_quiet_night(&[("/", 10.0, 20.0), ("/login", 90.0, 20.0)]).surges("web");
        let expected = "a page of web (/login) accounts for 90 of the 100 requests in 45 s, usually 0 of 10, and for 90 % of their time";
        assert_eq!((found.len(), &*found[0].to_string()), (1, expected));
        let count = |rows: &[(&str, f64, f64)]| after_a_quiet_night(rows).surges("web").len();
        assert_eq!(count(&[("/", 10.0, 20.0), ("/export", 4.0, 9_000.0)]), 1);
        assert_eq!(count(&[("/", 4.0, 9_000.0), ("/new", 6.0, 9_000.0)]), 0, "all are victims");
    }

    #[test]
    fn slower_page_is_a_regression_and_only_a_slow_site_is_harm() {
        let demand = after_a_quiet_night(&[("/", 10.0, 200.0)]);
        let found = demand.regressions("web", Facet::Page, false);
        assert_eq!(found[0].to_string(), "a page of web (/) takes 200 ms, usually 20 ms");
        assert_eq!(demand.sparse_slowness("web"), None);
        assert!(after_a_quiet_night(&[("/", 4.0, 9_000.0)]).sparse_slowness("web").is_some());
        let outlier = after_a_quiet_night(&[("/", 1.0, 9_000.0)]);
        assert!(outlier.regressions("web", Facet::Page, false).is_empty());
    }

    #[test]
    fn one_slow_moment_or_a_page_that_was_never_fast_is_no_harm() {
        assert_eq!(after_a_quiet_night(&[("/export", 4.0, 9_000.0)]).sparse_slowness("web"), None);
        let mut demand = after_a_quiet_night(&[("/", 10.0, 20.0)]);
        for round in 1..=LASTING_ROUNDS {
            demand.observe(pages(&[("/", 4.0, 9_000.0)]), None);
            assert_eq!(demand.sparse_slowness("web").is_some(), round == LASTING_ROUNDS);
        }
        demand.observe(pages(&[("/", 4.0, 20.0)]), Some(u64::MAX));
        assert_eq!(demand.sparse_slowness("web"), None);
    }

    #[test]
    fn client_that_has_always_sent_everything_is_not_named() {
        let from = |client: &str, requests| {
            let mut groups = pages(&[("/", requests, 20.0)]);
            groups.insert((Facet::Client, client.into()), total(&groups));
            groups
        };
        let is_named = |client: &str| {
            let mut demand = Demand::default();
            for _ in 0..30 {
                demand.observe(from("proxy", 10.0), None);
            }
            demand.observe(from(client, 400.0), None);
            demand.surges("web").iter().any(|fact| fact.words.starts_with("a client"))
        };
        assert_eq!(["proxy", "bot"].map(is_named), [false, true]);
    }

    #[test]
    fn slowness_of_every_request_counts_from_the_first_one() {
        let mut demand = after_a_quiet_night(&[("/", 10.0, 20.0)]);
        for round in 1..=LASTING_ROUNDS {
            let slow = round as f64;
            let fast = (LASTING_ROUNDS - round) as f64;
            demand.observe(pages(&[("/", slow, 6_000.0), ("/", fast, 20.0)]), None);
            assert_eq!(demand.sparse_slowness("web").is_some(), round == LASTING_ROUNDS);
        }
    }
}
