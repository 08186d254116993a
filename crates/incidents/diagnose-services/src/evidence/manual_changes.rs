//! Suspects the secrets, routes and numbers of instances that were changed shortly before an incident.

use crate::{GRADUAL_MS, NEAR_MS, SHOWN_MAX};
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_comparison::LEAD_MS;
use synod_diagnose_ranker::ROUND_MS;
use synod_formats::format_age;
use synod_jobs::model::history::{Entry, History, Kind, Verb};
use synod_jobs::model::releases::secret_file;
use synod_jobs::model::state::{keys, records::decode};
use synod_jobs::{Job, JobError, JobRecord, ReadRange};

/// Returns what an entry has changed of a service, without any value.
fn subject(entry: &Entry, job: &Job) -> Option<String> {
    // A first deployment adds everything.
    if entry.verb == Verb::Added && !entry.is_manual {
        return None;
    }

    match entry.kind {
        Kind::Route if entry.job.as_ref() == Some(&job.name) => {
            let names = Vec::from_iter(entry.settings.iter().map(|setting| setting.name.as_str()));
            Some(format!("{} of the route {}", names.join(", "), entry.name))
        }
        Kind::Secret if entry.verb != Verb::Added => {
            let file = secret_file(&entry.application, &entry.name);
            let is_used = job.mounted_files().any(|(mounted, _)| mounted == file)
                || job.env_from.values().any(|source| *source == file);
            is_used.then(|| format!("the secret {}", entry.name))
        }
        _ => None,
    }
}

/// Describes a scaling by hand shortly before an incident, with the command that undoes it.
fn scaling(entry: &Entry, job: &Job, since_ms: u64) -> Option<Evidence> {
    let lead_ms = since_ms.checked_sub(entry.at_ms).filter(|ms| *ms <= NEAR_MS)?;
    if entry.author.is_synod || entry.job.as_ref() != Some(&job.name) {
        return None;
    }

    let count = |value: &Option<String>| value.as_ref()?.parse::<u32>().ok();
    let instances = entry.settings.iter().find(|setting| setting.name == "instances")?;
    let counts = count(&instances.before).zip(count(&instances.after));
    let (before, after) = counts.filter(|(before, after)| *before > 0 && *after == job.count)?;

    let name = &job.name;
    let age = format_age(lead_ms);
    let mut words =
        format!("{name} was scaled from {before} to {after} instances {age} before the incident");
    if before == 1 {
        words += ", and they may not share their sessions, keys or files";
    }

    let command = synod_advice::scale(synod_advice::service(job.application_name(), name), before);
    let fact = Evidence::new(EvidenceKind::Change, name, words).since(entry.at_ms);
    Some(fact.with_label("a scaling").with_remedy(format!("{command} undoes the scaling")))
}

fn suspects(history: &History, job: &Job, since_ms: u64) -> Vec<Evidence> {
    let describe = |entry: &Entry| {
        if entry.verb == Verb::Scaled {
            return scaling(entry, job, since_ms);
        }

        // A later change is somebody's repair.
        let lead_ms = since_ms.checked_sub(entry.at_ms).filter(|ms| *ms <= GRADUAL_MS)?;
        let is_settled = entry.verb == Verb::Added && lead_ms > LEAD_MS;
        let subject = subject(entry, job).filter(|_| !is_settled)?;

        // A release has a fact of its own.
        let leads = lead_ms <= NEAR_MS && entry.is_manual && entry.verb != Verb::Added;
        let kind = if leads { EvidenceKind::Change } else { EvidenceKind::Context };
        let verb = match entry.verb {
            Verb::Added => "added",
            Verb::Removed => "removed",
            _ => "changed",
        };
        let rest =
            format!("was {verb} by {} {} before the incident", entry.author, format_age(lead_ms));
        let fact = Evidence::quoting(kind, "a setting", &job.name, &subject, &rest);
        Some(fact.since(entry.at_ms).with_label(if leads { "a changed setting" } else { "" }))
    };

    history.0.iter().filter_map(describe).take(SHOWN_MAX).collect()
}

fn look_up(read: ReadRange<'_>, service: &str, since_ms: u64) -> Result<Vec<Evidence>, JobError> {
    let key = keys::job(service);
    let stored = read(key.clone().into(), format!("{key}\0").into(), 0)?;
    let Some(stored) = stored.values().next() else { return Ok(Vec::new()) };

    let record = decode::<JobRecord>(&stored.value);
    let job = record.ok_or_else(|| JobError::Invalid("its record is damaged".into()))?.job;
    Ok(suspects(&History::read(read, job.application_name())?, &job, since_ms))
}

/// Returns the suspected changes of a service.
pub(crate) fn find(read: ReadRange<'_>, service: &str, since_ms: u64) -> Vec<Evidence> {
    // The start of a harm is known only to within a round.
    look_up(read, service, since_ms + ROUND_MS).unwrap_or_else(|error| {
        let line = format!("the changes of {service} cannot be read: {error}");
        vec![Evidence::new(EvidenceKind::Note, service, line)]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_earlier_changes_of_what_the_service_uses_are_suspected() {
        let env_from = [("TOKEN".into(), secret_file("shop", "token"))].into();
        let job = Job { name: "shop-web".into(), env_from, ..Job::default() };

        for (kind, name, service, at_s, expected) in [
            (Kind::Secret, "token", None, 990, Some(EvidenceKind::Change)),
            (Kind::Secret, "token", None, 400, Some(EvidenceKind::Context)),
            (Kind::Secret, "token", None, 10, None),
            (Kind::Secret, "token", None, 1_001, None),
            (Kind::Secret, "unused", None, 990, None),
            (Kind::Route, "a.test", Some("shop-web"), 990, Some(EvidenceKind::Change)),
            (Kind::Route, "a.test", Some("shop-api"), 990, None),
        ] {
            let mut entry = Entry::new("shop", kind, name, Verb::Changed);
            entry.job = service.map(str::to_owned);
            entry.at_ms = at_s * 1_000;
            entry.is_manual = true;

            let found = suspects(&History(vec![entry]), &job, 1_000_000);
            assert_eq!(found.first().map(|evidence| evidence.kind), expected, "{name} {at_s}");
        }
    }

    #[test]
    fn scaling_by_hand_is_suspected_while_it_holds() {
        let mut entry = Entry::new("shop", Kind::Service, "web", Verb::Scaled);
        entry.job = Some("web".into());
        entry.at_ms = 950_000;
        entry.author.is_synod = false;
        entry.settings = vec![synod_jobs::model::history::Setting {
            name: "instances".into(),
            before: Some("1".into()),
            after: Some("2".into()),
        }];

        let found = |entry: &Entry, count, since_ms| {
            let job = Job { name: "web".into(), count, ..Job::default() };
            suspects(&History(vec![entry.clone()]), &job, since_ms)
        };
        assert_eq!(
            found(&entry, 2, 1_000_000)[0].remedy,
            "`synod scale default/web 1` undoes the scaling"
        );
        assert_eq!(found(&entry, 1, 1_000_000), [], "it was undone");
        assert_eq!(found(&entry, 2, 900_000), [], "it followed the harm");

        entry.author.is_synod = true;
        assert_eq!(found(&entry, 2, 1_000_000), []);
    }
}
