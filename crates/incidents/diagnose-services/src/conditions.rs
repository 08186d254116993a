//! Evidence from the conditions under which a service runs: its files, its limits, the locks of other
//! processes, and its answers to probes.
//!
//! **Invariant**: each of these may be an effect or a coincidence, so none changes a verdict's origin or
//! its certainty.

use crate::causes::{Jobs, restart_advice};
use crate::interior::LEAD_MS;
use std::collections::BTreeSet;
use std::mem::discriminant;
use synod_diagnose::{Evidence, EvidenceKind, ONSET_ERROR_MS, ProbeAnswer, ServiceVerdict};
use synod_diagnose_ranker::Unit;
use synod_formats::format_age;
use synod_jobs::digest::{ConditionDigest, FileChange, FileEvent, FileLock, ReachedLimit};

/// Maximum changes of one service, and how much further from the incident than the nearest they may be.
const CHANGES_MAX: usize = 3;
const SPREAD_MS: u64 = 60_000;
const BLIND_SPOTS_MAX: usize = 3;
const FILE: &str = "a file in a volume";

/// The latest digests of the nodes and the balancers.
#[derive(Default)]
pub(crate) struct Conditions {
    pub digests: Vec<ConditionDigest>,
    pub answers: Vec<ProbeAnswer>,
}

fn describe_limit(service: &str, limit: &ReachedLimit, jobs: &Jobs) -> Evidence {
    let bytes = |count: &u64| Unit::Bytes.format(*count as f64);
    let rest = match limit {
        ReachedLimit::OpenFiles { program, used, limit } => {
            let rest = format!("is at its limit of {limit} open files, with {used} in use");
            return Evidence::quoting(EvidenceKind::Obstacle, "a process", service, program, &rest)
                .with_label("too many open files")
                .with_remedy(restart_advice(jobs, service));
        }
        ReachedLimit::Processes { used, limit } => {
            format!("is at its limit of {limit} processes and threads, with {used} in use")
        }
        ReachedLimit::Memory { used, limit } => {
            format!("uses {} of its memory limit of {}", bytes(used), bytes(limit))
        }
        ReachedLimit::Cpu { millicores } => {
            format!("is throttled at its CPU limit of {:.2} cores", *millicores as f64 / 1e3)
        }
        ReachedLimit::Space { volume, limit } => {
            format!("has its volume {volume} on a full disk of {}", bytes(limit))
        }
        ReachedLimit::Inodes { volume, limit } => {
            format!("has its volume {volume} on a disk that is at its limit of {limit} files")
        }
        ReachedLimit::ReadOnly { volume } => {
            format!("has its volume {volume} on a read-only file system")
        }
    };
    let fact =
        Evidence::new(EvidenceKind::Obstacle, service, format!("an instance of {service} {rest}"));

    match limit {
        // Healthy programs reach these two as well.
        ReachedLimit::Memory { .. } | ReachedLimit::Cpu { .. } => {
            Evidence { kind: EvidenceKind::Context, ..fact }
        }
        ReachedLimit::OpenFiles { .. } | ReachedLimit::Processes { .. } => {
            fact.with_label("too many processes").with_remedy(restart_advice(jobs, service))
        }
        ReachedLimit::Space { .. } | ReachedLimit::Inodes { .. } => {
            let command = synod_advice::volume_move("VOLUME", "NODE");
            let remedy =
                format!("enlarge the disk, or take the volume to another machine with {command}");
            fact.with_label("a full disk").with_remedy(remedy)
        }
        ReachedLimit::ReadOnly { .. } => fact.with_label("a read-only disk"),
    }
}

/// Returns whether PostgreSQL has written one of its tables. A quiet one is written so rarely that it looks
/// like a setting.
fn is_checkpoint(change: &FileChange) -> bool {
    let Some((directory, name)) = change.path.rsplit_once('/') else { return false };
    let number = name.split(['_', '.']).next().unwrap_or_default();

    matches!(change.event, FileEvent::Written | FileEvent::Created)
        && (directory.ends_with("/global") || directory.contains("/base/"))
        && number.parse::<u32>().is_ok()
}

/// Returns whether a file without an extension was rewritten. Programs do that with their own state all the
/// time, whereas the files that people edit nearly all have one.
fn is_housekeeping(change: &FileChange) -> bool {
    let name = change.path.rsplit('/').next().unwrap_or_default();
    let has_extension =
        name.rsplit_once('.').is_some_and(|(_, end)| end.contains(char::is_alphabetic));
    matches!(change.event, FileEvent::Written) && !has_extension
}

fn describe_change(service: &str, change: &FileChange, when: &str) -> Evidence {
    let verb = match change.event {
        FileEvent::Created => "created".to_owned(),
        FileEvent::Written => "rewritten".to_owned(),
        FileEvent::Emptied => "emptied".to_owned(),
        FileEvent::Deleted => "deleted or renamed".to_owned(),
        FileEvent::Permissions { mode, owner } => {
            format!("set to mode {mode:03o} and owner {owner}")
        }
    };
    let rest = match change.others {
        0 => format!("was {verb} {when}"),
        count => format!("was {verb} {when}, with at least {count} more"),
    };
    let fact = Evidence::quoting(EvidenceKind::Change, FILE, service, &change.path, &rest)
        .since(change.at_ms);

    match is_housekeeping(change) {
        true => Evidence { kind: EvidenceKind::Context, ..fact.with_surprise(Evidence::NEW / 2.0) },
        false => fact.with_label("a changed file"),
    }
}

fn describe_lock(service: &str, lock: &FileLock, now_ms: u64) -> Evidence {
    let FileLock { path, program, pid, is_exclusive, since_ms } = lock;
    let (kind, mode, label) = match is_exclusive {
        true => (EvidenceKind::Obstacle, "write", "a locked file"),
        false => (EvidenceKind::Context, "read", ""),
    };
    let age = format_age(now_ms.saturating_sub(*since_ms));
    let rest = format!(
        "is locked from outside the service: {program}, with the process ID {pid}, has held a {mode} lock for {age}"
    );
    Evidence::quoting(kind, FILE, service, path, &rest).with_label(label)
}

impl Conditions {
    /// Describes a service around the start of its incident.
    fn describe(&self, service: &str, jobs: &Jobs, start_ms: u64, now_ms: u64) -> Vec<Evidence> {
        let own = || self.digests.iter().filter(|one| one.job == service);
        let from_ms = start_ms.saturating_sub(LEAD_MS);
        let lock = own().flat_map(|one| &one.locks).find(|lock| lock.since_ms >= from_ms);
        let mut found = Vec::from_iter(lock.map(|lock| describe_lock(service, lock, now_ms)));
        let mut kinds = Vec::new();
        for limit in own().flat_map(|one| &one.limits) {
            if !kinds.contains(&discriminant(limit)) {
                kinds.push(discriminant(limit));
                found.push(describe_limit(service, limit, jobs));
            }
        }
        let mut changes = Vec::from_iter(own().flat_map(|one| &one.changes));
        changes.retain(|one| (from_ms..=start_ms + ONSET_ERROR_MS).contains(&one.at_ms));
        changes.retain(|change| !is_checkpoint(change));
        changes.sort_by_key(|one| one.at_ms.abs_diff(start_ms));
        let reach_ms = changes.first().map_or(0, |one| one.at_ms.abs_diff(start_ms)) + SPREAD_MS;
        let mut paths = BTreeSet::new();
        changes.retain(|one| one.at_ms.abs_diff(start_ms) <= reach_ms);
        changes.retain(|one| paths.insert(one.path.clone()) || one.others > 0);
        changes.sort_by_key(|change| is_housekeeping(change));
        for change in changes.into_iter().take(CHANGES_MAX) {
            let when = match start_ms.saturating_sub(change.at_ms) {
                ..1_000 => "about when the incident began".to_owned(),
                age_ms => format!("{} before the incident", format_age(age_ms)),
            };
            found.push(describe_change(service, change, &when));
        }
        let answer = self.answer(service).filter(|one| one.is_failure || one.since_ms >= from_ms);
        found.extend(answer.map(|ProbeAnswer { path, answer, .. }| {
            Evidence::quoting(EvidenceKind::Page, "a page", service, &format!("GET {path}"), answer)
        }));
        let blind_spots = BTreeSet::from_iter(own().flat_map(|one| &one.blind_spots));
        for spot in blind_spots.into_iter().take(BLIND_SPOTS_MAX) {
            let line = format!("not visible in {service}: {spot}");
            found.push(Evidence::new(EvidenceKind::Note, service, line));
        }
        found
    }

    fn answer(&self, service: &str) -> Option<&ProbeAnswer> {
        let own = self.answers.iter().filter(|one| one.service == service);
        own.min_by_key(|one| (!one.is_failure, one.since_ms))
    }

    /// Adds the conditions of a verdict's services, and of the origin's `dependencies`.
    pub fn attach(
        &self,
        verdict: &mut ServiceVerdict,
        dependencies: &[&str],
        jobs: &Jobs,
        now_ms: u64,
    ) {
        let involved = verdict.affected.iter().chain([&verdict.origin]).map(String::as_str);
        let mut found = Vec::new();
        for service in BTreeSet::from_iter(involved.chain(dependencies.iter().copied())) {
            found.extend(self.describe(service, jobs, verdict.since_ms, now_ms));
        }
        verdict.add(found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_diagnose::{Audience, MonitorFindings};

    #[test]
    fn verdict_gets_each_limit_once_and_only_the_changes_near_its_start() {
        let change = |(path, at_ms): (&str, u64)| FileChange {
            path: path.into(),
            event: FileEvent::Emptied,
            at_ms,
            others: 0,
        };
        let digest = |job: &str| ConditionDigest {
            job: job.into(),
            changes: [("/old", 780_000), ("/a", 895_000), ("/late", 950_000)].map(change).into(),
            limits: vec![ReachedLimit::Cpu { millicores: 500 }],
            locks: Vec::new(),
            blind_spots: vec!["sessions".into()],
        };
        let digests = ["web", "web", "wiki"].map(digest).into();
        let conditions = Conditions { digests, answers: Vec::new() };
        let mut verdict =
            ServiceVerdict { origin: "web".into(), since_ms: 900_000, ..Default::default() };
        conditions.attach(&mut verdict, &[], &Jobs::new(), 960_000);
        let expected = [
            "a file in a volume of web (/a) was emptied 5 s before the incident",
            "an instance of web is throttled at its CPU limit of 0.50 cores",
            "not visible in web: sessions",
        ];
        assert_eq!(verdict.sentences().evidence, expected);
        assert!(!verdict.is_probable);
        let findings = MonitorFindings { verdicts: vec![verdict], ..Default::default() };
        let seen = [true, false].map(|reads_all_jobs| {
            let audience = Audience { reads_all_jobs, ..Audience::unrestricted() };
            format!("{:?}", audience.diagnose(vec![], vec![], findings.clone())).contains("(/a)")
        });
        assert_eq!(seen, [true, false]);
    }

    #[test]
    fn written_table_of_postgresql_is_no_change() {
        for (path, event, expected) in [
            ("/data/global/2676", FileEvent::Written, true),
            ("/data/base/5/1259_vm", FileEvent::Created, true),
            ("/data/base/5/1259", FileEvent::Deleted, false),
            ("/data/postgresql.auto.conf", FileEvent::Written, false),
            ("/uploads/2024", FileEvent::Written, false),
        ] {
            let change = FileChange { path: path.into(), event, at_ms: 0, others: 0 };
            assert_eq!(is_checkpoint(&change), expected, "{path}");
        }
    }
}
