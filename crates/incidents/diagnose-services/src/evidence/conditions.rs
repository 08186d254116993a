//! Evidence from the conditions under which a service runs: its files, the locks of other processes,
//! and its answers to probes.
//!
//! **Invariant**: each of these may be an effect or a coincidence, so none is a lead to the origin.

use super::changes::before;
use crate::case::Case;
use crate::round::Scene;
use crate::{NEAR_MS, SHOWN_MAX};
use std::collections::BTreeSet;
use synod_diagnose::{Evidence, EvidenceKind, ProbeAnswer};
use synod_diagnose_comparison::{LEAD_MS, SHARE_MIN};
use synod_formats::format_age;
use synod_jobs::digest::{FileChange, FileEvent, FileLock};

const FILE: &str = "a file in a volume";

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
        true => Evidence {
            kind: EvidenceKind::Context,
            ..fact.with_surprise(SHARE_MIN * Evidence::NEW)
        },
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

pub(crate) fn find(case: &Case, scene: &Scene<'_>, service: &str) -> Vec<Evidence> {
    let own = || scene.digests.conditions.iter().filter(|digest| digest.job == service);
    let onset = case.onset(NEAR_MS);

    let lock = own().flat_map(|digest| &digest.locks).find(|lock| lock.since_ms >= *onset.start());
    let mut facts =
        Vec::from_iter(lock.map(|lock| describe_lock(service, lock, scene.reader.now_ms)));

    let mut changes = Vec::from_iter(own().flat_map(|digest| &digest.changes));
    changes.retain(|change| onset.contains(&change.at_ms) && !is_checkpoint(change));
    changes.sort_by_key(|change| (is_housekeeping(change), change.at_ms.abs_diff(case.since_ms)));

    // A change that is much further from the harm than another is a coincidence.
    let reach_ms = changes.first().map_or(0, |first| first.at_ms.abs_diff(case.since_ms)) + LEAD_MS;
    let mut paths = BTreeSet::new();
    changes.retain(|one| one.at_ms.abs_diff(case.since_ms) <= reach_ms && paths.insert(&one.path));
    for change in changes.into_iter().take(SHOWN_MAX) {
        facts.push(describe_change(service, change, &before(case, change.at_ms)));
    }

    let answers = scene.digests.answers.iter().filter(|answer| answer.service == service);
    let answer = answers.min_by_key(|answer| (!answer.is_failure, answer.since_ms));
    let answer = answer.filter(|answer| answer.is_failure || answer.since_ms >= *onset.start());
    facts.extend(answer.map(|ProbeAnswer { path, answer, .. }| {
        Evidence::quoting(EvidenceKind::Page, "a page", service, &format!("GET {path}"), answer)
    }));

    let blind_spots = BTreeSet::from_iter(own().flat_map(|digest| &digest.blind_spots));
    for spot in blind_spots.into_iter().take(SHOWN_MAX) {
        let line = format!("not visible in {service}: {spot}");
        facts.push(Evidence::new(EvidenceKind::Note, service, line));
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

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
