//! Fails a release that breaks a route whose probes have passed before it, or whose new route does not
//! work. A route that was broken before fails no release, which may be a part of the repair. Its result
//! is recorded for the user.
//!
//! After the last step, the leader writes each such route again. The balancers then probe it, and report
//! the revision that they have reached, so no result from before the release counts. Commands that start,
//! restart or scale a service do the same.

use super::advance::Round;
use super::archive::{CHANGES_MAX, read_key, read_prefix};
use super::{Cluster, Run, Target};
use crate::JobError;
use crate::model::scheduling::decide::Transaction;
use crate::model::services::rollout::HEALTHY_DEADLINE_MS;
use crate::model::state::keys;
use crate::model::state::records::decode;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Condition};
use synod_kv_coordination::ROUTES;

pub use synod_jobs_records::releases::probes::*;

/// How long a route may fail after the last step, because a program may warm up. One that says so, with
/// the status 503, gets as long as an instance has to become healthy.
const DEADLINE_MS: u64 = 60_000;
/// The same for a new route, whose database may still be creating its files.
const FIRST_DEADLINE_MS: u64 = 120_000;
/// How long a balancer that has just started may take to report.
const ARRIVAL_MS: u64 = 5_000;
const NO_BALANCER: &str = "the cluster has no load balancer (`synod proxy` starts one)";
const UNAVAILABLE: u16 = 503;
/// It shows that the program is up. Its tables may be missing, which many users create by hand.
const OWN_ERROR: u16 = 500;
/// The statuses of a wrong host setting, an empty document root and a missing page. They pass a probe,
/// because an API may have no first page, but not where there was a page before.
const NO_PAGE: [u16; 3] = [400, 403, 404];

/// The part of a balancer's report that releases know.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Report {
    is_public: bool,
    revision: i64,
    failures: BTreeMap<String, String>,
    statuses: BTreeMap<String, u16>,
}

/// What a balancer has found, best first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    Page,
    /// A status of 400 or more that passes.
    Refusal(u16),
    Fails {
        reason: String,
        status: Option<u16>,
    },
}

impl Finding {
    /// Returns why a route does not work.
    fn fault(&self, had_page: bool) -> Option<String> {
        match self {
            Finding::Fails { reason, .. } => Some(reason.clone()),
            Finding::Refusal(status) if had_page && NO_PAGE.contains(status) => Some(format!(
                "its page gets the status {status} (if you mean that, probe another path: docs/reference/network.md#probes)"
            )),
            Finding::Page | Finding::Refusal(_) => None,
        }
    }

    fn status(&self) -> Option<u16> {
        match self {
            Finding::Page => None,
            Finding::Refusal(status) => Some(*status),
            Finding::Fails { status, .. } => *status,
        }
    }
}

/// Returns how long a route may fail with this status after the last step, ms.
fn deadline_ms(status: Option<u16>, is_new: bool) -> u64 {
    match status {
        Some(UNAVAILABLE) => HEALTHY_DEADLINE_MS,
        Some(status) if is_new && status != OWN_ERROR => FIRST_DEADLINE_MS,
        _ => DEADLINE_MS,
    }
}

fn describe_failure(route: &str, reason: &str, status: Option<u16>, is_new: bool) -> String {
    let hint = match status {
        _ if !is_new => return format!("{route} worked before it, but after it {reason}"),
        Some(OWN_ERROR) => {
            "the services keep running, so you can read `synod logs`, or migrate with `synod exec`"
        }
        _ => "check `x-synod.port`, or probe another path: docs/reference/network.md#probes",
    };
    format!("the new route {route} does not work: {reason} ({hint})")
}

impl Report {
    fn finding(&self, route: &str) -> Finding {
        let status = self.statuses.get(route).copied();
        match self.failures.get(route) {
            Some(reason) => Finding::Fails { reason: reason.clone(), status },
            None => status.map_or(Finding::Page, Finding::Refusal),
        }
    }
}

pub(super) enum Verdict {
    Wait,
    Pass,
    Fail(String),
}

impl Cluster<'_> {
    /// Returns the reports of the public balancers. Without any, the internal ones serve the routes.
    fn reports(&self) -> Result<Vec<Report>, JobError> {
        let entries = read_prefix(self.read, &keys::load("probes/"))?;
        let reports = entries.values().filter_map(|entry| decode::<Report>(&entry.value));
        let (public, internal): (Vec<_>, Vec<_>) = reports.partition(|report| report.is_public);
        Ok(if public.is_empty() { internal } else { public })
    }

    /// Adds the write that makes the balancers probe a route at once.
    fn renew_probe(&self, route: &str, txn: &mut Transaction) -> Result<(), JobError> {
        let key = format!("{ROUTES}{route}");
        if let Some(entry) = read_key(self.read, &key)? {
            txn.conditions.push(Condition::Modified(key.clone(), entry.modified));
            txn.changes.push(Change::Put(key, entry.value, entry.session));
        }
        Ok(())
    }

    /// Returns a service's routes, if it is meant to answer.
    fn routes_of(&self, service: &str) -> Result<Vec<String>, JobError> {
        let Some(record) = self.jobs.record(service) else { return Ok(Vec::new()) };
        let mut routes = self.serving_routes(record.job.application_name())?;
        routes.retain(|_, own| own == service);
        Ok(routes.into_keys().collect())
    }

    /// Returns the writes after which only new probes of a service's routes count. One that fails needs no
    /// retry, because another write of its route has had the same effect.
    pub fn renew_probes(&self, service: &str) -> Result<Vec<Transaction>, JobError> {
        let renew = |route: &String| {
            let mut txn =
                Transaction { events: Vec::new(), conditions: Vec::new(), changes: Vec::new() };
            self.renew_probe(route, &mut txn).map(|()| txn)
        };
        self.routes_of(service)?.iter().map(renew).collect()
    }

    /// Returns what the balancers have found since a service's routes were last written.
    pub fn probe_results(&self, service: &str) -> Result<ProbeResults, JobError> {
        let reports = self.reports()?;
        let mut results = ProbeResults::default();
        for route in self.routes_of(service)? {
            let wait_ms = match self.finding(&route, &reports)? {
                Some(Finding::Page | Finding::Refusal(_)) => 0,
                Some(Finding::Fails { reason, status }) => {
                    results.failing.insert(route, reason);
                    deadline_ms(status, false)
                }
                None if reports.is_empty() => {
                    results.failing.insert(route, NO_BALANCER.into());
                    ARRIVAL_MS
                }
                None => {
                    results.unchecked.insert(route);
                    DEADLINE_MS
                }
            };
            results.deadline_ms = results.deadline_ms.max(wait_ms);
        }
        Ok(results)
    }

    /// Returns the best finding since a route was last written. A failure through only some balancers is
    /// no fault of the application.
    fn finding(&self, route: &str, reports: &[Report]) -> Result<Option<Finding>, JobError> {
        let entry = read_key(self.read, &format!("{ROUTES}{route}"))?;
        let revision = entry.map_or(i64::MAX, |entry| entry.modified);
        let current = reports.iter().filter(|report| report.revision >= revision);
        Ok(current.map(|report| report.finding(route)).min())
    }

    /// Returns the service of each route of an application that is meant to answer.
    fn serving_routes(&self, application: &str) -> Result<BTreeMap<String, String>, JobError> {
        let mut routes = self.routes_to(application)?;
        routes.retain(|_, service| {
            self.jobs.record(service).is_some_and(|one| !one.stopped && one.job.count > 0)
        });
        Ok(routes)
    }

    /// Returns whether one of an application's routes has failed its last probe, or has had none.
    pub(super) fn has_doubtful_route(&self, application: &str) -> Result<bool, JobError> {
        let reports = self.reports()?;
        for route in self.serving_routes(application)?.keys() {
            if matches!(self.finding(route, &reports)?, Some(Finding::Fails { .. }) | None) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether a balancer has seen each route work that has failed a run.
    pub(super) fn have_routes_recovered(&self, run: &Run) -> Result<bool, JobError> {
        let reports = self.reports()?;
        for route in run.failing_routes().keys() {
            let had_page = run.verification.pages.contains(route);
            if self.finding(route, &reports)?.is_none_or(|one| one.fault(had_page).is_some()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the check for a new release. It inherits that of an `unfinished` one, so that deploying
    /// a broken version twice is no success.
    pub(super) fn verification(
        &self,
        application: &str,
        unfinished: Option<&Run>,
        is_checked: impl Fn(&str) -> bool,
    ) -> Result<Verification, JobError> {
        let reports = self.reports()?;
        let mut check = Verification::default();
        let mut exempt = BTreeSet::new();
        for (route, service) in self.serving_routes(application)? {
            if !is_checked(&service) {
                exempt.insert(route);
                continue;
            }

            let inherited =
                unfinished.map(|run| &run.verification).filter(|one| one.routes.contains(&route));
            let has_page = match (self.finding(&route, &reports)?, inherited) {
                (Some(Finding::Page), _) => true,
                (_, Some(earlier)) => earlier.pages.contains(&route),
                (Some(Finding::Refusal(_)), None) => false,
                (Some(Finding::Fails { .. }) | None, None) => {
                    if !unfinished.is_some_and(|run| run.verification.is_new(&route)) {
                        exempt.insert(route);
                    }
                    continue;
                }
            };
            if check.routes.len() < CHANGES_MAX {
                check.pages.extend(has_page.then(|| route.clone()));
                check.routes.insert(route);
            }
        }
        check.exempt = Some(exempt);
        Ok(check)
    }
}

impl Round<'_> {
    /// Advances the check of a run whose steps have all succeeded.
    pub(super) fn verify(&mut self, run: &mut Run, target: &Target) -> Result<Verdict, JobError> {
        let cluster = self.cluster;
        let application = self.archive.application;
        if run.verification.routes.is_empty() && run.verification.exempt.is_none() {
            return Ok(Verdict::Pass);
        }
        let mut routes = cluster.serving_routes(application)?;
        let reports = cluster.reports()?;
        // While a release takes its steps, the target does not have it.
        let number = target.release.as_ref().unwrap_or(run).number();
        let content = self.archive.release(number)?.content;

        let changes = cluster.route_changes(application, target, &content)?;
        // These switch only once the release has succeeded.
        for change in
            changes.iter().filter(|one| !one.keeps_service || run.verification.is_advisory)
        {
            routes.remove(&change.route);
        }

        // All routes are written in one transaction.
        let room = CHANGES_MAX.saturating_sub(run.verification.routes.len());
        let check = &run.verification;
        let further = content.routes.iter().filter(|(name, route)| {
            let is_deployed = check.exempt.is_some() && run.step(&route.service).is_some();
            check.is_new(name) || is_deployed && !check.routes.contains(*name)
        });
        let further = BTreeSet::from_iter(further.map(|(name, _)| name).take(room));
        routes.retain(|route, _| check.routes.contains(route) || further.contains(route));
        if routes.is_empty() || reports.is_empty() {
            // The services are not at fault, and a balancer may come later, so only the command fails.
            let unserved = routes.into_keys().map(|route| (route, NO_BALANCER.to_owned()));
            run.verification.failing = unserved.collect();
            run.verification.unchecked.clear();
            return Ok(Verdict::Pass);
        }
        let Some(asked_ms) = run.verification.asked_ms else {
            if self.txn.changes.is_empty() {
                for route in routes.keys() {
                    cluster.renew_probe(route, self.txn)?;
                }
                run.verification.asked_ms = Some(cluster.now_ms);
            }
            return Ok(Verdict::Wait);
        };

        let waited_ms = cluster.now_ms.abs_diff(asked_ms);
        let check = &mut run.verification;
        check.unchecked.clear();
        check.failing.clear();

        let mut is_waiting = false;
        let mut failure = None;
        for (route, service) in routes {
            let is_new = check.is_new(&route);
            let Some(finding) = cluster.finding(&route, &reports)? else {
                // A balancer that does not answer is an incident of its own.
                is_waiting |= waited_ms < DEADLINE_MS;
                check.unchecked.insert(route);
                continue;
            };
            let Some(reason) = finding.fault(check.pages.contains(&route)) else { continue };

            let status = finding.status();
            let has_worked = check.routes.contains(&route);

            // The result of a route that fails nothing is not worth a long wait.
            if !is_new && !has_worked {
                is_waiting |= waited_ms < DEADLINE_MS;
            } else if waited_ms < deadline_ms(status, is_new) {
                is_waiting = true;
            } else if failure.is_none() {
                failure = Some(describe_failure(&route, &reason, status, is_new));
                check.failed = Some(service);
            }
            check.failing.insert(route, reason);
        }

        Ok(match failure {
            Some(error) => Verdict::Fail(error),
            None if is_waiting => Verdict::Wait,
            None => Verdict::Pass,
        })
    }
}
