//! Finds what has run out or is used far more than usual, and who holds most of it.

use crate::activity::{Activity, Measure};
use crate::case::Case;
use crate::digests::Digests;
use crate::jobs::{Jobs, restart_advice};
use crate::peers::PeerUsage;
use crate::round::Scene;
use std::mem::discriminant;
use synod_diagnose::{Evidence, EvidenceKind, is_outside};
use synod_diagnose_comparison::{PIECES_MIN, RISE_FACTOR, SHARE_MIN};
use synod_diagnose_databases::Finding;
use synod_diagnose_ranker::{Unit, surprise};
use synod_jobs::digest::{ProgramUsage, ReachedLimit};

/// A smaller rise of a service's use is ordinary work.
const CORES_RISE_MIN: f64 = 0.1;
const BYTES_RISE_MIN: f64 = 64e6;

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
    let mut facts = Vec::new();
    let mut kinds = Vec::new();
    let own = scene.digests.conditions.iter().filter(|digest| digest.job == service);
    for limit in own.flat_map(|digest| &digest.limits) {
        if !kinds.contains(&discriminant(limit)) {
            kinds.push(discriminant(limit));
            facts.push(describe_limit(service, limit, scene.jobs));
        }
    }

    facts.extend(connections(case, scene, service));

    // A program that uses more makes no request fail, unless a limit is reached.
    let matters = case.is_slow() || !kinds.is_empty() || !case.kind().is_of_requests();
    facts.extend(greedy(scene.digests, scene.activity, service).into_iter().map(
        |fact| match matters {
            true => fact,
            false => Evidence { kind: EvidenceKind::Context, ..fact.with_label("") },
        },
    ));
    facts
}
