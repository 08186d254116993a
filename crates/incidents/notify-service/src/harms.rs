//! Turns the diagnosis into one symptom for each harm, whichever service it blames. It does no I/O.

use crate::findings::{OUTAGE_WEIGHT, Observation, target};
use crate::stories::{cluster_key, cluster_story, involves, missing_heads};
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{Cause, Diagnosis, Incident, Recovery, is_outside};
use synod_jobs::model::services::rollout::HEALTHY_DEADLINE_MS;
use synod_jobs::{DEFAULT_APPLICATION, JobRecord};
use synod_notify::{Finding, Signature, Symptom};

/// How long an incident must last, so that restarting a node wakes nobody.
const INCIDENT_DELAY_MS: u64 = 30_000;
/// How much longer a mild slowness without a cause must last. A neighbour's burst of work causes that.
const MILD_DELAY_MS: u64 = 120_000;
/// Maximum changes in a message, each of another object.
const CHANGES_MAX: usize = 2;
/// The causes whose symptoms also cease when the service's work does. The others are states that Synod
/// checks itself, so their absence is an observation.
pub(crate) const MEASURED: [Cause; 2] = [Cause::ClientsSuffer, Cause::InstanceFailsRequests];

/// Describes a change before an incident, with the names of the settings that it has changed.
pub(crate) fn change_line(summary: &str, settings: &[String]) -> String {
    const NAMED_MAX: usize = 4;

    let names = settings[..settings.len().min(NAMED_MAX)].join(", ");
    match settings.len() {
        0 => format!("after: {summary}"),
        1..=NAMED_MAX => format!("after: {summary}; it changed {names}"),
        count => format!("after: {summary}; it changed {names} and {} more", count - NAMED_MAX),
    }
}

/// Returns all that is known about an incident: the likeliest cause, the harm, the next facts, and the rest.
fn details(incident: &Incident) -> Vec<String> {
    let Incident { cause, impact, evidence, context, .. } = incident;

    let mut named = BTreeSet::new();
    let changes = context.all_changes().filter(|change| named.insert(&change.object));
    let changes = Vec::from_iter(
        changes.take(CHANGES_MAX).map(|change| change_line(&change.summary, &change.settings)),
    );

    let mut lines = context.top_facts.clone();
    // A verdict has ranked the changes among its facts. A rule knows of none.
    if *cause != Cause::ClientsSuffer {
        let index = lines.len().min(2);
        lines.splice(index..index, changes.first().cloned());
    }
    lines.extend(context.errors.iter().map(ToString::to_string));
    lines.extend(changes);
    lines.extend(evidence.iter().cloned());

    let harm_index = if cause.is_about_service() { lines.len().min(1) } else { 0 };
    lines.insert(harm_index, impact.clone());

    let mut seen = BTreeSet::new();
    lines.retain(|line| !line.is_empty() && seen.insert(line.clone()));
    lines
}

/// Returns a finding with an incident's texts.
fn describe(incident: &Incident) -> Finding {
    Finding {
        cause: incident.cause.to_string(),
        title: incident.summary.clone(),
        details: details(incident),
        is_ranked: true,
        leads_with_cause: incident.context.has_cause,
        remedy: incident.remedy.clone(),
        page: "incidents".into(),
        since_ms: incident.since_ms.unwrap_or(0),
        ..Finding::default()
    }
}

/// Returns whether an incident's summary is about this service.
fn is_subject(incident: &Incident, service: &str) -> bool {
    match incident.context.subject.as_str() {
        "" => incident.harmed() == [service],
        subject => subject == service,
    }
}

/// Returns the part of an incident's signature that tells one service's faults apart.
fn signature(incident: &Incident, service: &str) -> Signature {
    let synod_diagnose::Signature { page, error, origin, cause } = &incident.context.signature;

    if !incident.context.lost_machine.is_empty() {
        // All its victims fail in many ways, which say nothing new.
        Signature::default()
    } else if is_subject(incident, service) {
        Signature::new(page, error, origin).with_cause(cause)
    } else {
        Signature::new("", "", origin)
    }
}

/// Returns a finding about one of the services that an incident harms.
fn describe_for(incident: &Incident, service: &str) -> Finding {
    let mut finding = Finding {
        // A probe sees only where a failure ends.
        origin: if incident.cause == Cause::SiteFails {
            String::new()
        } else {
            incident.node.clone()
        },
        signature: signature(incident, service),
        lacks_cause: incident.context.errors.is_empty() && !incident.context.has_cause,
        ..describe(incident)
    };
    if !is_subject(incident, service) {
        let origin = incident.place();
        finding.title =
            format!("The service {service} is affected. The problem may begin at {origin}");
    }
    finding
}

fn cluster_symptom(diagnosis: &Diagnosis, incident: &Incident) -> Option<Symptom> {
    let Incident { cause, node, .. } = incident;
    // A stand-in reports the first cell's quorum.
    if matches!(cause, Cause::NoQuorum | Cause::NoLeader) && node.is_empty() {
        return None;
    }

    let finding = Finding {
        key: cluster_key(incident),
        part_of: cluster_story(diagnosis, incident).unwrap_or_default(),
        machine: node.clone(),
        ..describe(incident)
    };

    // The message about all balancers stands for each.
    let is_total = |one: &Incident| one.cause == Cause::BalancerDown && one.node.is_empty();
    let is_part = *cause == Cause::BalancerDown && diagnosis.incidents.iter().any(is_total);
    let link = if is_part { format!("{cause}/") } else { String::new() };
    let remedy = "tell the cluster's operator".to_owned();
    let team_view = is_total(incident).then(|| Finding { remedy, ..finding.clone() });
    Some(Symptom {
        finding,
        team_view,
        link,
        delay_ms: INCIDENT_DELAY_MS,
        weight: 1,
        ..Symptom::default()
    })
}

/// Gives the message about a lost machine the advice for its volumes, because the services that wait
/// for those get no message of their own.
fn add_volume_advice(symptoms: &mut [Symptom]) {
    let mut advice = BTreeMap::<String, BTreeMap<String, Vec<String>>>::new();
    for Symptom { finding, .. } in symptoms.iter() {
        if finding.cause == Cause::ServiceDown.as_str() && !finding.machine.is_empty() {
            let by_machine = advice.entry(finding.part_of.clone()).or_default();
            by_machine.entry(finding.machine.clone()).or_default().push(finding.remedy.clone());
        }
    }

    // The incident of a member that is down names the services whose volumes it has.
    let heads = symptoms.iter().map(|symptom| &symptom.finding);
    let members = heads.filter(|head| {
        [Cause::NodeDown, Cause::LeaderDown].iter().any(|cause| head.cause == cause.as_str())
    });
    let members = BTreeSet::from_iter(members.map(|head| head.machine.clone()));

    for Symptom { finding, .. } in symptoms {
        finding.is_foretold =
            finding.cause == Cause::ServiceDown.as_str() && members.contains(&finding.machine);

        let Some(by_machine) = advice.get(&finding.key) else { continue };

        // If the first message came before that advice, an update brings it.
        let machines = Vec::from_iter(by_machine.keys().map(String::as_str));
        finding.signature = Signature::new("", &machines.join(" "), "");

        // The diagnosis gives this advice itself for a member that is down.
        for (machine, remedies) in by_machine {
            let mut remedy = remedies[0].clone();
            if remedies.iter().any(|other| *other != remedy) {
                remedy +=
                    ". `synod explain` has the commands for the volumes of its other services";
            }

            if *machine != finding.machine {
                finding.remedy += &format!(". For the volumes of {machine}: {remedy}");
            } else if finding.cause == Cause::WorkerLost.as_str() {
                finding.remedy += &format!(". For its volumes: {remedy}");
            }
        }
    }
}

fn weight(diagnosis: &Diagnosis, incident: &Incident) -> u32 {
    match incident.cause {
        Cause::ServiceDown => OUTAGE_WEIGHT - 1,
        Cause::ClientsSuffer => {
            let verdicts = diagnosis.verdicts.iter().filter(|one| one.origin == incident.node);
            let points = verdicts.flat_map(|one| one.fingerprint.values());
            points.map(|one| one.unsigned_abs()).fold(1, u32::saturating_add).min(OUTAGE_WEIGHT - 2)
        }
        _ => 0,
    }
}

impl Observation {
    /// Returns the symptoms in the diagnosis.
    pub(crate) fn diagnosed(&self) -> Vec<Symptom> {
        let Some(diagnosis) = &self.diagnosis else { return Vec::new() };
        let mut symptoms = Vec::new();
        for incident in &diagnosis.incidents {
            if !incident.cause.is_about_service() {
                symptoms.extend(cluster_symptom(diagnosis, incident));
                continue;
            }
            let mut harmed = incident.harmed();
            if !harmed.iter().all(|name| is_outside(name)) {
                harmed.retain(|name| !is_outside(name));
            }
            harmed.sort_by_key(|name| !is_subject(incident, name));
            let weight = weight(diagnosis, incident);
            let own = harmed.into_iter().filter_map(|name| self.service_symptom(incident, name));
            symptoms.extend(own.map(|symptom| Symptom { weight, ..symptom }));
        }

        symptoms.extend(missing_heads(&symptoms));
        add_volume_advice(&mut symptoms);
        symptoms
    }

    /// Returns whether the diagnosis cannot show the harm with this key and cause, if it exists.
    pub(crate) fn cannot_diagnose(&self, key: &str, cause: &str) -> bool {
        let parse = |name: &str| Cause::ALL.iter().copied().find(|one| one.as_str() == name);
        let Some(diagnosis) = &self.diagnosis else { return parse(cause).is_some() };
        // A node that does not answer reports neither its disk nor its links.
        let is_silent = key.split_once('/').is_some_and(|(kind, place)| {
            let mut silent = diagnosis.nodes.iter().filter(|node| node.signals.is_none());
            parse(kind).is_some() && silent.any(|node| involves(diagnosis, place, &node.name))
        });
        is_silent || parse(cause).is_some_and(|cause| diagnosis.blind_to.contains(&cause))
    }

    pub(crate) fn record(&self, job: &str) -> Option<&JobRecord> {
        self.jobs.jobs.get(job).map(|stored| &stored.record)
    }

    /// Returns whether a release has yet to create a service. Its routes come first.
    fn is_awaited(&self, service: &str) -> bool {
        let releases = self.jobs.targets.values().filter_map(|one| one.record.release.as_ref());
        let mut steps = releases.filter(|run| run.state.is_active()).flat_map(|run| &run.steps);
        self.record(service).is_none() && steps.any(|step| step.job == service)
    }

    /// Returns whether a service's application still runs, and so may need it.
    fn has_running_sibling(&self, record: &JobRecord) -> bool {
        let application = record.job.application_name();
        let mut records = self.jobs.jobs.values().map(|stored| &stored.record);
        application != DEFAULT_APPLICATION
            && records.any(|other| {
                other.job.is_service
                    && !other.stopped
                    && other.job.application_name() == application
            })
    }

    /// Describes a harm from the diagnosis that its team gets, which names no other application.
    fn team_finding(&self, application: &str, cause: Cause, service: &str) -> Finding {
        let incidents = self.team_incidents.get(application).into_iter().flatten();
        let own = incidents.filter(|one| one.harmed().contains(&service));
        match own.min_by_key(|one| one.cause != cause) {
            Some(incident) => describe_for(incident, service),
            None => Finding {
                cause: cause.to_string(),
                title: format!("The service {service} is affected by a problem elsewhere"),
                remedy: "`synod explain` shows what is known".into(),
                lacks_cause: true,
                ..Finding::default()
            },
        }
    }

    /// Adds what the records of jobs know about a finding's service.
    fn add_job(&self, finding: &mut Finding, record: &JobRecord) {
        let name = &record.job.name;
        if let Some(exit) = self.exits(record).find(|exit| exit.task.healthy_ms.is_none()) {
            finding.add_fact(exit.describe());
            exit.quote(finding);
            finding.lacks_cause &= !exit.is_oom_kill();
        }

        // A silence for a machine's maintenance covers the services that wait for it.
        let mut volumes = self.jobs.volumes.iter().map(|(key, stored)| (key, &stored.record.node));
        let lost = volumes.find(|(key, machine)| {
            !self.jobs.offers.contains_key(*machine)
                && self
                    .jobs
                    .volume_users(key)
                    .iter()
                    .any(|user| user == name || *user == finding.origin)
        });
        finding.machine = lost.map(|(_, machine)| machine.clone()).unwrap_or_default();
        finding.lacks_cause &= finding.output.is_empty() && finding.machine.is_empty();
    }

    fn service_symptom(&self, incident: &Incident, service: &str) -> Option<Symptom> {
        let cause = incident.cause;
        let record = self.record(service);
        // An unfinished release does not end with the state of that job.
        let is_release = cause == Cause::ReleaseUnfinished;
        let running = record.filter(|_| !is_release);
        let is_needed = |one| cause == Cause::ClientsSuffer && self.has_running_sibling(one);
        if running.is_some_and(|one| one.stopped && !is_needed(one)) {
            return None;
        }
        if cause == Cause::SiteFails && self.is_awaited(service) {
            return None;
        }
        let application = record.map(|one| one.job.application_name());
        let complete = |mut finding: Finding| {
            finding.key = format!("{}/{service}", if is_release { "unfinished" } else { "job" });
            (finding.service, finding.application) =
                (service.into(), application.unwrap_or_default().into());
            finding.lacks_cause &= !is_release;
            finding.awaits_operation = !is_release
                && self.diagnosis.as_ref().is_some_and(|all| all.awaits_operation(&incident.node));
            if let Some(origin) = self.record(&finding.origin) {
                let of_service = synod_advice::rollback(target(&origin.job)).to_string();
                let command = self.rollback_command(origin).to_string();
                finding.remedy = finding.remedy.replace(&of_service, &command);
            }
            if let Some(record) = running {
                finding.page = format!("jobs/{service}");
                self.add_job(&mut finding, record);
                if cause == Cause::SiteFails && incident.context.lacks_advice_on_change() {
                    self.suggest_rollback(&mut finding, record);
                }
            }
            finding
        };
        // A new version may take this long to become healthy.
        let mut involved = running.into_iter().chain(self.record(&incident.node));
        // A new application passes its health checks long before it has set up its database.
        let is_new = |one: &JobRecord| {
            one.rollout.version == 1 && self.now_ms < one.submitted_ms + HEALTHY_DEADLINE_MS
        };
        let is_deployed = !is_release
            && involved
                .any(|one| one.rollout.in_progress || cause == Cause::SiteFails && is_new(one));

        let mut verdicts = self.diagnosis.iter().flat_map(|all| &all.verdicts);
        let verdict =
            verdicts.find(|any| cause == Cause::ClientsSuffer && any.origin == incident.node);
        let is_mild = verdict.is_some_and(|own| own.is_mild) && !incident.context.has_cause;
        let delay_ms = match is_deployed {
            true => HEALTHY_DEADLINE_MS,
            false if is_mild => MILD_DELAY_MS,
            false => 0,
        };

        // A service that fails its checks because of a dependency belongs to that one's incident.
        let origin = match &incident.context.signature.origin {
            origin if cause == Cause::ServiceDown && !origin.is_empty() => origin,
            _ => &incident.node,
        };

        let mut finding = complete(describe_for(incident, service));
        let machine = [&finding.machine, &incident.context.lost_machine]
            .into_iter()
            .map(String::as_str)
            .find(|machine| !machine.is_empty())
            .or_else(|| self.lost_home(service))
            .or_else(|| self.lost_home(&incident.node))
            .or_else(|| self.lost_with(verdict?));
        if let Some(machine) = machine.filter(|_| !is_release) {
            finding.part_of = self.machine_story(machine);
        }

        let mut criteria = BTreeMap::new();
        let mut request_states = Vec::new();
        for (criterion, state) in self.diagnosis.iter().flat_map(|all| &all.criteria) {
            if criterion.service != service || !MEASURED.contains(&cause) {
                continue;
            }
            let mut name = criterion.name();
            if criteria.contains_key(&name) {
                name = format!("{name} {}", criterion.part);
            }
            criteria.insert(name, serde_json::json!(criterion));
            request_states.extend(criterion.aspect.is_about_requests().then_some(*state));
        }
        let has_recovered = |state: &Recovery| *state == Recovery::Observed;
        let is_failing = !MEASURED.contains(&cause) || request_states.contains(&Recovery::Failing);

        Some(Symptom {
            intervention: self.intervention(&finding, is_failing),
            finding,
            team_view: application.map(|name| complete(self.team_finding(name, cause, service))),
            link: format!("job/{origin}"),
            delay_ms: INCIDENT_DELAY_MS + delay_ms,
            weight: 0,
            // The pause of a release does not explain the failures of the new version.
            is_outage: cause == Cause::ServiceDown && incident.node == service && !is_deployed,
            is_fading: !request_states.is_empty() && request_states.iter().all(has_recovered),
            criteria,
        })
    }
}
