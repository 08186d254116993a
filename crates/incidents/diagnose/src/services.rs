//! Diagnoses user services, separating root causes from failing dependents.
//!
//! **Invariant**: a service that fails because of a dependency is listed in that dependency's
//! incident, never as its own.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, Warning};
use crate::signals::{ReleaseSummary, ServiceSummary};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum instances or services named in an incident.
const NAMED_MAX: usize = 5;

impl ServiceSummary {
    /// Returns whether the service has instances, but none that is steadily healthy.
    fn is_down(&self) -> bool {
        self.instances > 0 && self.stable_count() == 0
    }

    fn is_failing(&self) -> bool {
        self.stable_count() < self.instances
    }

    /// Counts the instances that are healthy and not flapping.
    fn stable_count(&self) -> u32 {
        self.healthy.saturating_sub(self.flapping_healthy)
    }
}

impl ReleaseSummary {
    /// Returns `release 4` for a deployed service, and otherwise the version that its instances declare.
    fn name(&self) -> String {
        self.label.clone().unwrap_or_else(|| format!("version {}", self.version))
    }
}

/// Adjacency lists by service name.
type Edges<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Returns the services transitively reachable from `from`.
fn reachable<'a>(edges: &Edges<'a>, from: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut next = vec![from];
    while let Some(name) = next.pop() {
        next.extend(edges.get(name).into_iter().flatten().filter(|name| found.insert(**name)));
    }
    found
}

/// Returns the services that call `service`, directly or indirectly.
pub(crate) fn callers_of<'a>(service: &'a str, calls: &'a [(String, String)]) -> BTreeSet<&'a str> {
    let mut callers = Edges::new();
    calls.iter().for_each(|(caller, callee)| callers.entry(callee).or_default().push(caller));
    reachable(&callers, service)
}

/// The service dependency graph.
#[derive(Default)]
struct DependencyGraph<'a> {
    by_name: BTreeMap<&'a str, &'a ServiceSummary>,
    dependents: Edges<'a>,
    /// Services that depend on one that is down or missing. In a dependency cycle, each member is a
    /// root cause.
    affected: BTreeSet<&'a str>,
}

impl<'a> DependencyGraph<'a> {
    fn new(services: &'a [ServiceSummary]) -> DependencyGraph<'a> {
        let mut graph = DependencyGraph::default();
        let mut needs = Edges::new();
        for service in services {
            graph.by_name.insert(&service.name, service);
            for need in &service.dependencies {
                needs.entry(&service.name).or_default().push(need);
                graph.dependents.entry(need).or_default().push(&service.name);
            }
        }
        for &name in graph.dependents.keys() {
            if graph.by_name.get(name).is_none_or(|service| service.is_down()) {
                graph.affected.extend(
                    reachable(&graph.dependents, name).difference(&reachable(&needs, name)),
                );
            }
        }
        graph
    }

    /// Returns the failing services that depend on `service`, directly or indirectly.
    fn failing_dependents(&self, service: &'a str) -> Vec<&'a str> {
        let fails = |name: &&str| *name != service && self.by_name[name].is_failing();
        reachable(&self.dependents, service).into_iter().filter(fails).collect()
    }

    /// Returns whether a service fails for a reason other than its dependencies.
    fn is_root_cause(&self, service: &ServiceSummary) -> bool {
        service.is_failing() && !self.affected.contains(&service.name[..])
    }

    /// Returns the dependencies that have no instances, each with its failing dependents.
    fn missing(&self) -> impl Iterator<Item = (&'a str, Vec<&'a str>)> {
        let missing = self.dependents.keys().filter(|name| !self.by_name.contains_key(*name));
        missing
            .map(|name| (*name, self.failing_dependents(name)))
            .filter(|(_, dependents)| !dependents.is_empty())
    }
}

pub(crate) fn join_names(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [one] => (*one).to_owned(),
        [first @ .., last] if first.len() <= NAMED_MAX => {
            format!("{} and {last}", first.join(", "))
        }
        _ => format!("{} and {} more", names[..NAMED_MAX].join(", "), names.len() - NAMED_MAX),
    }
}

fn impact(dependents: &[&str]) -> String {
    match dependents {
        [] => "requests to the service are refused".into(),
        [one] => format!(
            "requests to the service are refused, and {one}, which depends on it, also fails"
        ),
        more => format!(
            "requests to the service are refused, and {}, which depend on it, also fail",
            join_names(more)
        ),
    }
}

/// Returns the service incidents, those with the most failing dependents first.
pub(crate) fn incidents(services: &[ServiceSummary]) -> Vec<Incident> {
    let graph = DependencyGraph::new(services);
    let mut found: Vec<_> = graph
        .missing()
        .map(|(name, callers)| (callers.len(), harming(missing_incident(name, &callers), &callers)))
        .collect();
    for service in services.iter().filter(|service| graph.is_root_cause(service)) {
        let dependents = graph.failing_dependents(&service.name);
        let incident = match service.is_down() {
            true if !service.flapping.is_empty() => Some(flap_incident(service)),
            true => Some(down_incident(service, &dependents)),
            false => bad_release(service),
        };
        let victims = if service.is_down() { dependents.clone() } else { Vec::new() };
        found.extend(incident.map(|incident| (dependents.len(), harming(incident, &victims))));
    }
    found.sort_by_key(|(dependents, _)| std::cmp::Reverse(*dependents));
    found.into_iter().map(|(_, incident)| incident).collect()
}

fn harming(mut incident: Incident, dependents: &[&str]) -> Incident {
    if !dependents.is_empty() {
        let names = dependents.iter().map(|name| (*name).to_owned());
        incident.context.harmed = [incident.node.clone()].into_iter().chain(names).collect();
    }
    incident
}

fn incident(cause: Cause, service: &str, summary: String, impact: String) -> Incident {
    Incident {
        cause,
        node: service.into(),
        summary,
        certainty: Certainty::Certain,
        impact,
        evidence: Vec::new(),
        remedy: format!(
            "{} shows why each instance is unhealthy",
            synod_advice::service_list(service)
        ),
        since_ms: None,
        context: Default::default(),
    }
}

fn missing_incident(name: &str, dependents: &[&str]) -> Incident {
    let summary = format!("The service {name} has no instance");
    Incident {
        certainty: Certainty::Likely,
        evidence: vec![format!(
            "{} need{} it",
            join_names(dependents),
            if dependents.len() == 1 { "s" } else { "" }
        )],
        remedy: format!(
            "start {name} again, with its agent {}",
            synod_advice::service_register(name)
        ),
        ..incident(Cause::ServiceDown, name, summary, impact(dependents))
    }
}

fn down_incident(service: &ServiceSummary, dependents: &[&str]) -> Incident {
    let name = &service.name;
    let summary = format!("The service {name} has no healthy instance");
    let mut evidence = vec![format!("0 of {} instances are healthy", service.instances)];
    if !service.failure_message.is_empty() {
        evidence.push(format!("one check reports: {}", service.failure_message));
    }
    Incident { evidence, ..incident(Cause::ServiceDown, name, summary, impact(dependents)) }
}

const FLAP_REMEDY: &str =
    "run the health check manually to see why it fails; if it is only slow, raise its timeout";

/// Builds the incident for a flapping service without a steady instance.
fn flap_incident(service: &ServiceSummary) -> Incident {
    let name = &service.name;
    let describe = |(instance, times): &(String, u32)| {
        format!(
            "the health check of {instance} has failed {times} times recently, and passed in between"
        )
    };
    let message = (!service.failure_message.is_empty())
        .then(|| format!("one check reports: {}", service.failure_message));
    let summary = format!("The health check of the service {name} is flapping");
    Incident {
        evidence: service.flapping.iter().take(NAMED_MAX).map(describe).chain(message).collect(),
        remedy: FLAP_REMEDY.into(),
        ..incident(
            Cause::CheckFlaps,
            name,
            summary,
            "requests to the service are refused intermittently".into(),
        )
    }
}

/// Reports a version whose instances all fail while all others are healthy.
fn bad_release(service: &ServiceSummary) -> Option<Incident> {
    let is_bad = |release: &&ReleaseSummary| release.healthy == 0;
    let (bad, good): (Vec<&ReleaseSummary>, Vec<&ReleaseSummary>) =
        service.releases.iter().partition(is_bad);
    if bad.is_empty() || good.is_empty() || good.iter().any(|r| r.healthy < r.instances) {
        return None;
    }
    // The two sides of a restart have one release, so there is nothing to roll back to.
    if bad.iter().any(|failing| good.iter().any(|healthy| healthy.name() == failing.name())) {
        return None;
    }

    let versions = |releases: &[&ReleaseSummary]| {
        let names = BTreeSet::from_iter(releases.iter().map(|release| release.name()));
        join_names(&names.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let failing: u32 = bad.iter().map(|release| release.instances).sum();
    let name = &service.name;
    let left = service.instances - failing;
    let describe = |release: &&ReleaseSummary| {
        format!(
            "{} of {} instances with {} are healthy",
            release.healthy,
            release.instances,
            release.name()
        )
    };
    let mut evidence: Vec<String> = bad.iter().chain(&good).map(describe).collect();
    if !service.failure_message.is_empty() {
        evidence.push(format!("one check reports: {}", service.failure_message));
    }
    let summary = format!("{name} fails with {}, but not with {}", versions(&bad), versions(&good));
    let impact = format!("{left} of {} instances serve its requests", service.instances);
    Some(Incident {
        // A single instance may fail for an unrelated reason.
        certainty: if failing > 1 { Certainty::Likely } else { Certainty::Possible },
        evidence,
        remedy: format!(
            "roll those instances back to {}, or see {}",
            versions(&good),
            synod_advice::service_list(name)
        ),
        ..incident(Cause::BadVersion, name, summary, impact)
    })
}

/// Warns about flapping checks, partial failures and missing dependencies.
pub(crate) fn warnings(services: &[ServiceSummary]) -> Vec<Warning> {
    let needs = DependencyGraph::new(services);
    let mut found = Vec::new();
    for service in services {
        let name = &service.name;
        if let Some((instance, _)) = service.flapping.first().filter(|_| !service.is_down()) {
            let summary = format!("The health check of instance {instance} of {name} is flapping");
            found.push(Warning {
                summary,
                remedy: FLAP_REMEDY.into(),
                services: vec![name.clone()],
            });
        } else if needs.is_root_cause(service)
            && !service.is_down()
            && bad_release(service).is_none()
        {
            let failing = service.instances - service.healthy;
            let reason = if service.failure_message.is_empty() {
                String::new()
            } else {
                format!(": {}", service.failure_message)
            };
            let fail = if failing == 1 { "fails" } else { "fail" };
            found.push(Warning {
                summary: format!(
                    "{failing} of {} instances of {name} {fail}{reason}",
                    service.instances
                ),
                remedy: format!("{} shows the failing instances", synod_advice::service_list(name)),
                services: vec![name.clone()],
            });
        }
        let is_missing =
            |need: &&String| !service.is_failing() && !needs.by_name.contains_key(&need[..]);
        for need in service.dependencies.iter().filter(is_missing) {
            found.push(Warning {
                summary: format!("{name} depends on the service {need}, which has no instance"),
                remedy: format!("start {need}, or register {name} without that dependency"),
                services: vec![name.clone(), need.clone()],
            });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(name: &str, instances: u32, healthy: u32, needs: &[&str]) -> ServiceSummary {
        let needs = needs.iter().map(|need| (*need).to_owned()).collect();
        ServiceSummary {
            name: name.into(),
            instances,
            healthy,
            dependencies: needs,
            ..ServiceSummary::default()
        }
    }

    fn causes(services: &[ServiceSummary]) -> Vec<(Cause, String)> {
        incidents(services).into_iter().map(|i| (i.cause, i.node)).collect()
    }

    #[test]
    fn failed_dependency_is_blamed_instead_of_its_dependents() {
        let services = [
            service("api", 2, 1, &["db"]),
            service("db", 2, 0, &[]),
            service("web", 2, 0, &["api"]),
            service("wiki", 1, 1, &["db"]),
        ];
        assert_eq!(causes(&services), [(Cause::ServiceDown, "db".into())]);
        assert!(
            incidents(&services)[0].impact.ends_with("api and web, which depend on it, also fail")
        );
        assert_eq!(incidents(&services)[0].harmed(), ["db", "api", "web"]);
        // A service without instances is not listed at all.
        let without_db = [services[0].clone(), services[2].clone()];
        assert_eq!(causes(&without_db), [(Cause::ServiceDown, "db".into())]);
        assert_eq!(warnings(&without_db), []);
        // With a circular dependency, there is no way to know which service failed first.
        let ring = [service("a", 1, 0, &["b"]), service("b", 1, 0, &["a"])];
        assert_eq!(causes(&ring).len(), 2);
    }

    #[test]
    fn long_list_of_dependents_is_truncated() {
        let mut services: Vec<_> =
            (0..500).map(|i| service(&format!("s{i:03}"), 1, 0, &["db"])).collect();
        services.extend([service("alone", 1, 0, &[]), service("db", 1, 0, &[])]);
        let found = incidents(&services);
        assert_eq!(
            found.iter().map(|incident| &incident.node).collect::<Vec<_>>(),
            ["db", "alone"]
        );
        assert!(
            found[0].impact.ends_with("s003, s004 and 495 more, which depend on it, also fail")
        );
    }

    #[test]
    fn degraded_service_or_missing_dependency_is_a_warning() {
        let services = [service("db", 3, 2, &[]), service("web", 1, 1, &["cache"])];
        assert_eq!(causes(&services), []);
        let reports: Vec<_> =
            warnings(&services).into_iter().map(|warning| warning.summary).collect();
        assert_eq!(
            reports,
            [
                "1 of 3 instances of db fails",
                "web depends on the service cache, which has no instance"
            ]
        );
    }

    #[test]
    fn flapping_check_is_reported_regardless_of_current_state() {
        for healthy in [0, 1] {
            let flapping_service = |steady| ServiceSummary {
                flapping: vec![("w1".into(), 3)],
                flapping_healthy: healthy,
                ..service("web", 1 + steady, healthy + steady, &[])
            };
            assert_eq!(causes(&[flapping_service(0)]), [(Cause::CheckFlaps, "web".into())]);
            assert_eq!(causes(&[flapping_service(1)]), []);
            let reports = warnings(&[flapping_service(1)]);
            assert!(
                reports.len() == 1
                    && reports[0].summary.starts_with("The health check of instance w1"),
                "{reports:?}"
            );
        }
    }

    #[test]
    fn failure_limited_to_one_version_blames_that_version() {
        let release = |version: &str, instances, healthy| ReleaseSummary {
            version: version.into(),
            label: None,
            instances,
            healthy,
        };
        let diagnose_releases = |releases: Vec<ReleaseSummary>| {
            let sum =
                |metric: fn(&ReleaseSummary) -> u32| -> u32 { releases.iter().map(metric).sum() };
            let instances = sum(|r| r.instances);
            let healthy = sum(|r| r.healthy);
            let web = ServiceSummary { releases, ..service("web", instances, healthy, &[]) };
            let found = incidents(&[web]).pop().map(|i| (i.summary, i.certainty));
            found.unwrap_or_else(|| (String::new(), Certainty::Certain))
        };
        let deployed = |version, number: u32, healthy| ReleaseSummary {
            label: Some(format!("release {number}")),
            ..release(version, 1, healthy)
        };
        assert_eq!(
            diagnose_releases(vec![deployed("2", 5, 1), deployed("3", 9, 0)]).0,
            "web fails with release 9, but not with release 5"
        );
        assert_eq!(diagnose_releases(vec![deployed("2", 5, 1), deployed("3", 5, 0)]).0, "");

        let reports = "web fails with version 1.8, but not with version 1.7";
        let bad_release = || release("1.8", 2, 0);
        assert_eq!(
            diagnose_releases(vec![release("1.7", 1, 1), bad_release()]),
            (reports.into(), Certainty::Likely)
        );
        let single_failure = release("1.8", 1, 0);
        assert_eq!(
            diagnose_releases(vec![release("1.7", 2, 2), single_failure]),
            (reports.into(), Certainty::Possible)
        );
        // If other versions fail too, the release is not the cause.
        assert_eq!(diagnose_releases(vec![release("1.7", 2, 1), bad_release()]).0, "");
    }
}
