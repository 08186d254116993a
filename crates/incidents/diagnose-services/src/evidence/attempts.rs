//! Finds the look-ups, outside connections and FastCGI calls that have begun to go wrong.

use crate::case::Case;
use crate::round::Scene;
use crate::service_signals::SERVICE;
use crate::wire_series::ATTEMPTS;
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_comparison::{RISE_FACTOR, Shift, ratio};
use synod_diagnose_ranker::Unit;
use synod_jobs::AttemptKind;

const OK: &str = "ok";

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

pub(crate) fn find(case: &Case, scene: &Scene<'_>, service: &str) -> Vec<Evidence> {
    let periods = &case.periods;

    let mut facts = Vec::new();
    for (kind, metrics) in ATTEMPTS {
        let [counts, seconds] = metrics.map(|metric| {
            scene.reader.counters(
                metric,
                &[(SERVICE, service)],
                ["peer", "outcome"],
                periods.start_ms(),
            )
        });
        let periods = periods.covered_by(counts.values());
        let bad =
            || counts.iter().filter(|([peer, outcome], _)| outcome != OK && peer != "(other)");

        for (key @ [peer, outcome], counter) in bad() {
            let failed = periods.compare(counter);
            let successes = counts.get(&[peer.clone(), OK.into()]);
            let worked = successes.map_or(Shift::default(), |counter| periods.compare(counter));

            // One bad address among three must show. A resolver tries a name that fails again with
            // each search domain.
            let is_large =
                failed.count > 1.0 && failed.now > 0.0 && RISE_FACTOR * failed.now > worked.now;
            let mut suffixes = bad().filter_map(|([other, _], _)| peer.strip_prefix(other));
            if !failed.has_risen() || !is_large || suffixes.any(|suffix| suffix.starts_with('.')) {
                continue;
            }

            let since_ms = failed.since_ms.unwrap_or(case.since_ms);
            let later = successes.map_or(0.0, |counter| counter.sum(&(since_ms + 1..u64::MAX)));
            let spent = seconds.get(key).map_or(0.0, |counter| periods.compare(counter).count);
            let count = format!("{} of the last {}", failed.count, failed.count + later);
            let fact = describe(&count, kind, [service, peer, outcome], ratio(spent, failed.count))
                .since(since_ms);

            // A host that has never worked may be a mistake in the settings, and a slow name server is
            // not the host's fault.
            let has_worked = successes
                .and_then(|counter| counter.first_ms)
                .is_some_and(|at_ms| at_ms <= since_ms);
            let is_against_peer =
                has_worked && (kind != AttemptKind::Lookup || outcome == "unknown");
            let host = format!("{peer}:");
            let mut callees = scene.graph.callees(service).into_iter();
            let accused =
                callees.find(|name| is_against_peer && (name == peer || name.starts_with(&host)));

            facts.push(match outcome.as_str() {
                // PHP also writes harmless warnings there.
                "stderr" => Evidence { kind: EvidenceKind::Context, ..fact.with_label("") },
                _ => fact.pointing_to(accused.unwrap_or(service)),
            });
        }
    }
    facts
}
