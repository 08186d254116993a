//! Tells a release from a second fault that follows it closely. Both harm the same services, so they
//! share a verdict at first.

use synod_diagnose::{Evidence, EvidenceKind, ONSET_ERROR_MS, ServiceVerdict};

/// Returns the origin's release, and the first new behaviour that shows its code to be running.
fn release(verdict: &ServiceVerdict) -> Option<(&Evidence, &Evidence)> {
    let own = |kind| {
        verdict
            .facts
            .iter()
            .filter(move |fact| fact.kind == kind && fact.is_owned_by(&verdict.origin))
    };

    let release = own(EvidenceKind::Release).next()?;
    let effects = own(EvidenceKind::Behaviour).filter(|fact| fact.since_ms >= release.since_ms);
    Some((release, effects.min_by_key(|fact| fact.since_ms)?))
}

/// Returns the dependency whose errors the origin passes on, if they all began after `at_ms`.
fn failing_since(verdict: &ServiceVerdict, at_ms: u64) -> Option<&String> {
    let is_step =
        |fact: &&Evidence| fact.kind == EvidenceKind::Trace && fact.is_owned_by(&verdict.origin);
    let peer = &verdict.facts.iter().find(is_step)?.subject;

    let errors = verdict
        .facts
        .iter()
        .filter(|fact| fact.kind == EvidenceKind::Error && fact.is_owned_by(peer));
    (errors.map(|fact| fact.since_ms).min()?? > at_ms).then_some(peer)
}

/// Moves failures to a dependency if the release had worked for a while before they began. Returns a
/// verdict of its own for the slowness that the release explains.
pub(crate) fn split(verdict: &mut ServiceVerdict) -> Option<ServiceVerdict> {
    let (release, effect) = release(verdict)?;
    let peer = failing_since(verdict, effect.since_ms? + ONSET_ERROR_MS)?.clone();
    if !verdict.has_fact(EvidenceKind::Failures) || !verdict.has_fact(EvidenceKind::Slowness) {
        return None;
    }

    let release = release.clone();
    let effect = effect.clone();
    let is_moved = |fact: &mut Evidence| {
        fact.kind == EvidenceKind::Slowness || *fact == release || *fact == effect
    };
    let facts = Vec::from_iter(verdict.facts.extract_if(.., is_moved));
    let slowness = ServiceVerdict {
        headline: format!(
            "Requests to {} are slow",
            verdict.affected.first().unwrap_or(&verdict.origin)
        ),
        is_slow: true,
        is_probable: false,
        facts,
        errors: Vec::new(),
        candidates: vec![verdict.origin.clone()],
        ..verdict.clone()
    };

    // A receiver gets one message for each harmed service, which must tell both faults.
    let note =
        Evidence::new(EvidenceKind::Change, &verdict.origin, "a second fault makes requests slow");
    verdict.facts.push(note.followed_by(release).followed_by(effect).pointing_to(&peer));
    verdict.facts.retain(|fact| fact.kind != EvidenceKind::Trace);

    verdict.is_probable = false;
    verdict.errors.sort_by_key(|error| error.service != peer);
    verdict.origin = peer;
    Some(slowness)
}

#[cfg(test)]
mod tests {
    use super::*;
    use EvidenceKind::*;

    #[test]
    fn only_errors_that_begin_well_after_a_release_are_another_fault() {
        for (error_ms, origins) in [(115_000, ("web", None)), (140_000, ("db", Some("web")))] {
            let facts = vec![
                Evidence::new(Failures, "web", "orders fail"),
                Evidence::new(Slowness, "web", "products are slow"),
                Evidence::new(Release, "web", "a release").since(100_000),
                Evidence::new(Behaviour, "web", "a new statement").since(110_000),
                Evidence::new(Trace, "web", "the same error").pointing_to("db"),
                Evidence::new(Error, "db", "an error").since(error_ms),
            ];
            let mut verdict =
                ServiceVerdict { origin: "web".into(), facts, ..ServiceVerdict::default() };

            let second = split(&mut verdict).map(|second| second.origin);
            assert_eq!((verdict.origin.as_str(), second.as_deref()), origins);
        }
    }
}
