//! Limits a diagnosis, the incident history and the timeline to what a caller may see.
//!
//! **Invariants**
//! - A program's output is shown only to those who may read its job.
//! - A team's view is assembled from the parts that are known to be its own, so a new signal or
//!   cause stays hidden until it is added here.
//! - Evidence is filtered by its owner before its sentence is written. A sentence that arrives without
//!   its evidence is never searched, but shown or hidden as a whole.

use crate::cause::Cause;
use crate::diagnosis::{Diagnosis, Incident, IncidentContext, analyze_with};
use crate::evidence::{Evidence, EvidenceKind};
use crate::quotes::QuotedError;
use crate::signals::{JobSignals, Node, ServiceSummary, Signals};
use crate::suffering::{self, MonitorFindings};
use crate::timeline::{ChangeEvent, ChangeKind};
use crate::verdict::{Sentences, ServiceVerdict};
use crate::{jobs, services, sites};
use std::collections::{BTreeMap, BTreeSet};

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

    /// Returns whether a team owns a service, or calls it if it is a host outside the cluster.
    fn owns(&self, service: &str, calls: &[(String, String)]) -> bool {
        let is_own_call =
            |(from, to): &(String, String)| to == service && self.own_jobs.contains(from);
        self.own_jobs.contains(service)
            || suffering::is_outside(service) && calls.iter().any(is_own_call)
    }

    /// Returns a fact as the caller may see it, or `None` if it may not.
    fn limit_fact(&self, fact: Evidence, calls: &[(String, String)]) -> Option<Evidence> {
        if !self.sees_cluster {
            let owner = fact.owner.as_ref().filter(|owner| self.owns(owner, calls))?;
            let is_known = |name: &String| {
                name.is_empty()
                    || suffering::is_outside(name)
                    || self.own_jobs.contains(name)
                    || calls.iter().any(|(from, to)| from == owner && to == name)
            };
            if !fact.peers.iter().chain([&fact.subject]).all(is_known) {
                return None;
            }
        }

        let is_readable =
            self.reads_all_jobs || fact.owner.as_ref().is_some_and(|job| self.reads_output(job));
        Some(if is_readable { fact } else { fact.without_quote() })
    }

    fn limit_facts(
        &self,
        facts: impl IntoIterator<Item = Evidence>,
        calls: &[(String, String)],
    ) -> Vec<Evidence> {
        facts.into_iter().filter_map(|fact| self.limit_fact(fact, calls)).collect()
    }

    /// Limits a verdict for a caller who sees the cluster.
    fn limit_verdict(&self, verdict: &mut ServiceVerdict) {
        // Release 0.5 stores and sends sentences beside the facts, and has written them for root.
        if !verdict.is_untyped() {
            verdict.given = Sentences::default();
        }

        verdict.errors = self.limit_errors(&verdict.errors);
        verdict.facts = self.limit_facts(std::mem::take(&mut verdict.facts), &[]);

        // Without facts, the title and the action have only names. Any other sentence may quote.
        if verdict.is_untyped() && !self.reads_all_jobs {
            verdict.given.impact = HIDDEN_OUTPUT.into();
            verdict.given.evidence.clear();
            verdict.given.runners_up.clear();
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
        crashing
            .filter(|(job, _)| !self.reads_output(job))
            .for_each(|(_, text)| *text = HIDDEN_OUTPUT.into());
        signals.verdicts.iter_mut().for_each(|verdict| self.limit_verdict(verdict));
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
            self.limit_verdict(verdict);
        }
        findings.anomalies = self.limit_facts(findings.all_anomalies(), &[]);
        findings.untyped_anomalies.clear();
        findings.untyped_notices.clear();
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
        // A verdict has a team's part only if one of its services is a candidate.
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
        let own_parts = |all: &[ServiceVerdict]| {
            Vec::from_iter(all.iter().filter_map(|one| self.own_verdict(one, &findings.calls)))
        };
        let findings = MonitorFindings {
            idle,
            anomalies: self.limit_facts(findings.all_anomalies(), &findings.calls),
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
        crate::volumes::explain_limits(&mut incidents, jobs::leader_jobs(&leader));
        crate::operations::explain(&mut incidents, &leader);
        incidents.iter_mut().for_each(Incident::summarize);
        let mut warnings = [jobs::volume_warnings(&leader), services::warnings(&services)].concat();
        warnings.extend(jobs::warnings(&leader));
        warnings.extend(jobs::backup_warnings(&leader));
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
                    .or_else(|| sites::caveat(&leader))
                    .or_else(|| jobs::backup_caveat(&leader));
                match caveat.as_deref().or(blind_spot) {
                    Some(caveat) => format!("No fault is known, but {caveat}."),
                    None => "All is well with your services.".into(),
                }
            }
        };
        let (anomalies, anomaly_services) = suffering::anomalies(&findings);
        Diagnosis {
            summary,
            incidents,
            warnings,
            anomalies,
            anomaly_services,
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
        all.unbacked.retain(|data| {
            data.writer.as_ref().is_some_and(|(job, _)| self.own_jobs.contains(job))
        });
        all.crowded.retain(|service| self.own_jobs.contains(&service.job));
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
            outlook: all.outlook.of_jobs(&self.own_jobs),
            has_scheduler: all.has_scheduler,
            unschedulable: all.unschedulable,
            without_volume: all.without_volume,
            lost_volumes: all.lost_volumes,
            unloaded: all.unloaded,
            full_volumes: all.full_volumes,
            damaged_standbys: all.damaged_standbys,
            crowded: all.crowded,
            unbacked: all.unbacked,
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
        let is_own = |service: &&String| self.owns(service, calls);
        let named =
            || [&verdict.origin].into_iter().chain(&verdict.candidates).chain(&verdict.affected);
        let origin = named().find(is_own)?;

        let mut own = ServiceVerdict {
            origin: origin.clone(),
            has_foreign_origin: *origin != verdict.origin,
            since_ms: verdict.since_ms,
            lost_machine: verdict.lost_machine.clone(),
            affected: verdict.affected.iter().filter(is_own).cloned().collect(),
            candidates: verdict.candidates.iter().filter(is_own).cloned().collect(),
            related: verdict.related.iter().filter(is_own).cloned().collect(),
            errors: self.limit_errors(&verdict.errors),
            facts: self.limit_facts(verdict.facts.clone(), calls),
            ..ServiceVerdict::default()
        };

        let is_whole = named().all(|service| is_own(&service));
        if is_whole && !verdict.headline.is_empty() {
            own.headline.clone_from(&verdict.headline);
            own.is_probable = verdict.is_probable;
            own.is_slow = verdict.is_slow;
            own.is_mild = verdict.is_mild;
            own.is_refusal = verdict.is_refusal;
        } else {
            own.headline = match own.affected.first() {
                Some(outermost) => format!("Clients of {outermost} are affected"),
                None if own.has_foreign_origin || !own.lost_machine.is_empty() => return None,
                None => "Clients of another application are affected".into(),
            };
        }
        if !is_whole {
            let words = "the services of other applications";
            own.facts.push(Evidence::new(EvidenceKind::BlindSpot, origin, words));
        }

        Some(own)
    }

    /// Returns a change as the caller may see it, or `None` if it may not.
    pub fn limit_change(&self, mut change: ChangeEvent) -> Option<ChangeEvent> {
        use ChangeKind::{Deployment, Job, Rollback, Service};
        if change.kind == ChangeKind::Unknown && !self.reads_all_jobs {
            return None;
        }
        if !self.sees_cluster {
            let is_own = matches!(change.kind, Service | Deployment | Job | Rollback)
                && self.own_jobs.contains(&change.object)
                && !self.is_inherited(&change.object, change.at_ms);
            // The verdict is one line about any number of applications.
            return is_own.then_some(ChangeEvent { verdict: None, ..change });
        }
        if change.kind == Rollback && !self.at(change.at_ms).reads_output(&change.object) {
            change.summary =
                format!("Deployment {} was rolled back: {HIDDEN_OUTPUT}", change.object);
        }
        change.verdict.take_if(|_| !self.reads_all_jobs);
        Some(change)
    }

    /// Returns an incident about a service from the history as the caller may see it, or `None` if
    /// it may not. Its text was written for the whole cluster.
    pub fn limit_past_incident(&self, incident: Incident) -> Option<Incident> {
        if self.sees_cluster && self.reads_all_jobs {
            return Some(incident);
        }
        if !self.sees_service(&incident.node) {
            return None;
        }

        let place = incident.place();
        let Incident { cause, node, context, .. } = incident;
        let verdict = ServiceVerdict {
            origin: node.clone(),
            since_ms: incident.since_ms.unwrap_or(u64::MAX),
            errors: self.limit_errors(&context.errors),
            facts: self.limit_facts(context.facts, &[]),
            ..ServiceVerdict::default()
        };
        let sentences = verdict.sentences();

        // A rule quotes only the service that it is about. A verdict or an inquiry may quote any.
        let is_ranked = cause == Cause::ClientsSuffer;
        let has_own_evidence = !is_ranked && !suffering::INQUIRED.contains(&cause);
        let evidence = match self.sees_cluster {
            true if has_own_evidence && self.reads_output(&node) => incident.evidence,
            true if verdict.is_untyped() => vec![HIDDEN_OUTPUT.into()],
            _ => sentences.evidence,
        };

        let mut limited = Incident {
            summary: match self.sees_cluster || !is_ranked {
                true => incident.summary,
                false => format!("Clients are affected. The problem may begin at {place}"),
            },
            impact: match self.sees_cluster && !is_ranked {
                true => incident.impact,
                false => sentences.impact,
            },
            remedy: match self.sees_cluster {
                true => incident.remedy,
                false => "`synod incidents` shows the evidence".into(),
            },
            context: IncidentContext {
                lost_machine: context.lost_machine,
                change: context.change.and_then(|change| self.limit_change(change)),
                changes: context
                    .changes
                    .into_iter()
                    .filter_map(|change| self.limit_change(change))
                    .collect(),
                harmed: context.harmed.into_iter().filter(|name| self.sees_service(name)).collect(),
                subject: Some(context.subject)
                    .filter(|name| self.sees_service(name))
                    .unwrap_or_default(),
                top_facts: verdict.top_facts(),
                has_cause: verdict.cause().is_some(),
                signature: verdict.signature(),
                errors: verdict.errors,
                facts: verdict.facts,
            },
            cause,
            node,
            evidence,
            certainty: incident.certainty,
            since_ms: incident.since_ms,
        };
        limited.summarize();
        Some(limited)
    }
}

#[cfg(test)]
mod tests;
