//! Finds the pages that had content, and now give every visitor nothing, a 4xx status or a redirect.
//!
//! **Invariant**: owners delete and move pages, so one lost page other than the front page is no incident.

use super::{Harm, HarmKind};
use crate::GRADUAL_MS;
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{
    Aspect, Criterion, Evidence, EvidenceKind, Recovery, TRAFFIC_WINDOW_MS, Tally,
};
use synod_diagnose_comparison::{HISTORY_MS, RISE_FACTOR};
use synod_diagnose_ranker::{HOLD_MS_MAX, ROUND_MS, SERIES_MAX};

const FRONT_PAGE: &str = "GET /";
/// A few requests, as the sum of the overlapping windows counts them.
const SUM_MIN: f64 = RISE_FACTOR * (TRAFFIC_WINDOW_MS / ROUND_MS) as f64;

#[derive(Default)]
struct Page {
    /// The sums of its responses with and without content, before any loss.
    contents: f64,
    blanks: f64,
    seen_ms: u64,
    loss: Option<Loss>,
}

struct Loss {
    since_ms: u64,
    requests: f64,
    answer: &'static str,
    /// Whether its visitors are led nowhere.
    is_broken: bool,
}

/// The pages of all services.
#[derive(Default)]
pub(super) struct Pages(BTreeMap<(String, String), Page>);

impl Page {
    fn observe(&mut self, name: &str, tally: &Tally, now_ms: u64) {
        // A wildcard takes in the paths that a scanner tries.
        let lacking = match name.contains('*') {
            true => tally.blank + tally.looped,
            false => tally.blank + tally.refused + tally.redirected,
        };
        // A page that leads only to itself is broken, whatever it was before.
        let is_endless = tally.looped > 0.0 && tally.looped >= tally.redirected;
        let had_content = self.contents >= SUM_MIN.max(RISE_FACTOR * self.blanks);

        self.seen_ms = now_ms;
        if tally.served > tally.blank || !(had_content || is_endless || self.loss.is_some()) {
            self.contents += tally.served - tally.blank;
            self.blanks += lacking;
            self.loss = None;
        } else if lacking > 0.0 {
            let (answer, is_broken) = match () {
                () if tally.blank > 0.0 => ("the status 200 and an empty body", true),
                () if tally.refused >= tally.redirected => ("a 4xx status", true),
                () if is_endless => ("a redirect that may be endless", true),
                () => ("a redirect", false),
            };
            let (since_ms, earlier) =
                self.loss.as_ref().map_or((now_ms, 0.0), |loss| (loss.since_ms, loss.requests));
            self.loss = Some(Loss { since_ms, requests: earlier + lacking, answer, is_broken });
        }
    }

    fn confirmed_loss(&self) -> Option<&Loss> {
        self.loss.as_ref().filter(|loss| loss.requests >= SUM_MIN)
    }

    /// Returns the loss if it has outlasted one burst of requests, and leaves visitors with nothing.
    fn lasting_loss(&self) -> Option<&Loss> {
        let is_lasting = |loss: &&Loss| self.seen_ms >= loss.since_ms + TRAFFIC_WINDOW_MS;
        self.confirmed_loss().filter(is_lasting).filter(|loss| loss.is_broken)
    }
}

fn describe(service: &str, name: &str, loss: &Loss) -> Evidence {
    let rest = format!("had content, and now answers with {}", loss.answer);
    Evidence::quoting(EvidenceKind::Page, "a page", service, name, &rest).since(loss.since_ms)
}

impl Pages {
    pub fn observe(
        &mut self,
        latest: &BTreeMap<(String, String), Tally>,
        criteria: &[(Criterion, Recovery)],
        now_ms: u64,
    ) {
        let harmed = BTreeSet::from_iter(self.harms(now_ms).into_iter().map(|harm| harm.service));
        self.0.retain(|(service, _), page| {
            let Some(loss) = &page.loss else { return now_ms < page.seen_ms + HISTORY_MS };
            let age_ms_max = if harmed.contains(service) { HOLD_MS_MAX } else { HISTORY_MS };
            now_ms < (loss.since_ms + age_ms_max).min(page.seen_ms + GRADUAL_MS)
        });

        // After a restart, only an incident's record knows that a page had content.
        for (Criterion { service, aspect, part, since_ms, .. }, recovery) in criteria {
            let is_lost = *aspect == Aspect::Content && *recovery == Recovery::Failing;
            if is_lost && now_ms < since_ms + HOLD_MS_MAX {
                let loss = Loss {
                    since_ms: *since_ms,
                    requests: SUM_MIN,
                    answer: "nothing",
                    is_broken: true,
                };
                self.0.entry((service.clone(), part.clone())).or_default().loss.get_or_insert(loss);
            }
        }

        for (key, tally) in latest.iter().filter(|((_, name), _)| name.starts_with("GET ")) {
            if self.0.len() < SERIES_MAX || self.0.contains_key(key) {
                self.0.entry(key.clone()).or_default().observe(&key.1, tally, now_ms);
            }
        }
    }

    /// Returns a harm for each site that has lost its front page, or several pages while none works.
    pub fn harms(&self, now_ms: u64) -> Vec<Harm> {
        let all = Vec::from_iter(&self.0);
        let sites = all.chunk_by(|a, b| a.0.0 == b.0.0).filter_map(|pages| {
            let lost = pages.iter().filter_map(|(key, page)| Some((key, page.lasting_loss()?)));
            let ((service, name), loss) = lost
                .clone()
                .max_by_key(|(key, loss)| (key.1 == FRONT_PAGE, loss.requests as u64))?;

            let works = pages.iter().any(|(_, page)| {
                page.loss.is_none()
                    && page.contents > 0.0
                    && now_ms < page.seen_ms + TRAFFIC_WINDOW_MS
            });
            if name != FRONT_PAGE && (works || lost.count() == 1) {
                return None;
            }

            // A loss is first seen once it fills a window.
            let words = format!("visitors of {service} get no content from pages that had some");
            let mut harm = Harm::new(HarmKind::LostPages, service, loss.since_ms, words);
            harm.calm_ms = loss.since_ms.saturating_sub(TRAFFIC_WINDOW_MS);
            harm.part.clone_from(name);
            harm.facts.push(describe(service, name, loss));
            Some(harm)
        });
        sites.collect()
    }

    pub fn describe(&self) -> Vec<Evidence> {
        let lost = self.0.iter().filter_map(|(key, page)| Some((key, page.confirmed_loss()?)));
        lost.map(|((service, name), loss)| describe(service, name, loss)).collect()
    }
}

/// Returns the state of a page that has lost its content.
pub(crate) fn judge(latest: Option<&Tally>) -> Recovery {
    match latest {
        Some(page) if page.served > page.blank => Recovery::Observed,
        Some(page) if page.blank + page.refused > 0.0 => Recovery::Failing,
        _ => Recovery::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes phases of some rounds after a calm one, each with a page's responses. Returns whether the
    /// page is listed at the end, and whether it is an incident.
    fn judge(name: &str, served: f64, phases: &[(u64, Tally)]) -> (bool, bool) {
        let mut pages = Pages::default();
        let mut now_ms = 0;
        for &(rounds, tally) in [(30, Tally { served, ..Tally::default() })].iter().chain(phases) {
            let latest = (tally != Tally::default()).then(|| (("web".into(), name.into()), tally));
            for _ in 0..rounds {
                now_ms += ROUND_MS;
                pages.observe(&latest.clone().into_iter().collect(), &[], now_ms);
            }
        }
        (!pages.describe().is_empty(), !pages.harms(now_ms).is_empty())
    }

    #[test]
    fn front_page_without_content_is_an_incident_until_it_has_some() {
        let none = Tally::default();
        for bad in [Tally { served: 3.0, blank: 3.0, ..none }, Tally { refused: 3.0, ..none }] {
            assert_eq!(judge("GET /", 3.0, &[(5, bad), (9, none)]), (true, false), "one burst");
            assert_eq!(judge("GET /", 3.0, &[(500, bad), (9, none)]), (true, true));

            let repaired = Tally { served: 4.0, ..bad };
            assert_eq!(judge("GET /", 3.0, &[(9, bad), (1, repaired)]), (false, false));
        }
    }

    #[test]
    fn windows_in_which_a_loss_begins_do_not_make_it_usual() {
        let blank = |blank| Tally { served: 9.0, blank, ..Tally::default() };
        let phases = [(2, blank(3.0)), (2, blank(7.0)), (3, blank(9.0))];
        assert_eq!(judge("GET /cart", 3.0, &phases), (true, false));
    }

    #[test]
    fn redirect_to_itself_is_an_incident_without_a_past() {
        let redirect = |looped| Tally { redirected: 3.0, looped, ..Tally::default() };
        assert_eq!(judge("GET /", 0.0, &[(6, redirect(3.0))]), (true, true));
        assert_eq!(judge("GET /", 0.0, &[(6, redirect(0.0))]), (false, false));
    }

    #[test]
    fn moved_or_deleted_page_is_listed_for_an_hour_and_a_scan_is_not() {
        let refused = Tally { refused: 3.0, ..Tally::default() };
        let moved = Tally { redirected: 3.0, ..Tally::default() };

        assert_eq!(judge("GET /", 3.0, &[(9, moved)]), (true, false));
        assert_eq!(judge("GET /old", 3.0, &[(9, refused)]), (true, false));
        assert_eq!(judge("GET /old", 3.0, &[(369, refused)]), (false, false));
        assert_eq!(judge("GET /post/*", 3.0, &[(9, refused)]), (false, false));
    }
}
