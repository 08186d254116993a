//! Judges the public hosts by the probes that each balancer sends through its own listeners.
//!
//! **Invariant**: a host that no balancer has probed is unchecked, and not healthy.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, reporting};
use crate::jobs::leader_jobs;
use crate::services::join_names;
use crate::signals::Node;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The key prefix of the balancers' load reports, which is all that their role may write about jobs.
pub const BALANCER_REPORTS: &str = "synod/job/load/";
/// The key prefix of [`ProbeReport`]s, each bound to the session of its balancer's load report.
pub const PROBE_REPORTS: &str = "synod/job/load/probes/";
/// Maximum routes that a balancer probes.
pub const PROBES_MAX: usize = 500;

/// A balancer's latest results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProbeReport {
    /// The name of its machine.
    pub balancer: String,
    pub is_public: bool,
    /// Whether it has probed all routes since it started.
    pub is_ready: bool,
    /// The revision up to which each change of a route has been followed by a probe's result.
    pub revision: i64,
    /// The revision of the newest route that it serves.
    pub applied_revision: i64,
    /// Why each failing route fails.
    pub failures: BTreeMap<String, String>,
    /// The last status of each route that has answered with 400 or more, whether that fails or not.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub statuses: BTreeMap<String, u16>,
}

/// A route to a service that should run.
#[derive(Clone, Debug)]
pub struct PublicRoute {
    pub route: String,
    pub service: String,
    pub is_probed: bool,
    pub is_in_maintenance: bool,
}

/// The first failing route of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailingRoute {
    pub route: String,
    pub service: String,
    /// The reason by balancer.
    pub reasons: BTreeMap<String, String>,
}

/// What the leader knows about the public hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteSignals {
    /// The numbers of routes with and without a probe.
    pub probed: usize,
    pub unprobed: usize,
    /// The balancers that have probed them.
    pub balancers: Vec<String>,
    /// The number of balancers that are starting.
    pub pending: usize,
    /// The machines whose balancer does not report.
    pub missing: Vec<String>,
    /// Whether there should be a public balancer, and none reports.
    pub is_unserved: bool,
    /// Whether balancers run, and none of them has a public listener.
    pub is_internal: bool,
    pub failures: Vec<FailingRoute>,
    /// The services with a route that is in maintenance.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub in_maintenance: BTreeSet<String>,
    /// The services whose own pages a probe reaches.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub probed_services: BTreeSet<String>,
}

/// The balancers of a cluster.
#[derive(Default)]
pub struct Balancers {
    pub reports: Vec<ProbeReport>,
    /// The number of those that report their load, but no probes yet.
    pub starting: usize,
    /// The machines that have joined with a balancer.
    pub machines: BTreeSet<String>,
    /// Whether a public one has been seen.
    pub had_public: bool,
}

impl SiteSignals {
    pub fn new(routes: &[PublicRoute], balancers: &Balancers) -> SiteSignals {
        let Balancers { reports, starting, machines, had_public } = balancers;
        let public = || reports.iter().filter(|one| one.is_public);
        // A balancer without a report of probes does not say which machine it is on.
        let is_missing =
            |name: &&String| *starting == 0 && reports.iter().all(|one| one.balancer != **name);
        let missing: Vec<String> = machines.iter().filter(is_missing).cloned().collect();
        let is_absent = *starting == 0 && public().next().is_none();
        let probed = routes.iter().filter(|one| one.is_probed);
        let mut failures: Vec<FailingRoute> = Vec::new();
        for PublicRoute { route, service, .. } in probed.clone() {
            let reason =
                |one: &ProbeReport| Some((one.balancer.clone(), one.failures.get(route)?.clone()));
            let reasons: BTreeMap<String, String> = public().filter_map(reason).collect();
            if !reasons.is_empty() && failures.iter().all(|known| known.service != *service) {
                failures.push(FailingRoute {
                    route: route.clone(),
                    service: service.clone(),
                    reasons,
                });
            }
        }
        let open = probed.clone().take(PROBES_MAX).filter(|one| !one.is_in_maintenance);
        let probed_services = open.map(|one| one.service.clone()).collect();
        let probed = probed.count();
        let mut ready =
            Vec::from_iter(public().filter(|one| one.is_ready).map(|one| one.balancer.clone()));
        let pending = starting + public().count() - ready.len();
        // The report of a balancer's earlier process lasts until its session expires.
        ready.sort();
        ready.dedup();
        SiteSignals {
            probed,
            probed_services,
            unprobed: routes.len() - probed,
            pending,
            balancers: ready,
            is_unserved: is_absent && (*had_public || !missing.is_empty()),
            is_internal: is_absent && !reports.is_empty(),
            missing,
            failures,
            in_maintenance: routes
                .iter()
                .filter(|one| one.is_in_maintenance)
                .map(|one| one.service.clone())
                .collect(),
        }
    }

    fn is_unchecked(&self) -> bool {
        self.probed > 0 && self.balancers.is_empty()
    }
}

pub(crate) fn leader_sites(nodes: &[Node]) -> Option<&SiteSignals> {
    reporting(nodes).find(|(node, signals)| signals.leader == node.id)?.1.sites.as_ref()
}

fn incident(cause: Cause, node: &str, summary: String, impact: String) -> Incident {
    Incident {
        cause,
        node: node.into(),
        summary,
        certainty: Certainty::Certain,
        impact,
        evidence: Vec::new(),
        remedy: String::new(),
        since_ms: None,
        context: Default::default(),
    }
}

/// Reports the balancers that do not run, except for those whose whole machine is away.
pub(crate) fn balancer_incidents(nodes: &[Node]) -> Vec<Incident> {
    let Some(sites) = leader_sites(nodes) else { return Vec::new() };
    let down = |name: &str, summary, impact: &str, place: &str| Incident {
        certainty: Certainty::Likely,
        evidence: vec![
            "a running balancer keeps a session with the cluster, and there is none".into(),
        ],
        remedy: format!(
            "start it on {place} (`systemctl start synod-proxy`); if it runs, `journalctl -u synod-proxy` says why it cannot reach the cluster"
        ),
        ..incident(Cause::BalancerDown, name, summary, impact.into())
    };
    let all = sites.is_unserved.then(|| {
        let summary = "No load balancer serves the public hosts".to_owned();
        down("", summary, "visitors cannot reach any site", "each machine")
    });
    // A worker that has stopped in order has no incident of its own, so its balancer counts.
    let is_away = |name: &String| {
        nodes.iter().any(|node| node.name == *name && node.signals.is_none())
            || leader_jobs(nodes).is_some_and(|jobs| {
                let lost = &jobs.lost_workers;
                let has_unnamed = lost.count > lost.recent.len() as u64;
                lost.recent.iter().any(|(one, _)| one == name)
                    || has_unnamed && jobs.absent_nodes.contains(name)
            })
    };
    let each = sites.missing.iter().filter(|name| !is_away(name)).map(|name| {
        let summary = format!("The load balancer on {name} is not running");
        down(name, summary, "visitors who reach only this machine's address fail", name)
    });
    all.into_iter().chain(each).collect()
}

/// Reports the failing routes, except for those of the services that are `known` to be down.
pub(crate) fn route_incidents(nodes: &[Node], known: &[Incident]) -> Vec<Incident> {
    let Some(sites) = leader_sites(nodes) else { return Vec::new() };
    let is_down =
        |name: &str| known.iter().any(|one| one.cause == Cause::ServiceDown && one.node == name);
    let describe = |FailingRoute { route, service, reasons }: &FailingRoute| {
        let mut by_reason = BTreeMap::<&String, Vec<&str>>::new();
        reasons.iter().for_each(|(name, reason)| by_reason.entry(reason).or_default().push(name));
        let lines = by_reason
            .iter()
            .map(|(reason, names)| format!("through {}, {reason}", join_names(names)));
        let impact = match sites.balancers.iter().all(|name| reasons.contains_key(name)) {
            true => "its visitors get no page",
            false => "the visitors of some machines get no page",
        };
        Incident {
            evidence: lines.collect(),
            remedy: format!(
                "{} prints its output; if this page is meant to fail, `synod route set --probe` chooses another",
                synod_advice::logs(service)
            ),
            ..incident(
                Cause::SiteFails,
                service,
                format!("The site {route} of {service} fails"),
                impact.into(),
            )
        }
    };
    sites.failures.iter().filter(|one| !is_down(&one.service)).map(describe).collect()
}

/// Returns why the public hosts cannot be called healthy, although no probe fails.
pub(crate) fn caveat(nodes: &[Node]) -> Option<String> {
    let closed = Vec::from_iter(leader_sites(nodes)?.in_maintenance.iter().map(String::as_str));
    if !closed.is_empty() {
        return Some(format!("the visitors of {} get a maintenance page", join_names(&closed)));
    }
    let sites = leader_sites(nodes).filter(|sites| !sites.is_internal)?;
    sites.is_unchecked().then(|| "no load balancer has probed the public hosts".into())
}

/// Returns the causes that the reports cannot show.
pub(crate) fn blind_spots(nodes: &[Node]) -> Vec<Cause> {
    let Some(sites) = leader_sites(nodes) else { return Vec::new() };
    let routes = (sites.is_unchecked() || sites.pending > 0).then_some(Cause::SiteFails);
    let is_unsure = sites.is_unchecked() && !sites.is_unserved && !sites.is_internal;
    routes.into_iter().chain(is_unsure.then_some(Cause::BalancerDown)).collect()
}

/// Says what the probes have checked, and what they have not.
pub(crate) fn coverage(nodes: &[Node]) -> Vec<String> {
    let Some(sites) = leader_sites(nodes).filter(|sites| !sites.is_internal) else {
        return Vec::new();
    };
    let count =
        |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let names = |names: &[String]| join_names(&Vec::from_iter(names.iter().map(String::as_str)));
    let routes = count(sites.probed, "route");
    let through = names(&sites.balancers);
    let gaps = [
        (sites.is_unchecked(), format!("{routes}, for lack of a balancer's report")),
        (sites.unprobed > 0, format!("{} without a probe", count(sites.unprobed, "route"))),
        (sites.pending > 0, format!("{} starting", count(sites.pending, "balancer"))),
        (!sites.missing.is_empty(), format!("the way through {}", names(&sites.missing))),
    ];
    let gaps = Vec::from_iter(gaps.into_iter().filter(|gap| gap.0).map(|gap| gap.1));
    let probed = (sites.probed > 0 && !through.is_empty())
        .then(|| format!("Probed {routes} through {through}."));
    probed
        .into_iter()
        .chain((!gaps.is_empty()).then(|| format!("Not checked: {}.", gaps.join("; "))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::tests::cluster;
    use crate::{Audience, Diagnosis, MonitorFindings};

    fn report(name: &str, failure: Option<&str>) -> ProbeReport {
        let failures =
            failure.map(|reason| ("shop.example".into(), reason.into())).into_iter().collect();
        ProbeReport {
            balancer: name.into(),
            is_public: true,
            is_ready: true,
            revision: 1,
            failures,
            ..ProbeReport::default()
        }
    }

    fn diagnose_for(audience: &Audience, balancers: &Balancers) -> Diagnosis {
        let route = |route: &str, is_probed| PublicRoute {
            route: route.into(),
            service: "shop-web".into(),
            is_probed,
            is_in_maintenance: false,
        };
        let sites = SiteSignals::new(&[route("shop.example", true), route("*", false)], balancers);
        let mut nodes = cluster();
        nodes[0].signals.as_mut().unwrap().sites = Some(sites);
        audience.diagnose(nodes, Vec::new(), MonitorFindings::default())
    }

    fn diagnose(balancers: &Balancers) -> Diagnosis {
        diagnose_for(&Audience::unrestricted(), balancers)
    }

    fn places(balancers: &Balancers) -> Vec<String> {
        diagnose(balancers).incidents.into_iter().map(|one| one.node).collect()
    }

    #[test]
    fn all_is_well_only_after_a_probe() {
        let unseen = diagnose(&Balancers::default());
        assert!(unseen.summary.starts_with("No fault is known, but no load balancer has probed"));
        let team = diagnose_for(&Audience::default(), &Balancers::default());
        assert!(team.summary.starts_with("No fault is known, but no load balancer has probed"));
        assert_eq!(unseen.blind_to, [Cause::SiteFails, Cause::BalancerDown]);
        let probed =
            diagnose(&Balancers { reports: vec![report("n1", None)], ..Default::default() });
        assert!(probed.summary.starts_with("All is well") && probed.blind_to.is_empty());
        assert_eq!(
            probed.coverage,
            ["Probed 1 route through n1.", "Not checked: 1 route without a probe."]
        );
    }

    #[test]
    fn missing_balancers_are_named_unless_a_starting_one_may_be_theirs() {
        let machines = || ["n1", "n2"].map(String::from).into();
        let reports = vec![report("n1", None)];
        assert_eq!(
            places(&Balancers { reports, machines: machines(), ..Default::default() }),
            ["n2"]
        );
        assert_eq!(
            places(&Balancers { machines: machines(), ..Default::default() }),
            ["", "n1", "n2"]
        );
        assert_eq!(places(&Balancers { had_public: true, ..Default::default() }), [""]);
        let restarting =
            Balancers { starting: 1, machines: machines(), had_public: true, reports: Vec::new() };
        assert_eq!(places(&restarting), [""; 0]);
    }

    #[test]
    fn machine_that_stays_off_after_a_clean_shutdown_is_reported() {
        let mut nodes = cluster();
        let leader = nodes[0].signals.as_mut().unwrap();
        leader.sites = Some(SiteSignals { missing: vec!["w".into()], ..SiteSignals::default() });
        leader.jobs.absent_nodes = vec!["w".into()];
        assert_eq!(balancer_incidents(&nodes).len(), 1);
        nodes[0].signals.as_mut().unwrap().jobs.lost_workers.recent = vec![("w".into(), 9)];
        assert!(balancer_incidents(&nodes).is_empty());
    }

    #[test]
    fn failing_route_is_an_incident_of_its_service_that_only_its_team_sees() {
        let reports = vec![report("n1", Some("GET / loops")), report("n2", None)];
        let balancers = Balancers { reports, ..Default::default() };
        let [incident] = &diagnose(&balancers).incidents[..] else { panic!() };
        assert_eq!(incident.summary, "The site shop.example of shop-web fails");
        assert_eq!(incident.evidence, ["through n1, GET / loops"]);
        let seen = ["shop-web", "blog-web"].map(|job| {
            let team = Audience { own_jobs: [job.to_owned()].into(), ..Audience::default() };
            format!("{:?}", diagnose_for(&team, &balancers)).contains("shop.example")
        });
        assert_eq!(seen, [true, false]);
    }
}
