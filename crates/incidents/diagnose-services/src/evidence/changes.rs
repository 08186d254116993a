//! Names the releases, jobs and commands that came before a harm, and the commands that undo them.

use crate::case::Case;
use crate::detect::HarmKind;
use crate::jobs::JobFacts;
use crate::round::Scene;
use crate::{GRADUAL_MS, NEAR_MS, SHOWN_MAX};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_comparison::LEAD_MS;
use synod_formats::format_age;
use synod_jobs::digest::CommandRun;

/// Says how long before an incident something has happened.
pub(super) fn before(case: &Case, at_ms: u64) -> String {
    match case.since_ms.saturating_sub(at_ms) {
        ..1_000 => "together with the incident".into(),
        lead_ms => format!("{} before the incident", format_age(lead_ms)),
    }
}

/// Describes a release with the names of the settings that it has changed.
fn describe_release(name: &str, job: &JobFacts, when: &str) -> Evidence {
    let fact = Evidence::new(EvidenceKind::Release, name, format!("the release of {name} ("));
    Evidence { since_ms: job.began_ms, ..fact.with_quote(&job.changes, format!(") began {when}")) }
}

/// Describes the latest release of the origin, with the action that undoes it.
fn origin_release(case: &Case, scene: &Scene<'_>, origin: &str) -> Option<Evidence> {
    let job = scene.jobs.get(origin).filter(|job| job.is_service && !job.is_stopped)?;
    let began_ms = job.began_ms?;

    let onset = case.onset(if case.has(HarmKind::Kills, origin) { GRADUAL_MS } else { LEAD_MS });
    if !onset.contains(&began_ms) {
        let age_ms = scene.reader.now_ms.saturating_sub(began_ms);
        let remedy = format!(
            "wait a minute: {origin} was released {} ago, which may have ended the problem",
            format_age(age_ms)
        );
        let is_repair = began_ms > *onset.end() && age_ms < LEAD_MS;
        return is_repair
            .then(|| Evidence::new(EvidenceKind::Release, origin, "").with_remedy(remedy));
    }

    let release = describe_release(origin, job, &before(case, began_ms));
    if let Some(way) = &job.way_back {
        return Some(release.with_label("a release").with_remedy(way.clone()));
    }

    // A return is to what had run well, and undoing it would bring back the version that it has replaced.
    if job.is_return {
        return Some(Evidence { kind: EvidenceKind::Change, ..release });
    }
    let command = synod_advice::rollback(synod_advice::service(&job.application, origin));
    let remedy = format!("{command} undoes the release{}", job.migration_warning);
    Some(release.with_label("a release").with_remedy(remedy))
}

fn victim_release(case: &Case, scene: &Scene<'_>, origin: &str) -> Option<Evidence> {
    let application = scene.application_of(case, origin);
    case.affected.iter().rev().find_map(|name| {
        let job = scene
            .jobs
            .get(name)
            .filter(|job| job.is_service && Some(&*job.application) == application)?;
        let began_ms = job.began_ms.filter(|at_ms| case.onset(LEAD_MS).contains(at_ms))?;
        Some(describe_release(name, job, &before(case, began_ms)))
    })
}

/// Describes a service that had to start anew, because its node was out of contact for too long. No
/// incident tells of that node once it is back.
fn restart_after_loss(case: &Case, scene: &Scene<'_>, name: &str) -> Option<Evidence> {
    let (at_ms, node) = scene.jobs.get(name).filter(|job| job.is_running)?.last_loss.as_ref()?;

    let words = format!("{name} was restarted, because {node} had lost contact with the cluster");
    let remedy =
        format!("wait until {name} has started, and check the load and the network of {node}");
    let fact = Evidence::new(EvidenceKind::Outage, name, words).since(*at_ms);
    case.onset(LEAD_MS).contains(at_ms).then(|| fact.with_label("a lost node").with_remedy(remedy))
}

/// Describes a batch job that began just before the harm, or has connections to the origin.
fn batch_job(
    case: &Case,
    scene: &Scene<'_>,
    origin: &str,
    (name, job): (&String, &JobFacts),
) -> Option<Evidence> {
    let onset = case.onset(LEAD_MS);
    let began_ms = job
        .began_ms
        .filter(|at_ms| at_ms <= onset.end() && !job.is_routine(scene.reader.now_ms))?;
    let is_prompt =
        onset.contains(&began_ms) && case.related.iter().any(|one| scene.are_siblings(one, name));

    let held = scene.connections.iter().find(|row| row.caller == *name && row.peer == origin);
    let (kind, state) = match held.map_or(0, |row| row.open.round() as u64) {
        _ if !job.is_running => (EvidenceKind::Context, "has ended".into()),
        0 => (EvidenceKind::Change, "is still running".into()),
        1 => (EvidenceKind::Behaviour, format!("holds a connection to {origin}")),
        held => (EvidenceKind::Behaviour, format!("holds {held} connections to {origin}")),
    };
    if !is_prompt && kind != EvidenceKind::Behaviour {
        return None;
    }

    let words = format!("the job {name} began {}, and {state}", before(case, began_ms));
    let fact = Evidence::new(kind, name, words).pointing_to(origin).since(began_ms);
    let remedy = format!("{} ends that job", synod_advice::job_stop(name));
    Some(if job.is_running {
        fact.with_label(format!("the job {name}")).with_remedy(remedy)
    } else {
        fact
    })
}

/// Returns the last command that ran in a service at some times. One that began later is somebody's
/// investigation.
fn last_command<'a>(
    scene: &Scene<'a>,
    service: &str,
    times_ms: &RangeInclusive<u64>,
) -> Option<&'a CommandRun> {
    let near = scene.digests.commands.iter().filter(|run| {
        run.job == service
            && run.began_ms <= *times_ms.end()
            && run.ended_ms.is_none_or(|ms| ms >= *times_ms.start())
    });
    near.max_by_key(|run| (!run.is_own, run.began_ms))
}

fn describe_command(run: &CommandRun, kind: EvidenceKind, when: &str) -> Evidence {
    let user = match &run.user {
        _ if run.is_own => " by Synod, for a backup or a restore,".to_owned(),
        Some(user) => format!(" by {user}"),
        None => String::new(),
    };
    let state = if run.ended_ms.is_none() { ", and is still running" } else { "" };

    let rest = format!("was started{user} {when}{state}");
    Evidence::quoting(kind, "a command in an instance", &run.job, &run.program, &rest)
        .since(run.began_ms)
}

fn command(case: &Case, scene: &Scene<'_>, service: &str) -> Option<Evidence> {
    let near = case.onset(NEAR_MS);
    let run = last_command(scene, service, &near)?;
    let when = before(case, run.began_ms);

    // A forgotten shell precedes everything, and so does a regular backup.
    let is_recent = run.ended_ms.is_none_or(|at_ms| at_ms >= *case.onset(LEAD_MS).start());
    Some(match is_recent && near.contains(&run.began_ms) && !run.is_own {
        true => {
            describe_command(run, EvidenceKind::Change, &when).with_label("a command before it")
        }
        false => describe_command(run, EvidenceKind::Context, &when),
    })
}

/// Returns the release of the origin or else of a victim, and what else may have harmed it.
pub(crate) fn find(case: &Case, scene: &Scene<'_>, origin: &str) -> Vec<Evidence> {
    let release =
        origin_release(case, scene, origin).or_else(|| victim_release(case, scene, origin));
    let mut facts =
        Vec::from_iter(restart_after_loss(case, scene, origin).into_iter().chain(release));

    let application = scene.application_of(case, origin);
    let siblings = scene.jobs.iter().filter(|(_, job)| Some(&*job.application) == application);
    let batches = siblings.clone().filter(|(_, job)| !job.is_service);
    let mut suspects =
        Vec::from_iter(batches.filter_map(|job| batch_job(case, scene, origin, job)));
    Evidence::rank(&mut suspects, None, case.since_ms);
    facts.extend(suspects.into_iter().take(SHOWN_MAX));

    let near =
        siblings.filter(|(name, _)| case.related.iter().any(|one| scene.are_siblings(one, name)));
    facts.extend(near.filter_map(|(name, _)| command(case, scene, name)));

    let involved =
        [origin].into_iter().chain(case.affected.iter().map(String::as_str).take(SHOWN_MAX));
    for service in BTreeSet::from_iter(involved) {
        facts.extend(scene.registry.changed_settings(service, case.since_ms));
    }
    facts
}

/// Describes the last release, job or command of a service's application before `at_ms`.
pub(crate) fn latest(scene: &Scene<'_>, service: &str, at_ms: u64) -> Option<Evidence> {
    let times_ms = at_ms.saturating_sub(GRADUAL_MS)..=at_ms;
    let when = |began_ms: u64| format!("{} before that", format_age(at_ms - began_ms));

    let mut changes = Vec::new();
    for (name, job) in scene.jobs.iter().filter(|(name, _)| scene.are_siblings(service, name)) {
        let run = last_command(scene, name, &times_ms);
        changes.extend(
            run.map(|run| describe_command(run, EvidenceKind::Change, &when(run.began_ms))),
        );

        // A frequent schedule precedes everything.
        let began_ms = job.began_ms.filter(|ms| times_ms.contains(ms) && job.period_ms.is_none());
        changes.extend(began_ms.map(|ms| {
            match job.is_service {
                true => describe_release(name, job, &when(ms)),
                false => Evidence::new(
                    EvidenceKind::Change,
                    name,
                    format!("the job {name} began {}", when(ms)),
                )
                .since(ms),
            }
        }));
    }
    changes.into_iter().max_by_key(|change| change.since_ms)
}
