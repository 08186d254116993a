//! Keeps the history of each subject, and the list of forecasts.

use crate::subjects::{self, Followed};
use std::collections::BTreeMap;
use synod_forecast::{Forecast, History, REACH_MS, Resource, Trend, forecast};
use synod_jobs::JobSnapshot;
use synod_jobs::model::releases::{Archive, Cluster};
use synod_promql::SeriesSource;
use synod_resources::{Subject, Table, stated_limits};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const SUBJECTS_MAX: usize = 10_000;
const FORECASTS_MAX: usize = 100;
/// Samples can be stored this late, so each round reads them again.
const OVERLAP_MS: u64 = 20_000;
/// A new leader reads the latest time in full. Of the rest, it takes slices, a few in each round.
const RECENT_MS: u64 = 12 * MINUTE_MS;
const SLICE_MS: u64 = 30_000;
const SLICES_PER_ROUND: usize = 30;
/// The time without a sample after which a subject is forgotten.
const SILENCE_MS: u64 = HOUR_MS;
/// How long a forecast is kept after its end.
const ENDED_MS: u64 = 6 * HOUR_MS;

pub(crate) struct Forecaster {
    histories: BTreeMap<Followed, History>,
    /// The trends that are not announced yet. They know when the growth began.
    warming: BTreeMap<Followed, Trend>,
    /// The current ones by urgency, and then those that have ended.
    pub forecasts: Vec<Forecast>,
    started_ms: u64,
    /// The time that has been read.
    oldest_ms: u64,
    newest_ms: u64,
}

/// Returns the distance between slices of this age. It is below the period of each scale that reaches so far.
fn slice_distance_ms(age_ms: u64) -> u64 {
    (age_ms / 32).clamp(MINUTE_MS, 2 * HOUR_MS)
}

/// Returns the release that was the newest at a time, and when it was made.
fn release_at(cluster: Cluster<'_>, application: &str, at_ms: u64) -> Option<(u64, u64)> {
    let archive = Archive { read: cluster.read, application };
    let outcomes = cluster.jobs.targets.get(application)?.record.outcomes();
    let mut releases = outcomes.filter_map(|outcome| archive.release(outcome.number).ok());
    releases.find(|release| release.at_ms <= at_ms).map(|release| (release.number, release.at_ms))
}

/// Completes a new forecast with its owner and its release.
fn attribute(forecast: &mut Forecast, cluster: Cluster<'_>) {
    let Some(record) = subjects::service(cluster.jobs, &forecast.service) else { return };
    forecast.application = record.job.application_name().to_owned();

    // An instance runs the release that has last changed its service.
    let mut until_ms = cluster.now_ms;
    if forecast.resource.is_of_run() {
        forecast.version = record.rollout.version;
        until_ms = record.rollout.origin.as_ref().map_or(until_ms, |origin| origin.at_ms);
    }

    if let Some((number, made_ms)) = release_at(cluster, &forecast.application, until_ms) {
        let trend = forecast.trend;
        forecast.release = Some(number);
        forecast.began_with_release = made_ms + trend.window_ms >= trend.since_ms
            && made_ms <= trend.since_ms + trend.window_ms / 4;
    }
}

/// Returns whether two lists differ by more than the passing of time.
pub(crate) fn is_worth_storing(old: &[Forecast], new: &[Forecast], now_ms: u64) -> bool {
    let is_stored = |new: &Forecast| {
        old.iter().any(|old| {
            let [old_ms, new_ms] = [old, new].map(|forecast| forecast.left_ms(now_ms).unwrap_or(0));
            let is_close = old_ms.abs_diff(new_ms) <= MINUTE_MS.max(new_ms / 4)
                && (old.used - new.used).abs() <= 0.1 * old.used
                && old.is_full() == new.is_full();
            subjects::of(old) == subjects::of(new) && old.ended_ms == new.ended_ms && is_close
        })
    };
    old.len() != new.len() || !new.iter().all(is_stored)
}

impl Forecaster {
    /// Continues the forecasts of an earlier leader.
    pub fn new(forecasts: Vec<Forecast>, now_ms: u64) -> Forecaster {
        let oldest_ms = now_ms.saturating_sub(RECENT_MS);
        Forecaster {
            histories: BTreeMap::new(),
            warming: BTreeMap::new(),
            forecasts,
            started_ms: now_ms,
            oldest_ms,
            newest_ms: oldest_ms,
        }
    }

    /// Lists the nodes whose disk is forecast. There are none until the past is read.
    pub fn watched_disks(&self) -> Vec<String> {
        let disks = self.histories.keys().map(|(subject, _)| subject);
        let disks = disks.filter(|subject| subject.resource == Resource::Disk);
        disks.filter(|_| !self.is_catching_up()).map(|subject| subject.name.clone()).collect()
    }

    /// While this holds, a rise may only seem new, because the peaks of the last days are not read yet.
    fn is_catching_up(&self) -> bool {
        self.oldest_ms > self.started_ms.saturating_sub(REACH_MS)
    }

    fn read(
        &mut self,
        table: &Table<'_>,
        jobs: &JobSnapshot,
        times_ms: (u64, u64),
    ) -> Result<(), String> {
        table.read_samples(times_ms, &mut |subject, samples| {
            let Some((run, since_ms)) = subjects::current(jobs, &subject) else { return };
            let key = (subject, run);

            if self.histories.len() < SUBJECTS_MAX || self.histories.contains_key(&key) {
                let history = self.histories.entry(key).or_default();
                for (at_ms, value) in samples.filter(|(at_ms, _)| *at_ms >= since_ms) {
                    history.add(at_ms, value);
                }
            }
        })
    }

    /// Reads the new samples and some old ones, and updates the forecasts.
    pub fn advance(
        &mut self,
        source: &dyn SeriesSource,
        cluster: Cluster<'_>,
    ) -> Result<(), String> {
        let Cluster { jobs, now_ms, .. } = cluster;
        let stated = stated_limits(jobs);
        let stated = stated.iter().map(|(service, limits)| (service.as_str(), limits));
        let table = Table::read(source, stated, None, now_ms)?;

        let from_ms = self.newest_ms.clamp(now_ms.saturating_sub(RECENT_MS), now_ms);
        self.read(&table, jobs, (from_ms.saturating_sub(OVERLAP_MS), now_ms))?;
        self.newest_ms = now_ms;

        for _ in 0..SLICES_PER_ROUND {
            if !self.is_catching_up() {
                break;
            }
            self.read(&table, jobs, (self.oldest_ms.saturating_sub(SLICE_MS), self.oldest_ms))?;
            self.oldest_ms =
                self.oldest_ms.saturating_sub(slice_distance_ms(self.started_ms - self.oldest_ms));
        }

        self.histories.retain(|subject, history| {
            !subjects::is_gone(jobs, subject)
                && history.latest().is_some_and(|(at_ms, _)| now_ms < at_ms + SILENCE_MS)
        });
        self.update(&table, cluster);
        Ok(())
    }

    fn update(&mut self, table: &Table<'_>, cluster: Cluster<'_>) {
        let Cluster { jobs, now_ms, .. } = cluster;
        let (current, mut ended): (Vec<_>, Vec<_>) = std::mem::take(&mut self.forecasts)
            .into_iter()
            .partition(|forecast| forecast.ended_ms.is_none());
        let mut earlier = BTreeMap::from_iter(
            current.into_iter().map(|forecast| (subjects::of(&forecast), forecast)),
        );

        let mut warming = std::mem::take(&mut self.warming);
        for (key @ (subject, run), history) in &self.histories {
            let Some((_, used)) = history.latest() else { continue };
            let limit = table.limit(subject, used);
            if limit.is_none() && subject.resource != Resource::Queue {
                continue;
            }
            let is_machine_limit = limit.is_some_and(|limit| limit.is_of_machine);
            let limit = limit.map(|limit| limit.amount);

            let old = earlier.remove(key);
            if old.is_none() && self.is_catching_up() {
                continue;
            }

            let known = old.as_ref().map(|old| old.trend).or(warming.remove(key));
            let Some(trend) = forecast(history, limit, known, now_ms) else {
                ended.extend(old.map(|old| Forecast { ended_ms: Some(now_ms), ..old }));
                continue;
            };
            if old.is_none() && subject.resource.may_be_warming(used, limit) {
                self.warming.insert(key.clone(), trend);
                continue;
            }

            let base = old.unwrap_or_else(|| {
                let Subject { resource, service, name } = subject.clone();
                let mut new = Forecast {
                    resource,
                    service,
                    name,
                    run: *run,
                    trend,
                    made_ms: now_ms,
                    ..Forecast::default()
                };
                attribute(&mut new, cluster);
                new
            });
            self.forecasts.push(Forecast { used, limit, is_machine_limit, trend, ..base });
        }

        // These have no samples or no limit at present.
        for (subject, old) in earlier {
            let is_silent = now_ms > self.started_ms.max(old.trend.at_ms) + SILENCE_MS;
            match subjects::is_gone(jobs, &subject) || is_silent {
                true => ended.push(Forecast { ended_ms: Some(now_ms), ..old }),
                false => self.forecasts.push(old),
            }
        }
        self.forecasts.sort_by_key(|forecast| forecast.left_ms(now_ms));

        ended.sort_by_key(|forecast| std::cmp::Reverse(forecast.ended_ms));
        for old in ended {
            let has_owner = old.service.is_empty()
                || subjects::service(jobs, &old.service)
                    .is_some_and(|record| record.job.application_name() == old.application);
            let is_recent = old.ended_ms.is_some_and(|ended_ms| now_ms < ended_ms + ENDED_MS);
            if has_owner
                && is_recent
                && self.forecasts.iter().all(|kept| kept.topic() != old.topic())
            {
                self.forecasts.push(old);
            }
        }
        self.forecasts.truncate(FORECASTS_MAX);
    }
}

#[cfg(test)]
mod tests;
