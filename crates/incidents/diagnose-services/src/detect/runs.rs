//! Remembers the runs of bad steps from round to round.
//!
//! **Invariants**
//! - A run keeps the baseline from before it, so its harm does not become usual for a day.
//! - The steps of a run that has ended are part of no baseline, and of no later run.

use super::Episodes;
use crate::timelines::step_of;
use std::collections::BTreeMap;
use synod_diagnose::{Aspect, Criterion, Recovery};
use synod_diagnose_comparison::{Baseline, HISTORY_MS, Run, RunTest, Step};
use synod_diagnose_ranker::{HOLD_MS_MAX, ROUND_MS};

/// A service, an aspect, and a page or an error.
type Key = (String, Aspect, String);

#[derive(Clone, Copy)]
pub(super) struct Found {
    pub run: Run,
    pub since_ms: u64,
    /// The last good step before it.
    pub calm_ms: u64,
    /// The start of its latest steps.
    pub latest_ms: u64,
    pub is_known: bool,
}

#[derive(Default)]
pub(super) struct Runs {
    now_ms: u64,
    /// The runs of the last round, and of this one.
    known: BTreeMap<Key, Found>,
    kept: BTreeMap<Key, Found>,
    /// The start and the usual value of each open incident's harm, which a restart has not forgotten.
    stored: BTreeMap<Key, (u64, f64)>,
    pub ended: Episodes,
}

fn key(service: &str, aspect: Aspect, part: &str) -> Key {
    (service.into(), aspect, part.into())
}

impl Runs {
    pub fn begin_round(&mut self, criteria: &[(Criterion, Recovery)], now_ms: u64) {
        for ((service, ..), found) in self.known.iter().filter(|run| !self.kept.contains_key(run.0))
        {
            self.ended.entry(service.clone()).or_default().push(found.since_ms..self.now_ms);
        }
        self.ended.retain(|_, periods| {
            periods.retain(|period| now_ms < period.end + HISTORY_MS);
            !periods.is_empty()
        });
        self.known = std::mem::take(&mut self.kept);
        self.now_ms = now_ms;

        let open = criteria.iter().filter(|(_, recovery)| *recovery != Recovery::Observed);
        let stored =
            open.filter_map(|(Criterion { service, aspect, part, usual, since_ms }, _)| {
                // A criterion has errors per second, and a step of errors lasts a round.
                let mean = match aspect {
                    Aspect::Work => usual.unwrap_or(0.0) * ROUND_MS as f64 / 1e3,
                    _ => (*usual)?,
                };
                Some((key(service, *aspect, part), (step_of(*since_ms), mean)))
            });
        self.stored = stored.collect();
    }

    /// Returns the services that have had runs in the last round.
    pub fn services(&self) -> impl Iterator<Item = &String> {
        self.known.keys().chain(self.stored.keys()).map(|(service, ..)| service)
    }

    /// Returns the steps that belong to no earlier harm of a service.
    pub fn calm(&self, service: &str, steps: &[Step]) -> Vec<Step> {
        let ended = self.ended.get(service).map_or(&[][..], Vec::as_slice);
        let is_calm = |step: &&Step| !ended.iter().any(|period| period.contains(&step.at_ms));
        steps.iter().filter(is_calm).copied().collect()
    }

    fn follow(&self, key: &Key, test: RunTest, steps: &[Step]) -> Option<Found> {
        let known = self.known.get(key).map(|old| (old.since_ms, old.calm_ms, old.run.baseline));
        let stored = || {
            let (since_ms, mean) = *self.stored.get(key)?;
            Some((since_ms, since_ms, test.baseline_from_mean(mean)))
        };
        let (since_ms, calm_ms, baseline): (_, _, Baseline) = known.or_else(stored)?;

        // After a day, anything but a failure may be what the owner wants.
        if key.1 != Aspect::Failures && self.now_ms > since_ms + HOLD_MS_MAX {
            return None;
        }

        let run = baseline.follow(steps, since_ms, self.now_ms)?;
        Some(Found { run, since_ms, calm_ms, latest_ms: steps[run.start].at_ms, is_known: true })
    }

    /// Returns the run at the end of some steps. It is forgotten unless it is kept.
    pub fn find(
        &self,
        (service, aspect, part): (&str, Aspect, &str),
        test: RunTest,
        steps: &[Step],
    ) -> Option<Found> {
        let key = key(service, aspect, part);
        let followed = self.follow(&key, test, steps);
        if followed.is_some() || self.known.contains_key(&key) {
            return followed;
        }

        let steps = self.calm(service, steps);
        let run = test.find(&steps, self.now_ms)?;
        let since_ms = steps[run.start].at_ms;
        let calm_ms = steps[run.start.saturating_sub(1)].at_ms;
        Some(Found { run, since_ms, calm_ms, latest_ms: since_ms, is_known: false })
    }

    pub fn keep(&mut self, (service, aspect, part): (&str, Aspect, &str), found: Found) {
        self.kept.insert(key(service, aspect, part), found);
    }
}
