//! Gives the comparison the events and the series of a verdict's services.

use crate::activity::{Activity, Measure};
use crate::placement::Facts;
use std::sync::LazyLock;
use synod_diagnose::{Evidence, EvidenceKind, ServiceVerdict};
use synod_diagnose_comparison::{
    self as comparison, Comparison, Explanation, Period, Rate, Sink, Usage,
};

static NO_EVENTS: LazyLock<Period> = LazyLock::new(Period::default);

/// Returns the series of a service that Synod runs, and has watched for long enough.
pub(crate) fn usage(activity: &Activity, service: &str, peers: &[&str]) -> Option<Usage> {
    let measured =
        |measure| activity.compare(service, measure).map(|(usual, now)| Rate { usual, now });
    let rate = |measure| measured(measure).unwrap_or_default();
    let waiting = |peer: &&str| ((*peer).to_owned(), rate(Measure::WaitingFor((*peer).into())));

    Some(Usage {
        application: None,
        requests: rate(Measure::Requests),
        request_seconds: rate(Measure::RequestSeconds),
        cores: measured(Measure::Cores)?,
        queued: rate(Measure::CpuWait),
        throttled: rate(Measure::Throttled),
        waiting: peers.iter().map(waiting).collect(),
    })
}

impl Facts<'_> {
    pub fn usage(&self, service: &str) -> Option<Usage> {
        let application = self.jobs.get(service).map(|job| job.application.clone());
        Some(Usage { application, ..usage(self.activity, service, &self.graph.callees(service))? })
    }

    /// Returns what is known about `service` and its dependencies.
    fn comparison(&self, verdict: &ServiceVerdict, service: &str) -> Comparison<'_> {
        let compared = verdict.affected.first().and_then(|entry| self.periods.get(entry));
        let services = self.graph.downstream(service).into_iter().chain([service]);

        Comparison {
            calm: compared.map_or(&NO_EVENTS, |compared| &compared.calm),
            now: compared.map_or(&NO_EVENTS, |compared| &compared.now),
            usage: services.filter_map(|name| Some((name.to_owned(), self.usage(name)?))).collect(),
        }
    }

    /// Returns what takes most of the extra time of a verdict's origin.
    pub fn sink(&self, verdict: &ServiceVerdict) -> Option<Sink> {
        self.comparison(verdict, &verdict.origin).sink(&verdict.origin)
    }

    /// Returns whether a verdict's origin spends its time on work that its traffic does not explain.
    pub fn is_busy(&self, verdict: &ServiceVerdict) -> bool {
        self.sink(verdict) == Some(Sink::Cpu)
            && self.usage(&verdict.origin).is_some_and(|usage| usage.is_costlier())
    }

    /// Drops the failures that calm times had too. They are too rare for the ranker to know as usual, and
    /// would be blamed on whatever has made the requests slow.
    pub fn drop_usual_failures(&self, verdict: &mut ServiceVerdict) {
        let Some(service) = verdict.affected.first().cloned() else { return };
        let is_mixed = !verdict.is_slow && verdict.has_fact(EvidenceKind::Slowness);
        if !is_mixed || !self.comparison(verdict, &service).is_only_slow(&service) {
            return;
        }

        verdict.headline = format!("Requests to {service} are slow");
        verdict.is_slow = true;
        verdict
            .facts
            .retain(|fact| fact.kind != EvidenceKind::Failures || !fact.is_owned_by(&service));
    }

    /// Explains the harm of a verdict's outermost service.
    pub fn explain(&self, verdict: &ServiceVerdict) -> Explanation {
        let Some(service) = verdict.affected.first() else { return Explanation::default() };
        let measure = match verdict.is_slow {
            true => comparison::Measure::Seconds,
            false => comparison::Measure::Failures,
        };
        let mut explanation = self.comparison(verdict, service).explain(service, measure);

        // A program often logs the exception that it records.
        explanation.facts.retain(|fact| {
            fact.quote.is_empty() || !crate::errors::is_logged(verdict, &fact.quote)
        });

        let gap = self.periods.get(service).and_then(|compared| compared.gap.as_ref());
        let blind_spot = |gap| Evidence::new(EvidenceKind::BlindSpot, service, gap).pointing_to("");
        explanation.facts.extend(gap.map(blind_spot));
        explanation
    }
}
