//! Limits a diagnosis, the incident history and the timeline to what a caller may see.
//!
//! **Invariants**
//! - A program's output is shown only to those who may read its job.
//! - A team's view is assembled from the parts that are known to be its own, so a new signal or
//!   cause stays hidden until it is added here.

use crate::cause::Cause;
use crate::diagnosis::{Diagnosis, Incident, IncidentContext, analyze_with};
use crate::quotes::QuotedError;
use crate::signals::{JobSignals, Node, ServiceSummary, Signals};
use crate::suffering::{self, MonitorFindings, ServiceVerdict, Suspect};
use crate::timeline::{ChangeEvent, ChangeKind};
use crate::{jobs, services, sites};
use std::collections::{BTreeMap, BTreeSet};

/// The name of the signal whose descriptions quote a log line: `NAME of SERVICE (TEMPLATE) is …`.
pub const LOG_SIGNAL: &str = "the relative frequency of a log statement";
/// Begins a description that quotes a database statement: `NAME of CALLER (SHAPE) …`.
pub const STATEMENT_SIGNAL: &str = "a statement";
/// Begins a description that quotes a log line which has just appeared: `NAME of SERVICE (TEMPLATE) …`.
pub const NEW_LINE_SIGNAL: &str = "a new log line";
/// Begins a description that names a job's settings: `NAME of SERVICE (CHANGES) …`.
pub const RELEASE_SIGNAL: &str = "the release";
/// Begin descriptions that quote a name which a visitor or a program has chosen: `NAME of SERVICE (QUOTE) …`.
pub const CLIENT_SIGNAL: &str = "a client";
pub const AGENT_SIGNAL: &str = "a user agent";
pub const PAGE_SIGNAL: &str = "a page";
pub const FILE_SIGNAL: &str = "a file in a volume";
pub const PROCESS_SIGNAL: &str = "a process";
pub const COMMAND_SIGNAL: &str = "a command in an instance";
pub const CHANGE_SIGNAL: &str = "a setting";
pub const LOGGED_ERROR_SIGNAL: &str = "a logged error";
/// The signals whose quotes need the permission to read the job.
const QUOTING_SIGNALS: &[&str] = &[
    LOG_SIGNAL,
    STATEMENT_SIGNAL,
    NEW_LINE_SIGNAL,
    RELEASE_SIGNAL,
    CLIENT_SIGNAL,
    AGENT_SIGNAL,
    PAGE_SIGNAL,
    FILE_SIGNAL,
    PROCESS_SIGNAL,
    COMMAND_SIGNAL,
    CHANGE_SIGNAL,
    LOGGED_ERROR_SIGNAL,
];
/// Stands in for a program's output.
pub const HIDDEN_OUTPUT: &str = "(hidden: needs permission to read the job)";

/// The rights of a caller that decide what a diagnosis shows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Audience {
    /// Whether it may see the state of the nodes and of all services.
    pub sees_cluster: bool,
    pub reads_all_jobs: bool,
    /// The jobs of the applications that it was granted.
    pub own_jobs: BTreeSet<String>,
    /// By job: the time before which its name may have been another team's.
    pub own_since_ms: BTreeMap<String, u64>,
}

/// Hides what follows the first colon, which is where a message begins to quote.
fn hide_quote(text: &mut String) {
    if let Some((subject, _)) = text.split_once(": ") {
        *text = format!("{subject}: {HIDDEN_OUTPUT}");
    }
}

impl Audience {
    /// Returns the audience from which nothing is hidden.
    pub fn unrestricted() -> Audience {
        Audience { sees_cluster: true, reads_all_jobs: true, ..Audience::default() }
    }

    fn is_inherited(&self, job: &str, at_ms: u64) -> bool {
        self.own_since_ms.get(job).is_some_and(|since_ms| at_ms < *since_ms)
    }

    /// Returns the caller's rights to a past moment.
    pub fn at(&self, at_ms: u64) -> Audience {
        let mut past = self.clone();
        past.own_jobs.retain(|job| !self.is_inherited(job, at_ms));
        past
    }

    /// Removes the suspect changes that an earlier owner of the caller's names has made.
    pub fn hide_inherited_changes(&self, diagnosis: &mut Diagnosis) {
        for Incident { context, .. } in &mut diagnosis.incidents {
            context.change.take_if(|change| self.is_inherited(&change.object, change.at_ms));
            context.changes.retain(|change| !self.is_inherited(&change.object, change.at_ms));
        }
    }

    pub fn sees_service(&self, service: &str) -> bool {
        self.sees_cluster || self.own_jobs.contains(service)
    }

    pub fn reads_output(&self, job: &str) -> bool {
        self.reads_all_jobs || self.own_jobs.contains(job)
    }

    /// Cuts a description at the first statement or setting that the caller may not read.
    fn hide_statements(&self, text: &mut String) {
        let starts = QUOTING_SIGNALS.iter().flat_map(|signal| text.match_indices(*signal));
        let hidden_from = starts.filter_map(|(start, _)| {
            let (subject, _) = text[start..].split_once(" (")?;
            let service = subject.rsplit(' ').next()?;
            (!self.reads_output(service)).then_some(start + subject.len())
        });
        if let Some(end) = hidden_from.min() {
            *text = format!("{} has changed {HIDDEN_OUTPUT}", &text[..end]);
        }
    }

    /// Removes the errors of the services that the caller may not see, and hides the text of those
    /// whose output it may not read.
    fn limit_errors(&self, errors: &[QuotedError]) -> Vec<QuotedError> {
        let limit = |error: &QuotedError| match self.reads_output(&error.service) {
            true => error.clone(),
            false => QuotedError {
                message: HIDDEN_OUTPUT.into(),
                location: String::new(),
                ..error.clone()
            },
        };
        errors.iter().filter(|error| self.sees_service(&error.service)).map(limit).collect()
    }

    /// Removes the output of programs from a node's report.
    pub fn limit_signals(&self, signals: &mut Signals) {
        let crashing = signals.jobs.crashing.iter_mut();
        crashing.filter(|(job, _)| !self.reads_output(job)).for_each(|(_, text)| hide_quote(text));
    }

    /// Diagnoses as much of the cluster as the caller may see.
    pub fn diagnose(
        &self,
        mut nodes: Vec<Node>,
        mut services: Vec<ServiceSummary>,
        mut findings: MonitorFindings,
    ) -> Diagnosis {
        findings.borrow_verdicts(&nodes);
        if !self.sees_cluster {
            return self.diagnose_own(nodes, services, &findings);
        }
        // Each node evaluates its own rules, and the answer must not depend on which one is asked.
        let alerts = nodes.iter().flat_map(|node| &node.signals).flat_map(|one| &one.alerts);
        findings.alerts.extend(alerts.cloned());
        findings.alerts.sort();
        findings.alerts.dedup();
        let reports = nodes.iter_mut().filter_map(|node| node.signals.as_mut());
        reports.for_each(|signals| self.limit_signals(signals));
        for service in &mut services {
            if !service.failure_message.is_empty() && !self.reads_output(&service.name) {
                service.failure_message = HIDDEN_OUTPUT.into();
            }
        }
        for verdict in findings.verdicts.iter_mut().chain(&mut findings.inquiries) {
            verdict.suspects.clear();
            verdict.errors = self.limit_errors(&verdict.errors);
            let lines = verdict.evidence.iter_mut().chain(&mut verdict.runners_up);
            lines.for_each(|line| self.hide_statements(line));
        }
        findings.anomalies.iter_mut().for_each(|line| self.hide_statements(line));
        findings.notices.iter_mut().for_each(|(_, line)| self.hide_statements(line));
        analyze_with(nodes, &services, &findings)
    }

    fn diagnose_own(
        &self,
        nodes: Vec<Node>,
        mut services: Vec<ServiceSummary>,
        findings: &MonitorFindings,
    ) -> Diagnosis {
        let leader = [self.own_job_report(&nodes)];
        // Only the leader reports the state of jobs and of probes.
        let blind_spot = match jobs::leader_jobs(&nodes) {
            None => Some("no leader has reported on your services"),
            Some(_) => findings.lacks_monitor.then_some(suffering::NO_MONITOR),
        };
        // A verdict has a team's part only if one of its services is a suspect.
        let harmed =
            self.own_jobs.iter().find(|job| findings.verdicts.iter().any(|one| one.harms(job)));
        let has_cluster_fault = analyze_with(nodes, &[], &MonitorFindings::default())
            .incidents
            .iter()
            .any(|incident| !incident.cause.is_about_service());
        services.retain(|service| self.own_jobs.contains(&service.name));
        for service in &mut services {
            service.dependencies.retain(|name| self.own_jobs.contains(name));
        }
        let mut idle = findings.idle.clone();
        idle.retain(|service, _| self.own_jobs.contains(service));
        let mut notices = findings.notices.clone();
        notices.retain(|(service, _)| self.own_jobs.contains(service));
        let own_parts = |all: &[ServiceVerdict]| {
            Vec::from_iter(all.iter().filter_map(|one| self.own_verdict(one, &findings.calls)))
        };
        let findings = MonitorFindings {
            idle,
            notices,
            lost_pages: findings.lost_pages.intersection(&self.own_jobs).cloned().collect(),
            unrecovered: findings.unrecovered.intersection(&self.own_jobs).cloned().collect(),
            // The reason may name another team's service.
            problem: (findings.problem.is_some() || findings.is_pending).then(|| {
                "the cluster's monitor is starting, or cannot evaluate all signals".into()
            }),
            verdicts: own_parts(&findings.verdicts),
            inquiries: own_parts(&findings.inquiries),
            calls: findings.calls.clone(),
            ..MonitorFindings::default()
        };
        let services = suffering::with_calls(&services, &findings);
        let mut incidents = services::incidents(&services);
        incidents.extend(jobs::service_incidents(&leader, &services));
        let mut incidents = suffering::merge(incidents, &findings);
        incidents.extend(sites::route_incidents(&leader, &incidents));
        suffering::add_inquiries(&mut incidents, &findings);
        crate::operations::explain(&mut incidents, &leader);
        let mut warnings = [jobs::volume_warnings(&leader), services::warnings(&services)].concat();
        warnings.extend(jobs::warnings(&leader));
        warnings.extend(suffering::warning(&findings));
        let summary = match (incidents.first(), has_cluster_fault) {
            (Some(worst), false) => format!("{}.", worst.summary),
            (Some(worst), true) => format!("{}. The cluster has a fault too.", worst.summary),
            (None, true) => "No fault is known in your services, but the cluster has one.".into(),
            (None, false) => {
                let caveat = suffering::health_caveat(&findings).or_else(|| jobs::caveat(&leader));
                let caveat = harmed
                    .map(|job| format!("{job} is affected by an incident"))
                    .or(caveat)
                    .or_else(|| sites::caveat(&leader));
                match caveat.as_deref().or(blind_spot) {
                    Some(caveat) => format!("No fault is known, but {caveat}."),
                    None => "All is well with your services.".into(),
                }
            }
        };
        Diagnosis {
            summary,
            incidents,
            warnings,
            anomalies: suffering::anomalies(&findings),
            alerts: Vec::new(),
            verdicts: findings.verdicts,
            coverage: Vec::new(),
            nodes: Vec::new(),
            own_services_only: true,
            blind_to: Vec::new(),
            criteria: Vec::new(),
            registered: Vec::new(),
        }
    }

    /// Returns a leader that reports only the caller's jobs.
    fn own_job_report(&self, nodes: &[Node]) -> Node {
        let mut all = jobs::leader_jobs(nodes).cloned().unwrap_or_default();
        all.unschedulable.retain(|(job, _)| self.own_jobs.contains(job));
        all.crashing.retain(|(job, _)| self.own_jobs.contains(job));
        all.unloaded.retain(|(job, _)| self.own_jobs.contains(job));
        all.without_volume.retain(|job| self.own_jobs.contains(job));
        let are_own = |jobs: &[String]| jobs.iter().all(|job| self.own_jobs.contains(job));
        all.lost_volumes.retain(|volume| are_own(&volume.services));
        all.full_volumes.retain(|volume| are_own(&volume.services));
        all.damaged_standbys.retain(|copy| !copy.services.is_empty() && are_own(&copy.services));
        all.failed_schedules.retain(|job| self.own_jobs.contains(job));
        all.retried.retain(|job| self.own_jobs.contains(job));
        all.incomplete.retain(|job| self.own_jobs.contains(job));
        all.down.retain(|job| self.own_jobs.contains(job));
        all.recovering.retain(|(job, _)| self.own_jobs.contains(job));
        all.failing.retain(|instance| self.own_jobs.contains(&instance.service));
        all.worse_releases.retain(|release| self.own_jobs.contains(&release.job));
        all.unfinished_releases.retain(|release| self.own_jobs.contains(&release.job));
        all.operations
            .retain(|operation| operation.services.iter().any(|job| self.own_jobs.contains(job)));
        let jobs = JobSignals {
            operations: all.operations,
            unfinished_releases: all.unfinished_releases,
            worse_releases: all.worse_releases,
            nodes: all.nodes,
            has_scheduler: all.has_scheduler,
            unschedulable: all.unschedulable,
            without_volume: all.without_volume,
            lost_volumes: all.lost_volumes,
            unloaded: all.unloaded,
            full_volumes: all.full_volumes,
            damaged_standbys: all.damaged_standbys,
            failed_schedules: all.failed_schedules,
            retried: all.retried,
            absent_nodes: all.absent_nodes,
            incomplete: all.incomplete,
            crashing: all.crashing,
            down: all.down,
            recovering: all.recovering,
            failing: all.failing,
            ..JobSignals::default()
        };
        let id = String::from("leader");
        let mut sites = sites::leader_sites(nodes).cloned();
        if let Some(sites) = &mut sites {
            sites.in_maintenance.retain(|service| self.own_jobs.contains(service));
            sites.failures.retain(|one| self.own_jobs.contains(&one.service));
        }
        let signals = Signals { leader: id.clone(), jobs, sites, ..Signals::default() };
        Node { id, signals: Some(signals), ..Node::default() }
    }

    /// Returns the caller's part of a verdict. The ranker joins incidents that begin at the same
    /// time, so a verdict can span applications that have nothing to do with each other.
    fn own_verdict(
        &self,
        verdict: &ServiceVerdict,
        calls: &[(String, String)],
    ) -> Option<ServiceVerdict> {
        let is_own = |suspect: &String| {
            let is_own_call =
                |(from, to): &(String, String)| to == suspect && self.own_jobs.contains(from);
            self.own_jobs.contains(suspect)
                || suffering::is_outside(suspect) && calls.iter().any(is_own_call)
        };
        let own: Vec<&Suspect> =
            verdict.suspects.iter().filter(|suspect| is_own(&suspect.service)).collect();
        let Suspect { service: origin, evidence, .. } = own.first()?;
        let affected: Vec<String> =
            verdict.affected.iter().filter(|s| is_own(s)).cloned().collect();
        let base = ServiceVerdict {
            origin: origin.clone(),
            since_ms: verdict.since_ms,
            lost_machine: verdict.lost_machine.clone(),
            also_harmed: verdict.also_harmed.iter().filter(|s| is_own(s)).cloned().collect(),
            errors: self.limit_errors(&verdict.errors),
            related: verdict.related.iter().filter(|s| is_own(s)).cloned().collect(),
            ..ServiceVerdict::default()
        };
        if own.len() == verdict.suspects.len() && affected == verdict.affected {
            return Some(ServiceVerdict {
                is_probable: verdict.is_probable,
                is_slow: verdict.is_slow,
                is_refusal: verdict.is_refusal,
                affected,
                summary: verdict.summary.clone(),
                impact: verdict.impact.clone(),
                evidence: verdict.evidence.clone(),
                runners_up: verdict.runners_up.clone(),
                blind_spots: verdict.blind_spots.clone(),
                undo: verdict.undo.clone(),
                ..base
            });
        }
        let summary = match (affected.first(), *origin == verdict.origin) {
            (None, false) => return None,
            (outermost, _) if !verdict.lost_machine.is_empty() => format!(
                "Clients of {} are affected. The problem may begin at the machine {}",
                outermost?, verdict.lost_machine
            ),
            (None, true) => {
                format!(
                    "Clients of another application are affected. The problem may begin at {origin}"
                )
            }
            (Some(outermost), true) => {
                format!("Clients of {outermost} are affected. The problem may begin at {origin}")
            }
            (Some(outermost), false) => format!(
                "Clients of {outermost} are affected. The problem may begin at {origin}, or in another application"
            ),
        };
        let symptoms: Vec<&str> = own.iter().filter_map(|one| one.impact.as_deref()).collect();
        Some(ServiceVerdict {
            affected,
            summary,
            impact: symptoms.join("; "),
            evidence: evidence.clone(),
            blind_spots: vec!["the services of other applications".into()],
            ..base
        })
    }

    /// Returns a change as the caller may see it, or `None` if it may not.
    pub fn limit_change(&self, mut change: ChangeEvent) -> Option<ChangeEvent> {
        use ChangeKind::{Deployment, Job, Rollback, Service};
        if !self.sees_cluster {
            let is_own = matches!(change.kind, Service | Deployment | Job | Rollback)
                && self.own_jobs.contains(&change.object)
                && !self.is_inherited(&change.object, change.at_ms);
            // The verdict is one line about any number of applications.
            return is_own.then_some(ChangeEvent { verdict: None, ..change });
        }
        if change.kind == Rollback && !self.at(change.at_ms).reads_output(&change.object) {
            hide_quote(&mut change.summary);
        }
        change.verdict.iter_mut().for_each(|line| self.hide_statements(line));
        Some(change)
    }

    /// Returns an incident about a service from the history as the caller may see it, or `None` if
    /// it may not. Its text was written for the whole cluster.
    pub fn limit_past_incident(&self, mut incident: Incident) -> Option<Incident> {
        let service = incident.node.clone();
        let is_ranked = incident.cause == Cause::ClientsSuffer;
        let IncidentContext { change, changes, errors, harmed, lost_machine } = incident.context;
        incident.context = IncidentContext {
            lost_machine,
            change: change.and_then(|change| self.limit_change(change)),
            changes: changes.into_iter().filter_map(|change| self.limit_change(change)).collect(),
            errors: self.limit_errors(&errors),
            harmed: harmed.into_iter().filter(|name| self.sees_service(name)).collect(),
        };
        if self.sees_cluster {
            if !is_ranked && !self.reads_output(&service) {
                incident.evidence.iter_mut().for_each(hide_quote);
            }
            if is_ranked || suffering::INQUIRED.contains(&incident.cause) {
                incident.evidence.iter_mut().for_each(|line| self.hide_statements(line));
            }
            return Some(incident);
        }
        if is_ranked {
            incident.summary =
                format!("Clients are affected. The problem may begin at {}", incident.place());
        }
        self.own_jobs.contains(&service).then(|| Incident {
            impact: String::new(),
            evidence: Vec::new(),
            remedy: "`synod incidents` shows the evidence".into(),
            ..incident
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "postgres://u:hunter2@db";

    fn team(job: &str) -> Audience {
        Audience { own_jobs: [job.to_owned()].into(), ..Audience::default() }
    }

    #[test]
    fn next_owner_of_a_name_sees_nothing_from_before_the_removal() {
        let owner = Audience { own_since_ms: [("web".to_owned(), 10)].into(), ..team("web") };
        for (at_ms, is_visible) in [(9, false), (10, true)] {
            let change = ChangeEvent {
                settings: Vec::new(),
                is_new: None,
                at_ms,
                kind: ChangeKind::Deployment,
                object: "web".into(),
                summary: String::new(),
                verdict: None,
            };

            assert_eq!(owner.limit_change(change).is_some(), is_visible);
            assert_eq!(owner.at(at_ms).reads_output("web"), is_visible);
        }
    }

    fn metrics_reader() -> Audience {
        Audience { sees_cluster: true, ..Audience::default() }
    }

    fn statement(service: &str) -> String {
        format!("{LOG_SIGNAL} of {service} (cannot reach {SECRET} for {service}) is 90 %")
    }

    /// Diagnoses a cluster in which `shop-web` and `blog-web` fail in every way at the same time.
    fn diagnose(audience: &Audience) -> Diagnosis {
        let names = ["blog-web", "shop-web"];
        let crashing = names.map(|name| (name.to_owned(), format!("{name}/0 on n1: {SECRET}")));
        let jobs = JobSignals {
            nodes: 1,
            has_scheduler: true,
            crashing: crashing.into(),
            ..JobSignals::default()
        };
        let signals = Signals { leader: "a".into(), jobs, ..Signals::default() };
        let node = Node { id: "a".into(), signals: Some(signals), ..Node::default() };
        let service = |name: &str| ServiceSummary {
            name: name.into(),
            instances: 1,
            failure_message: SECRET.into(),
            dependencies: names.map(String::from).into(),
            ..ServiceSummary::default()
        };
        let suspect = |name: &str| Suspect {
            service: name.into(),
            impact: Some(format!("the 5xx share of {name} is 50 %")),
            evidence: vec![statement(name)],
        };
        let error = |name: &str| QuotedError {
            service: name.into(),
            message: SECRET.into(),
            location: SECRET.into(),
            ..QuotedError::default()
        };
        let verdict = ServiceVerdict {
            origin: "blog-web".into(),
            affected: names.map(String::from).into(),
            summary: "Requests to shop-web fail. The problem may begin at blog-web".into(),
            evidence: vec![
                statement("blog-web"),
                format!("{STATEMENT_SIGNAL} of blog-web ({SECRET}) is new"),
                format!("{NEW_LINE_SIGNAL} of blog-web ({SECRET}) appears 3 times"),
                format!("{RELEASE_SIGNAL} of blog-web (version 2 changes {SECRET}) began"),
            ],
            runners_up: vec![format!("shop-web: {}", statement("shop-web"))],
            suspects: names.map(suspect).into(),
            errors: names.map(error).into(),
            related: names.map(String::from).into(),
            ..ServiceVerdict::default()
        };
        let findings = MonitorFindings {
            verdicts: vec![verdict],
            anomalies: vec![statement("blog-web")],
            notices: vec![(
                "blog-web".into(),
                format!("{PAGE_SIGNAL} of blog-web ({SECRET}) is slow"),
            )],
            ..MonitorFindings::default()
        };
        audience.diagnose(vec![node], names.map(service).into(), findings)
    }

    #[test]
    fn output_needs_the_permission_to_read_the_job() {
        let (all, limited) = (diagnose(&Audience::unrestricted()), diagnose(&metrics_reader()));
        assert!(format!("{all:?}").contains(SECRET));
        assert!(!format!("{limited:?}").contains(SECRET), "{limited:?}");
        assert_eq!((&limited.summary, limited.incidents.len()), (&all.summary, 3));
        let past = all.incidents.into_iter().map(|one| metrics_reader().limit_past_incident(one));
        assert!(!format!("{:?}", past.collect::<Vec<_>>()).contains(SECRET));
    }

    #[test]
    fn team_sees_its_own_faults_and_no_other_name() {
        for (own, other) in [("shop-web", "blog"), ("blog-web", "shop")] {
            let found = diagnose(&team(own));
            let causes: Vec<Cause> = found.incidents.iter().map(|one| one.cause).collect();
            assert_eq!(causes, [Cause::ServiceDown, Cause::ClientsSuffer]);
            assert_eq!(found.verdicts[0].evidence, [statement(own)]);
            assert_eq!(found.incidents[1].context.errors[0].message, SECRET);
            let past = diagnose(&Audience::unrestricted()).incidents.into_iter();
            let past: Vec<_> = past.filter_map(|one| team(own).limit_past_incident(one)).collect();
            assert!(!past.is_empty() && found.warnings.len() == 1);
            assert!(!format!("{found:?} {past:?}").contains(other), "{found:?} {past:?}");
        }
        assert!(diagnose(&team("wiki-web")).summary.starts_with("All is well with your"));
    }

    #[test]
    fn team_gets_only_its_own_part_of_an_inquiry() {
        let names = ["blog-web", "shop-web"].map(String::from);
        let file = |name: &str| format!("{FILE_SIGNAL} of {name} (/{name}.php) was emptied");
        let suspect =
            |service: String| Suspect { evidence: vec![file(&service)], service, impact: None };
        let inquiry = ServiceVerdict {
            origin: "blog-web".into(),
            affected: names.to_vec(),
            evidence: names.iter().map(|name| file(name)).collect(),
            suspects: names.clone().map(suspect).into(),
            errors: vec![QuotedError { service: "blog-web".into(), ..QuotedError::default() }],
            ..ServiceVerdict::default()
        };
        let findings = MonitorFindings { inquiries: vec![inquiry], ..MonitorFindings::default() };
        let failures = names.map(|service| sites::FailingRoute { service, ..Default::default() });
        let mut nodes = crate::diagnosis::tests::cluster();
        nodes[0].signals.as_mut().unwrap().sites =
            Some(sites::SiteSignals { failures: failures.into(), ..Default::default() });
        let all = analyze_with(nodes.clone(), &[], &findings).incidents;
        for (own, other) in [("shop-web", "blog"), ("blog-web", "shop")] {
            let found = team(own).diagnose(nodes.clone(), Vec::new(), findings.clone());
            assert_eq!(found.incidents[0].evidence, [file(own)]);
            let past = all.iter().filter_map(|one| team(own).limit_past_incident(one.clone()));
            let shown = format!("{found:?} {:?}", Vec::from_iter(past));
            assert!(!shown.contains(other), "{shown}");
        }
    }

    #[test]
    fn team_learns_that_the_analysis_is_incomplete_but_not_why() {
        let problem = Some("cannot read blog-web".to_owned());
        let findings = MonitorFindings { problem, ..MonitorFindings::default() };
        let nodes = crate::diagnosis::tests::cluster();
        let found = team("shop-web").diagnose(nodes, Vec::new(), findings);
        assert_eq!(found.summary, "No fault is known, but not all services can be analyzed.");
        assert!(!format!("{found:?}").contains("blog"), "{found:?}");
    }

    #[test]
    fn rollback_shows_its_reason_only_to_readers_of_the_job() {
        let change = ChangeEvent {
            settings: Vec::new(),
            is_new: None,
            at_ms: 1,
            kind: ChangeKind::Rollback,
            object: "shop-web".into(),
            summary: format!("Deployment shop-web was rolled back from version 2 to 1: {SECRET}"),
            verdict: Some(format!("Requests to shop-web fail: {}", statement("blog-web"))),
        };
        let shown = |audience: Audience| format!("{:?}", audience.limit_change(change.clone()));
        assert_eq!(Audience::unrestricted().limit_change(change.clone()).as_ref(), Some(&change));
        assert!(!shown(metrics_reader()).contains(SECRET));
        assert!(shown(team("shop-web")).contains(SECRET));
        assert!(!shown(team("shop-web")).contains("blog"));
        assert_eq!(shown(team("blog-web")), "None");
    }

    #[test]
    fn worse_release_is_not_well_for_its_own_team() {
        let diagnose = |audience: Audience, is_news: bool| {
            let worse =
                crate::WorseReleaseSignal { job: "shop-web".into(), is_news, ..Default::default() };
            let mut nodes = crate::diagnosis::tests::cluster();
            nodes[0].signals.as_mut().unwrap().jobs.worse_releases.push(worse);
            audience.diagnose(nodes, Vec::new(), MonitorFindings::default())
        };

        for audience in [team("shop-web"), Audience::unrestricted()] {
            assert!(diagnose(audience, true).summary.contains("shop-web is worse since"));
        }
        assert_eq!(diagnose(team("blog-web"), true).summary, "All is well with your services.");
        assert!(diagnose(team("shop-web"), false).summary.contains("All is well"));
    }

    #[test]
    fn lost_page_is_not_well_for_its_own_team() {
        let summary = |job: &str| {
            let findings = MonitorFindings {
                lost_pages: ["shop-web".to_owned()].into(),
                ..MonitorFindings::default()
            };
            team(job).diagnose(crate::diagnosis::tests::cluster(), Vec::new(), findings).summary
        };
        assert_eq!(
            summary("shop-web"),
            "No fault is known, but a page of shop-web has lost its content."
        );
        assert_eq!(summary("blog-web"), "All is well with your services.");
    }

    #[test]
    fn nothing_is_well_while_a_part_is_missing() {
        use crate::diagnosis::tests::cluster;
        let (none, web) = (MonitorFindings::default, || BTreeSet::from(["web".to_owned()]));
        let mut silent_leader = cluster();
        silent_leader[0].signals = None;
        let verdicts = vec![ServiceVerdict { also_harmed: web(), ..ServiceVerdict::default() }];
        let service =
            ServiceSummary { name: "web".into(), instances: 1, healthy: 1, ..Default::default() };
        for (nodes, findings, is_well) in [
            (cluster(), none(), true),
            (silent_leader, none(), false),
            (cluster(), MonitorFindings { is_pending: true, ..none() }, false),
            (cluster(), MonitorFindings { lacks_monitor: true, ..none() }, false),
            (cluster(), MonitorFindings { unrecovered: web(), ..none() }, false),
            (cluster(), MonitorFindings { verdicts, ..none() }, false),
        ] {
            for audience in [team("web"), Audience::unrestricted()] {
                let found =
                    audience.diagnose(nodes.clone(), vec![service.clone()], findings.clone());
                assert_eq!(found.summary.starts_with("All is well"), is_well, "{found:?}");
            }
        }
    }
}
