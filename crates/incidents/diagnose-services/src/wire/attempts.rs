//! Finds the look-ups, outside connections and FastCGI calls that have begun to go wrong. It counts
//! attempts instead of rates, so that a quiet night needs no other rule.

use super::Clue;
use crate::bursts::{Event, read_events};
use crate::ranking::Reader;
use crate::service_signals::SERVICE;
use crate::wire_series::{ATTEMPTS, Pair};
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_ranker::Unit;
use synod_jobs::AttemptKind;
use synod_promql::{NAME, quoted};

const HISTORY_MS: i64 = 6 * 3_600_000;
/// Maximum targets of each kind that are examined for a service.
const TARGETS_MAX: usize = 8;
const FAILURES_MIN: f64 = 2.0;
/// A failure outweighs this many successes, so that one bad address among three shows.
const FAILURE_WEIGHT: f64 = 3.0;
/// Failures are over after three times their longest pause, within these bounds, ms.
const QUIET_MS: (i64, i64) = (45_000, 600_000);
/// Failures that began further from an incident are routine, or its result.
const LEEWAY_MS: (u64, u64) = (180_000, 60_000);

/// The failures that are going on.
#[derive(PartialEq, Debug)]
struct Streak {
    since_ms: i64,
    failed: f64,
    total: f64,
    has_worked: bool,
}

/// Returns the period up to now in which the failures outweigh the successes most.
fn streak(failures: &[Event], successes: &[Event], now_ms: i64) -> Option<Streak> {
    let mut earlier = successes.iter().rev().peekable();
    let mut failed = 0.0;
    let mut worked = 0.0;
    let mut best = (0.0, None);
    for &(since_ms, count) in failures.iter().rev() {
        while let Some(success) = earlier.next_if(|success| success.0 > since_ms) {
            worked += success.1;
        }
        failed += count;
        let score = FAILURE_WEIGHT * failed - worked;
        if score > best.0 {
            let has_worked = earlier.peek().is_some();
            best = (score, Some(Streak { since_ms, failed, total: failed + worked, has_worked }));
        }
    }
    let found = best.1?;
    let last_ms = failures.last()?.0;
    let pairs = failures.windows(2).filter(|pair| pair[0].0 >= found.since_ms);
    let pause_ms = pairs.map(|pair| pair[1].0 - pair[0].0).max().unwrap_or(0);
    let later: f64 = successes.iter().filter(|one| one.0 > last_ms).map(|one| one.1).sum();
    let is_over = now_ms - last_ms > (3 * pause_ms).clamp(QUIET_MS.0, QUIET_MS.1)
        || later > 2.0 * FAILURE_WEIGHT;
    (found.failed >= FAILURES_MIN && !is_over).then_some(found)
}

/// Describes some attempts, after their `count`. The program has chosen their peer.
fn describe(
    count: &str,
    kind: AttemptKind,
    [service, peer, outcome]: [&str; 3],
    mean_seconds: f64,
) -> Evidence {
    let (attempts, agent, label) = match kind {
        AttemptKind::Lookup => {
            ("look-ups of".to_owned(), format!(" by {service}"), "name look-ups")
        }
        AttemptKind::Connect => {
            (format!("attempts of {service} to connect to"), String::new(), "connections")
        }
        AttemptKind::FastCgi => {
            (format!("FastCGI calls of {service} to"), String::new(), "FastCGI calls")
        }
    };
    let result = match outcome {
        "slow" => format!("took {} on average", Unit::Seconds.format(mean_seconds)),
        "unknown" => "found no such name".into(),
        "failed" => "failed at the name servers".into(),
        "unanswered" => "got no answer".into(),
        "unreachable" => "found no route".into(),
        "stderr" => format!("returned output on stderr, which {service} may have logged"),
        _ => format!("were {outcome}"),
    };

    let adjective = if outcome == "slow" { "slow" } else { "failing" };
    let (label, remedy) = match kind {
        AttemptKind::Lookup if outcome != "unknown" => (
            "answers of the name servers",
            "check the name servers in the machine's `/etc/resolv.conf`, which Synod does not run, or use others",
        ),
        _ => (label, ""),
    };

    Evidence::new(EvidenceKind::Obstacle, service, format!("{count} {attempts} "))
        .with_remedy(remedy)
        .with_quote(peer, format!("{agent} {result}"))
        .with_label(format!("{adjective} {label}"))
}

fn examine(
    reader: &Reader<'_>,
    (kind, [counts, seconds]): (AttemptKind, Pair),
    [service, peer, outcome]: [&str; 3],
) -> Result<Option<Clue>, String> {
    let now_ms = reader.at_ms as i64;
    let read = |metric: &str, outcome: &str| {
        let matchers = [
            (NAME, "=", metric),
            (SERVICE, "=", service),
            ("peer", "=", peer),
            ("outcome", "=", outcome),
        ];
        read_events(reader.source, &matchers, (now_ms - HISTORY_MS, now_ms))
    };
    let failures = read(counts, outcome)?;
    let found = streak(&failures, &read(counts, "ok")?, now_ms);
    let Some(Streak { since_ms, failed, total, has_worked }) = found else { return Ok(None) };
    let times = read(seconds, outcome)?;
    let spent: f64 = times.iter().filter(|one| one.0 >= since_ms).map(|one| one.1).sum();
    let count = format!("{failed} of the last {total}");
    let fact = describe(&count, kind, [service, peer, outcome], spent / failed);
    // A host that has never worked may be a mistake in the settings, and a slow name server is not
    // the host's fault.
    let is_against_peer = has_worked && (kind != AttemptKind::Lookup || outcome == "unknown");
    // PHP also writes harmless warnings there.
    let is_symptom = outcome == "stderr";
    Ok(Some(Clue {
        service: service.into(),
        fact: fact.since(since_ms as u64),
        since_ms: since_ms as u64,
        leeway_ms: LEEWAY_MS,
        seen_ms: failures.last().map_or(0, |last| last.0 as u64),
        is_symptom,
        accused: (is_against_peer && !is_symptom).then(|| peer.into()),
        ..Clue::default()
    }))
}

pub(super) fn read(reader: &mut Reader<'_>, service: &str) -> Vec<Clue> {
    let mut clues = Vec::new();
    for (kind, names @ [counts, _]) in ATTEMPTS {
        let bad =
            format!(r#"{counts}{{{SERVICE}={}, outcome!="ok", peer!="(other)"}}"#, quoted(service));
        let recent = format!("sum by (peer, outcome) ({bad} - {bad} offset 10m or {bad}) > 0");
        let rows = reader.query(&format!("topk({TARGETS_MAX}, {recent})"));
        for (labels, _) in &rows {
            let peer = labels.get("peer");
            // A resolver tries a name that fails again with each search domain.
            let mut suffixes = rows.iter().filter_map(|row| peer.strip_prefix(row.0.get("peer")));
            if suffixes.any(|suffix| suffix.starts_with('.')) {
                continue;
            }
            match examine(reader, (kind, names), [service, peer, labels.get("outcome")]) {
                Ok(clue) => clues.extend(clue),
                Err(e) => reader.problem = Some(format!("cannot read {counts}: {e}")),
            }
        }
    }
    clues
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one character a minute: `x` for a failure, and `.` for a success.
    fn judge(minutes: &str) -> Option<(i64, bool)> {
        let events = |mark: char| {
            Vec::from_iter(minutes.match_indices(mark).map(|(at, _)| (at as i64 * 60_000, 1.0)))
        };
        let found = streak(&events('x'), &events('.'), minutes.len() as i64 * 60_000)?;
        Some((found.since_ms / 60_000, found.has_worked))
    }

    #[test]
    fn streak_begins_where_failures_prevail_and_ends_when_they_stop() {
        assert_eq!(judge(".x.....xx"), Some((7, true)));
        assert_eq!(judge("..x.x.x."), Some((2, true)));
        assert_eq!(judge("x   x   x"), Some((0, false)));
        assert_eq!(["....x", "..xxx...", "x.....x"].map(judge), [None; 3]);
    }
}
