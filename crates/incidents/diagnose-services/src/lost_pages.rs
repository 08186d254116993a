//! Finds the pages that had content, and now give every visitor nothing, a 4xx status or a redirect.
//!
//! **Invariant**: owners delete and move pages, so one lost page other than the front page is no incident.

use crate::calm::SURGE_FACTOR;
use crate::demand::{Groups, MEMORY_ROUNDS, OVERLAP, REQUESTS_MIN};
use std::collections::BTreeMap;
use synod_diagnose::{Evidence, EvidenceKind, Facet, Tally};
use synod_diagnose_ranker::{HOLD_MS_MAX, ROUND_MS};

const FRONT_PAGE: &str = "GET /";
/// Maximum pages of a service that are followed, and that are described.
const PAGES_MAX: usize = 50;
const DESCRIBED_MAX: usize = 2;
/// A page had content if its bodies had this mean size, and at most this share of responses had none.
const CONTENT_BYTES_MIN: f64 = 200.0;
const USUAL_SHARE_MAX: f64 = 0.1;
/// A client that follows an endless redirect asks at least this often.
const LOOP_REQUESTS_MIN: f64 = 10.0;
/// One burst of requests is seen in fewer rounds.
pub(crate) const LASTING_ROUNDS: u64 = 6;
/// A page is forgotten after this many rounds without a request.
const IDLE_ROUNDS_MAX: u64 = 60;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Answer {
    #[default]
    Blank,
    Refusal,
    Redirect,
    Loop,
}

#[derive(Default)]
struct Loss {
    answer: Answer,
    /// The sum over the rounds, whose windows overlap.
    requests: f64,
    /// The rounds since it began, those with requests, and those since the last request.
    age: u64,
    seen: u64,
    idle: u64,
}

impl Loss {
    fn is_confirmed(&self) -> bool {
        self.requests >= REQUESTS_MIN * OVERLAP.floor()
    }
}

fn without_content(tally: &Tally) -> f64 {
    tally.blank + tally.refused + tally.redirected
}

fn had_content(past: &Tally) -> bool {
    past.served >= REQUESTS_MIN * OVERLAP
        && past.bytes >= CONTENT_BYTES_MIN * past.served
        && without_content(past) <= USUAL_SHARE_MAX * past.served
}

/// The lost pages of one service.
#[derive(Default)]
pub(crate) struct LostPages {
    pages: BTreeMap<String, Loss>,
    /// The rounds since any page had content.
    barren_rounds: u64,
}

impl LostPages {
    /// Takes one round. `past` sums `rounds` earlier ones, and loses the pages whose loss has become usual.
    pub fn observe(&mut self, now: &Groups, past: &mut Groups, rounds: f64) {
        let age_max =
            if self.harm_age_ms().is_some() { HOLD_MS_MAX / ROUND_MS } else { MEMORY_ROUNDS };
        self.pages.retain(|page, loss| {
            (loss.age, loss.idle) = (loss.age + 1, loss.idle + 1);
            if loss.age > age_max {
                past.remove(&(Facet::Page, page.clone()));
            }
            loss.age <= age_max && loss.idle <= IDLE_ROUNDS_MAX
        });
        self.barren_rounds += 1;
        for (key, tally) in
            now.iter().filter(|(key, _)| key.0 == Facet::Page && key.1.starts_with("GET "))
        {
            let page = &key.1;
            let usual = past.get(key).copied().unwrap_or_default();
            if tally.served > tally.blank {
                self.pages.remove(page);
                self.barren_rounds = 0;
                continue;
            }
            // A wildcard takes in the paths that a scanner tries.
            let requests = if page.contains('*') {
                tally.blank + tally.looped
            } else {
                without_content(tally)
            };
            // A page that leads only to itself is broken, whatever it was before.
            let is_endless = tally.looped > 0.0 && tally.looped >= tally.redirected;
            let is_followed = self.contains(page)
                || (had_content(&usual) || is_endless) && self.pages.len() < PAGES_MAX;
            if requests == 0.0 || !is_followed {
                continue;
            }
            let loss = self.pages.entry(page.clone()).or_default();
            let loop_min = LOOP_REQUESTS_MIN.max(SURGE_FACTOR * usual.requests / rounds.max(1.0));
            loss.answer = if tally.blank > 0.0 {
                Answer::Blank
            } else if tally.refused >= tally.redirected {
                Answer::Refusal
            } else if is_endless || tally.redirected >= loop_min || loss.answer == Answer::Loop {
                Answer::Loop
            } else {
                Answer::Redirect
            };
            (loss.requests, loss.seen, loss.idle) = (loss.requests + requests, loss.seen + 1, 0);
        }
    }

    pub fn contains(&self, page: &str) -> bool {
        self.pages.contains_key(page)
    }

    /// Returns the front page if it is lost, or else the lost page with the most requests.
    pub fn foremost(&self) -> Option<&String> {
        let pages = self.pages.iter().filter(|(_, loss)| loss.answer != Answer::Redirect);
        Some(
            pages.max_by_key(|(page, loss)| (page.as_str() == FRONT_PAGE, loss.requests as u64))?.0,
        )
    }

    /// Returns for how long the site has been lost: its front page, or several pages while none works.
    pub fn harm_age_ms(&self) -> Option<u64> {
        let is_barren = self.barren_rounds >= LASTING_ROUNDS;
        let harms = |loss: &Loss| match loss.answer {
            _ if !loss.is_confirmed() || loss.seen < LASTING_ROUNDS => false,
            Answer::Blank | Answer::Refusal => true,
            Answer::Loop => is_barren,
            Answer::Redirect => false,
        };
        let lost = Vec::from_iter(self.pages.iter().filter(|(_, loss)| harms(loss)));
        let is_site =
            is_barren && lost.len() > 1 || lost.iter().any(|(page, _)| page.as_str() == FRONT_PAGE);
        lost.iter().map(|(_, loss)| loss.age * ROUND_MS).max().filter(|_| is_site)
    }

    pub fn describe(&self, service: &str) -> Vec<Evidence> {
        let confirmed = self.pages.iter().filter(|(_, loss)| loss.is_confirmed());
        let lines = confirmed.take(DESCRIBED_MAX).map(|(page, loss)| {
            let answer = match loss.answer {
                Answer::Blank => "the status 200 and an empty body",
                Answer::Refusal => "a 4xx status",
                Answer::Redirect => "a redirect",
                Answer::Loop => "a redirect that may be endless",
            };
            let rest = format!("had content, and now answers with {answer}");
            Evidence::quoting(EvidenceKind::Page, "a page", service, page, &rest)
        });
        lines.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes phases of some rounds, each with a page's responses. Returns whether the page is listed at the
    /// end, and whether it is an incident.
    fn judge(page: &str, phases: &[(u64, Tally)]) -> (bool, bool) {
        let groups = |tally: Tally| Groups::from([((Facet::Page, page.to_owned()), tally)]);
        let mut past =
            groups(Tally { requests: 90.0, served: 90.0, bytes: 9e4, ..Tally::default() });
        let mut lost = LostPages::default();
        for &(rounds, tally) in phases {
            (0..rounds).for_each(|_| lost.observe(&groups(tally), &mut past, 30.0));
        }
        (!lost.describe("web").is_empty(), lost.harm_age_ms().is_some())
    }

    #[test]
    fn front_page_without_content_is_an_incident_until_it_has_some() {
        let none = Tally::default();
        let blank = Tally { served: 3.0, blank: 3.0, ..none };
        for bad in [blank, Tally { refused: 3.0, ..none }, Tally { redirected: 60.0, ..none }] {
            assert_eq!(judge("GET /", &[(5, bad), (9, none)]), (true, false), "one burst");
            assert_eq!(judge("GET /", &[(500, bad), (9, none)]), (true, true));
            assert_eq!(
                judge("GET /", &[(9, bad), (1, Tally { served: 4.0, ..bad })]),
                (false, false)
            );
        }
    }

    #[test]
    fn redirect_to_itself_is_an_incident_without_a_past_and_without_clients_that_follow_it() {
        let harms = |looped: f64| {
            let tally = Tally { redirected: 3.0, looped, ..Tally::default() };
            let now = Groups::from([((Facet::Page, FRONT_PAGE.to_owned()), tally)]);

            let mut lost = LostPages::default();
            (0..LASTING_ROUNDS).for_each(|_| lost.observe(&now, &mut Groups::new(), 0.0));
            lost.harm_age_ms().is_some()
        };

        assert!(harms(3.0));
        assert!(!harms(0.0));
    }

    #[test]
    fn moved_or_deleted_page_is_listed_for_an_hour_and_a_scan_is_not() {
        let refused = Tally { refused: 3.0, ..Tally::default() };
        assert_eq!(
            judge("GET /", &[(9, Tally { redirected: 3.0, ..Tally::default() })]),
            (true, false)
        );
        assert_eq!(judge("GET /old", &[(9, refused)]), (true, false));
        assert_eq!(judge("GET /old", &[(MEMORY_ROUNDS + 9, refused)]), (false, false));
        assert_eq!(judge("GET /post/*", &[(9, refused)]), (false, false));
    }
}
