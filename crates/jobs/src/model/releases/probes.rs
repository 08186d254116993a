//! Fails a release that breaks a route whose probes have passed before it.
//!
//! After the last step, the leader writes each such route again. The balancers then probe it, and report
//! the revision that they have reached, so no result from before the release counts.

use super::advance::Round;
use super::archive::{CHANGES_MAX, read_key, read_prefix};
use super::{Cluster, Run, Target};
use crate::JobError;
use crate::model::services::rollout::HEALTHY_DEADLINE_MS;
use crate::model::state::keys;
use crate::model::state::records::decode;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Condition};
use synod_kv_coordination::ROUTES;

/// How long a route may fail after the last step, because a program may warm up. One that says so, with
/// the status 503, gets as long as an instance has to become healthy.
const DEADLINE_MS: u64 = 60_000;

/// A release's check of its routes.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub(super) struct Verification {
    /// The routes that must pass.
    pub routes: BTreeSet<String>,
    /// When the balancers were asked.
    pub asked_ms: Option<u64>,
    /// The service whose route has failed.
    pub failed: Option<String>,
}

/// The part of a balancer's report that releases know.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Report {
    is_public: bool,
    revision: i64,
    failures: BTreeMap<String, String>,
}

/// What the balancers have found since a route was last written.
enum Finding {
    Unknown,
    /// A failure through only some of them is no fault of the application.
    Passes,
    Fails(String),
}

pub(super) enum Verdict {
    Wait,
    Pass,
    Fail(String),
}

impl Cluster<'_> {
    fn reports(&self) -> Result<Vec<Report>, JobError> {
        let entries = read_prefix(self.read, &keys::load("probes/"))?;
        let reports = entries.values().filter_map(|entry| decode::<Report>(&entry.value));
        Ok(reports.filter(|report| report.is_public).collect())
    }

    fn finding(&self, route: &str, reports: &[Report]) -> Result<Finding, JobError> {
        let entry = read_key(self.read, &format!("{ROUTES}{route}"))?;
        let revision = entry.map_or(i64::MAX, |entry| entry.modified);
        let current = reports.iter().filter(|report| report.revision >= revision);
        Ok(match current.map(|report| report.failures.get(route)).min() {
            None => Finding::Unknown,
            Some(None) => Finding::Passes,
            Some(Some(reason)) => Finding::Fails(reason.clone()),
        })
    }

    /// Returns the service of each route of an application that is meant to answer.
    fn serving_routes(&self, application: &str) -> Result<BTreeMap<String, String>, JobError> {
        let mut routes = self.routes_to(application)?;
        routes.retain(|_, service| {
            self.jobs.record(service).is_some_and(|one| !one.stopped && one.job.count > 0)
        });
        Ok(routes)
    }

    /// Returns the check for a new release. It inherits that of an `unfinished` one, so that deploying
    /// a broken version twice is no success.
    pub(super) fn verification(
        &self,
        application: &str,
        unfinished: Option<&Run>,
    ) -> Result<Verification, JobError> {
        let (reports, mut routes) = (self.reports()?, BTreeSet::new());
        for route in self.serving_routes(application)?.into_keys() {
            let is_inherited =
                unfinished.is_some_and(|run| run.verification.routes.contains(&route));
            if routes.len() < CHANGES_MAX
                && (is_inherited || matches!(self.finding(&route, &reports)?, Finding::Passes))
            {
                routes.insert(route);
            }
        }
        Ok(Verification { routes, ..Verification::default() })
    }
}

impl Round<'_> {
    /// Advances the check of a run whose steps have all succeeded.
    pub(super) fn verify(&mut self, run: &mut Run, target: &Target) -> Result<Verdict, JobError> {
        let (cluster, application) = (self.cluster, self.archive.application);
        if run.verification.routes.is_empty() {
            return Ok(Verdict::Pass);
        }
        let (mut routes, reports) = (cluster.serving_routes(application)?, cluster.reports()?);
        // These switch only once the release has succeeded.
        let content = self.archive.release(run.number())?.content;
        for change in cluster.route_changes(application, target, &content)? {
            routes.remove(&change.route);
        }
        routes.retain(|route, _| run.verification.routes.contains(route));
        if routes.is_empty() || reports.is_empty() {
            return Ok(Verdict::Pass);
        }
        let Some(asked_ms) = run.verification.asked_ms else {
            if self.txn.changes.is_empty() {
                for key in routes.keys().map(|route| format!("{ROUTES}{route}")) {
                    let Some(entry) = read_key(cluster.read, &key)? else { continue };
                    self.txn.conditions.push(Condition::Modified(key.clone(), entry.modified));
                    self.txn.changes.push(Change::Put(key, entry.value, entry.session));
                }
                run.verification.asked_ms = Some(cluster.now_ms);
            }
            return Ok(Verdict::Wait);
        };
        let waited_ms = cluster.now_ms.abs_diff(asked_ms);
        for (route, service) in routes {
            match cluster.finding(&route, &reports)? {
                Finding::Passes => {}
                _ if waited_ms < DEADLINE_MS => return Ok(Verdict::Wait),
                Finding::Fails(reason)
                    if reason.ends_with(" 503") && waited_ms < HEALTHY_DEADLINE_MS =>
                {
                    return Ok(Verdict::Wait);
                }
                // A balancer that does not answer is an incident of its own.
                Finding::Unknown => {}
                Finding::Fails(reason) => {
                    run.verification.failed = Some(service);
                    return Ok(Verdict::Fail(format!(
                        "{route} worked before it, but after it {reason}"
                    )));
                }
            }
        }
        Ok(Verdict::Pass)
    }
}
