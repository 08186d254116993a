//! Finds what has run out or is used far more than usual, and who holds most of it.

use crate::activity::{Activity, Measure};
use crate::case::Case;
use crate::digests::Digests;
use crate::jobs::{Jobs, restart_advice};
use crate::peers::PeerUsage;
use crate::round::Scene;
use synod_diagnose::{Evidence, EvidenceKind, is_outside};
use synod_diagnose_comparison::{PIECES_MIN, RISE_FACTOR, SHARE_MIN};
use synod_diagnose_databases::Finding;
use synod_diagnose_ranker::{Unit, surprise};
use synod_jobs::digest::{ProgramUsage, ReachedLimit};
use synod_resources::{Resource, Row};

/// A smaller rise of a service's use is ordinary work.
const CORES_RISE_MIN: f64 = 0.1;
const BYTES_RISE_MIN: f64 = 64e6;

/// Describes a row of the table whose limit is reached. A database reports its own connections.
fn describe_row(row: &Row, jobs: &Jobs) -> Option<Evidence> {
    let (resource, service) = (row.subject.resource, &row.subject.service);
    let [used, limit] = [row.used, row.limit?.amount].map(|amount| resource.format(amount));
    let of_instance = |kind, rest: String| {
        Evidence::new(kind, service, format!("an instance of {service} {rest}"))
    };

    let (fact, label) = match resource {
        Resource::OpenFiles => {
            let rest = format!("is at its limit of {limit} open files, with {used} in use");
            let quoting = |program: &String| {
                Evidence::quoting(EvidenceKind::Obstacle, "a process", service, program, &rest)
            };
            let fact = row.holder.as_ref().map(quoting);
            (
                fact.unwrap_or_else(|| of_instance(EvidenceKind::Obstacle, rest)),
                "too many open files",
            )
        }
        Resource::Processes => {
            let rest =
                format!("is at its limit of {limit} processes and threads, with {used} in use");
            (of_instance(EvidenceKind::Obstacle, rest), "too many processes")
        }
        // Healthy programs reach these two as well.
        Resource::Memory => {
            let rest = format!("uses {used} of its memory limit of {limit}");
            return Some(of_instance(EvidenceKind::Context, rest));
        }
        Resource::Cpu => {
            let rest = format!("is throttled at its CPU limit of {limit}");
            return Some(of_instance(EvidenceKind::Context, rest));
        }
        _ => return None,
    };
    Some(fact.with_label(label).with_remedy(restart_advice(jobs, service)))
}

fn describe_disk(service: &str, limit: &ReachedLimit) -> Evidence {
    let on = |volume: &str, disk: &str| {
        let words = format!("an instance of {service} has its volume {volume} on {disk}");
        Evidence::new(EvidenceKind::Obstacle, service, words)
    };

    let fact = match limit {
        ReachedLimit::Space { volume, limit } => {
            on(volume, &format!("a full disk of {}", Unit::Bytes.format(*limit as f64)))
        }
        ReachedLimit::Inodes { volume, limit } => {
            on(volume, &format!("a disk that is at its limit of {limit} files"))
        }
        ReachedLimit::ReadOnly { volume } => {
            return on(volume, "a read-only file system").with_label("a read-only disk");
        }
    };
    let command = synod_advice::volume_move("VOLUME", "NODE");
    let remedy = format!("enlarge the disk, or take the volume to another machine with {command}");
    fact.with_label("a full disk").with_remedy(remedy)
}

/// Names the programs that use more of the CPU or of memory than their whole service usually does.
pub(crate) fn greedy(digests: &Digests, activity: &Activity, service: &str) -> Vec<Evidence> {
    let cores: fn(&ProgramUsage) -> f64 = |program| program.cores;
    let bytes: fn(&ProgramUsage) -> f64 = |program| program.resident_bytes as f64;
    let resources = [
        (Measure::Cores, cores, CORES_RISE_MIN, Unit::Number(" cores"), "a busy process"),
        (Measure::Memory, bytes, BYTES_RISE_MIN, Unit::Bytes, "a growing process"),
    ];

    let facts = resources.into_iter().filter_map(|(measure, amount, rise_min, unit, label)| {
        let (usual, now) = activity.compare(service, measure)?;
        let top = digests.programs(service).max_by(|a, b| amount(a).total_cmp(&amount(b)))?;

        // The rise may be in the page cache, or in other programs.
        let copies = digests.programs(service).filter(|program| program.name == top.name);
        let held: f64 = copies.map(amount).sum();
        if now - usual < rise_min.max(SHARE_MIN * usual) || held <= usual {
            return None;
        }

        let others = match top.processes {
            ..=1 => String::new(),
            count => format!(" together with {} more of that name", count - 1),
        };
        let [held, total] = [held, usual].map(|amount| unit.format(amount));
        let rest = format!("uses {held}{others}, and all of {service} usually {total}");
        let fact =
            Evidence::quoting(EvidenceKind::Behaviour, "a process", service, &top.name, &rest);
        Some(fact.with_surprise(surprise(now / usual)).with_label(label))
    });
    facts.collect()
}

/// Names the service that has taken most of a server's connections, and leaves them idle.
fn connections(case: &Case, scene: &Scene<'_>, server: &str) -> Option<Evidence> {
    let rows = || scene.connections.iter().filter(|row| row.peer == server && !is_outside(server));
    let total: f64 = rows().map(|row| row.open).sum();

    // A caller whose connections wait is a victim, and a pool always holds its connections.
    let PeerUsage { caller, open, .. } =
        rows().find(|row| row.open - row.waiting > SHARE_MIN * total)?;
    let (usual, _) = scene.activity.compare(caller, Measure::OpenTo(server.into()))?;
    if *open < RISE_FACTOR * usual.max(PIECES_MIN) || !scene.jobs.get(caller)?.is_service {
        return None;
    }

    let is_sibling = scene.application(caller) == scene.application(server);
    let holder = if is_sibling { caller } else { super::holds::STRANGER };
    let words = format!(
        "{holder} holds {open:.0} of the {total:.0} connections to {server}, usually {usual:.0}"
    );

    let is_full = scene.digests.findings(server).any(|finding| {
        matches!(finding, Finding::Connections { .. } | Finding::RefusesConnections)
    });
    Some(match is_full && is_sibling {
        true => {
            Evidence::new(EvidenceKind::Obstacle, caller, words + ", and leaves none for others")
                .naming(server)
                .since(case.since_ms.saturating_sub(crate::NEAR_MS))
                .with_label("leaked connections")
                .with_remedy(restart_advice(scene.jobs, caller))
        }
        // Connections also pile up behind a cause, so what the server says itself comes first.
        false => Evidence::new(EvidenceKind::Behaviour, server, words)
            .with_label("one caller's connections")
            .with_surprise(Evidence::NEW - 1.0),
    })
}

pub(crate) fn find(case: &Case, scene: &Scene<'_>, service: &str) -> Vec<Evidence> {
    let Scene { reader, digests, jobs, .. } = scene;
    let stated = jobs.get(service).map(|job| &job.limits);
    let rows =
        synod_resources::rows(reader.source, (service, stated), &digests.tasks, reader.now_ms);

    // One instance stands for all that have reached a limit.
    let mut rows = reader.or_report(rows, "the resources");
    rows.retain(|row| row.is_reached);
    rows.dedup_by_key(|row| row.subject.resource);
    let mut facts = Vec::from_iter(rows.iter().filter_map(|row| describe_row(row, jobs)));

    let own = digests.conditions.iter().filter(|digest| digest.job == service);
    let disk = own.flat_map(|digest| &digest.limits).next();
    facts.extend(disk.map(|limit| describe_disk(service, limit)));

    // A program that uses more makes no request fail, unless a limit is reached.
    let matters = case.is_slow() || !facts.is_empty() || !case.kind().is_of_requests();
    facts.extend(connections(case, scene, service));
    facts.extend(greedy(scene.digests, scene.activity, service).into_iter().map(
        |fact| match matters {
            true => fact,
            false => Evidence { kind: EvidenceKind::Context, ..fact.with_label("") },
        },
    ));
    facts
}
