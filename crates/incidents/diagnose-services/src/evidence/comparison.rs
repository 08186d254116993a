//! Gives the comparison the events and the series of a case's services.

use super::errors::Quote;
use crate::activity::Measure;
use crate::case::Case;
use crate::round::Scene;
use std::sync::LazyLock;
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_comparison::{
    self as comparison, Comparison, Explanation, Period, Rate, Sink, Usage,
};

static NO_EVENTS: LazyLock<Period> = LazyLock::new(Period::default);

impl Scene<'_> {
    /// Returns the series of a service that Synod runs, and has watched for long enough.
    pub fn usage(&self, service: &str) -> Option<Usage> {
        let measured = |measure| {
            self.activity.compare(service, measure).map(|(usual, now)| Rate { usual, now })
        };
        let rate = |measure| measured(measure).unwrap_or_default();
        let waiting = |peer: &str| (peer.to_owned(), rate(Measure::WaitingFor(peer.into())));

        Some(Usage {
            application: self.application(service).map(String::from),
            requests: rate(Measure::Requests),
            request_seconds: rate(Measure::RequestSeconds),
            cores: measured(Measure::Cores)?,
            queued: rate(Measure::CpuWait),
            throttled: rate(Measure::Throttled),
            waiting: self.graph.callees(service).into_iter().map(waiting).collect(),
        })
    }
}

/// Returns what is known about `service` and its dependencies.
fn comparison<'a>(case: &Case, scene: &Scene<'a>, service: &str) -> Comparison<'a> {
    let compared = scene.inputs.periods.get(case.entry());
    let services = scene.graph.downstream(service).into_iter().chain([service]);

    Comparison {
        calm: compared.map_or(&NO_EVENTS, |compared| &compared.calm),
        now: compared.map_or(&NO_EVENTS, |compared| &compared.now),
        usage: services.filter_map(|name| Some((name.to_owned(), scene.usage(name)?))).collect(),
    }
}

/// Returns what takes most of the extra time of a service.
pub(crate) fn sink(case: &Case, scene: &Scene<'_>, service: &str) -> Option<Sink> {
    comparison(case, scene, service).sink(service)
}

/// Explains the harm of a case's outermost service.
pub(crate) fn explain(case: &Case, scene: &Scene<'_>, logged: &[Quote]) -> Explanation {
    let service = case.entry();
    let measure = match case.is_slow() {
        true => comparison::Measure::Seconds,
        false => comparison::Measure::Failures,
    };
    let mut explanation = comparison(case, scene, service).explain(service, measure);

    // A program often logs the exception that it records.
    let is_logged = |text: &str| logged.iter().any(|quote| quote.error.message.contains(text));
    explanation.facts.retain(|fact| fact.quote.is_empty() || !is_logged(&fact.quote));

    let gap = scene.inputs.periods.get(service).and_then(|compared| compared.gap.as_ref());
    let blind_spot = |gap| Evidence::new(EvidenceKind::BlindSpot, service, gap).pointing_to("");
    explanation.facts.extend(gap.map(blind_spot));
    explanation
}
