//! Merges the rule-based incidents with the monitor's findings: ranked verdicts about services
//! whose clients are affected, and firing alerts.
//!
//! **Invariant**: a ranked verdict is never certain. It is listed after the rule-based incidents,
//! except for those of the services that depend on its origin, and a lack of CPU that cannot explain it.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, IncidentContext, Warning};
use crate::evidence::{Evidence, EvidenceKind};
use crate::quotes::QuotedError;
use crate::recovery::{Criterion, Recovery};
use crate::recurrence;
use crate::services;
use crate::signals::{Node, ServiceSummary};
use crate::verdict::{Sentences, ServiceVerdict, TOP_FACTS};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most verdicts that a node reports to the others.
const OUTLINES_MAX: usize = 32;

/// Maximum alerts named in the summary.
const ALERTS_NAMED_MAX: usize = 3;

/// The service diagnosis that a node derives from its monitor's series.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MonitorFindings {
    /// The incidents of services, strongest first.
    pub verdicts: Vec<ServiceVerdict>,
    /// The evidence about failing services that have no verdict. It only completes other incidents.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub inquiries: Vec<ServiceVerdict>,
    /// Observations that stand out without affecting clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub anomalies: Vec<Evidence>,
    /// The anomalies in a recording that has only their sentences.
    #[serde(rename = "unusual", skip_serializing_if = "Vec::is_empty")]
    pub untyped_anomalies: Vec<String>,
    /// The same, each after the name of a service.
    #[serde(rename = "notices", skip_serializing_if = "Vec::is_empty")]
    pub untyped_notices: Vec<(String, String)>,
    /// The services without an incident of which a page has lost its content.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_pages: BTreeSet<String>,
    /// Describes each worker that has almost stopped, and may or may not have work.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub idle: BTreeMap<String, String>,
    /// The criteria of the open incidents and of the new harms.
    #[serde(skip)]
    pub criteria: Vec<(Criterion, Recovery)>,
    /// The services of open incidents that have not been seen to recover.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unrecovered: BTreeSet<String>,
    /// The applications whose databases are to be asked what they know.
    #[serde(skip)]
    pub surveyed: BTreeSet<String>,
    /// The known calls from affected services, as pairs of caller and callee.
    pub calls: Vec<(String, String)>,
    /// The names of the firing alerts.
    pub alerts: Vec<String>,
    /// The reason why some signals could not be evaluated, if any.
    pub problem: Option<String>,
    /// Whether the monitor is still starting, so that nothing has been evaluated.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_pending: bool,
    /// Whether this node runs without a monitor, and so evaluates nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_monitor: bool,
}

impl MonitorFindings {
    /// Returns whether nothing was found.
    pub fn is_empty(&self) -> bool {
        *self == MonitorFindings::default()
    }

    /// Returns the anomalies of any release. Those that are only sentences get no owner.
    pub(crate) fn all_anomalies(&self) -> impl Iterator<Item = Evidence> {
        let notices = self.untyped_notices.iter().map(|(_, line)| line);
        let untyped = notices.chain(&self.untyped_anomalies);
        let ownerless = untyped.map(|line| Evidence::default().with_quote(line, ""));
        self.anomalies.iter().cloned().chain(ownerless)
    }

    /// Returns the verdicts without their evidence, which not every reader of a node's signals may see.
    pub fn outlines(&self) -> Vec<ServiceVerdict> {
        let outline = |verdict: &ServiceVerdict| {
            let kept = verdict.facts.iter().filter(|fact| fact.kind.is_harm());
            ServiceVerdict {
                origin: verdict.origin.clone(),
                is_probable: verdict.is_probable,
                is_refusal: verdict.is_refusal,
                headline: verdict.headline.clone(),
                facts: kept.cloned().map(Evidence::without_quote).collect(),
                affected: verdict.affected.clone(),
                lost_machine: verdict.lost_machine.clone(),
                since_ms: verdict.since_ms,
                ..ServiceVerdict::default()
            }
        };
        self.verdicts.iter().take(OUTLINES_MAX).map(outline).collect()
    }

    /// Takes another node's verdicts if this one cannot judge, as after a restart.
    pub(crate) fn borrow_verdicts(&mut self, nodes: &[Node]) {
        let is_blind = self.is_pending || self.lacks_monitor || self.problem.is_some();
        if !self.verdicts.is_empty() || !is_blind {
            return;
        }
        let reports =
            nodes.iter().filter_map(|node| Some((node, &node.signals.as_ref()?.verdicts)));
        if let Some((node, verdicts)) = reports.max_by_key(|(_, verdicts)| verdicts.len()) {
            let source = format!("this is the verdict of {}, which has the evidence", node.name);
            self.verdicts.clone_from(verdicts);
            for verdict in &mut self.verdicts {
                if verdict.is_untyped() {
                    verdict.given.evidence = vec![source.clone()];
                } else {
                    verdict.facts.push(Evidence { words: source.clone(), ..Evidence::default() });
                }
            }
        }
    }
}

/// Returns whether a suspect is a `HOST:PORT`, and not a service.
pub fn is_outside(suspect: &str) -> bool {
    suspect.contains(':')
}

/// Returns the services with their observed calls added to the declared dependencies.
pub(crate) fn with_calls(
    services: &[ServiceSummary],
    findings: &MonitorFindings,
) -> Vec<ServiceSummary> {
    let mut services = services.to_vec();
    for (caller, callee) in &findings.calls {
        if services.iter().any(|service| service.name == *callee)
            && let Some(service) = services.iter_mut().find(|service| service.name == *caller)
            && !service.dependencies.contains(callee)
        {
            service.dependencies.push(callee.clone());
        }
    }
    services
}

/// Returns whether a fault of this kind can make any service on the machine slow or unreachable.
fn is_machine_fault(cause: Cause) -> bool {
    matches!(
        cause,
        Cause::NodeDown
            | Cause::LeaderDown
            | Cause::NodeEnded
            | Cause::NodeStandsStill
            | Cause::NodeStoodStill
            | Cause::NodeCutOff
            | Cause::LinkCut
            | Cause::SlowLink
            | Cause::PacketsLost
            | Cause::LargePacketsLost
            | Cause::SlowDisk
            | Cause::ShortOfCpu
            | Cause::ShortOfMemory
            | Cause::Overload
    )
}

/// Returns whether an incident is a lack of CPU, and a verdict has a cause that this cannot produce.
fn is_beside_the_point(incident: &Incident, verdict: &ServiceVerdict) -> bool {
    // On a busy machine, any statement or process may be slow.
    let is_own = |cause: Evidence| {
        !verdict.is_slow || cause.kind != EvidenceKind::Behaviour || cause.surprise >= Evidence::NEW
    };
    matches!(incident.cause, Cause::ShortOfCpu | Cause::Overload)
        && verdict.cause().is_some_and(is_own)
}

fn incident(verdict: &ServiceVerdict, machine_fault: Option<&Incident>) -> Incident {
    let origin = &verdict.origin;
    let Sentences { summary, impact, mut evidence, runners_up, blind_spots, undo } =
        verdict.sentences();
    evidence.extend(runners_up.iter().map(|line| format!("runner-up {line}")));
    if !blind_spots.is_empty() {
        evidence.push(format!("not visible: {}", blind_spots.join("; ")));
    }
    evidence.extend(recurrence::evidence(verdict));

    let cause = verdict.cause().map(|cause| cause.kind);
    let action = match verdict.errors.first() {
        _ if !verdict.lost_machine.is_empty() => {
            format!("check the machine {}, and the network on the way to it", verdict.lost_machine)
        }
        _ if !undo.is_empty() => undo,
        _ if verdict.is_refusal => "look for `refused_by` in the access log".to_owned(),
        _ if is_outside(origin) => {
            format!("check {origin}, which Synod does not run, and the network on the way to it")
        }
        _ if cause == Some(EvidenceKind::Explanation) => {
            format!("{} shows where its threads spend their time", synod_advice::profile(origin))
        }
        // Errors that only accompany slowness are timeouts, and no log says where the time goes.
        _ if verdict.is_slow && cause != Some(EvidenceKind::Error) => {
            format!(
                "{} shows its instances and calls, and any statements",
                synod_advice::top(origin)
            )
        }
        Some(QuotedError { service, id, .. }) if id.chars().all(|c| c.is_ascii_hexdigit()) => {
            format!(
                "{} prints the first of these errors in full",
                synod_advice::errors(service, id)
            )
        }
        _ => format!(
            "read the logs of {origin} (for a deployed service: {})",
            synod_advice::logs(origin)
        ),
    };
    Incident {
        cause: Cause::ClientsSuffer,
        node: origin.clone(),
        summary,
        certainty: if verdict.is_probable && machine_fault.is_none() {
            Certainty::Likely
        } else {
            Certainty::Possible
        },
        impact,
        evidence,
        remedy: match machine_fault {
            Some(first) => {
                format!("first fix \"{}\", which may be the cause; then {action}", first.summary)
            }
            None => action,
        },
        since_ms: Some(verdict.since_ms),
        context: IncidentContext {
            errors: verdict.errors.clone(),
            lost_machine: verdict.lost_machine.clone(),
            harmed: verdict.affected.clone(),
            subject: verdict.affected.first().cloned().unwrap_or_default(),
            top_facts: verdict.top_facts(),
            has_cause: verdict.cause().is_some(),
            signature: verdict.signature(),
            facts: verdict.facts.clone(),
            ..IncidentContext::default()
        },
    }
}

/// Appends the verdicts to the rule-based incidents. Failing instances come last, and are omitted
/// if their service is only a victim of another one.
pub(crate) fn merge(rule_incidents: Vec<Incident>, findings: &MonitorFindings) -> Vec<Incident> {
    let (instances, mut incidents): (Vec<Incident>, Vec<Incident>) =
        rule_incidents.into_iter().partition(|other| other.cause == Cause::InstanceFailsRequests);
    let mut machines = incidents.clone();
    machines.retain(|other| is_machine_fault(other.cause));

    let is_minor = |other: &mut Incident| {
        findings.verdicts.first().is_some_and(|verdict| is_beside_the_point(other, verdict))
    };
    let minor = Vec::from_iter(incidents.extract_if(.., is_minor));

    let mut victims = Vec::new();
    for verdict in &findings.verdicts {
        let callers = services::callers_of(&verdict.origin, &findings.calls);
        let is_victim = |other: &mut Incident| {
            other.cause.is_about_service()
                && other.node != verdict.origin
                && callers.contains(&other.node[..])
        };
        for mut victim in incidents.extract_if(.., is_victim) {
            victim.remedy = format!(
                "look at {} first, on which it depends; otherwise, {}",
                verdict.origin, victim.remedy
            );
            victim.context.signature.origin.clone_from(&verdict.origin);
            victims.push(victim);
        }

        let is_origin = |other: &&mut Incident| {
            other.cause == Cause::ServiceDown && other.node == verdict.origin
        };
        // A lost machine's verdict has the errors of all applications that needed it.
        let is_related = |error: &&QuotedError| {
            verdict.lost_machine.is_empty()
                || error.service == verdict.origin
                || callers.contains(&error.service[..])
        };
        // This incident is read first, and knows only that the service is down.
        for down in incidents.iter_mut().filter(is_origin) {
            down.context.errors.extend(verdict.errors.iter().find(is_related).cloned());

            // The errors of its callers only say that it is down.
            let cause = verdict.cause().filter(|fact| fact.is_owned_by(&verdict.origin));
            if let Some(cause) = cause.filter(|_| verdict.lost_machine.is_empty()) {
                down.context.top_facts = vec![cause.to_string()];
                down.context.has_cause = true;
            }

            let undo = verdict.sentences().undo;
            if !undo.is_empty() {
                down.remedy = format!("{undo}; to learn more, {}", down.remedy);
            }
        }

        let machine = machines.iter().find(|other| !is_beside_the_point(other, verdict));
        incidents.push(incident(verdict, machine));
    }
    incidents.extend(victims.into_iter().chain(minor));
    let is_victim = |name: &String| {
        findings.verdicts.iter().any(|other| other.origin != *name && other.affected.contains(name))
    };
    incidents.extend(instances.into_iter().filter(|other| !is_victim(&other.node)));
    incidents
}

/// The incidents that get the evidence of an inquiry, in order of preference.
pub(crate) const INQUIRED: [Cause; 2] = [Cause::SiteFails, Cause::InstanceFailsRequests];

/// Adds the evidence of each inquiry to one incident of each of its services.
pub(crate) fn add_inquiries(incidents: &mut [Incident], findings: &MonitorFindings) {
    for inquiry in &findings.inquiries {
        let ServiceVerdict { origin, affected, errors, facts, .. } = inquiry;
        let Sentences { evidence, undo, .. } = inquiry.sentences();
        for service in affected {
            let index = INQUIRED.iter().find_map(|cause| {
                incidents.iter().position(|one| one.cause == *cause && one.node == *service)
            });
            let Some(index) = index else { continue };
            let place = (origin != service).then(|| format!("the problem may begin at {origin}"));
            let incident = &mut incidents[index];
            let symptoms = incident.evidence.len();

            // A short message must still say what the probe or the instance has answered.
            let mut top_facts = inquiry.top_facts();
            if let Some(answer) = incident.evidence.first().filter(|_| !top_facts.is_empty()) {
                top_facts.insert(1, answer.clone());
            }
            top_facts.truncate(TOP_FACTS);

            incident.evidence.extend(evidence.iter().cloned().chain(place));

            // The cause comes before that answer.
            let cause = inquiry.cause().map(|cause| cause.to_string());
            if cause.is_some() && cause.as_ref() == evidence.first() {
                incident.evidence[..=symptoms].rotate_right(1);
            }

            incident.context.errors.clone_from(errors);
            incident.context.facts.clone_from(facts);
            incident.context.top_facts = top_facts;
            incident.context.has_cause = inquiry.cause().is_some();
            incident.context.signature = inquiry.signature();
            if !undo.is_empty() {
                incident.remedy = format!("{undo}; to learn more, {}", incident.remedy);
            }
        }
    }
}

/// Describes the anomalies in rank order, without the log lines of services whose errors a verdict quotes.
/// Also returns the services that each is about.
pub(crate) fn anomalies(findings: &MonitorFindings) -> (Vec<String>, Vec<Vec<String>>) {
    let mut facts = Vec::from_iter(findings.all_anomalies());
    facts
        .retain(|fact| !findings.verdicts.iter().any(|verdict| verdict.quotes_errors_behind(fact)));
    Evidence::rank(&mut facts, None, u64::MAX);

    let describe = |fact: &Evidence| match fact.kind {
        EvidenceKind::ErrorRate => format!("{fact}; `synod errors` lists them"),
        _ => fact.to_string(),
    };
    let services = |fact: &Evidence| {
        let names = fact.owner.iter().chain([&fact.subject]).chain(&fact.peers);
        Vec::from_iter(BTreeSet::from_iter(names.filter(|name| !name.is_empty()).cloned()))
    };

    let idle = findings.idle.iter().map(|(service, line)| (line.clone(), vec![service.clone()]));
    idle.chain(facts.iter().map(|fact| (describe(fact), services(fact)))).unzip()
}

pub(crate) const NO_MONITOR: &str =
    "this node has no monitor, so it does not see the requests and errors of services";

/// Returns why the cluster cannot be declared healthy, although there is no incident.
pub(crate) fn health_caveat(findings: &MonitorFindings) -> Option<String> {
    Some(match &findings.alerts[..] {
        [] if findings.problem.is_some() => "not all services can be analyzed".into(),
        [] if !findings.unrecovered.is_empty() => {
            format!(
                "{} has not been seen to recover from its incident",
                findings.unrecovered.first()?
            )
        }
        [] if findings.idle.is_empty() => {
            format!("a page of {} has lost its content", findings.lost_pages.first()?)
        }
        [] => format!("the service {} has almost stopped working", findings.idle.keys().next()?),
        [one] => format!("the alert {one} is firing"),
        all if all.len() <= ALERTS_NAMED_MAX => format!("the alerts {} are firing", all.join(", ")),
        all => format!("{} alerts are firing", all.len()),
    })
}

pub(crate) fn warning(findings: &MonitorFindings) -> Option<Warning> {
    findings.problem.as_ref().map(|problem| Warning {
        summary: format!("Not all services can be analyzed: {problem}"),
        remedy: "check the error rate and latency of your services in the console".into(),
        services: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::analyze_with;
    use crate::diagnosis::tests::cluster;
    use crate::signals::FailingInstance;

    fn web_suffers_from_db() -> MonitorFindings {
        let verdict = ServiceVerdict {
            origin: "db".into(),
            is_probable: true,
            affected: vec!["web".into(), "db".into()],
            given: Sentences {
                summary: "Requests to web fail. It probably begins at db".into(),
                runners_up: vec!["web: errors".into()],
                blind_spots: vec!["the logs of db".into()],
                ..Sentences::default()
            },
            ..ServiceVerdict::default()
        };
        let calls = vec![("web".into(), "db".into())];
        MonitorFindings { verdicts: vec![verdict], calls, ..MonitorFindings::default() }
    }

    fn services(healthy: u32) -> [ServiceSummary; 2] {
        ["db", "web"].map(|name| ServiceSummary {
            name: name.into(),
            instances: 1,
            healthy,
            ..ServiceSummary::default()
        })
    }

    fn causes(incidents: &[Incident]) -> Vec<(Cause, &str)> {
        incidents.iter().map(|incident| (incident.cause, &incident.node[..])).collect()
    }

    #[test]
    fn verdict_is_listed_first_and_victims_are_not_blamed() {
        let mut nodes = cluster();
        let failing = ["db", "web"].map(|name| FailingInstance {
            service: name.into(),
            instance: "0".into(),
            requests: 164,
            failed: 164,
        });
        nodes[0].signals.as_mut().expect("the node has signals").jobs.failing = failing.into();
        let found = analyze_with(nodes, &services(1), &web_suffers_from_db());
        assert!(found.summary.starts_with("Requests to web fail"), "{}", found.summary);
        let incidents = found.incidents;
        assert_eq!(
            causes(&incidents),
            [(Cause::ClientsSuffer, "db"), (Cause::InstanceFailsRequests, "db")]
        );
        assert_eq!(incidents[0].evidence, ["runner-up web: errors", "not visible: the logs of db"]);
        assert_eq!(
            [incidents[0].certainty, incidents[1].certainty],
            [Certainty::Likely, Certainty::Possible]
        );
        assert!(incidents[1].evidence[0].starts_with("164 of 164 requests"), "{incidents:?}");
    }

    #[test]
    fn service_on_a_lost_machine_quotes_no_unrelated_error() {
        let error = |service: &str| QuotedError { service: service.into(), ..Default::default() };
        let mut findings = web_suffers_from_db();
        findings.verdicts[0].lost_machine = "n2".into();
        findings.verdicts[0].errors = vec![error("blog"), error("web")];
        let incidents = analyze_with(cluster(), &services(0), &findings).incidents;
        assert_eq!(causes(&incidents)[0], (Cause::ServiceDown, "db"));
        assert_eq!(incidents[0].context.errors, [error("web")]);
    }

    #[test]
    fn quoted_errors_replace_the_counts_of_lines() {
        let counted = |service: &str| Evidence::new(EvidenceKind::ErrorRate, service, service);
        let error = |service: &str| QuotedError { service: service.into(), ..Default::default() };
        let mut findings = web_suffers_from_db();
        findings.anomalies = vec![counted("cache"), counted("cache-2")];
        findings.verdicts[0].errors =
            vec![QuotedError { id: "1f".into(), ..error("db") }, error("cache")];

        let found = analyze_with(cluster(), &[], &findings);
        assert!(found.incidents[0].remedy.starts_with("`synod errors db --id 1f`"));
        assert_eq!(found.anomalies, ["cache-2; `synod errors` lists them"]);
        assert_eq!(found.anomaly_services, [["cache-2"]]);

        let context = &found.incidents[0].context;
        assert_eq!(
            [&context.subject, &context.signature.origin, &context.signature.error],
            ["web", "db", "1f"]
        );
    }

    #[test]
    fn caller_of_a_service_that_is_down_has_no_incident_of_its_own() {
        let incidents = analyze_with(cluster(), &services(0), &web_suffers_from_db()).incidents;
        assert_eq!(causes(&incidents), [(Cause::ServiceDown, "db"), (Cause::ClientsSuffer, "db")]);
    }

    #[test]
    fn service_that_is_down_comes_after_the_dependency_that_explains_it() {
        let [db, mut web] = services(1);
        web.healthy = 0;
        let mut findings = web_suffers_from_db();
        findings.verdicts[0].given.undo = "`synod job stop export`".into();
        let incidents = analyze_with(cluster(), &[db, web], &findings).incidents;
        assert_eq!(causes(&incidents), [(Cause::ClientsSuffer, "db"), (Cause::ServiceDown, "web")]);
        assert_eq!(incidents[0].remedy, "`synod job stop export`");
        assert!(incidents[1].remedy.starts_with("look at db first"), "{incidents:?}");
        assert_eq!(incidents[1].context.signature.origin, "db");
    }

    #[test]
    fn machine_incidents_precede_verdicts() {
        let mut nodes = cluster();
        nodes[1].signals.as_mut().expect("the node has signals").write_ms = 480.0;
        let incidents = analyze_with(nodes, &[], &web_suffers_from_db()).incidents;
        assert_eq!(causes(&incidents), [(Cause::SlowDisk, "n2"), (Cause::ClientsSuffer, "db")]);
        assert_eq!(incidents[1].certainty, Certainty::Possible);
        assert!(incidents[1].remedy.contains("n2's disk is slow"), "{incidents:?}");
    }

    #[test]
    fn alert_of_another_node_prevents_healthy_summary() {
        let mut nodes = cluster();
        nodes[1].signals.as_mut().expect("the node has signals").alerts = vec!["A".into()];
        let audience = crate::Audience { sees_cluster: true, ..Default::default() };
        let summary = audience.diagnose(nodes, Vec::new(), MonitorFindings::default()).summary;
        assert!(summary.starts_with("No fault is known, but the alert A is firing"), "{summary}");
    }

    #[test]
    fn node_that_cannot_judge_gives_the_verdict_of_another() {
        let mut nodes = cluster();
        nodes[1].signals.as_mut().unwrap().verdicts = web_suffers_from_db().outlines();
        let audience = crate::Audience { sees_cluster: true, ..Default::default() };
        let origins = |is_pending| {
            let own = MonitorFindings { is_pending, ..MonitorFindings::default() };
            let found = audience.diagnose(nodes.clone(), Vec::new(), own);
            Vec::from_iter(found.incidents.into_iter().map(|one| one.node))
        };
        assert_eq!(origins(true), ["db"]);
        assert!(origins(false).is_empty());
    }

    #[test]
    fn firing_alerts_or_missing_signals_prevent_healthy_summary() {
        let summary = |found: MonitorFindings| analyze_with(cluster(), &[], &found).summary;
        let alerts = vec!["A".into(), "B".into()];
        assert_eq!(
            summary(MonitorFindings { alerts, ..MonitorFindings::default() }),
            "No fault is known, but the alerts A, B are firing: 3 of 3 nodes answer, n1 leads."
        );
        let blind = MonitorFindings { problem: Some("x".into()), ..MonitorFindings::default() };
        assert!(summary(blind).starts_with("No fault is known, but not all services"));
        let unusual =
            MonitorFindings { anomalies: vec![Evidence::default()], ..MonitorFindings::default() };
        assert!(summary(unusual).starts_with("All is well"));
    }

    #[test]
    fn inquiry_completes_a_failing_site_for_those_who_may_read_its_job() {
        use crate::sites::{FailingRoute, SiteSignals};
        let service = "web".to_owned();
        let message = "secret".to_owned();
        let inquiry = ServiceVerdict {
            origin: service.clone(),
            affected: vec![service.clone()],
            facts: vec![Evidence::quoting(EvidenceKind::Page, "a page", "web", "secret", "fails")],
            errors: vec![QuotedError { service: service.clone(), message, ..Default::default() }],
            ..ServiceVerdict::default()
        };
        let findings = MonitorFindings { inquiries: vec![inquiry], ..MonitorFindings::default() };
        assert!(analyze_with(cluster(), &[], &findings).incidents.is_empty());
        let mut nodes = cluster();
        let failures = vec![FailingRoute { service, ..FailingRoute::default() }];
        nodes[0].signals.as_mut().unwrap().sites =
            Some(SiteSignals { failures, ..SiteSignals::default() });
        let viewer = crate::Audience { sees_cluster: true, ..Default::default() };
        let [full, limited] = [crate::Audience::unrestricted(), viewer.clone()].map(|audience| {
            audience.diagnose(nodes.clone(), Vec::new(), findings.clone()).incidents.remove(0)
        });
        let past = viewer.limit_past_incident(full.clone()).unwrap();
        assert_eq!(full.evidence.last().unwrap(), "a page of web (secret) fails");
        assert_eq!(full.context.errors[0].message, "secret");
        assert!(!format!("{limited:?} {past:?}").contains("secret"), "{limited:?} {past:?}");
    }

    #[test]
    fn service_that_is_down_begins_with_the_cause_in_its_verdict() {
        for (kind, has_cause) in [(EvidenceKind::Obstacle, true), (EvidenceKind::Context, false)] {
            let mut findings = web_suffers_from_db();
            findings.verdicts[0].facts = vec![Evidence::new(kind, "db", "db is locked")];

            let down = analyze_with(cluster(), &services(0), &findings).incidents.remove(0);
            assert_eq!((down.cause, down.context.has_cause), (Cause::ServiceDown, has_cause));
            assert_eq!(down.context.top_facts[0] == "db is locked", has_cause);
        }
    }

    #[test]
    fn lack_of_cpu_comes_first_only_if_it_can_explain_the_verdict() {
        for (kind, is_first) in [(EvidenceKind::Behaviour, true), (EvidenceKind::Error, false)] {
            let mut findings = web_suffers_from_db();
            findings.verdicts[0].is_slow = true;
            findings.verdicts[0].facts =
                vec![Evidence::new(kind, "db", "a fact").with_surprise(5.0)];
            let starved =
                Incident { cause: Cause::ShortOfCpu, ..incident(&ServiceVerdict::default(), None) };

            let incidents = merge(vec![starved], &findings);
            assert_eq!(incidents[0].cause == Cause::ShortOfCpu, is_first);
            assert_eq!(incidents.iter().any(|any| any.remedy.starts_with("first fix")), is_first);
        }
    }
}
