//! Turns the alerts of all members into symptoms.

use super::{Observation, symptom};
use serde_json::Value;
use synod_diagnose::Cause;
use synod_jobs::JobSnapshot;
use synod_notify::{BuiltinAlert, Finding, Symptom};

/// One filling disk goes through these alerts and an incident.
const DISK_ALERTS: [&str; 2] = ["SynodDiskNearlyFull", "SynodDiskFillsUp"];

/// Returns the finding about an alert, which is in the format of Prometheus's API.
pub(crate) fn describe(alert: &Value, jobs: &JobSnapshot) -> Option<Finding> {
    let labels = alert["labels"].as_object()?;
    let name = labels.get("alertname")?.as_str()?;
    let value = |label| labels.get(label).and_then(Value::as_str).unwrap_or_default().to_owned();
    let service = value("service");
    let machine = value("node");

    let others = labels.iter().filter(|(label, _)| *label != "alertname");
    let others: Vec<String> = others.map(|(label, value)| format!("{label}={value}")).collect();

    // An application must not be able to write the key of another rule's alert.
    let owner = alert["application"].as_str();
    let identity =
        owner.map_or(others.join(","), |owner| format!("{} of {owner}", others.join(",")));
    let hash = synod_base::hash64(&[name.as_bytes(), identity.as_bytes()]);
    let key = match DISK_ALERTS.contains(&name) {
        true => format!("{}/{machine}", Cause::DiskNearlyFull),
        false => format!("alert/{hash:016x}"),
    };

    let annotations = &alert["annotations"];
    let description = annotations["description"].as_str().map(str::to_owned);
    let members = alert["nodes"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let job = jobs.jobs.get(&service);
    Some(Finding {
        key,
        cause: name.to_owned(),
        application: owner
            .or(job.map(|stored| stored.record.job.application_name()))
            .unwrap_or_default()
            .to_owned(),
        service,
        machine,
        seen_by: members.map(str::to_owned).collect(),
        remedy: format!(
            "`synod monitor alerts` shows what fires; {} mutes it",
            synod_advice::silence_alert(name)
        ),
        title: annotations["summary"]
            .as_str()
            .map_or(name.to_owned(), |text| format!("{name}: {text}")),
        details: description.into_iter().chain([others.join(" ")]).collect(),
        page: "alerts".into(),
        ..Finding::default()
    })
}

/// Returns whether an incident reports the problem of a built-in alert with the finding `own`.
fn reports(incident: &Finding, builtin: &BuiltinAlert, own: &Finding) -> bool {
    let cause = Cause::ALL.iter().find(|cause| cause.as_str() == incident.cause);
    if builtin.is_consequence && cause.is_some_and(|cause| !cause.is_about_service()) {
        return true;
    }

    let is_same_place = match own.service.is_empty() {
        true => own.machine.is_empty() || ["", &own.machine].contains(&incident.machine.as_str()),
        false => [&incident.service, &incident.origin].contains(&&own.service),
    };
    is_same_place && builtin.causes.contains(&incident.cause.as_str())
}

impl Observation {
    pub(super) fn alert(&self, alert: &Value) -> Option<Symptom> {
        let finding = describe(alert, &self.jobs)?;
        if finding.cause.starts_with("Synod") && alert["labels"]["severity"] == "info" {
            return None;
        }

        let is_firing = alert["state"] == "firing";
        let builtin = BuiltinAlert::find(&finding.cause).filter(|builtin| builtin.wait_ms > 0);
        if let Some(builtin) = builtin
            && self.open_incident(&finding.key).is_none()
        {
            // Only the time in which it fires untold counts towards its wait.
            let is_told = self.open.iter().any(|incident| reports(incident, builtin, &finding));
            return (is_firing && !is_told).then(|| symptom(finding, builtin.wait_ms));
        }

        // After a restart, an alert that has fired is pending again, which must not resolve it.
        Some(symptom(finding, if is_firing { 0 } else { u64::MAX }))
    }

    fn open_incident(&self, key: &str) -> Option<&Finding> {
        self.open.iter().find(|incident| incident.key == key)
    }

    /// Returns whether none of the members that had the alert with this key can be asked about it.
    pub(super) fn is_alert_unknown(&self, key: &str) -> bool {
        let silent = &self.alerts.silent_members;
        let members = self.open_incident(key).map_or(&[][..], |incident| &incident.seen_by);

        !members.is_empty() && members.iter().all(|member| silent.contains(member))
    }
}
